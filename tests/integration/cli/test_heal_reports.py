"""What the operator sees of a tie, and of a fill that another healer performs."""

import os
import shutil

import anyio
import pytest

from tests.support.cluster.strict_healing import new_stores, strict_volume
from tests.support.commands import command
from tests.support.mirrors import mirror_volfile, recommended_lines
from volgraph.cli.heal_output import progress_line
from volgraph.graph.healing import HealProgress
from volgraph.translators.cluster.afr.mirror.heal.throttle import Throttle
from volgraph.translators.cluster.afr.strict import block_slices, copying
from volgraph.translators.cluster.afr.strict.heal_run import HealRun


def test_tie_stays_a_conflict_and_no_hint_moves_its_blocks_over_the_file(tmp_path):
    def run(status, *argv):
        done = command(*argv, cwd=tmp_path)
        assert done.returncode == status, done
        return done.stdout

    a, _, c = disks = [tmp_path / name for name in "abc"]
    for disk in disks:
        disk.mkdir()
    (tmp_path / "m.vol").write_text(mirror_volfile(*disks, options=recommended_lines()))
    (tmp_path / "f").write_text("good")
    run(0, "cp", "f", "m.vol:/f")
    before = (a / "f").stat()
    (a / "f").write_text("rot!")
    os.utime(a / "f", ns=(before.st_atime_ns, before.st_mtime_ns))
    shutil.rmtree(c)
    c.mkdir()

    for argv in ("accept", "m.vol", "c"), ("scrub", "m.vol"), ("heal", "--info", "m.vol"):
        assert "resolve m.vol:/f source=b" in run(1, *argv)
    run(1, "status", "--check", "m.vol")
    listing = run(0, "versions", "m.vol")
    assert "f.conflict-b-blocks-" in listing
    assert "volgraph cp" not in listing

    run(0, "resolve", "m.vol:/f", "source=b")
    assert {(disk / "f").read_text() for disk in disks} == {"good"}
    run(0, "status", "--check", "m.vol")
    (fetch,) = (line for line in run(0, "versions", "m.vol").splitlines() if "volgraph cp" in line)
    assert "-blocks-" not in fetch


def test_progress_of_a_fill_shows_counts_without_a_total():
    progress = HealProgress(3900, 3910, bytes=2 << 20, fills=True)
    assert progress_line(progress, 0) == "3,900 checked, 2.0 MiB, 0 B/s"


@pytest.mark.anyio
@pytest.mark.virtual_time
async def test_waiting_heal_shows_what_another_healer_has_copied(monkeypatch):
    monkeypatch.setattr(block_slices, "SYNC_BLOCKS", 2)
    monkeypatch.setattr(block_slices, "SLICE_BLOCKS_MIN", 1)
    monkeypatch.setattr(Throttle, "is_limited", False)  # the first healer is slow, but keeps its turn
    stores = new_stores()
    async with strict_volume(stores) as s:
        await s.vol.write_bytes("/f", b"x" * 40 * copying.BLOCK_BYTES)
    async with strict_volume(stores | new_stores("c")) as s, anyio.create_task_group() as tasks:
        await s.afr.accept("c")
        await s.afr.monitor.quiet()
        healer, seen = s.afr.healer, []
        tasks.start_soon(healer.run, HealRun(healer, healer.recovery, pace=Throttle(copying.BLOCK_BYTES)))
        await anyio.sleep(1)
        tasks.start_soon(healer.run, waiting := HealRun(healer, healer.recovery, verify=True))
        for _ in range(2):
            await anyio.sleep(10)
            seen.append(waiting.progress.begun)
    assert 0 < seen[0] < seen[1] < 1

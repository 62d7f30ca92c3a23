"""A file that a heal has only partly written is never served."""

import errno
import itertools
import os
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.cases import nightly
from tests.support.cluster.bench import Bench, FaultyLink, afr_of, create_open_file, heal_and_check
from tests.support.cluster.identity_bench import blank_stores, mirror_of_stores
from tests.support.rules import blame_mirror
from tests.support.storage.memory_stores import copied
from volgraph import Seams
from volgraph.graph import ROOT_GFID, Buffer, Call, Fd, Graph, Loc, NewAttributes, State, fail
from volgraph.graph.runtime.seams import Pool
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.xdata import OUT_OF_BAND
from volgraph.translators.cluster.afr.blame.heal import batch
from volgraph.translators.cluster.afr.blame.heal import data as contents
from volgraph.translators.cluster.afr.blame.heal.context import HealContext
from volgraph.translators.cluster.afr.mirror.changelog import COUNTERS
from volgraph.translators.cluster.afr.mirror.policy import Policy
from volgraph.translators.cluster.afr.mirror.report import NOWHERE_WHOLE
from volgraph.translators.storage.memory import Memory, MemoryStore
from volgraph.translators.storage.posix import Posix

pytestmark = pytest.mark.anyio
whole_files_nightly = pytest.mark.parametrize(
    "inline_contents", [False, nightly(True)], ids=["step by step", "whole"], indirect=True
)

INCOMPLETE_KEY = "trusted.afr.mirror.volgraph-incomplete"
BLOCK = 64
"""The heal's block size in these tests. Larger files are not batched."""
READ = {"lookup", "getxattr", "opendir", "readdirp", "readv", "stat", "inodelk", "entrylk", "seek", "rchecksum"}
OLD = {"short": b"old", "long": b"o" * (2 * BLOCK + 5), "longer": b"L" * (2 * BLOCK), "same size": b"old" * 9}
NEW = {
    "short": b"new and longer",
    "long": b"n" * (2 * BLOCK + 9),
    "longer": b"S" * (BLOCK + 1),
    "same size": b"new" * 9,
    "new short": b"new",
    "new long": b"N" * (2 * BLOCK),
    "new empty": b"",
}


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contents, "BLOCK_BYTES", BLOCK)
    for module in (batch, batch):
        monkeypatch.setattr(module, "BYTES_MAX", BLOCK)


async def stale_stores(journal: bool = False) -> list[MemoryStore]:
    """Return two stores, of which the second was offline while files were written."""
    stores = [MemoryStore(), MemoryStore(journal=journal)]
    async with mirror_of_stores(stores) as bench:
        for name, data in OLD.items():
            await bench.write(name, data)
            await bench.bricks[1].fsync(Call(), Fd((await bench.find(name)).gfid, os.O_RDWR))
        await bench.bricks[1].fsyncdir(Call(), Fd(ROOT_GFID, is_dir=True))
        with bench.offline(1):
            for name, data in NEW.items():
                await bench.write(name, data)
    return stores


async def healed_until_killed(stores: Sequence[MemoryStore], steps: int) -> bool:
    """Heal, and kill the healer after `steps` modifying fops. Return whether it was killed."""
    changes = itertools.count()

    def dies(fop: str, args: tuple[Any, ...]) -> OSError | None:
        return fail(errno.ENOTCONN) if fop not in READ and next(changes) >= steps else None

    async with mirror_of_stores(stores) as bench:
        for link in bench.links:
            link.refuse = dies
        try:
            await afr_of(bench).heal()
        except OSError:
            return True
        return next(changes) > steps


async def readable(bench: Bench) -> dict[str, bytes]:
    """Return the contents of all files, except those that fail with EIO."""
    found = dict[str, bytes]()
    for name in await bench.names():
        try:
            found[name] = await bench.read(name)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
    return found


def torn_files(files: dict[str, bytes]) -> dict[str, bytes]:
    """The files that are neither the old version nor the new one."""
    return {name: data for name, data in files.items() if data not in (OLD.get(name), NEW[name])}


async def forget_b0_if_down(bench: Bench) -> None:
    """Forget b0 if necessary: a stale replica does not serve alone until the operator gives up the source."""
    if bench.top.state is not State.UP:
        await afr_of(bench).take_out("b0")


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@whole_files_nightly
@pytest.mark.usefixtures("inline_contents")
async def test_sink_of_killed_heal_serves_whole_files_or_eio() -> None:
    before = await stale_stores()
    killed, steps, refused = True, 0, 0
    while killed:
        stores = copied(before)
        killed = await healed_until_killed(stores, steps)
        async with mirror_of_stores(copied(stores), offline=[0]) as alone:
            await forget_b0_if_down(alone)
            files, names = await readable(alone), await alone.names()
            assert not torn_files(files), steps
            refused += len(names) - len(files)
        async with mirror_of_stores(stores) as both:
            assert await readable(both) == NEW, steps
            assert (await afr_of(both).heal()).clean, steps
            assert not any(both.pending_counters()), steps
        async with mirror_of_stores(stores, offline=[0]) as alone:
            assert await readable(alone) == NEW, steps
        steps += 2
    assert Memory("m", store=stores[0]).image() == Memory("m", store=stores[1]).image()
    assert refused > 10


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.usefixtures("inline_contents")
async def test_source_that_returns_after_replacement_loses_no_file() -> None:
    """The replacement was accepted during a heal, so no online brick had all files complete."""
    before, conflicts, steps, killed = await stale_stores(), 0, 0, True
    while killed:
        stores = copied(before)
        killed = await healed_until_killed(stores, steps)
        async with mirror_of_stores([MemoryStore(), stores[1]]) as replaced:
            await afr_of(replaced).accept("b0")
            conflicts += len((await afr_of(replaced).heal(full=True)).split_brain)
        async with mirror_of_stores(stores) as both:
            await afr_of(both).accept("b0")
            report = await afr_of(both).heal(full=True)
            assert report.clean, (steps, report.items)
            found = await readable(both)
            assert NEW.keys() <= found.keys(), steps
            # A complete old version on b1 stays, and the new one is saved as a conflict copy.
            assert set(NEW.values()) <= set(found.values()), steps
        steps += 5
    assert conflicts


async def test_only_complete_copy_wins_although_journaled_as_heal_target() -> None:
    """The record may refer to another disk that held the same position."""
    stores = blank_stores(2)
    async with mirror_of_stores(stores) as bench:
        bench.links[1].refuse = lambda fop, args: fail(errno.ENOSPC) if fop == "writev" else None
        await bench.write("f", b"whole")
        bench.links[1].refuse = lambda fop, args: None
    async with mirror_of_stores([MemoryStore(), stores[1]]) as replaced:
        await afr_of(replaced).accept("b0")
        await afr_of(replaced).heal(full=True)
    async with mirror_of_stores(stores) as bench:
        await afr_of(bench).accept("b0")
        gfid = (await bench.find("f")).gfid
        await HealContext(afr_of(bench), gfid, afr_of(bench).replicas.own_call()).journal_heal_targets(gfid, [1], [0])
        await heal_and_check(bench)
        assert await bench.read("f") == b"whole"


@pytest.mark.parametrize("source", ["b0", "b1"])
async def test_either_source_resolves_partial_file_against_new_disk(source: str) -> None:
    stores = blank_stores(2)
    async with mirror_of_stores(stores) as bench:
        bench.links[1].refuse = lambda fop, args: fail(errno.ENOSPC) if fop == "writev" else None
        await bench.write("f", b"whole")
        bench.links[1].refuse = lambda fop, args: None
    async with mirror_of_stores([MemoryStore(), stores[1]]) as bench:
        await afr_of(bench).accept("b0")
        (item,) = (await afr_of(bench).heal(full=True)).split_brain
        assert source in [version.copy for conflict in item.conflicts for version in conflict.versions]
        assert (await afr_of(bench).heal(item.gfid, policy=Policy(source=source))).clean
        assert await bench.read("f") == b""


# --- power loss -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("syncs", [True, False])
@whole_files_nightly
@pytest.mark.usefixtures("inline_contents")
async def test_power_loss_during_heal_exposes_no_torn_file(syncs: bool) -> None:
    """Any unsynced change may be lost. A disk that ignores syncs is the control: it must produce a torn file."""
    before, torn = await stale_stores(journal=True), list[dict[str, bytes]]()
    for steps, seed in itertools.product(range(57, 75, 2), range(3)):
        stores = copied(before)
        stores[1].lying = not syncs
        await healed_until_killed(stores, steps)
        stores[1].lose("subset", random.Random(seed))
        async with mirror_of_stores(stores, offline=[0]) as alone:
            await forget_b0_if_down(alone)
            torn.append(torn_files(await readable(alone)))
        if any(torn):
            break
    assert any(torn) is not syncs


class RecordingDisk(Disk):
    """Records syncs, and the first byte of each write, in order."""

    def __init__(self) -> None:
        self.calls: list[str] = []

    def fsync(self, fd: int) -> None:
        self.calls.append(f"sync {Path(os.readlink(f'/proc/self/fd/{fd}')).name}")

    def syncfs(self, fd: int) -> None:
        self.calls.append("sync all")

    def pwrite(self, fd: int, data: Buffer, offset: int) -> int:
        self.calls.append(f"write {data[:1].decode()}")  # type: ignore[union-attr]
        return os.pwrite(fd, data, offset)


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_heal_syncs_sidecar_before_writing_new_file(tmp_path: Path, io_mode: str) -> None:
    """The incomplete flags are in a separate database, so a power loss could keep the data without them."""
    disk = RecordingDisk()

    @asynccontextmanager
    async def running() -> AsyncIterator[Bench]:
        bricks = [Posix(name, directory=str(tmp_path / name), metadata="sidecar", io_mode=io_mode) for name in "ab"]
        afr = blame_mirror("mirror", bricks, quorum_type="none", self_heal_daemon=False)
        async with Graph(afr, Seams(blocking=Pool(disk=disk))) as graph:
            await graph.heard_from_all(10)
            yield Bench(graph, afr, [], [])

    for name in "ab":
        (tmp_path / name).mkdir()
    async with running():
        pass
    (tmp_path / "b").rename(tmp_path / "away")
    async with running() as bench:
        for name, data in {"s1": b"s", "s2": b"s", "long": b"L" * (2 * BLOCK)}.items():
            await bench.write(name, data)
    (tmp_path / "away").rename(tmp_path / "b")
    disk.calls.clear()
    async with running() as bench:
        assert (await afr_of(bench).heal()).clean
    assert sorted(path.name for path in (tmp_path / "b").iterdir() if path.is_file()) == ["long", "s1", "s2"]
    for kind in "sL":
        first = disk.calls.index(f"write {kind}")
        assert "sync volgraph.sidecar-wal" in disk.calls[:first], disk.calls


# --- client writes ----------------------------------------------------------------------------------------------------


async def test_reading_partial_copy_fails_and_names_complete_replica() -> None:
    """A full disk leaves such a copy: it has only the size, or the first of several writes."""
    async with mirror_of_stores(blank_stores(2)) as bench:
        bench.links[1].refuse = lambda fop, args: fail(errno.ENOSPC) if fop == "writev" else None
        await bench.write("f", b"whole")
        bench.links[1].refuse = lambda fop, args: None
        with bench.offline(0):
            assert await bench.names() == ["f"]
            with pytest.raises(OSError, match="b1 is partial; bring b0 online") as caught:
                await bench.read("f")
            assert caught.value.errno == errno.EIO
        assert await bench.read("f") == b"whole"
        await heal_and_check(bench)
        with bench.offline(0):
            assert await bench.read("f") == b"whole"


async def test_partly_overwritten_stale_copy_is_not_served_alone() -> None:
    async with mirror_of_stores(blank_stores(2)) as bench:
        await bench.write("f", b"old old old")
        with bench.offline(1):
            await bench.write("f", b"new new new")
        fd = await bench.open("f")
        await bench.top.writev(bench.call, fd, b"NEW", 8)
        await bench.top.flush(bench.call, fd)
        with bench.offline(0):
            assert await readable(bench) == {}
        await heal_and_check(bench)
        assert await bench.read("f") == b"new new NEW"


async def test_write_fails_when_only_partial_copy_is_online() -> None:
    async with mirror_of_stores(blank_stores(2)) as bench:
        fd = await create_open_file(bench)
        bench.links[1].refuse = lambda fop, args: fail(errno.ENOSPC) if fop == "writev" else None
        await bench.top.writev(bench.call, fd, b"whole", 0)
        await bench.top.flush(bench.call, fd)
        bench.links[1].refuse = lambda fop, args: None
        before = bench.bricks[1].image()
        with bench.offline(0):
            with pytest.raises(OSError, match="is partial") as caught:
                await bench.top.writev(bench.call, fd, b"more", 3)
            assert caught.value.errno == errno.EIO
            assert bench.bricks[1].image() == before
        await heal_and_check(bench)


@pytest.mark.parametrize("replaces", [False, True])
async def test_removing_or_replacing_partial_copy_preserves_offline_complete_version(replaces: bool) -> None:
    """The caller never saw the complete version. A replacement is a conflict for the operator to resolve."""
    async with mirror_of_stores(blank_stores(2)) as bench:
        bench.links[1].refuse = lambda fop, args: fail(errno.ENOSPC) if fop == "writev" else None
        await bench.write("f", b"whole")
        bench.links[1].refuse = lambda fop, args: None
        with bench.offline(0):
            if replaces:
                await bench.write("g", b"saved again")
                await bench.rename("g", "f")
            else:
                await bench.unlink("f")
        assert bool((await afr_of(bench).heal()).split_brain) == replaces
        assert (await afr_of(bench).heal(policy=Policy(source="b1"))).clean
        files = await readable(bench)
        assert sorted(files.values()) == ([b"saved again", b"whole"] if replaces else [b"whole"])
        assert files["f"] == (b"saved again" if replaces else b"whole")


async def partial_append(bench: Bench, takes: bytes, out_of_band: bytes = b"") -> None:
    """Let the second brick apply part of an append and a new mtime, then fail with ENOSPC."""
    await bench.write("f", b"old")
    fd, brick = Fd((await bench.find("f")).gfid, os.O_RDWR), bench.bricks[1]

    def full(fop: str, args: tuple[Any, ...]) -> OSError | None:
        if fop != "writev":
            return None
        brick.writev(Call(client=OUT_OF_BAND), fd, takes + out_of_band, 3)
        brick.setattr(Call(client=OUT_OF_BAND), Loc(fd.gfid), NewAttributes(mtime_ns=2 * 10**18))
        return fail(errno.ENOSPC)

    bench.links[1].refuse = full
    await bench.top.open(bench.call, Loc(fd.gfid), os.O_RDWR, fd)
    await bench.top.writev(bench.call, fd, b" and new", 3)
    await bench.top.flush(bench.call, fd)
    bench.top.release(fd)
    bench.links[1].refuse = lambda fop, args: None


@pytest.mark.parametrize("takes", [b"", b" and"])
@pytest.mark.parametrize("then", ["removed", "replaced", "written"])
async def test_partial_write_on_full_disk_is_not_resurrected(then: str, takes: bytes) -> None:
    async with mirror_of_stores(blank_stores(2)) as bench:
        await partial_append(bench, takes)
        with bench.offline(1):
            await bench.write("f" if then == "written" else "g", b"another")
            if then != "written":
                await (bench.unlink("f") if then == "removed" else bench.rename("g", "f"))
        await heal_and_check(bench)
        assert await readable(bench) == {"g" if then == "removed" else "f": b"another"}


async def test_out_of_band_append_on_full_disk_is_kept() -> None:
    async with mirror_of_stores(blank_stores(2)) as bench:
        await partial_append(bench, b"", out_of_band=b" and more than the volume has written")
        with bench.offline(1):
            await bench.write("f", b"another")
        await heal_and_check(bench)
        assert sorted((await readable(bench)).values()) == [b"another", b"old and more than the volume has written"]


# --- other healers and replicas ---------------------------------------------------------------------------------------


async def test_heal_clears_incomplete_flag_left_by_glusterfs_healer() -> None:
    """GlusterFS clears only the blame."""
    async with mirror_of_stores(blank_stores(2)) as bench:
        await bench.write("f", b"text")
        loc = Loc((await bench.find("f")).gfid)
        await bench.bricks[1].setxattr(bench.call, loc, {INCOMPLETE_KEY: COUNTERS.pack(1, 0, 0)})
        assert await bench.read("f") == b"text"
        await heal_and_check(bench)


async def test_stale_copy_does_not_win_against_incomplete_copy() -> None:
    """The third replica, which is offline, has the complete file."""
    async with mirror_of_stores(blank_stores(3)) as bench:
        await bench.write("f", b"old")
        with bench.offline(0):
            await bench.write("f", b"new")
        bench.links[1].refuse = lambda fop, args: fail(errno.ENOSPC) if fop == "writev" else None
        await bench.write("f", b"newer")
        bench.links[1].refuse = lambda fop, args: None
        with bench.offline(2):
            report = await afr_of(bench).heal()
            assert not report.split_brain
            assert await readable(bench) in ({}, {"f": b"newer"})
        await heal_and_check(bench)
        assert await bench.read("f") == b"newer"


async def test_partial_file_needs_resolution_after_complete_replica_is_forgotten() -> None:
    stores = blank_stores(2)
    async with mirror_of_stores(stores) as bench:
        await bench.write("f", b"first half, second half")
        bench.links[1].refuse = lambda fop, args: fail(errno.ENOSPC) if fop == "writev" else None
        await bench.write("f", b"whole")
        bench.links[1].refuse = lambda fop, args: None
        with bench.offline(0):
            await afr_of(bench).take_out("b0")
    left = FaultyLink("b1", (Memory("m1", store=stores[1]),))
    async with Graph(blame_mirror("mirror", (left,), self_heal_daemon=False)) as graph:
        bench = Bench(graph, graph.top, [left], [])
        report = await afr_of(bench).heal()
        assert [item.reason for item in report.split_brain] == [NOWHERE_WHOLE]
        gfid = (await bench.find("f")).gfid
        assert (await afr_of(bench).heal(gfid, policy=Policy(source="b1"))).clean
        assert await bench.read("f") == b""


async def test_gfid_conflict_is_detected_despite_earlier_enospc_on_create() -> None:
    """The failed create leaves the directory dirty."""
    stores = blank_stores(2)
    async with mirror_of_stores(stores) as bench:
        await bench.mkdir("d")
        bench.links[1].refuse = lambda fop, args: fail(errno.ENOSPC) if fop in ("create", "mknod") else None
        await bench.write("d/f", b"one")
    async with mirror_of_stores(stores, offline=[0]) as bench:
        await bench.write("d/f", b"other")
    async with mirror_of_stores(stores) as bench:
        for _ in range(2):
            with pytest.raises(OSError, match="different gfids"):
                await bench.read("d/f")
            with pytest.raises(OSError, match="different gfids"):
                await bench.unlink("d/f")
            report = await afr_of(bench).heal()
            assert [each.name for item in report.split_brain for each in item.conflicts] == [b"f"]
        assert not any("trusted.afr.dirty" in marks for marks in bench.pending_counters())

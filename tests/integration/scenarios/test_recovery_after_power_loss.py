"""What the recommended mirror does after a power loss: it heals the recent changes, and advises a scrub.

On disks, a power loss is a SIGKILL and another boot id in a brick's record.
"""

import errno
import logging
import os
import signal
import subprocess
import sys
from contextlib import nullcontext
from unittest import mock

import anyio
import pytest

import volgraph
from tests.support.cluster.marks import lose_power_on_disk, revert, snapshot, unmark
from tests.support.cluster.strict_healing import change, populate, strict_volume
from tests.support.commands import command
from tests.support.daemon.kept_mirror import served_mirror
from tests.support.gluster.volfiles import volume
from tests.support.mirror_kinds import RECOMMENDED
from tests.support.rules import BLAME
from tests.support.simulation.silence import servers
from tests.support.waiting import HANG_SECONDS
from volgraph.daemon import schedule
from volgraph.daemon.events import event_fields
from volgraph.daemon.standby import ADVISED_RATE, Standby
from volgraph.graph import Graph
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.status import Code, SpecWords
from volgraph.testing import run
from volgraph.translators import Afr, Memory
from volgraph.translators.cluster.afr.mirror.heal.throttle import ScrubThrottle
from volgraph.translators.cluster.afr.strict import healer
from volgraph.translators.storage.recent import _place
lazy from volgraph.translators.storage.posix.disk import recent

FILES = 120
KILLED = """
import os, signal, sys, volgraph
vol = volgraph.connect_sync(sys.argv[1])
vol.put("/d0/recent", b"recent")
vol.write_bytes("/d1/f1", b"new")
os.kill(os.getpid(), signal.SIGKILL)
"""


def crashed_mirror(directory, names, above=""):
    """Return the spec of a mirror of old files, in which these bricks have lost power and the last write."""
    RECOMMENDED.make_directories(directory)
    text = RECOMMENDED.disk_volfile(f"{directory}/")
    spec = directory / "m.vol"
    spec.write_text(
        text.replace("option strict-writes on", "option strict-writes on\noption self-heal-daemon off") + above
    )
    with volgraph.open_sync(spec) as vol:
        for number in range(FILES):
            vol.makedirs(f"/d{number % 4}", exist_ok=True)
            vol.write_bytes(f"/d{number % 4}/f{number}", b"old")
    assert subprocess.run([sys.executable, "-c", KILLED, spec], timeout=HANG_SECONDS).returncode == -signal.SIGKILL
    for name in names:
        lose_power_on_disk(directory / name)
    (directory / "c/d1/f1").write_bytes(b"old")
    return spec


def unmarked_file(brick):
    """Return an old file that no heal compares. Gfids are random, so some share the mark of a recent change."""
    marks = recent.decode((brick / ".glusterfs" / os.fsdecode(recent.FILE_NAME)).read_bytes())
    for path in sorted(brick.glob("d2/*")):
        word, bit = _place(os.getxattr(path, "trusted.gfid"))
        if not marks.get(word, 0) & bit:
            return path
    raise AssertionError("every old file is marked")


@pytest.mark.linux
@pytest.mark.parametrize("names", ["c", "abc"])
def test_host_crash_does_not_recover_every_old_file(tmp_path, monkeypatch, names):
    spec = crashed_mirror(tmp_path, names)
    syncs = {name: mock.Mock(wraps=getattr(Disk(), name)) for name in ("fsync", "fdatasync", "syncfs")}
    for name, sync in syncs.items():
        monkeypatch.setattr(Disk, name, sync)

    with volgraph.open_sync(spec) as vol:
        vol.heal()
        assert vol.health().verdict == "healthy"

    assert [(tmp_path / name / "d1/f1").read_bytes() for name in "abc"] == [b"new"] * 3
    assert 0 < sum(sync.call_count for sync in syncs.values()) < 3 * FILES


@pytest.mark.linux
def test_until_healthy_only_heals_and_status_advises_a_scrub(tmp_path):
    spec = str(crashed_mirror(tmp_path, "c"))
    rotten = unmarked_file(tmp_path / "c")
    before = rotten.stat()
    rotten.write_bytes(b"rot")  # only a scrub finds this
    os.utime(rotten, ns=(before.st_atime_ns, before.st_mtime_ns))

    healed = command("heal", "--until-healthy", "60", spec)
    assert healed.returncode == 0
    assert "scrub before you stop a server" in healed.stdout + healed.stderr
    assert [(tmp_path / "c/d1/f1").read_bytes(), rotten.read_bytes()] == [b"new", b"rot"]
    status = command("status", spec)
    assert status.returncode == 0
    assert "c has not been scrubbed since it lost power" in status.stdout
    assert f"volgraph scrub {spec}" in status.stdout

    command("scrub", spec)
    assert rotten.read_bytes() == b"old"
    assert "scrubbed" not in command("status", spec).stdout


@pytest.mark.linux
@pytest.mark.nightly
def test_until_healthy_scrubs_for_a_mirror_above(tmp_path):
    (tmp_path / "far").mkdir()
    far = volume("far", "storage/posix", {"directory": tmp_path / "far"})
    above = far + volume("outer", "cluster/afr", {**BLAME, "self-heal-daemon": "off"}, "mirror", "far")

    assert command("heal", "--until-healthy", "60", str(crashed_mirror(tmp_path, "abc", above))).returncode == 0
    assert {(tmp_path / name / "d1/f1").read_bytes() for name in ("a", "b", "c", "far")} == {b"new"}


# --- the scrub that follows -------------------------------------------------------------------------------------------


async def codes(vol):
    health = await vol.health()
    return health.verdict, {finding.code for finding in health.findings} - {"set-aside"}


def scrubs_in(caplog):
    return sum(event_fields(record).get("event") == "verified" for record in caplog.records if event_fields(record))


def test_keeper_repairs_a_brick_that_was_reverted_to_a_recent_snapshot(caplog):
    async def main():
        async with served_mirror(RECOMMENDED) as site:
            vol = site.user.volume
            await populate(vol)
            await anyio.sleep(5)
            unmark(site.b)
            saved = snapshot(site.b)
            await change(vol)
            await anyio.sleep(5)
            expected = site.a.image()
            revert(site.b, saved)
            await anyio.sleep(5)
            await vol.heal()
            assert not site.equal
            assert await codes(vol) == ("healthy", {Code.UNSCRUBBED})

            async with site.keeper():
                await anyio.sleep(5 * schedule.ADVICE_SECONDS)
            assert site.equal
            assert expected.items() <= site.b.image().items()
            assert await codes(vol) == ("healthy", set())

    with caplog.at_level(logging.INFO, "volgraph"):
        run(main, seed=1)
    assert scrubs_in(caplog) == 1


@pytest.mark.parametrize("is_cleared", [True, False])
def test_running_keeper_scrubs_once_and_throttled_after_a_power_loss(caplog, is_cleared):
    async def main():
        async with served_mirror(RECOMMENDED) as site, site.keeper():
            await populate(site.user.volume)
            await anyio.sleep(2 * schedule.ADVICE_SECONDS)
            assert not scrubs_in(caplog)
            unmark(site.b)
            site.b.crash("synced")
            site.b.restart()
            await anyio.sleep(2 * schedule.ADVICE_SECONDS)
            assert scrubs_in(caplog) == 1
            await anyio.sleep(5 * schedule.ADVICE_SECONDS)
            assert await codes(site.user.volume) == ("healthy", set() if is_cleared else {Code.UNSCRUBBED})

    with (
        caplog.at_level(logging.INFO, "volgraph"),
        nullcontext() if is_cleared else mock.patch.object(healer, "report_scrub"),
        mock.patch.object(ScrubThrottle, "rest", autospec=True, side_effect=ScrubThrottle.rest) as rest,
    ):
        run(main, seed=1)
    assert scrubs_in(caplog) == 1
    assert rest.called


@pytest.mark.parametrize("heals", [True, False])
def test_standby_has_the_owner_scrub_at_a_limited_rate_unless_heals_are_off(heals):
    async def main():
        async with strict_volume() as s:
            await populate(s.vol)
            await s.afr.rest()
            unmark(s.bricks["b"])
            s.bricks["b"].crash("synced")
            s.bricks["b"].restart()
            await s.vol.heal()

            async def health(_):
                return await s.vol.health()

            owner = mock.Mock(heal=mock.AsyncMock(side_effect=s.vol.heal))
            with mock.patch.multiple(Standby, health=health, _admin=owner), anyio.move_on_after(600):
                async with Graph(Afr.recommended("m", [*map(Memory, "abc")], self_heal_daemon=heals)) as graph:
                    await Standby(graph, SpecWords("m.vol")).scrub(float("inf"), float("inf"))
            assert owner.heal.await_args_list == [mock.call(verify=True, rate=ADVISED_RATE)] * heals
            assert await codes(s.vol) == ("healthy", set() if heals else {Code.UNSCRUBBED})

    run(main, seed=1)


@pytest.mark.parametrize("obstacle", ["offline", "unreadable", "power loss"])
def test_incomplete_scrub_does_not_end_the_advice(obstacle):
    async def main():
        async with strict_volume() as s:
            brick, scrub = s.bricks["b"], healer.HealRun.scrub
            await populate(s.vol)
            await s.afr.rest()
            unmark(brick)
            brick.crash("synced")
            brick.restart()
            await s.vol.heal()

            async def scrub_and_crash(run, *args):
                await scrub(run, *args)
                brick.crash("synced")
                brick.restart()
                await anyio.sleep(1)

            await s.cut("a" if obstacle == "offline" else "")
            if obstacle == "unreadable":
                s.refuse("b", "rchecksum", errno.ENOMEM)
            with mock.patch.object(healer.HealRun, "scrub", scrub_and_crash if obstacle == "power loss" else scrub):
                await s.vol.heal(verify=True)
            assert Code.UNSCRUBBED in await s.codes()

    run(main, seed=1)


@pytest.mark.parametrize("others", [0, 150], ids=["small", "large"])
def test_outage_before_the_scrub_of_a_reverted_brick_records_a_tie_and_keeps_the_new_file(others):
    async def main():
        async with servers() as cluster:
            vol, bricks = await cluster.client(), cluster.bricks
            await vol.mkdir("/d")
            for name in "old", "older", *map(str, range(others)):
                await vol.write_bytes(f"/d/{name}", b"old")
            await anyio.sleep(15)
            unmark(bricks["c"])
            taken = snapshot(bricks["c"])
            await vol.unlink("/d/old")
            await vol.unlink("/d/older")
            await vol.put("/d/new", b"synced")
            await anyio.sleep(15)
            revert(bricks["c"], taken)
            await anyio.sleep(15)
            await vol.heal()
            bricks["a"].crash()
            await anyio.sleep(2)
            await vol.put("/d/other", b"x")
            bricks["a"].restart()
            await anyio.sleep(15)

            assert [item.path for item in (await vol.heal(verify=True)).split_brain] == [b"/d"]
            assert (await vol.health()).verdict != "healthy"
            assert bricks["b"].image()["/d/new"].content == b"synced"
            await vol.heal("/d", resolve="source=b", discard=True)
            assert (await vol.heal(verify=True)).clean
            assert await vol.read_bytes("/d/new") == b"synced"
            assert not await vol.exists("/d/old")

    run(main, 0)

"""storage/posix remembers failed syncs until a rewrite, and renews its write verifier only after a loss."""

import errno
import os

import pytest

import volgraph
from tests.support.cluster.lost_syncs import errno_of
from tests.support.storage.bricks import running
from tests.support.storage.crashes import mark_unclean, seams_on
from tests.support.storage.disk_faults import SelectiveDisk
from tests.support.waiting import until
from volgraph.graph import ROOT_LOC, Call, Fd, Loc
from volgraph.graph.xdata import BATCH_FSYNC_KEY, SYNC_FAILED_KEY, VERIFIER_KEY, Rewrite
from volgraph.translators import Afr, Posix
from volgraph.translators.storage.posix.disk import failed_syncs

pytestmark = pytest.mark.anyio

HEALER = Call(pid=-6)
BATCHED = HEALER.with_xdata({BATCH_FSYNC_KEY: 1})


@pytest.fixture
def disk():
    return SelectiveDisk()


async def has_failed(brick, gfid):
    """Look a file up as a mirror does."""
    reply = await brick.lookup(HEALER.with_xdata({"trusted.afr.a": 12, "trusted.afr.b": 12}), Loc(gfid))
    return SYNC_FAILED_KEY in (reply.xdata or {})


async def sync(brick, gfid, call=HEALER):
    await brick.fsync(call, Fd(gfid, os.O_RDWR), 1)


async def fail_sync(disk, brick, gfid, *also):
    with disk.failing("fdatasync", *also):
        assert await errno_of(sync(brick, gfid)) == errno.EIO


@pytest.fixture(autouse=True)
def _skip_health_checks(monkeypatch):
    """A check after an EIO would race with the end of the injected fault."""
    monkeypatch.setattr(Posix, "calls_for_check", lambda *_: False)


async def test_failure_survives_a_restart_until_an_uninterrupted_rewrite(tmp_path, disk):
    begin, end = HEALER.with_xdata(Rewrite.BEGIN.xdata), HEALER.with_xdata(Rewrite.END.xdata)
    async with running(tmp_path, "sidecar", seams_on(disk)) as bench:
        gfid, other = await bench.file(b"f", b"data"), await bench.file(b"g", b"data")
        await fail_sync(disk, bench.brick, gfid)
        await sync(bench.brick, gfid, Call())  # without a mirror, the error is reported once
    async with running(tmp_path, "sidecar", seams_on(disk)) as bench:
        brick = bench.brick
        assert (await has_failed(brick, gfid), await has_failed(brick, other), brick.suspect) == (True, False, False)
        for call in (Call(), BATCHED, end, Call(xdata=begin.xdata)):
            assert await errno_of(sync(brick, gfid, call))
        await sync(brick, gfid, begin)
        await fail_sync(disk, brick, gfid)
        assert await errno_of(sync(brick, gfid, end)) == errno.EIO
        await sync(brick, gfid, begin)
        await sync(brick, gfid, end)
    async with running(tmp_path, "sidecar", seams_on(disk)) as bench:
        assert not await has_failed(bench.brick, gfid)


async def test_emptying_a_file_clears_its_failure(tmp_path, disk):
    async with running(tmp_path, "sidecar", seams_on(disk)) as bench:
        gfid = await bench.file(b"f", b"data")
        await fail_sync(disk, bench.brick, gfid)
        await bench.brick.truncate(Call(), Loc(gfid), 0)
        assert not await has_failed(bench.brick, gfid)


async def test_brick_is_suspect_if_it_cannot_store_a_failure(tmp_path, disk):
    async with running(tmp_path, "sidecar", seams_on(disk)) as bench:
        gfid = await bench.file(b"f", b"data")
        await fail_sync(disk, bench.brick, gfid, "mkdir")
        assert await has_failed(bench.brick, gfid)
    async with running(tmp_path, "sidecar", seams_on(disk)) as bench:
        assert bench.brick.suspect


async def test_failed_syncfs_covers_the_files_changed_since_the_last_good_one(tmp_path, disk, monkeypatch):
    monkeypatch.setattr(failed_syncs, "COARSE_NS", 0)
    async with running(tmp_path, "sidecar", seams_on(disk)) as bench:
        brick, old = bench.brick, await bench.file(b"old", b"data")
        await sync(brick, old, BATCHED)
        clock = tmp_path / "clock"
        await until(lambda: clock.touch() or clock.stat().st_ctime_ns > brick.brick.owner.synced_ns)
        new = await bench.file(b"new", b"data")
        with disk.failing("syncfs"):
            assert await errno_of(sync(brick, old, BATCHED)) == errno.EIO
        assert (await has_failed(brick, old), await has_failed(brick, new)) == (False, True)


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
@pytest.mark.parametrize("strict", [False, True])
async def test_mirror_rewrites_the_files_of_a_failed_syncfs_and_saves_edits(tmp_path, disk, strict, io_mode):
    for name in "abc":
        (tmp_path / name).mkdir()
    bricks = [Posix(name, directory=str(tmp_path / name), io_mode=io_mode) for name in "abc"]
    mirror = Afr("mirror", bricks, strict_writes=strict, self_heal_daemon=False)
    async with volgraph.open(mirror, seams=seams_on(disk)) as vol:
        for path in ("/f", "/edited", "/removed"):
            await vol.write_bytes(path, b"data")
        await vol.heal()
        (tmp_path / "a/edited").write_bytes(b"an edit")
        with disk.failing("syncfs"):
            assert await errno_of(bricks[0].eject()) == errno.EIO
        await vol.unlink("/removed")
        assert (await vol.health()).verdict != "healthy"
        assert (await vol.heal()).clean
        assert (await vol.health()).verdict == "healthy"
        assert not [*tmp_path.glob("a/.glusterfs/volgraph.failed-syncs.1/*")]
        saved = [*tmp_path.glob("a/edited*"), *tmp_path.glob("a/.glusterfs/*set-aside/**/*")]
        assert b"an edit" in [path.read_bytes() for path in saved if path.is_file()]


async def test_verifier_changes_only_after_an_unclean_reboot(tmp_path, disk, monkeypatch):
    async def verifier(boot):
        monkeypatch.setattr(disk, "boot_id", lambda: boot)
        async with running(tmp_path, "sidecar", seams_on(disk)) as bench:
            return (await bench.brick.lookup(HEALER.with_xdata({VERIFIER_KEY: 1}), ROOT_LOC)).xdata[VERIFIER_KEY]

    first = await verifier("1")
    assert await verifier("2") == first
    mark_unclean(tmp_path)
    assert await verifier("2") == first
    mark_unclean(tmp_path)
    assert await verifier("3") != first

"""A copy whose sync has failed is rewritten, although its cached data equals the source."""

import errno
import os

import anyio
import pytest

import volgraph
from tests.support.cases import soak
from tests.support.cluster.lost_syncs import LARGE, errno_of, open_file
from tests.support.rules import blame_mirror
from volgraph.graph import Call, Fd
from volgraph.translators import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.fixture(params=["blame", "strict", soak("nested")])
def kind(request):
    return {"strict": request.param == "strict", "nested": request.param == "nested"}


async def assert_heals(vol):
    report = await vol.heal()
    assert report.clean, str(report)
    health = await vol.health()
    assert health.verdict == "healthy", str(health)
    assert await vol.listdir("/") == ["f"]


async def fail_sync_unnoticed(hosts, host):
    """Fail a sync of /f that no mirror has sent, so that nothing blames the copy."""
    with hosts.failing_writeback(host):
        for brick in hosts.on(host):
            with pytest.raises(OSError, match=os.strerror(errno.EIO)):
                await brick.fsync(Call(), Fd(brick.image()["/f"].gfid))


@pytest.mark.parametrize(("victims", "result"), [("c", 0), ("ab", errno.EIO), ("abc", errno.EIO)])
async def test_new_client_rewrites_failed_copies_after_a_restart(kind, victims, result):
    async with open_file(**kind) as (hosts, _, file):
        await file.pwrite(LARGE, 4)
        with hosts.failing_writeback(victims):
            assert await errno_of(file.fsync()) == result
        await hosts.crash(victims, "all")
        await assert_heals(await hosts.client("other"))
        assert hosts.on_disk() == {b"old." + LARGE}


@pytest.mark.parametrize("strict", [False, True])
async def test_unblamed_failed_copy_is_reported_and_is_no_source(strict):
    async with open_file(strict) as (hosts, vol, file):
        await file.pwrite(b"new.", 4)
        await anyio.sleep(5)
        await fail_sync_unnoticed(hosts, "a")
        assert hosts.on_disk("a") == {b"old.\0\0\0\0"}
        assert (await vol.health()).verdict != "healthy"
        await assert_heals(vol)
        assert hosts.on_disk() == {b"old.new."}
        await file.fsync()


@pytest.mark.parametrize("strict", [False, True])
async def test_new_client_does_not_read_an_unblamed_failed_copy(strict):
    async with open_file(strict) as (hosts, _, file):
        await file.pwrite(b"new.", 4)
        await anyio.sleep(5)
        await fail_sync_unnoticed(hosts, "a")
        assert hosts.on_disk("a") == {b"old.\0\0\0\0"}
        other = await hosts.client("other", read_subvolume="a")
        assert await other.read_bytes("/f") == b"old.new."


async def test_failed_copies_are_not_replaced_by_an_older_one(kind):
    async with open_file(**kind) as (hosts, vol, file):
        await hosts.disconnect("app", "c")
        await file.pwrite(b"new.", 4)
        with hosts.failing_writeback("ab"):
            assert await errno_of(file.fsync())
            assert await errno_of(file.fsync())
            await hosts.reconnect()
            assert not (await vol.heal()).clean
        await assert_heals(vol)
        assert hosts.on_disk() == {b"old.new."}


@pytest.mark.parametrize(("strict", "healer"), [(False, "app"), (True, "app"), (True, "other")])
async def test_fsync_fails_once_if_every_disk_has_dropped_the_write(strict, healer):
    async with open_file(strict) as (hosts, vol, file):
        await file.pwrite(b"new.", 4)
        await anyio.sleep(5)
        await fail_sync_unnoticed(hosts, "abc")
        assert hosts.on_disk() == {b"old.\0\0\0\0"}
        await assert_heals(vol if healer == "app" else await hosts.client(healer))
        assert [await errno_of(file.fsync()), await errno_of(file.fsync())] == [errno.EIO, 0]


async def test_background_healer_rewrites_a_failed_copy(kind):
    async with open_file(**kind, self_heal_daemon=True) as (hosts, _, file):
        with hosts.failing_writeback("c"):
            await file.pwrite(LARGE, 0)
            await file.fsync()
        await anyio.sleep(60)
        assert hosts.on_disk() == {LARGE}


async def test_inner_mirror_without_a_good_copy_is_rebuilt_from_above():
    bricks = [Memory(name) for name in "abc"]
    inner = blame_mirror("inner", bricks)
    async with volgraph.open(blame_mirror("outer", [inner, Memory("d")])) as vol:
        async with vol.open("/f", "w") as file:
            await file.pwrite(b"data", 0)
        await anyio.sleep(5)
        for brick in bricks:
            brick.store.writeback_error = errno.EIO
            with pytest.raises(OSError, match=os.strerror(errno.EIO)):
                await brick.fsync(Call(), Fd(brick.image()["/f"].gfid))
            brick.store.writeback_error = 0
            brick.store.drop_caches()
        await inner.heal()
        await anyio.sleep(60)
        await assert_heals(vol)
        assert {brick.image()["/f"].content for brick in bricks} == {b"data"}


@pytest.mark.parametrize("is_newer", [True, False])
async def test_only_online_copy_is_rewritten_unless_an_offline_one_is_as_new(is_newer):
    async with open_file(quorum_type="none") as (hosts, vol, file):
        await file.pwrite(b"new.", 4)
        await anyio.sleep(5)
        await hosts.disconnect("app", "bc")
        if is_newer:
            await file.pwrite(b"N", 4)
        with hosts.failing_writeback("a"):
            assert await errno_of(file.fsync())
            await anyio.sleep(1)
        for _ in range(2):  # one starts the rewrite, and one reports that it may have lost data
            await anyio.sleep(1)
            assert await errno_of(file.fsync()) == errno.EIO
        assert await errno_of(file.fsync()) == (0 if is_newer else errno.EIO)
        await hosts.reconnect()
        await assert_heals(vol)
        assert hosts.on_disk() == {b"old.New." if is_newer else b"old.new."}

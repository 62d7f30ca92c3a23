"""An fsync fails once if a power loss has dropped an acknowledged write, and only then."""

import errno

import anyio
import pytest

from tests.support.cases import soak
from tests.support.cluster.lost_syncs import IDLE_SECONDS, append_and_idle, errno_of, open_file
from volgraph.graph import Call, Fd
from volgraph.translators.cluster.afr.mirror import unsynced

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.fixture(params=["blame", "strict", soak("nested")])
def kind(request):
    return {"strict": request.param == "strict", "nested": request.param == "nested"}


async def assert_fails_once(file):
    assert [await errno_of(file.fsync()), await errno_of(file.fsync())] == [errno.EIO, 0]


async def assert_kept(vol, file):
    await file.fsync()
    assert await vol.read_bytes("/f") == b"old.new."


@pytest.mark.parametrize("meanwhile", ["nothing", "heal", "write"])
async def test_fsync_fails_once_after_all_servers_lost_power(kind, meanwhile):
    async with open_file(**kind) as (hosts, vol, file):
        await append_and_idle(file)
        await hosts.crash("abc")
        if meanwhile == "heal":
            assert (await vol.heal(verify=True)).clean
        elif meanwhile == "write":
            await file.pwrite(b"more", 8)
            await anyio.sleep(IDLE_SECONDS)
        await assert_fails_once(file)


async def test_second_power_loss_of_suspect_servers_is_reported(kind):
    async with open_file(**kind) as (hosts, _, file):
        await hosts.crash("abc")
        await append_and_idle(file)
        await hosts.crash("abc")
        await assert_fails_once(file)


@pytest.mark.parametrize("kind", ["blame", "strict", "nested"], indirect=True)
async def test_loss_is_reported_although_another_client_healed_first(kind):
    async with open_file(**kind) as (hosts, _, file):
        await append_and_idle(file)
        await hosts.disconnect("app", "abc")
        await hosts.crash("abc")
        other = await hosts.client("other")
        assert (await other.heal(verify=True)).clean
        await other.fsync("/f")
        assert not any(brick.store.suspect for brick in hosts.on("abc"))
        await hosts.reconnect()
        await assert_fails_once(file)


async def test_fsync_fails_while_the_only_holder_is_offline(kind):
    async with open_file(**kind) as (hosts, _, file):
        await append_and_idle(file)
        await hosts.disconnect("app", "c")
        await hosts.crash("ab")
        await assert_fails_once(file)


async def test_fsync_fails_after_another_client_overwrote_the_only_holder(kind):
    async with open_file(**kind) as (hosts, vol, file):
        other = await hosts.client("other")
        await append_and_idle(file)
        await hosts.disconnect("other", "c")
        await hosts.crash("ab")
        async with other.open("/f", "r+") as theirs:
            await theirs.pwrite(b"O", 0)
        await hosts.reconnect()
        assert (await other.heal(verify=True)).clean
        assert hosts.on_disk() == {b"Old."}
        await assert_fails_once(file)

        await vol.heal(verify=True)
        await file.pwrite(b"o", 0)
        await file.fsync()
        await append_and_idle(file)
        await hosts.crash("a")
        await assert_kept(vol, file)


async def test_loss_of_a_closed_new_file_is_reported(kind):
    async with open_file(**kind) as (hosts, vol, _):
        await vol.write_bytes("/new", b"data")
        await vol.fsync("/")
        await hosts.crash("abc")
        assert [await errno_of(vol.fsync("/new")), await errno_of(vol.fsync("/new"))] == [errno.EIO, 0]


async def test_open_file_is_tracked_beyond_the_limit(monkeypatch):
    monkeypatch.setattr(unsynced, "FILES_MAX", 4)
    async with open_file() as (hosts, vol, file):
        await append_and_idle(file)
        for number in range(12):
            await vol.write_bytes(f"/{number}", b"data")
        assert len(vol.graph.top.replicas.unsynced.files) <= 4
        await hosts.crash("abc")
        await assert_fails_once(file)


@pytest.mark.parametrize(("victims", "keep"), [("a", "synced"), ("ab", "synced"), ("abc", "all")])
@pytest.mark.parametrize("write", ["idle append", "recent overwrite"])
async def test_fsync_succeeds_if_a_source_never_lost_power(kind, victims, keep, write):
    async with open_file(**kind) as (hosts, vol, file):
        await (append_and_idle(file) if write == "idle append" else file.pwrite(b"old.new.", 0))
        await hosts.crash(victims, keep)
        await assert_kept(vol, file)


async def test_fsync_succeeds_after_power_losses_with_heals_in_between(kind):
    async with open_file(**kind) as (hosts, vol, file):
        await append_and_idle(file)
        for host in "abc":
            await hosts.crash(host)
            assert (await vol.heal(verify=True)).clean
        await assert_kept(vol, file)


async def test_fsync_succeeds_without_unsynced_writes(kind):
    async with open_file(**kind) as (hosts, vol, file):
        await append_and_idle(file)
        await file.fsync()
        await hosts.crash("abc")
        await assert_kept(vol, file)


async def test_fsync_succeeds_for_an_overwrite_that_the_post_op_synced():
    async with open_file() as (hosts, vol, file):
        await file.pwrite(b"old.new.", 0)
        await anyio.sleep(IDLE_SECONDS)
        await hosts.crash("abc")
        await assert_kept(vol, file)


async def test_read_after_power_cut_keeps_out_of_band_edit():
    async with open_file() as (hosts, vol, _):
        await anyio.sleep(IDLE_SECONDS)
        (edited,) = hosts.on("b")
        fd = Fd(edited.image()["/f"].gfid)
        await edited.ftruncate(Call(), fd, 0)
        await edited.writev(Call(), fd, b"ed", 0)
        for brick in hosts.on("abc"):
            brick.store.sync(brick.store.root.child(b"f"))
        await hosts.crash("abc")

        assert await errno_of((await hosts.client("reader")).read_bytes("/f")) == errno.EIO
        await vol.heal()
        assert hosts.on_disk() == {b"old.", b"ed"}

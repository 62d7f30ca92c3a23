"""The fsync of a directory fails once if a power loss has dropped an acknowledged change to its entries."""

import errno
import random
import stat
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.cases import soak
from tests.support.cluster.lost_syncs import IDLE_SECONDS, errno_of, open_file
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Fd, Loc
from volgraph.graph.xdata import SYNC_DIR_ONLY_KEY
from volgraph.testing import simulated
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Memory
from volgraph.translators.features.follow.state import new_volume_id

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

KINDS = {
    "recommended": {"strict": True},
    "blame": {},
    "unshared": {"eager_entry_lock": "off"},
    "nested": {"nested": True},
    "brick": {"via": "server"},
    "gateways": {"via": "gateways"},
    "strict-gateways": {"via": "gateways", "strict": True},
}
MIRRORS = ["recommended", "blame", soak("unshared"), soak("nested")]
mirrors = pytest.mark.parametrize("kind", MIRRORS)
every_kind = pytest.mark.parametrize("kind", [*MIRRORS, "brick", "strict-gateways", soak("gateways")])
ONCE, NEVER = [errno.EIO, 0], [0, 0]


async def create(vol):
    await (await vol.open("/new", "x")).close()


def mknod(vol):
    call = Call(xdata={"gfid-req": vol.graph.top.seams.new_gfid()})
    return vol.graph.top.mknod(call, Loc(parent=ROOT_GFID, name=b"new"), stat.S_IFIFO | 0o600, 0, 0)


CHANGES = {
    "create": create,
    "mknod": mknod,
    "small file": lambda vol: vol.write_bytes("/new", b"data"),
    "mkdir": lambda vol: vol.mkdir("/new"),
    "symlink": lambda vol: vol.symlink("f", "/new"),
    "link": lambda vol: vol.link("/f", "/new"),
    "unlink": lambda vol: vol.unlink("/f"),
    "rmdir": lambda vol: vol.rmdir("/d"),
    "rename": lambda vol: vol.rename("/f", "/new"),
}


@asynccontextmanager
async def cluster(kind):
    """Yield the hosts and a client. The file /f and the directory /d are durable."""
    async with open_file(**KINDS[kind]) as (hosts, vol, file):
        await file.close()
        await vol.mkdir("/d")
        await vol.fsync("/d")
        await vol.fsync("/")
        yield hosts, vol


async def two_fsyncs(vol, path="/"):
    return [await errno_of(vol.fsync(path)), await errno_of(vol.fsync(path))]


@every_kind
@pytest.mark.parametrize("change", CHANGES)
async def test_fsync_fails_once_after_all_servers_lost_power(kind, change):
    async with cluster(kind) as (hosts, vol):
        await CHANGES[change](vol)
        await hosts.crash("abc")
        assert await two_fsyncs(vol) == ONCE


@pytest.mark.parametrize("make", [Afr.recommended, blame_mirror])
async def test_change_under_an_eager_lock_on_local_bricks_is_tracked(make):
    bricks = [Memory(name) for name in "abc"]
    async with volgraph.open(mirror := make("mirror", bricks), seams=simulated(1)) as vol:
        untracked = Call(pid=-1, xdata={"gfid-req": mirror.seams.new_gfid()})
        await mirror.mkdir(untracked, Loc(parent=ROOT_GFID, name=b"first"), 0o755, 0)
        await vol.mkdir("/second")
        for brick in bricks:
            brick.crash("synced")
        for brick in bricks:
            brick.restart()
        await anyio.sleep(IDLE_SECONDS)
        assert await two_fsyncs(vol) == ONCE


@every_kind
async def test_move_is_durable_or_reported_by_both_directories(kind):
    async with cluster(kind) as (hosts, vol):
        await vol.rename("/f", "/d/f")
        await hosts.crash("abc")
        for path in "/", "/d":  # a strict move is synced, but the client of a gateway cannot know that
            assert await two_fsyncs(vol, path) == (NEVER if kind == "recommended" else ONCE)
        assert await vol.listdir("/d") == (["f"] if KINDS[kind].get("strict") else [])


@every_kind
async def test_synced_and_refused_changes_are_not_reported(kind):
    async with cluster(kind) as (hosts, vol):
        assert await errno_of(vol.graph.top.unlink(Call(), Loc(parent=ROOT_GFID, name=b"none"), 0)) == errno.ENOENT
        await write_in_place(vol, "/f", b"in place")
        await vol.link("/f", "/d/link")
        await hosts.crash("abc")
        assert (await two_fsyncs(vol), await two_fsyncs(vol, "/d")) == (NEVER, ONCE)


@every_kind
async def test_fsync_succeeds_after_killed_servers(kind):
    async with cluster(kind) as (hosts, vol):
        await vol.rename("/f", "/g")
        await hosts.crash("abc", keep="all")
        assert await two_fsyncs(vol) == NEVER


@mirrors
@pytest.mark.parametrize("victims", ["a", "c", "ab"])
async def test_fsync_succeeds_if_a_holder_kept_its_power(kind, victims):
    async with cluster(kind) as (hosts, vol):
        await vol.rename("/f", "/g")
        await hosts.crash(victims)
        await vol.mkdir("/e")
        assert await two_fsyncs(vol) == NEVER
        assert sorted(await vol.listdir("/")) == ["d", "e", "g"]


@mirrors
async def test_fsync_succeeds_after_power_losses_with_heals_in_between(kind):
    async with cluster(kind) as (hosts, vol):
        await vol.rename("/f", "/d/f")
        await vol.mkdir("/d/e")
        for host in "abc":
            await hosts.crash(host)
            assert (await vol.heal(verify=True)).clean
        assert await two_fsyncs(vol, "/d") == NEVER


@every_kind
async def test_later_changes_and_internal_syncs_do_not_consume_the_report(kind):
    async with cluster(kind) as (hosts, vol):
        await vol.rename("/f", "/g")
        await hosts.crash("abc")
        await vol.mkdir("/e")
        for call in Call(pid=-1), Call(xdata={SYNC_DIR_ONLY_KEY: 1}):
            await vol.graph.top.fsyncdir(call, Fd(ROOT_GFID, is_dir=True))
        await new_volume_id(vol.graph.top)
        assert await two_fsyncs(vol) == ONCE


@pytest.mark.parametrize("kind", [*MIRRORS, "strict-gateways"])
async def test_loss_is_reported_although_another_client_healed_first(kind):
    async with cluster(kind) as (hosts, vol):
        await vol.rename("/f", "/g")
        await hosts.disconnect("app", [*"abc", "east"])
        await hosts.crash("abc")
        other = await hosts.client("other")
        assert (await other.heal(verify=True)).clean
        assert await two_fsyncs(other) == NEVER
        await hosts.reconnect()
        assert await two_fsyncs(vol) == ONCE


@mirrors
@pytest.mark.parametrize("holder", ["offline", "stale", "overwritten"])
async def test_fsync_fails_without_the_only_holder(kind, holder):
    async with cluster(kind) as (hosts, vol):
        other = await hosts.client("other")
        await vol.symlink("f", "/d/lost")
        await anyio.sleep(IDLE_SECONDS)
        await hosts.disconnect("app" if holder == "offline" else "other", "c")
        await hosts.crash("ab")
        if holder != "offline":
            await other.mkdir("/d/theirs")
            await hosts.reconnect()
        if holder == "overwritten":
            assert (await other.heal(verify=True)).clean
        assert await two_fsyncs(vol, "/d") == ONCE


async def test_change_beside_a_slow_fsync_stays_tracked(monkeypatch):
    async with cluster("blame") as (hosts, vol):
        client = type(vol.graph.top.children[0])
        send = client.fsyncdir

        async def reply_late(*args):
            reply = await send(*args)
            await anyio.sleep(2)
            return reply

        await vol.mkdir("/d/covered")
        monkeypatch.setattr(client, "fsyncdir", reply_late)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(vol.fsync, "/d")
            await anyio.sleep(1)
            await vol.mkdir("/d/lost")
        monkeypatch.undo()
        await hosts.crash("abc")
        assert (await two_fsyncs(vol, "/d"), await vol.listdir("/d")) == (ONCE, ["covered"])


@pytest.mark.parametrize("kind", ["recommended", "brick"])
@pytest.mark.parametrize("is_synced", [False, True])
async def test_change_with_a_lost_reply_is_durable_or_reported(kind, is_synced, monkeypatch):
    async with cluster(kind) as (hosts, vol):
        rename = Memory.rename

        def lose_reply(brick, *args):
            hosts.network.cut("app", brick.name)
            return rename(brick, *args)

        monkeypatch.setattr(Memory, "rename", lose_reply)
        assert await errno_of(vol.rename("/f", "/g")) == errno.ENOTCONN
        monkeypatch.undo()
        await hosts.reconnect()
        await vol.stat("/g")
        if is_synced:
            await vol.fsync("/")
        await hosts.crash("abc")
        assert await two_fsyncs(vol) == (NEVER if is_synced else ONCE)
        assert not is_synced or sorted(await vol.listdir("/")) == ["d", "g"]


@pytest.mark.parametrize(("writer_lacks", "reader_lacks"), [("", ""), ("", "a"), ("c", "a")])
async def test_strict_fsync_makes_the_change_of_another_client_durable(writer_lacks, reader_lacks):
    async with cluster("recommended") as (hosts, vol):
        other = await hosts.client("other")
        await hosts.disconnect("other", writer_lacks)
        await hosts.disconnect("app", reader_lacks)
        await other.rename("/f", "/g")
        await vol.stat("/g")
        await vol.graph.top.fsyncdir(Call(), Fd(ROOT_GFID, is_dir=True))
        await hosts.crash("abc")
        await hosts.reconnect()
        await hosts.disconnect("app", "b")
        assert sorted(await vol.listdir("/")) == ["d", "g"]


async def test_sweep_of_a_file_from_a_later_era_is_no_loss_in_the_root():
    async with cluster("recommended") as (hosts, vol):
        await write_in_place(vol, "/f", b"new.")
        with hosts.failing_writeback("abc"):
            assert await errno_of(vol.fsync("/f")) == errno.EIO
        await vol.heal()
        await vol.unlink("/f")
        await vol.heal()
        assert await two_fsyncs(vol) == NEVER


@pytest.mark.parametrize("kind", ["recommended", "blame"])
@pytest.mark.parametrize("seed", [*range(4), *map(soak, range(4, 100))])
async def test_successful_fsync_means_that_no_change_was_lost(kind, seed):
    rng = random.Random(seed)
    async with cluster(kind) as (hosts, vol):
        other = await hosts.client("other")
        for number in range(10):
            await vol.symlink("f", f"/d/old{number}")
        await vol.fsync("/d")
        added, removed = set(), set()
        for number in range(10):
            old, new = f"old{number}", f"new{number}"
            match rng.choice(["add", "remove", "crash", "crash", "partition", "rival", "heal"]):
                case "add" if not await errno_of(vol.mkdir(f"/d/{new}")):
                    added.add(new)
                case "remove" if not await errno_of(vol.unlink(f"/d/{old}")):
                    removed.add(old)
                case "crash":
                    await hosts.crash(rng.sample("abc", rng.choice([1, 1, 2])))
                case "partition":
                    await hosts.reconnect()
                    await hosts.disconnect(rng.choice(["app", "other"]), rng.choice("abc"))
                case "rival":
                    await errno_of(other.mkdir(f"/d/{new}"))
                case "heal":
                    await errno_of(rng.choice([vol, other]).heal(verify=True))
        await hosts.reconnect()
        results = await two_fsyncs(vol, "/d")
        await other.heal(verify=True)
        names = set(await vol.listdir("/d"))
        assert results == ONCE or (results, added - names, removed & names) == (NEVER, set(), set())

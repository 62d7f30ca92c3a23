"""Closing a volume syncs the client's changes on servers, and reports a failure."""

import errno
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import anyio
import attrs
import pytest

import volgraph
from volgraph import Translator, testing, unsynced
from volgraph.translators import Afr, Client, Distribute, Memory, Server, Shard, Trash, Unify, WriteBehind

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time, pytest.mark.checks_close]

LARGE = testing.payload(300_000)
SYNCS = ("fsync", "fsyncdir")


@attrs.define(eq=False)
class Watcher(Translator):
    """A plugin that overrides the syncs."""

    def fsync(self, call, fd, datasync=0):
        return self.child.fsync(call, fd, datasync)


STACKS = {
    "brick": lambda a, b, c: a,
    "pair": lambda a, b, c: Afr("mirror", [a, b]),
    "mirror": lambda *nodes: Afr("mirror", nodes),
    "blame": lambda *nodes: Afr("mirror", nodes, strict_writes=False),
    "distribute": lambda *nodes: Distribute("pool", nodes),
    "unify": lambda a, b, c: Unify("pool", [b, c], namespace=a),
    "shard": lambda *nodes: Shard("shard", [Afr("mirror", nodes)], shard_block_size=1 << 16),
    "filters": lambda *nodes: WriteBehind("behind", [Trash("trash", [Afr("mirror", nodes)])]),
}
all_stacks = pytest.mark.parametrize("stack", STACKS)
few_and_many = pytest.mark.parametrize("count", [1, 20])


@attrs.define
class Site:
    network: testing.SimNetwork
    bricks: dict[str, Memory]
    clients: int = 0

    def arguments(self, stack):
        self.clients += 1
        top = STACKS.get(stack, stack)(*(Client(name, remote_host=name, remote_subvolume=name) for name in "abc"))
        return {"source": top, "seams": testing.simulated(self.clients, f"client-{self.clients}", self.network)}

    def open(self, stack="mirror"):
        return volgraph.open(**self.arguments(stack))

    def cut_power(self, names="abc"):
        for name in names:
            self.bricks[name].crash("synced")

    async def restart(self, names="abc"):
        for name in names:
            self.bricks[name].restart()
        await anyio.sleep(10)


@pytest.fixture
def serving():
    @asynccontextmanager
    async def serve():
        site = Site(testing.SimNetwork(1), {name: Memory(name) for name in "abc"})
        async with AsyncExitStack() as servers:
            for name, brick in site.bricks.items():
                server = Server("server", [brick], bind_address="0.0.0.0", auth={name: "*"})
                await servers.enter_async_context(volgraph.open(server, seams=testing.simulated(1, name, site.network)))
            yield site

    return serve


def count_fops(node, monkeypatch):
    """Count the syncs that a node gets from now on. An xattrop is how a brick is synced as a whole."""
    counts = Counter()
    for name in (*SYNCS, "stat", "xattrop"):

        def counted(*args, name=name, fop=getattr(node, name)):  # noqa: B008
            counts[name] += 1
            return fop(*args)

        monkeypatch.setitem(vars(node), name, counted)
    return counts


async def write_files(vol, count):
    await vol.mkdir("/d")
    await vol.write_bytes("/d/large", LARGE)
    for number in range(count):
        await vol.write_bytes(f"/d/{number}", b"small")


@all_stacks
@few_and_many
async def test_closed_changes_survive_a_power_cut(serving, stack, count):
    async with serving() as site:
        async with site.open(stack) as vol:
            for name in ("/mode", "/moved", "/removed"):
                await vol.put(name, b"old")
            await write_files(vol, count)
            await vol.chmod("/mode", 0o600)
            await vol.rename("/moved", "/d/moved")
            await vol.unlink("/removed")
            await vol.symlink("large", "/d/link")
        site.cut_power()
        await site.restart()

        async with site.open(stack) as vol:
            await vol.heal()
            assert await vol.read_bytes("/d/link") == LARGE
            assert [await vol.read_bytes(f"/d/{number}") for number in range(count)] == [b"small"] * count
            assert (await vol.stat("/mode")).st_mode & 0o777 == 0o600
            assert [await vol.exists(name) for name in ("/moved", "/removed", "/d/moved")] == [False, False, True]


@all_stacks
@few_and_many
async def test_close_reports_changes_that_a_power_cut_has_dropped(serving, stack, count):
    async with serving() as site:
        vol = await volgraph.connect(**site.arguments(stack))
        await write_files(vol, count)
        site.cut_power()
        await site.restart()

        with pytest.raises(OSError, match="may not be on disk") as raised:
            await vol.aclose()
        assert raised.value.errno == errno.EIO
        assert vol.graph.tasks.closed


@pytest.mark.parametrize("stack", ["brick", "mirror"])
async def test_close_reports_a_lost_chmod(serving, stack):
    async with serving() as site:
        vol = await volgraph.connect(**site.arguments(stack))
        await vol.put("/f", b"data")
        await anyio.sleep(10)
        await vol.chmod("/f", 0o600)
        site.cut_power()
        await site.restart()

        with pytest.raises(OSError, match="may not be on disk"):
            await vol.aclose()


@pytest.mark.parametrize("stack", ["brick", "mirror", "distribute"])
async def test_client_without_unsynced_changes_sends_nothing(serving, stack, monkeypatch):
    async with serving() as site, site.open(stack) as vol:
        await vol.put("/small", b"data")
        await vol.put("/small", LARGE)
        async with vol.open("/log", "ab") as file:
            await file.write(b"line")
            await file.fsync()
        await vol.fsync("/")
        await vol.put("/last", b"data")
        await vol.read_bytes("/small")
        with pytest.raises(FileExistsError):
            await vol.mkdir("/log")
        counts = count_fops(vol.graph.top, monkeypatch)
    assert not counts


@pytest.mark.parametrize(
    ("stack", "count", "expected"),
    [
        ("mirror", 2, {"fsync": 3, "fsyncdir": 2}),
        ("mirror", 40, {}),
        (lambda *nodes: Watcher("plugin", [Afr("mirror", nodes)]), 40, {"fsync": 41, "fsyncdir": 2}),
    ],
    ids=["few", "many", "plugin"],
)
async def test_many_objects_share_one_sync_of_each_brick(serving, monkeypatch, stack, count, expected):
    async with serving() as site, site.open(stack) as vol:
        await write_files(vol, count)
        counts = count_fops(vol.graph.top, monkeypatch)
    assert counts == expected


@pytest.mark.parametrize("stack", ["mirror", "blame"])
@few_and_many
async def test_mirror_closes_cleanly_without_one_replica(serving, stack, count):
    async with serving() as site:
        async with site.open(stack) as vol:
            await write_files(vol, count)
            site.cut_power("c")
        site.cut_power("ab")
        await site.restart()

        async with site.open(stack) as vol:
            await vol.heal()
            assert await vol.read_bytes("/d/large") == LARGE


async def test_pool_closes_cleanly_without_a_disk_that_got_no_change(serving):
    async with serving() as site:
        async with site.open("unify") as vol:
            await vol.mkdir("/d")
        site.cut_power("c")
        async with site.open("unify") as vol:
            await vol.write_bytes("/d/kept", b"data")
            await vol.write_bytes("/d/removed", b"data")
            await vol.unlink("/d/removed")


@pytest.mark.both_loops
async def test_close_fails_without_waiting_for_a_quorum(serving):
    async with serving() as site:
        vol = await volgraph.connect(**site.arguments(lambda *nodes: Afr("mirror", nodes, quorum_wait=600)))
        await write_files(vol, 1)
        site.cut_power("bc")

        with anyio.fail_after(30), pytest.raises(OSError, match="may not be on disk") as raised:
            await vol.aclose()
        assert raised.value.errno == errno.ENOTCONN


@pytest.mark.parametrize("connects", [False, True])
async def test_failed_close_does_not_mask_the_error_of_the_block(serving, connects):
    async def fail(site):
        async with await volgraph.connect(**site.arguments("mirror")) if connects else site.open() as vol:
            await write_files(vol, 1)
            site.cut_power()
            raise KeyError("own")

    async with serving() as site:
        with pytest.raises(KeyError, match="may not be on disk"):
            await fail(site)


async def test_loss_that_the_application_has_seen_is_not_reported_again(serving):
    async with serving() as site, site.open() as vol:
        await vol.put("/f", b"old")
        async with vol.open("/f", "ab") as file:
            await file.write(b"new")
        site.cut_power()
        await site.restart()
        with pytest.raises(OSError, match="may have dropped"):
            await vol.fsync("/f")


async def test_checkpoint_bounds_the_table_and_keeps_a_loss_for_fsync_and_close(serving, monkeypatch):
    monkeypatch.setattr(unsynced, "CHECKPOINT_CHANGES", 20)
    async with serving() as site:
        vol = await volgraph.connect(**site.arguments("mirror"))
        for name in ("/asked", "/unasked"):
            await vol.put(name, b"old")
            await vol.truncate(name, 1)
        site.cut_power()
        await site.restart()
        await write_files(vol, 50)
        await anyio.sleep(1)

        assert len(vol._unsynced._objects) < 20
        with pytest.raises(OSError, match="may have dropped"):
            await vol.fsync("/asked")
        await vol.fsync("/asked")
        with pytest.raises(OSError, match="may have dropped"):
            await vol.aclose()

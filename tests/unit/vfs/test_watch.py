"""`Volume.watch`, on virtual time."""

import asyncio
import errno
import os
from contextlib import AsyncExitStack, asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph import Graph, Translator, Volume
from volgraph.graph import ROOT_GFID, Call, ChangesWanted, ChildChanged, Fd, Loc, ObjectsChanged, fail
from volgraph.testing.in_place import write_in_place
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.testing.simulation.cluster import PORT, server_of, to_brick
from volgraph.translators import Afr, Client, DelayGen, Memory, ReadOnly, Server, Shard, Trash
from volgraph.translators.protocol import Session
from volgraph.translators.protocol.wire.handshake import Limits
from volgraph.vfs import watch

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@asynccontextmanager
async def hosts(bricks="a"):
    """Serve the bricks. Yield a function that starts a stack on a host and returns its volume."""
    async with AsyncExitStack() as stack:

        async def start(host, top):
            graph = await stack.enter_async_context(Graph(top, simulated(0, host, start.network)))
            await anyio.sleep(1)
            return Volume(graph)

        start.network = SimNetwork(0)
        for name in bricks:
            await start(name, server_of(Memory(name)))
        yield start


@asynccontextmanager
async def two_clients(stack=lambda child: child):
    async with hosts() as start:
        yield await start("one", stack(to_brick("a"))), await start("two", stack(to_brick("a")))


async def reported(changes):
    await anyio.sleep(0.5)
    return await changes.get(0)


async def errno_of_watch(vol, path="/"):
    with pytest.raises(OSError, match=path) as raised:
        async with vol.watch(path):
            pass
    return raised.value.errno


@pytest.mark.parametrize("is_own", [False, True])
async def test_change_reports_exactly_its_paths(is_own):
    async with two_clients() as (vol, other):
        other = vol if is_own else other
        await other.makedirs("/w/d")
        async with vol.watch("/w") as changes:
            for method, *args, expected in [
                (other.write_text, "/w/d/f", "1", {"/w/d/f"}),
                (other.write_text, "/outside", "1", set()),
                (other.read_text, "/w/d/f", set()),
                (other.rename, "/w/d", "/w/e", {"/w/d", "/w/e"}),
                (other.write_text, "/w/e/f", "2", {"/w/e/f"}),
                (other.link, "/w/e/f", "/w/g", {"/w/e/f", "/w/g"}),
                (other.chmod, "/w/g", 0o600, {"/w/e/f", "/w/g"}),
                (other.rename, "/w/e", "/e", {"/w/e"}),
                (other.write_text, "/e/f", "3", {"/w/g"}),
                (other.unlink, "/w/g", {"/w/g"}),
                (other.write_text, "/w/.dot", "1", {"/w/.dot"}),
            ]:
                await method(*args)
                assert await reported(changes) == expected, args


async def test_watch_follows_path_when_it_or_ancestor_or_symlink_is_replaced():
    async with two_clients() as (vol, other):
        await other.makedirs("/a/w")
        await other.symlink("a", "/link")
        async with vol.watch(b"/link/w") as changes:
            for number, path in enumerate(["/a/w", "/a", "/link"]):
                await other.rename(path, f"/old{number}")
                assert await reported(changes) == {b"/link/w"}
                await other.makedirs("/link/w" if path == "/link" else "/a/w")
                assert await reported(changes) == {b"/link/w"}
                await other.write_text(b"/link/w/\xff", "1")
                assert await reported(changes) == {b"/link/w/\xff"}


@pytest.mark.parametrize("is_own", [False, True])
async def test_put_is_reported_only_under_its_final_name(is_own):
    async def source():
        yield bytes(1 << 20)
        async with vol.watch("/inbox") as later:  # this one lists the temporary file
            yield bytes(1 << 20)
            assert (await reported(changes), await reported(later)) == (set(), set())

    async with two_clients() as (vol, other):
        await vol.mkdir("/inbox")
        async with vol.watch("/inbox") as changes:
            await (vol if is_own else other).put("/inbox/job", source())
            assert await reported(changes) == {"/inbox/job"}


async def test_truncating_open_of_watched_file_is_reported():
    async with two_clients() as (vol, other):
        await other.write_text("/f", "1")
        top, flags = other.graph.top, os.O_WRONLY | os.O_TRUNC
        gfid = (await top.lookup(Call(), Loc(parent=ROOT_GFID, name=b"f"))).iatt.gfid
        async with vol.watch("/f") as changes:
            await top.open(Call(), Loc(gfid), flags, Fd(gfid, flags))
            assert await reported(changes) == {"/f"}


async def test_trash_directory_is_never_reported():
    async with two_clients(lambda child: Trash("trash", [child])) as (vol, other):
        for name in "fg":
            await other.write_text(name, "1")
        await other.listdir("/")
        async with vol.watch("/") as changes:
            await other.unlink("/f")
            assert await reported(changes) in ({"/"}, {"/f"})
            await other.unlink("/g")
            assert await reported(changes) == {"/g"}
        assert len(await vol.list_trash()) == 2


class Hiding(Translator):
    async def readdirp(self, *args):
        page = await self.child.readdirp(*args)
        page.entries = [each for each in page.entries if each.name != b"secret"]
        return page


async def test_name_hidden_by_plugin_is_reported_as_its_directory():
    async with two_clients(lambda child: Hiding("hiding", [child])) as (vol, other):
        await other.mkdir("/d")
        async with vol.watch("/") as changes:
            await other.mkdir("/d/secret")
            assert await reported(changes) == {"/d"}


@pytest.mark.parametrize("name", [b"..", b"a/b", b"\0"])
async def test_invalid_name_from_server_is_reported_as_its_directory(name):
    async with volgraph.open(top := Memory("a")) as vol, vol.watch("/") as changes:
        top.rise(ObjectsChanged(top, ((ROOT_GFID, name),)))
        assert await reported(changes) == {"/"}


async def test_overflow_and_returning_disk_report_watched_path(monkeypatch):
    monkeypatch.setattr(watch, "PENDING_MAX", 3)
    async with volgraph.open(top := Memory("a")) as vol, vol.watch("/") as changes:
        for pause in (0, 1):
            for name in "abcd":
                await vol.write_text(name, "1")
                await anyio.sleep(pause)
            assert await reported(changes) == {"/"}
        top.rise(ChildChanged(top))
        assert await reported(changes) == {"/"}
        await vol.write_text("d", "2")
        assert await reported(changes) == {"/d"}


async def test_tree_above_max_entries_reports_watched_path():
    async with two_clients() as (vol, other), vol.watch("/", max_entries=3) as changes:
        await other.makedirs("/a/b/c/d/e")
        await reported(changes)
        await other.chmod("/a/b/c/d/e", 0o700)
        assert await reported(changes) == {"/"}
        assert len(changes._watcher._index.gfids) == 3


class Unreliable(Translator):
    is_failing = False

    def opendir(self, *args):
        if self.is_failing:
            raise fail(errno.EIO)
        return self.child.opendir(*args)

    async def setattr(self, *args):
        async def later():
            await anyio.sleep(3)
            return await self.child.setattr(*args)

        return await self.tasks.start(later())


async def test_failed_listing_is_retried():
    async with volgraph.open(top := Unreliable("top", [Memory("a")])) as vol:
        await vol.mkdir("/d")
        top.is_failing = True
        async with vol.watch("/") as changes:
            top.is_failing = False
            assert await changes.get(60) == {"/"}
            await vol.mkdir("/d/e")
            assert await reported(changes) == {"/d/e"}


async def test_cancelled_change_is_reported_after_it_ends():
    async with volgraph.open(Unreliable("top", [Memory("a")])) as vol, vol.watch("/") as changes:
        with anyio.move_on_after(1):
            await vol.chmod("/", 0o701)
        while (await vol.stat("/")).st_mode & 0o777 != 0o701:
            assert await changes.get(60) == {"/"}


async def test_cancelled_changes_leave_a_bounded_number_of_tasks(monkeypatch):
    monkeypatch.setattr("volgraph.graph.helpers.REPEATS_MAX", 2)
    slow = DelayGen("slow", [Memory("a")], enable="mkdir", delay_percentage=100, delay_duration=3_000_000)
    async with volgraph.open(slow) as vol, vol.watch("/") as changes:
        before = len(anyio.get_running_tasks())
        for number in range(20):
            with anyio.move_on_after(0.01):
                await vol.mkdir(f"/{number}")
        await anyio.sleep(1)
        assert len(anyio.get_running_tasks()) <= before + 3
        assert await changes.get(1) == {"/"}


async def test_conflict_resolved_by_own_client_is_reported():
    async with hosts("ab") as start:
        vol, other = [
            await start(host, blame_mirror("m", map(to_brick, "ab"), quorum_type="none")) for host in ("one", "two")
        ]
        await vol.write_text("/f", "0")
        await anyio.sleep(5)
        start.network.partition("one", "a")
        start.network.partition("two", "b")
        await write_in_place(vol, "/f", b"1")
        await write_in_place(other, "/f", b"2")
        start.network.mend()
        await anyio.sleep(60)
        async with vol.watch("/f") as changes:
            assert not await changes.get(60)
            await vol.heal("/f", resolve="source=a", discard=True)
            assert await reported(changes) == {"/f"}


async def test_change_through_lower_export_is_reported():
    async with hosts("") as start:
        top = ReadOnly("a", [low := Memory("low")])
        await start("a", Server("s", [top, low], listen_port=PORT, bind_address="0.0.0.0", auth={"a": "*", "low": "*"}))
        vol = await start("one", to_brick("a"))
        other = await start("two", Client("low", remote_host="a", remote_port=PORT, remote_subvolume="low"))
        async with vol.watch("/") as changes:
            for text in "12":
                await other.write_text("/f", text)
                assert await reported(changes) == {"/f"}


@pytest.mark.parametrize("behind_server", [False, True])
@pytest.mark.parametrize("cause", ["glusterfs", "older", "shard"])
async def test_stack_that_misses_changes_is_refused(cause, behind_server, monkeypatch):
    advertise, report = Session._advertise, Session._report_completeness
    if cause == "glusterfs":
        monkeypatch.setattr(
            Session, "_advertise", lambda self, to: Limits() if to.volume.name == "a" else advertise(self, to)
        )
    elif cause == "older":
        monkeypatch.setattr(Session, "_report_completeness", lambda self, to: to.volume.name == "a" or report(self, to))
    async with hosts() as start:
        top = (Shard if cause == "shard" else ReadOnly)("inner", [to_brick("a")])
        if behind_server:
            await start("inner", server_of(top))
        vol = await start("one", to_brick("inner") if behind_server else top)
        assert await errno_of_watch(vol) == errno.EOPNOTSUPP


@pytest.mark.parametrize("dropped", [ChangesWanted, ObjectsChanged])
async def test_plugin_that_drops_events_is_refused(dropped):
    class Dropping(Translator):
        def notify(self, event):
            if not isinstance(event, dropped):
                super().notify(event)

    async with two_clients(lambda child: Dropping("top", [child])) as (vol, _):
        assert await errno_of_watch(vol) == errno.EOPNOTSUPP


async def test_served_shard_reports_file_instead_of_blocks():
    async with hosts("") as start:
        await start("a", server_of(Shard("a", [Memory("disk")])))
        vol, other = await start("one", to_brick("a")), await start("two", to_brick("a"))
        async with vol.watch("/") as changes, other.open("/f", "w") as file:
            for _ in range(2):
                await file.pwrite(b"x", 1 << 27)
                assert await reported(changes) == {"/f"}


@pytest.mark.slow
@pytest.mark.both_loops
@pytest.mark.parametrize("while_entering", [False, True])
async def test_cancelled_block_does_not_wait_for_silent_server(while_entering, anyio_backend_name):
    async def with_anyio():
        with anyio.fail_after(1):
            await block()

    async def with_asyncio():
        async with asyncio.timeout(1):
            await block()

    async def block():
        if while_entering:
            start.network.freeze("a", 5)
        async with vol.watch("/") as changes:
            start.network.freeze("a", 5)
            top.rise(ObjectsChanged(top))
            await anext(changes)

    async with hosts("abc") as start:
        vol = await start("one", top := Afr.recommended("m", map(to_brick, "abc")))
        plain = top.writev
        for attempt in [with_anyio, with_asyncio] if anyio_backend_name == "asyncio" else [with_anyio]:
            began = anyio.current_time()
            with pytest.raises(TimeoutError):
                await attempt()
            assert anyio.current_time() - began == pytest.approx(1, abs=0.001)
            await anyio.sleep(10)
            assert top.writev == plain


@pytest.mark.both_loops
async def test_watch_ends_with_block_and_fails_with_volume():
    async with AsyncExitStack() as outer:
        async with volgraph.open(Memory("a")) as vol:
            assert await errno_of_watch(vol, "/missing") == errno.ENOENT
            async with vol.watch("/") as changes:
                pass
            assert [paths async for paths in changes] == []
            changes = await outer.enter_async_context(vol.watch("/"))
        with pytest.raises(OSError, match="/") as raised:
            await anext(changes)
        assert raised.value.errno == errno.ENOTCONN

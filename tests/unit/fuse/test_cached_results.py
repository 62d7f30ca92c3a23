"""What the mount itself caches: prefetched siblings, and with `nocto` absent names, listings and opens."""

import errno
import os
import socket
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.fuse.fake_kernel import FakeKernel, Refused
from tests.support.waiting import until
from volgraph.fuse import abi, nocto
from volgraph.fuse.abi import Request
from volgraph.fuse.channel import Device
from volgraph.fuse.mount import Invalidator
from volgraph.fuse.session import Session
from volgraph.graph import Call, Features, Gfid, Graph, LockType, ObjectsChanged, Translator, fail
from volgraph.graph.features import resolve, unresolved
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory

pytestmark = pytest.mark.anyio

CACHE = 10
USER = 1000


@pytest.fixture(scope="module")
def anyio_backend():
    """A mount needs asyncio."""
    return "asyncio"


@pytest.fixture(autouse=True)
def opens_stay_deferred(monkeypatch):
    monkeypatch.setattr(nocto, "DEFER_SECONDS", 3600)


@pytest.fixture(autouse=True)
def callers_have_no_groups(monkeypatch):
    """The fake kernel names no process, so the groups would be unknown."""
    for module in ("credentials", "groups"):
        monkeypatch.setattr(f"volgraph.fuse.{module}.groups_of", lambda pid: ())


class Link(Translator):
    """Stands for a server. It records messages in `sent`, and runs `meanwhile` once before the next reply."""

    meanwhile = None

    async def _send(self, name, request):
        self.sent.append(name)
        try:
            return await request()
        finally:
            meanwhile, self.meanwhile = self.meanwhile, None
            if meanwhile:
                await meanwhile()

    def features(self, inherited):
        return Features(self._resolve, batched_resolve=True)

    def _resolve(self, call, queries, cached):
        return unresolved(queries) if cached else self._send("resolve", lambda: resolve(self.child, call, queries))

    def lookup(self, call, loc):
        return self._send("lookup", lambda: self.child.lookup(call, loc))

    def open(self, call, loc, flags, fd):
        return self._send("open", lambda: self.child.open(call, loc, flags, fd))

    def opendir(self, call, loc, fd):
        return self._send("opendir", lambda: self.child.opendir(call, loc, fd))


class Mount(FakeKernel):
    """`other` is another client. Its changes are reported only if `is_notified` is set."""

    time = 100.0
    is_notified = False

    def messages(self):
        sent, self.link.sent = self.link.sent, []
        return sent

    async def entry(self, name, **how):
        return abi.ENTRY.unpack(await self.request(Request.LOOKUP, name.encode() + b"\0", **how))

    async def size(self, name, **how):
        """Return None for an absent name."""
        try:
            return (await self.entry(name, **how))[7]
        except Refused as error:
            if error.args != ("ENOENT",):
                raise
            return None

    async def open(self, name, flags=os.O_RDONLY, uid=0):
        return abi.OPENED.unpack(await self.request(Request.OPEN, abi.OPEN.pack(flags, 0), self.ids[name], uid))[0]

    async def close(self, handle):
        await self.request(Request.FLUSH, abi.FLUSH.pack(handle, 0, 0, 0))
        await self.request(Request.RELEASE, abi.RELEASE.pack(handle, 0, 0, 0))

    async def reopen(self, name, uid=0):
        await self.close(await self.open(name, uid=uid))
        self.messages()
        return await self.open(name, uid=uid)

    async def names(self):
        """Return the root's entries, which have one letter each, as a string."""
        handle = abi.OPENED.unpack(await self.request(Request.OPENDIR, abi.OPEN.pack(0, 0)))[0]
        names, offset = [], 0
        while dirent := await self.request(Request.READDIR, abi.IO.pack(handle, offset, 40, 0, 0, 0, 0)):
            names.append(abi.dirent_name(dirent).decode())
            offset = abi.DIRENT.unpack_from(dirent)[1]
        await self.request(Request.RELEASEDIR, abi.RELEASE.pack(handle, 0, 0, 0))
        return "".join(sorted(names[2:]))

    async def lock(self):
        body = abi.LOCK.pack(await self.open("a"), 1, 0, 0, LockType.READ, 1, 0, 0)
        await self.request(Request.SETLK, body, self.ids["a"])

    async def reconnect(self):
        """Report that anything may have changed, as a reload also does."""
        self.is_notified = True
        self.link.rise(ObjectsChanged(self.link))

    async def expire(self):
        self.time += CACHE

    async def stat_root(self):
        await self.request(Request.GETATTR, abi.GETATTR.pack(0, 0, 0))


@asynccontextmanager
async def mounted(*flags, cache=CACHE):
    """Mount a volume with the files a to e, which the kernel has looked up."""

    class LossyInvalidator(Invalidator):
        def _heard(self, event):
            if mount.is_notified:
                super()._heard(event)

        def _send(self, message):
            return True

    link = Link("link", [Memory("brick")])
    link.sent = []
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        theirs.setblocking(False)
        async with Graph(link) as graph:
            session = Session(graph, cache, flags=frozenset(flags))
            mount = Mount(Device(session, theirs.fileno()), ours)
            mount.link, mount.other, mount.ids, session.now = link, volgraph.Volume(graph), {}, lambda: mount.time
            mount.device.start()
            invalidator = LossyInvalidator(mount.device)
            try:
                await mount.request(Request.INIT, abi.INIT.pack(7, 38, 0, 0))
                for name in "abcde":
                    await mount.other.write_bytes(f"/{name}", name.encode())
                    await mount.other.chmod(f"/{name}", 0o644)
                    mount.ids[name] = (await mount.entry(name))[0]
                await mount.other.utime("/", (1, 1))
                await mount.stat_root()
                mount.messages()
                yield mount
            finally:
                await invalidator.stop()
                await mount.device.stop()
                session.end()


# --- siblings ---------------------------------------------------------------------------------------------------------


async def start_scan(mount):
    await mount.expire()
    for name in "ab":
        await mount.entry(name)


@pytest.mark.parametrize(("cache", "messages"), [(CACHE, ["lookup", "resolve"]), (0, ["lookup"] * 5)])
async def test_scan_revalidates_siblings_in_one_message_unless_caching_is_off(cache, messages):
    async with mounted(cache=cache) as mount:
        await write_in_place(mount.other, "/d", b"long")
        await mount.expire()
        mount.messages()
        assert [await mount.size(name) for name in "abcde"] == [1, 1, 1, 4, 1]
        assert mount.messages() == messages


async def test_prefetched_entry_has_shorter_timeout_and_is_used_once():
    async with mounted() as mount:
        await start_scan(mount)
        await mount.other.unlink("/c")
        mount.time += 0.5
        assert (await mount.entry("c"))[2:6] == (CACHE - 1, CACHE - 1, 500_000_000, 500_000_000)
        assert await mount.size("c") is None


async def own_write(mount):
    handle = await mount.open("c", os.O_WRONLY)
    await mount.write(handle, b"long")
    await mount.close(handle)


async def newer_attributes(mount):
    await mount.request(Request.GETATTR, abi.GETATTR.pack(0, 0, 0), mount.ids["c"])


@pytest.mark.parametrize("event", [Mount.lock, Mount.reconnect, Mount.expire, own_write, newer_attributes])
async def test_prefetched_entry_is_discarded(event):
    async with mounted() as mount:
        await start_scan(mount)
        await write_in_place(mount.other, "/c", b"long")
        await event(mount)
        assert await mount.size("c") == 4


async def test_batch_overtaken_by_invalidation_is_discarded():
    async with mounted() as mount:
        await mount.expire()
        await mount.entry("a")
        mount.is_notified, mount.link.meanwhile = True, lambda: write_in_place(mount.other, "/c", b"long")
        assert [await mount.size(name) for name in "bc"] == [1, 4]


async def test_prefetched_entry_is_not_given_to_another_user():
    async with mounted() as mount:
        await mount.other.chmod("/", 0o700)
        await start_scan(mount)
        with pytest.raises(Refused, match="EACCES"):
            await mount.entry("c", uid=USER)


async def test_removing_each_file_fetches_no_batch():
    async with mounted() as mount:
        await mount.expire()
        for name in "abcde":
            await mount.entry(name)
            await mount.request(Request.UNLINK, name.encode() + b"\0")
        assert mount.messages() == ["lookup"] * 5


# --- absent names and listings ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("flags", "cache", "count"), [(["nocto"], CACHE, 0), (["nocto"], 0, 3), ([], CACHE, 3)])
async def test_only_nocto_repeats_queries_without_messages(flags, cache, count):
    async with mounted(*flags, cache=cache) as mount:
        for _ in range(2):
            mount.messages()
            assert (await mount.size("x"), await mount.names()) == (None, "abcde")
            await mount.close(await mount.open("a"))
        assert len(mount.messages()) == count


async def refused_mkdir(mount):
    with pytest.raises(Refused, match="EEXIST"):
        await mount.request(Request.MKDIR, abi.MKDIR.pack(0o755, 0) + b"x\0")


@pytest.mark.parametrize("event", [Mount.lock, Mount.reconnect, Mount.expire, Mount.stat_root, refused_mkdir])
async def test_absent_name_and_listing_are_refreshed(event):
    async with mounted("nocto") as mount:
        for _ in range(2):
            assert (await mount.size("x"), await mount.names()) == (None, "abcde")
            await mount.other.write_bytes("/x", b"x")
        await event(mount)
        assert (await mount.size("x"), await mount.names()) == (1, "abcdex")


async def test_own_rename_refreshes_target_directory():
    async with mounted("nocto") as mount:
        await mount.other.mkdir("/s")
        await mount.other.write_bytes("/s/x", b"x")
        assert (await mount.size("x"), await mount.names()) == (None, "abcdes")
        await mount.request(Request.RENAME, abi.NODE.pack(abi.ROOT) + b"x\0x\0", (await mount.entry("s"))[0])
        assert (await mount.size("x"), await mount.names()) == (1, "abcdesx")


async def test_absence_overtaken_by_invalidation_is_not_cached():
    async with mounted("nocto") as mount:
        mount.is_notified, mount.link.meanwhile = True, lambda: mount.other.write_bytes("/x", b"x")
        assert [await mount.size("x") for _ in range(2)] == [None, 1]


def test_result_cache_drops_oldest_objects_at_its_limit(monkeypatch):
    monkeypatch.setattr(nocto, "CACHED_MAX", 10)
    cache, call, gfids = nocto.ResultCache(1), Call(), [Gfid(bytes([each]) * 16) for each in range(20)]
    for gfid in gfids:
        cache.put(cache.ticket(call, gfid, 0), b"x")
    assert [gfid for gfid in gfids if cache.get(call, gfid, b"x", 0)] == gfids[-5:]


# --- deferred opens ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("change", ["unlink", "rename", "chmod"])
async def test_deferred_open_survives_own_change(change):
    async with mounted("nocto") as mount:
        handle = await mount.reopen("a", USER)
        assert not mount.messages()
        requests = {
            "unlink": (Request.UNLINK, b"a\0"),
            "rename": (Request.RENAME, abi.NODE.pack(abi.ROOT) + b"b\0a\0"),
            "chmod": (Request.SETATTR, abi.SETATTR.pack(abi.SET_MODE, *[0] * 15), mount.ids["a"]),
        }
        await mount.request(*requests[change])
        assert await mount.read(handle, 9) == b"a"
        await mount.close(handle)
        assert not mount.device.session.nodes.fds


async def test_open_is_not_deferred_for_another_user():
    async with mounted("nocto") as mount:
        await mount.other.chmod("/a", 0o600)
        await mount.reopen("a")
        with pytest.raises(Refused, match="EACCES"):
            await mount.open("a", uid=USER)


async def test_deferred_open_of_replaced_file_is_stale():
    async with mounted("nocto") as mount:
        handle = await mount.reopen("a")
        await mount.other.rename("/b", "/a")
        with pytest.raises(Refused, match="ESTALE"):
            await mount.read(handle, 9)
        await mount.close(handle)
        with pytest.raises(Refused, match="ESTALE"):  # the kernel then looks the name up again
            await mount.open("a")


async def test_deferred_open_is_retried_after_outage():
    async def disconnect():
        raise fail(errno.ENOTCONN)

    async with mounted("nocto") as mount:
        handle, mount.link.meanwhile = await mount.reopen("a"), disconnect
        with pytest.raises(Refused, match="ENOTCONN"):
            await mount.read(handle, 9)
        assert await mount.read(handle, 9) == b"a"


async def test_long_lived_handle_is_opened_and_survives_replacement(monkeypatch):
    monkeypatch.setattr(nocto, "DEFER_SECONDS", 0)
    async with mounted("nocto") as mount:
        handle = await mount.reopen("a")
        await until(lambda: mount.device.session.nodes.fds)
        await mount.other.rename("/b", "/a")
        assert await mount.read(handle, 9) == b"a"


async def test_handle_closed_while_being_opened_leaks_no_fd():
    async with mounted("nocto") as mount:
        handle, reply = await mount.reopen("a"), anyio.Event()
        mount.link.meanwhile = reply.wait
        unlink = mount.send(Request.UNLINK, b"b\0")
        await mount.close(handle)
        reply.set()
        await mount.receive(unlink)
        assert (mount.messages(), mount.device.session.nodes.fds) == (["open"], set())

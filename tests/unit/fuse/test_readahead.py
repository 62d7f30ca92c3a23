"""A small file on a server is read together with its open, and that data is used only while nothing shows a change."""

import errno
import os
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.fuse.fake_kernel import FakeKernel, Refused, mount_graph
from tests.support.mirror_kinds import RECOMMENDED
from tests.support.waiting import until
from volgraph.fuse import abi, readahead
from volgraph.fuse.abi import Request
from volgraph.fuse.mount import Invalidator
from volgraph.graph import LockType, fail, host
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory

pytestmark = pytest.mark.anyio

PAGE = 4096


@pytest.fixture(scope="module")
def anyio_backend():
    """A mount needs asyncio."""
    return "asyncio"


@pytest.fixture(autouse=True)
def kernel_accepts_invalidations(monkeypatch):
    monkeypatch.setattr(Invalidator, "_send", lambda self, message: True)


class Mount(FakeKernel):
    """`other` is another client. Its changes are reported only within `notified`."""

    def record_fops(self, top):
        """Wrap the instance, because a subclass that overrides these fops would lose `inline_contents`."""
        self.fops, self.before_reply = [], {}

        def recorded(name, fop):
            async def send(*args):
                self.fops.append(name)
                await anyio.lowlevel.checkpoint()
                reply = await fop(*args)
                if step := self.before_reply.pop(name, None):
                    await step()
                return reply

            return send

        for name in ("open", "readv"):
            setattr(top, name, recorded(name, getattr(top, name)))

    @asynccontextmanager
    async def notified(self):
        invalidator = Invalidator(self.device)
        try:
            yield
        finally:
            await invalidator.stop()

    async def look_up(self, name):
        return abi.ENTRY.unpack(await self.request(Request.LOOKUP, name.encode() + b"\0"))[0]

    async def open(self, node, flags=os.O_RDONLY):
        handle = abi.OPENED.unpack(await self.request(Request.OPEN, abi.OPEN.pack(flags, 0), node))[0]
        contents = self.session.nodes[node].contents
        await until(lambda: contents is None or contents.settled)
        return handle

    async def close(self, handle):
        await self.request(Request.RELEASE, abi.RELEASE.pack(handle, 0, 0, 0))

    async def truncate(self, node, size):
        await self.request(Request.SETATTR, abi.SETATTR.pack(abi.SET_SIZE, 0, 0, size, *[0] * 12), node)


@asynccontextmanager
async def mounted(contents=b"old", is_remote=True):
    """Yield a mount whose only thread has just read a file, and the node of the file `f`."""
    async with volgraph.open(RECOMMENDED.in_memory()) as other, mount_graph(other.graph) as kernel:
        await other.write_bytes("/first", b"first")
        await other.write_bytes("/f", contents)
        mount = Mount(kernel.device, kernel.socket)
        mount.other, mount.session = other, kernel.device.session
        mount.record_fops(mount.session.top)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Memory, "remote", is_remote)
            assert await mount.read(await mount.open(await mount.look_up("first")), PAGE) == b"first"
            assert mount.fops == ["open", "readv"]
            mount.fops.clear()
            yield mount, await mount.look_up("f")


async def test_read_is_sent_before_the_open_has_replied():
    async with mounted() as (mount, node):
        mount.before_reply["open"] = lambda: until(lambda: "readv" in mount.fops)
        assert await mount.read(await mount.open(node), PAGE) == b"old"
        assert mount.fops == ["open", "readv"]


async def test_contents_serve_each_range_and_end_with_the_last():
    async with mounted(b"a" * PAGE + b"b") as (mount, node):
        handle = await mount.open(node)
        assert [await mount.read(handle, PAGE, offset) for offset in (0, PAGE)] == [b"a" * PAGE, b"b"]
        assert (mount.fops, mount.session.nodes[node].contents) == (["open", "readv"], None)


async def test_thread_that_does_not_read_wastes_one_request():
    async with mounted() as (mount, node):
        for _ in range(3):
            await mount.close(await mount.open(node))
            assert mount.session.nodes[node].contents is None
        assert mount.fops.count("readv") == 1


@pytest.mark.parametrize("flags", [os.O_RDWR, host.O_DIRECT, host.O_NOATIME])
async def test_only_a_plain_read_only_open_reads_ahead(flags):
    async with mounted() as (mount, node):
        await mount.open(node, flags)
        assert mount.fops == ["open"]


@pytest.mark.parametrize(
    ("size", "is_remote", "cache"), [(0, True, 1), (readahead.BYTES_MAX + 1, True, 1), (1, False, 1), (1, True, 0)]
)
async def test_only_a_small_remote_file_is_read_ahead_and_only_with_a_cache(size, is_remote, cache):
    async with mounted(bytes(size), is_remote) as (mount, node):
        mount.session.cache = cache
        await mount.open(node)
        assert mount.fops == ["open"]


@pytest.mark.parametrize("contents", [b"new", b"", b"longer"])
async def test_open_sees_an_earlier_change_without_a_notification(contents):
    async with mounted() as (mount, node):
        await write_in_place(mount.other, "/f", contents)
        assert await mount.read(await mount.open(node), PAGE) == contents


async def by_notification(mount, node, handle):
    async with mount.notified():
        await write_in_place(mount.other, "/f", b"ne")
        await until(lambda: mount.session.nodes[node].changes)


async def by_attributes(mount, node, handle):
    await write_in_place(mount.other, "/f", b"ne")
    await mount.request(Request.GETATTR, abi.GETATTR.pack(0, 0, 0), node)


async def by_lock(mount, node, handle):
    await write_in_place(mount.other, "/f", b"ne")
    async with mount.notified():
        await mount.request(Request.SETLK, abi.LOCK.pack(handle, 1, 0, 9, LockType.READ, 1, 0, 0), node)


async def by_own_write(mount, node, handle):
    await mount.write(await mount.open(node, os.O_WRONLY), b"ne")


async def by_own_truncation_with_lost_reply(mount, node, handle):
    async def truncate(*args):
        await write_in_place(mount.other, "/f", b"ne")
        raise fail(errno.ENOTCONN)

    mount.session.top.truncate = truncate
    with pytest.raises(Refused):
        await mount.truncate(node, 2)


@pytest.mark.parametrize(
    "change", [by_notification, by_attributes, by_lock, by_own_write, by_own_truncation_with_lost_reply]
)
async def test_change_after_the_open_discards_the_contents(change):
    async with mounted() as (mount, node):
        handle = await mount.open(node)
        assert mount.fops == ["open", "readv"]
        await change(mount, node, handle)
        assert (await mount.read(handle, PAGE)).startswith(b"ne")


async def test_change_during_the_wait_discards_the_contents():
    async with mounted() as (mount, node):
        has_read, is_changed = anyio.Event(), anyio.Event()

        async def hold():
            has_read.set()
            await is_changed.wait()

        mount.before_reply["readv"] = hold
        handle = abi.OPENED.unpack(await mount.request(Request.OPEN, abi.OPEN.pack(os.O_RDONLY, 0), node))[0]
        await has_read.wait()
        reading = mount.send(Request.READ, abi.IO.pack(handle, 0, PAGE, 0, 0, 0, 0))
        await until(lambda: reading in mount.device._interrupts.running)
        await by_notification(mount, node, handle)
        is_changed.set()
        assert await mount.receive(reading) == b"ne"


async def test_file_with_a_writer_is_not_read_ahead():
    async with mounted() as (mount, node):
        writer = await mount.open(node, os.O_WRONLY)
        await mount.read(await mount.open(await mount.look_up("first")), PAGE)
        reader = await mount.open(node)
        await mount.write(writer, b"new")
        assert await mount.read(reader, PAGE) == b"new"


async def test_descriptor_that_becomes_direct_reads_the_volume():
    async with mounted() as (mount, node):
        handle = await mount.open(node)
        await write_in_place(mount.other, "/f", b"new")
        assert await mount.request(Request.READ, abi.IO.pack(handle, 0, PAGE, 0, 0, host.O_DIRECT, 0)) == b"new"


async def test_failed_read_ahead_is_repeated_by_the_read():
    async with mounted() as (mount, node):

        async def lose_reply():
            raise fail(errno.ENOTCONN)

        mount.before_reply["readv"] = lose_reply
        assert await mount.read(await mount.open(node), PAGE) == b"old"
        assert mount.fops == ["open", "readv", "readv"]


async def test_failed_open_keeps_no_contents():
    async with mounted() as (mount, node):

        async def refuse():
            raise fail(errno.EMFILE)

        mount.before_reply["open"] = refuse
        with pytest.raises(Refused, match="EMFILE"):
            await mount.open(node)
        assert mount.session.nodes[node].contents is None

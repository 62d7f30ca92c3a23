"""Changes by other clients invalidate the kernel's caches."""

import anyio
import pytest

from tests.support.fuse.fake_kernel import mount_graph
from tests.support.waiting import HANG_SECONDS, until
from volgraph.fuse import abi
from volgraph.fuse.abi import Request
from volgraph.fuse.mount import AGAIN_SECONDS, Invalidator
from volgraph.graph import Graph, Translator
from volgraph.translators import Memory


@pytest.fixture(scope="module")
def anyio_backend():
    """A mount needs asyncio."""
    return "asyncio"


@pytest.mark.anyio
async def test_no_invalidation_is_sent_before_init() -> None:
    """Linux refuses it with EINVAL."""
    async with Graph(Memory("brick")) as graph, mount_graph(graph) as one, mount_graph(graph) as two:
        invalidator = Invalidator(one.device)
        try:
            await two.create("before")
            await anyio.sleep(0.05)
            await one.request(Request.INIT, abi.INIT.pack(7, 38, 0, 0))  # fails if anything else came first
            await one.request(Request.OPENDIR, abi.OPEN.pack(0, 0))
            await two.create("after")
            with anyio.fail_after(HANG_SECONDS):
                await anyio.wait_readable(one.socket)
            assert abi.ANSWER.unpack_from(one.socket.recv(1 << 16)) == (40, abi.NOTIFY_INVAL_INODE, 0)
        finally:
            await invalidator.stop()


class HeldLookup(Translator):
    """Holds back its reply to a lookup until `arrives` is set."""

    found: anyio.Event
    arrives: anyio.Event

    async def lookup(self, call, loc):
        reply = await self.child.lookup(call, loc)
        self.found.set()
        await self.arrives.wait()
        return reply


@pytest.mark.anyio
@pytest.mark.parametrize(("is_written", "seconds"), [(True, 0), (False, 1)])
async def test_lookup_reply_overtaken_by_invalidation_is_not_cached(is_written: bool, seconds: int) -> None:
    """Otherwise a file that another client has just written looks empty here, and `mv` moves no data."""
    slow = HeldLookup("slow", [Memory("brick")])
    slow.found, slow.arrives = anyio.Event(), anyio.Event()
    async with Graph(slow) as graph, mount_graph(graph) as one, mount_graph(graph) as two:
        _, file = await two.create("f")
        invalidator = Invalidator(one.device)
        try:
            await one.request(Request.INIT, abi.INIT.pack(7, 38, 0, 0))
            request = one.send(Request.LOOKUP, b"f\0")
            await slow.found.wait()
            if is_written:
                await two.write(file, b"text")
                await invalidator.wait_until_sent()
            slow.arrives.set()
            assert abi.ENTRY.unpack(await one.receive(request))[2:4] == (seconds, seconds)
            assert abi.ENTRY.unpack(await one.request(Request.LOOKUP, b"f\0"))[2:4] == (1, 1)
        finally:
            await invalidator.stop()


@pytest.mark.anyio
async def test_invalidation_of_inode_unknown_to_kernel_is_resent_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with Graph(Memory("brick")) as graph, mount_graph(graph) as one, mount_graph(graph) as two:
        number, file = await two.create("f")
        await one.request(Request.INIT, abi.INIT.pack(7, 38, 0, 0))
        await one.request(Request.LOOKUP, b"f\0")
        invalidator, sent = Invalidator(one.device), list[bytes]()
        monkeypatch.setattr(invalidator, "_send", lambda message: bool(sent.append(message)))  # ENOENT each time
        try:
            await two.write(file, b"text")
            await invalidator.wait_until_sent()
            await until(lambda: sent.count(abi.outdated(number)) >= 2)
            await anyio.sleep(2 * AGAIN_SECONDS)  # a third message would be due
            await invalidator.wait_until_sent()
            assert sent.count(abi.outdated(number)) == 2
        finally:
            await invalidator.stop()

"""The request of a killed process completes in order and leaves nothing behind."""

import os

import anyio
import pytest

from tests.support.clock import backend_options
from tests.support.fuse.fake_kernel import FakeKernel, Refused, fake_kernel
from tests.support.waiting import until
from volgraph.fuse import abi, interrupts
from volgraph.fuse.abi import Request
from volgraph.graph import Translator
from volgraph.translators import Memory

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def anyio_backend():
    """A mount needs asyncio."""
    return "asyncio", backend_options("asyncio")


@pytest.fixture(autouse=True)
def every_process_is_dying(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interrupts, "has_fatal_signal", lambda pid: True)


class Holding(Translator):
    """Holds back the next fop after `hold` is set, until that event is."""

    hold: anyio.Event | None = None

    def wrap_fops(self, fops):
        def held(fop):
            async def call(*args):
                event, self.hold = self.hold, None
                if event is not None:
                    await event.wait()
                return await fop(*args)

            return call

        return {name: held(fops[name]) for name in ("writev", "create", "opendir", "readdirp", "rename")}


async def abandon(mount: FakeKernel, top: Holding, kind: Request, body: bytes, node: int = abi.ROOT) -> anyio.Event:
    """Abandon a request, and return the event that lets it continue."""
    resume = top.hold = anyio.Event()
    unique = mount.send(kind, body, node)
    mount.send(Request.INTERRUPT, abi.INTERRUPT.pack(unique))
    with pytest.raises(Refused, match="EINTR"):
        await mount.receive(unique)
    return resume


async def test_later_write_does_not_overtake_abandoned_one() -> None:
    top = Holding("top", [Memory("brick")])
    async with fake_kernel(top) as mount:
        node, file = await mount.create("f")
        write = abi.IO.pack(file, 0, 3, 0, 0, 0, 0)
        resume = await abandon(mount, top, Request.WRITE, write + b"old", node)
        later = mount.send(Request.WRITE, write + b"new", node)
        await mount.create("g")  # other objects stay usable
        resume.set()
        await mount.receive(later)
        assert await mount.read(file, 9) == b"new"


async def test_target_directory_waits_for_abandoned_rename() -> None:
    top = Holding("top", [Memory("brick")])
    async with fake_kernel(top) as mount:
        node, _ = await mount.create("f")
        directory = abi.ENTRY.unpack(await mount.request(Request.MKDIR, abi.MKDIR.pack(0o755, 0) + b"d\0"))[0]
        resume = await abandon(mount, top, Request.RENAME, abi.NODE.pack(directory) + b"f\0g\0")
        later = mount.send(Request.LOOKUP, b"g\0", directory)
        await mount.request(Request.GETATTR, abi.GETATTR.pack(0, 0, 0))
        resume.set()
        assert abi.ENTRY.unpack(await mount.receive(later))[0] == node


@pytest.mark.parametrize("kind", [Request.CREATE, Request.OPENDIR, Request.READDIRPLUS])
async def test_abandoned_request_leaks_no_node_or_file(kind: Request) -> None:
    top = Holding("top", [Memory("brick")])
    async with fake_kernel(top) as mount:
        for name in "ab":
            node, file = await mount.create(name)
            await mount.request(Request.RELEASE, abi.RELEASE.pack(file, 0, 0, 0), node)
            mount.send(Request.FORGET, abi.FORGET.pack(1), node)
        listing, _, _ = abi.OPENED.unpack(await mount.request(Request.OPENDIR, abi.OPEN.pack(0, 0)))
        body = {
            Request.CREATE: abi.CREATE.pack(os.O_RDWR, 0o100644, 0, 0) + b"f\0",
            Request.OPENDIR: abi.OPEN.pack(0, 0),
            Request.READDIRPLUS: abi.IO.pack(listing, 0, 4096, 0, 0, 0, 0),
        }[kind]
        resume = await abandon(mount, top, kind, body)
        release = mount.send(Request.RELEASEDIR, abi.RELEASE.pack(listing, 0, 0, 0))
        resume.set()
        await mount.receive(release)
        nodes = mount.device.session.nodes
        await until(lambda: not nodes.fds)
        assert nodes.numbers == [abi.ROOT]

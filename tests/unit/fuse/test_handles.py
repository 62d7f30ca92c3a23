"""Objects are found by node ID after the kernel has forgotten them."""

import pytest

from tests.support.clock import backend_options
from tests.support.fuse.fake_kernel import FakeKernel, Refused, fake_kernel, mount_graph
from volgraph.fuse import abi, inodes
from volgraph.fuse.abi import Request
from volgraph.graph import Graph
from volgraph.translators import Memory

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def anyio_backend():
    """A mount needs asyncio."""
    return "asyncio", backend_options("asyncio")


async def lookup(mount: FakeKernel, name: bytes, node: int = abi.ROOT) -> int:
    return abi.ENTRY.unpack(await mount.request(Request.LOOKUP, name + b"\0", node))[0]


async def mknod(mount: FakeKernel, name: bytes, parent: int = abi.ROOT) -> int:
    return abi.ENTRY.unpack(
        await mount.request(Request.MKNOD, abi.MKNOD.pack(0o100644, 0, 0, 0) + name + b"\0", parent)
    )[0]


def forget(mount: FakeKernel, *nodes: int) -> None:
    for node in nodes:
        mount.send(Request.FORGET, abi.FORGET.pack(1), node)


async def test_handles_survive_directory_rename_by_another_client() -> None:
    async with Graph(Memory("brick")) as graph, mount_graph(graph) as one, mount_graph(graph) as two:
        directory = abi.ENTRY.unpack(await one.request(Request.MKDIR, abi.MKDIR.pack(0o755, 0) + b"d\0"))[0]
        file = await mknod(one, b"f", directory)
        forget(one, file, directory)
        await two.request(Request.RENAME, abi.NODE.pack(abi.ROOT) + b"d\0e\0")
        assert await lookup(one, b".", file) == file
        assert await lookup(one, b".", directory) == directory
        assert await lookup(one, b"..", directory) == abi.ROOT
        forget(one, file, directory)
        await one.request(Request.STATFS)
        assert one.device.session.nodes.numbers == [abi.ROOT]


async def test_oldest_handles_expire_until_next_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inodes, "EVICTED_MAX", 1)
    async with fake_kernel(Memory("brick")) as mount:
        old, new = await mknod(mount, b"old"), await mknod(mount, b"new")
        forget(mount, old, new)
        assert await lookup(mount, b".", new) == new
        with pytest.raises(Refused, match="ESTALE"):
            await lookup(mount, b".", old)
        assert await lookup(mount, b"old") == old

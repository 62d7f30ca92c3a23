"""Two mounts never map the same shared-memory file at the same time."""

import os
from collections.abc import AsyncIterator

import pytest

from tests.support.clock import virtual_asyncio
from tests.support.fuse.fake_kernel import FakeKernel, Refused, mount_graph
from volgraph.fuse import abi
from volgraph.fuse.abi import Request
from volgraph.graph import Graph
from volgraph.translators import Afr, Memory

pytestmark = virtual_asyncio  # a mount needs asyncio

NAMES = ["q.db-shm", "lock.mdb"]


@pytest.fixture
async def mounts() -> AsyncIterator[tuple[FakeKernel, FakeKernel]]:
    async with (
        Graph(Afr.recommended("mirror", map(Memory, "abc"))) as graph,
        mount_graph(graph) as one,
        mount_graph(graph) as two,
    ):
        yield one, two


async def opened(mount: FakeKernel, name: str, how: int) -> tuple[int, int, int]:
    """Open `name`, and return its node, file handle and FUSE open flags."""
    node = abi.ENTRY.unpack(await mount.request(Request.LOOKUP, name.encode() + b"\0"))[0]
    file, flags, _ = abi.OPENED.unpack(await mount.request(Request.OPEN, abi.OPEN.pack(how, 0), node))
    return node, file, flags


async def close(mount: FakeKernel, node: int, file: int) -> None:
    await mount.request(Request.RELEASE, abi.RELEASE.pack(file, 0, 0, 0), node)


@pytest.mark.anyio
@pytest.mark.parametrize("name", NAMES)
async def test_shared_memory_file_is_writable_on_one_mount_only(
    mounts: tuple[FakeKernel, FakeKernel], name: str
) -> None:
    one, two = mounts
    node, first = await one.create(name)
    _, second, flags = await opened(one, name, os.O_RDWR)  # processes on one mount share memory
    assert not flags & abi.DIRECT_IO
    for file in (first, second):
        with pytest.raises(Refused, match="EBUSY"):
            await opened(two, name, os.O_RDWR)
        await close(one, node, file)
    node, file, flags = await opened(two, name, os.O_RDWR)
    assert not flags & abi.DIRECT_IO
    await close(two, node, file)
    await opened(one, name, os.O_RDWR)


@pytest.mark.anyio
@pytest.mark.parametrize("name", NAMES)
async def test_second_mount_reads_shared_memory_file_with_direct_io(
    mounts: tuple[FakeKernel, FakeKernel], name: str
) -> None:
    one, two = mounts
    _, file = await one.create(name)
    await one.write(file, b"shared")
    assert not (await opened(one, name, os.O_RDONLY))[2] & abi.DIRECT_IO
    _, file, flags = await opened(two, name, os.O_RDONLY)
    assert flags & abi.DIRECT_IO
    assert await two.read(file, 100) == b"shared"  # a backup program gets its bytes


@pytest.mark.anyio
async def test_ordinary_file_is_writable_on_several_mounts(mounts: tuple[FakeKernel, FakeKernel]) -> None:
    one, two = mounts
    await one.create("q.db")
    assert not (await opened(two, "q.db", os.O_RDWR))[2] & abi.DIRECT_IO


@pytest.mark.anyio
async def test_refused_create_leaves_no_node(mounts: tuple[FakeKernel, FakeKernel]) -> None:
    one, two = mounts
    await one.create("q.db-shm")
    with pytest.raises(Refused, match="EBUSY"):
        await two.create("q.db-shm")
    assert two.device.session.nodes.numbers == [abi.ROOT]


@pytest.mark.anyio
@pytest.mark.parametrize("kind", [Request.GETLK, Request.SETLK])
async def test_reader_cannot_lock_the_shared_memory_of_another_mount(mounts, kind):
    one, two = mounts
    node, writer = await one.create("q.db-shm")
    _, file, _ = await opened(two, "q.db-shm", os.O_RDONLY)
    read_lock = abi.LOCK.pack(file, 1, 128, 128, 0, 1, 0, 0)
    with pytest.raises(Refused, match="EBUSY"):
        await two.request(kind, read_lock, node)
    await close(one, node, writer)
    await two.request(kind, read_lock, node)

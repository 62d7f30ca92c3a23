"""A child may return a short read or write. Its callers must request the remainder."""

import errno
import random

import pytest

import volgraph
from tests.support.cluster import pool_admin
from tests.support.cluster.fips import Fips
from tests.support.fuse.fake_kernel import Refused, fake_kernel
from tests.support.rules import blame_mirror
from volgraph.fuse import abi
from volgraph.graph import ROOT_GFID, Call, Data, Fd, Gfid, Graph, Loc, Translator, Written, fail
from volgraph.translators import Memory, Shard, Unify
from volgraph.translators.cluster.unify.maintenance.migrate import have_same_bytes
from volgraph.translators.common.cluster import range_checksums

pytestmark = pytest.mark.anyio

IO_MAX = 3000
TEXT = random.Random(0).randbytes(20_000)


@pytest.fixture(scope="module")
def anyio_backend() -> str:
    return "asyncio"


class Plain(Translator):
    pass


class ShortReads(Translator):
    async def readv(self, call, fd, size, offset, flags=0):
        return await self.child.readv(call, fd, min(size, IO_MAX), offset, flags)


class ShortIO(ShortReads):
    async def writev(self, call, fd, data, offset, flags=0):
        return await self.child.writev(call, fd, data[:IO_MAX], offset, flags)


class FillsUp(ShortIO):
    """Accepts the first part of a file, then fails with ENOSPC."""

    async def writev(self, call, fd, data, offset, flags=0):
        if offset >= IO_MAX:
            raise fail(errno.ENOSPC, self.name)
        return await super().writev(call, fd, data, offset, flags)


class WritesNothing(ShortIO):
    """Accepts the first part of a file, then writes zero bytes without an error."""

    async def writev(self, call, fd, data, offset, flags=0):
        return Written(0) if offset >= IO_MAX else await super().writev(call, fd, data, offset, flags)


class EndsEarly(Translator):
    """Reports end of file with every short read."""

    async def readv(self, call, fd, size, offset, flags=0):
        return Data((await self.child.readv(call, fd, min(size, IO_MAX), offset, flags)).data, end=True)


class CutOff(Translator):
    """Returns no data beyond the first part of a file."""

    async def readv(self, call, fd, size, offset, flags=0):
        data = (await self.child.readv(call, fd, size, offset, flags)).data
        return Data(data[: max(0, IO_MAX - offset)], end=True)


def pool(source: type[Translator], target: type[Translator]) -> Unify:
    disks = [source("a", [Memory("disk-a")]), target("b", [Memory("disk-b")])]
    return Unify("pool", disks, namespace=Memory("names"), scheduler="rr")


def held(top: Translator) -> list[bytes | None]:
    """Return the contents of the file on each brick."""
    return [getattr(child.child.store.image().get("/f"), "content", None) for child in top.children]


@pytest.mark.parametrize(("source", "target"), [(EndsEarly, Plain), (ShortIO, Plain), (Plain, ShortIO)])
async def test_drain_moves_whole_file_despite_short_io(source, target) -> None:
    top = pool(source, target)
    async with volgraph.open(top) as vol:
        top._scheduler.turn = 0
        await vol.write_bytes("/f", TEXT)
        assert held(top) == [TEXT, None]
        assert (await pool_admin.drain(top, "a")).left == []
        assert held(top) == [None, TEXT]


@pytest.mark.parametrize(("source", "target"), [(Plain, FillsUp), (Plain, WritesNothing), (CutOff, Plain)])
async def test_drain_keeps_source_if_copy_is_incomplete(source, target) -> None:
    top = pool(source, target)
    async with volgraph.open(top) as vol:
        top._scheduler.turn = 0
        await vol.write_bytes("/f", TEXT)
        assert len((await pool_admin.drain(top, "a")).left) == 1
        assert held(top) == [TEXT, None]


async def put(node: Translator, data: bytes) -> Fd:
    fd = Fd(Gfid(b"f" * 16))
    await node.mknod(Call(xdata={"gfid-req": fd.gfid}), Loc(parent=ROOT_GFID, name=b"f"), 0o100644, 0, 0)
    await node.writev(Call(), fd, data, 0)
    return fd


@pytest.mark.parametrize("other", [TEXT, TEXT[:-1] + b"?"], ids=["equal", "the last byte differs"])
async def test_file_comparison_covers_all_bytes_despite_short_reads(other: bytes) -> None:
    top = pool(ShortIO, Plain)
    async with Graph(top):
        a, b = top.children
        fd, _ = await put(a.child, TEXT), await put(b, other)
        assert await have_same_bytes(top.members, a, fd.gfid, b, fd.gfid) == (other == TEXT)


async def test_range_checksum_is_complete_despite_short_reads() -> None:
    a, b = ShortIO("a", [Memory("disk-a")]), Fips("b", [Memory("disk-b")])
    async with Graph(blame_mirror("mirror", [a, b])):
        fd, _ = await put(a.child, TEXT), await put(b, TEXT)
        one, other = await range_checksums([a, b], Call(), fd, 0, len(TEXT))
        assert one == other


@pytest.mark.parametrize("below", [ShortReads, ShortIO])
async def test_sharded_file_is_intact_despite_short_io(below) -> None:
    async with volgraph.open(Shard("shard", [below("short", [Memory("disk")])], shard_block_size=8192)) as vol:
        await vol.write_bytes("/f", TEXT)
        assert await vol.read_bytes("/f") == TEXT


@pytest.mark.parametrize("short", ["a", "b", "ab"])
async def test_replicas_are_complete_despite_short_io(short: str) -> None:
    replicas = [(ShortIO if name in short else Plain)(name, [Memory(f"disk-{name}")]) for name in "ab"]
    async with volgraph.open(top := blame_mirror("mirror", replicas)) as vol:
        await vol.write_bytes("/f", TEXT)
        assert await vol.read_bytes("/f") == TEXT
        assert (await vol.heal()).clean
        assert held(top) == [TEXT, TEXT]


class TinyWrites(Translator):
    async def writev(self, call, fd, data, offset, flags=0):
        return await self.child.writev(call, fd, data[:16], offset, flags)


@pytest.mark.slow
async def test_split_brain_resolution_keeps_both_versions_despite_tiny_writes() -> None:
    a, b = Plain("a", [Memory("disk-a")]), TinyWrites("b", [Memory("disk-b")])
    async with volgraph.open(top := blame_mirror("mirror", [a, b])) as vol:
        await vol.write_bytes("/f", b"")
        fd = Fd(a.child.store.image()["/f"].gfid)
        await a.child.writev(Call(), fd, TEXT, 0)
        await b.child.writev(Call(), fd, TEXT[::-1], 0)
        assert (await vol.heal(verify=True)).split_brain
        assert (await vol.heal(resolve="source=a")).clean
        assert held(top) == [TEXT, TEXT]
        assert {await vol.read_bytes(f"/{name}") for name in await vol.listdir("/")} == {TEXT, TEXT[::-1]}


@pytest.mark.parametrize(("below", "error"), [(FillsUp, "ENOSPC"), (WritesNothing, "EIO")])
@pytest.mark.linux
async def test_mount_fails_partly_written_page_cache_writeback(below, error: str) -> None:
    async with fake_kernel(below("below", [Memory("disk")])) as mount:
        _, file = await mount.create("f")
        assert await mount.write(file, TEXT) == IO_MAX  # an application retries the remainder
        how = abi.IO.pack(file, 0, len(TEXT), abi.WRITE_FROM_CACHE, 0, 0, 0)
        with pytest.raises(Refused, match=error):
            await mount.request(abi.Request.WRITE, how + TEXT)

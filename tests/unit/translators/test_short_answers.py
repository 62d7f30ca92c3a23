"""A child may read or write only a part of what it is asked, if it says so. Its callers must ask for the rest."""

import errno
import random

import pytest

import volgraph
from tests.support.cluster.fips import Fips
from tests.support.fuse.fake_kernel import Refused, fake_kernel
from volgraph.fuse import abi
from volgraph.graph import ROOT_GFID, Call, Data, Fd, Gfid, Graph, Loc, Translator, Written, fail
from volgraph.translators import Afr, Memory, Shard, Unify
from volgraph.translators.cluster.unify.maintenance.migrate import have_same_bytes
from volgraph.translators.common.cluster import range_checksums

pytestmark = pytest.mark.anyio

MOST = 3000
TEXT = random.Random(0).randbytes(20_000)


@pytest.fixture(scope="module")
def anyio_backend() -> str:
    return "asyncio"


class Plain(Translator):
    pass


class ShortReads(Translator):
    async def readv(self, call, fd, size, offset, flags=0):
        return await self.child.readv(call, fd, min(size, MOST), offset, flags)


class Short(ShortReads):
    async def writev(self, call, fd, data, offset, flags=0):
        return await self.child.writev(call, fd, data[:MOST], offset, flags)


class Filling(Short):
    """As a disk that fills up: it takes a part, and refuses the rest."""

    async def writev(self, call, fd, data, offset, flags=0):
        if offset >= MOST:
            raise fail(errno.ENOSPC, self.name)
        return await super().writev(call, fd, data, offset, flags)


class Stuck(Short):
    """Takes no byte behind the first part, and names no error."""

    async def writev(self, call, fd, data, offset, flags=0):
        return Written(0) if offset >= MOST else await super().writev(call, fd, data, offset, flags)


class EndsEarly(Translator):
    """Says that each file ends after the first part."""

    async def readv(self, call, fd, size, offset, flags=0):
        return Data((await self.child.readv(call, fd, min(size, MOST), offset, flags)).data, end=True)


class CutOff(Translator):
    """Returns no data beyond the first part of a file."""

    async def readv(self, call, fd, size, offset, flags=0):
        data = (await self.child.readv(call, fd, size, offset, flags)).data
        return Data(data[: max(0, MOST - offset)], end=True)


def pool(source: type[Translator], target: type[Translator]) -> Unify:
    disks = [source("a", [Memory("disk-a")]), target("b", [Memory("disk-b")])]
    return Unify("pool", disks, namespace=Memory("names"), scheduler="rr")


def held(top: Translator) -> list[bytes | None]:
    """By disk, the contents of the file."""
    return [getattr(child.child.store.image().get("/f"), "content", None) for child in top.children]


@pytest.mark.parametrize(("source", "target"), [(EndsEarly, Plain), (Short, Plain), (Plain, Short)])
async def test_a_drain_moves_all_bytes(source, target) -> None:
    top = pool(source, target)
    async with volgraph.open(top) as vol:
        top._scheduler.turn = 0
        await vol.write_bytes("/f", TEXT)
        assert held(top) == [TEXT, None]
        assert (await top.drain("a")).left == []
        assert held(top) == [None, TEXT]


@pytest.mark.parametrize(("source", "target"), [(Plain, Filling), (Plain, Stuck), (CutOff, Plain)])
async def test_a_file_stays_if_not_all_of_it_arrives(source, target) -> None:
    top = pool(source, target)
    async with volgraph.open(top) as vol:
        top._scheduler.turn = 0
        await vol.write_bytes("/f", TEXT)
        assert len((await top.drain("a")).left) == 1
        assert held(top) == [TEXT, None]


async def put(node: Translator, data: bytes) -> Fd:
    fd = Fd(Gfid(b"f" * 16))
    await node.mknod(Call(xdata={"gfid-req": fd.gfid}), Loc(parent=ROOT_GFID, name=b"f"), 0o100644, 0, 0)
    await node.writev(Call(), fd, data, 0)
    return fd


@pytest.mark.parametrize("other", [TEXT, TEXT[:-1] + b"?"], ids=["equal", "the last byte differs"])
async def test_files_on_two_disks_are_compared_in_full(other: bytes) -> None:
    top = pool(Short, Plain)
    async with Graph(top):
        a, b = top.children
        fd, _ = await put(a.child, TEXT), await put(b, other)
        assert await have_same_bytes(top.members, a, fd.gfid, b, fd.gfid) == (other == TEXT)


async def test_a_checksum_that_is_made_of_reads_covers_its_range() -> None:
    a, b = Short("a", [Memory("disk-a")]), Fips("b", [Memory("disk-b")])
    async with Graph(Afr("mirror", [a, b])):
        fd, _ = await put(a.child, TEXT), await put(b, TEXT)
        one, other = await range_checksums([a, b], Call(), fd, 0, len(TEXT))
        assert one == other


@pytest.mark.parametrize("below", [ShortReads, Short])
async def test_a_file_in_blocks_gets_no_zeros_for_the_rest(below) -> None:
    async with volgraph.open(Shard("shard", [below("short", [Memory("disk")])], shard_block_size=8192)) as vol:
        await vol.write_bytes("/f", TEXT)
        assert await vol.read_bytes("/f") == TEXT


@pytest.mark.parametrize("short", ["a", "b", "ab"])
async def test_a_mirror_ends_with_whole_copies(short: str) -> None:
    copies = [(Short if name in short else Plain)(name, [Memory(f"disk-{name}")]) for name in "ab"]
    async with volgraph.open(top := Afr("mirror", copies)) as vol:
        await vol.write_bytes("/f", TEXT)
        assert await vol.read_bytes("/f") == TEXT
        assert (await vol.heal()).clean
        assert held(top) == [TEXT, TEXT]


class Tiny(Translator):
    async def writev(self, call, fd, data, offset, flags=0):
        return await self.child.writev(call, fd, data[:16], offset, flags)


async def test_a_heal_rewrites_a_copy_and_keeps_its_version_in_very_many_writes() -> None:
    a, b = Plain("a", [Memory("disk-a")]), Tiny("b", [Memory("disk-b")])
    async with volgraph.open(top := Afr("mirror", [a, b])) as vol:
        await vol.write_bytes("/f", b"")
        fd = Fd(a.child.store.image()["/f"].gfid)
        await a.child.writev(Call(), fd, TEXT, 0)
        await b.child.writev(Call(), fd, TEXT[::-1], 0)
        assert (await vol.heal(verify=True)).split_brain
        assert (await vol.heal(resolve="source=a")).clean
        assert held(top) == [TEXT, TEXT]
        assert {await vol.read_bytes(f"/{name}") for name in await vol.listdir("/")} == {TEXT, TEXT[::-1]}


@pytest.mark.parametrize(("below", "error"), [(Filling, "ENOSPC"), (Stuck, "EIO")])
async def test_a_mount_refuses_pages_from_the_cache_of_which_a_part_is_written(below, error: str) -> None:
    async with fake_kernel(below("below", [Memory("disk")])) as mount:
        _, file = await mount.made("f")
        assert await mount.write(file, TEXT) == MOST  # a program sends the rest again
        how = abi.IO.pack(file, 0, len(TEXT), abi.WRITE_FROM_CACHE, 0, 0, 0)
        with pytest.raises(Refused, match=error):
            await mount.ask(abi.Request.WRITE, how + TEXT)

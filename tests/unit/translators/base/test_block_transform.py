"""`BlockTransform`: sizes, partial blocks, holes, a full disk and concurrent clients."""

import errno
import os
import random
import tracemalloc

import anyio
import attrs
import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph import testing
from volgraph.graph import ROOT_GFID, SEEK_DATA, SEEK_HOLE, Call, Fd, Graph, Loc, NewAttributes, Translator
from volgraph.translators import DelayGen, Memory, Posix
from volgraph.translators.base import BlockTransform, Files

pytestmark = pytest.mark.anyio

BLOCK = 4096
ROOT = Call()


@attrs.define(eq=False)
class Rotate(BlockTransform):
    """Depends on the header, the index and the length, and cannot detect a mistake in any of them."""

    overhead, header_size = 3, 5

    def new_header(self):
        return self.seams.random.randbytes(5)

    def encode(self, header, index, data):
        by = (header[0] + index) % (len(data) or 1)
        return b"<" + data[by:] + data[:by] + b">>"

    def decode(self, header, index, stored):
        data = stored[1:-2]
        by = len(data) - (header[0] + index) % (len(data) or 1)
        return data[by:] + data[:by]


@attrs.define(eq=False)
class Reverse(BlockTransform):
    """Has neither a header nor overhead."""

    def encode(self, header, index, data):
        return data[::-1]

    def decode(self, header, index, stored):
        return stored[::-1]


async def new_file(vol, data=b""):
    """Create /f, and return an anonymous fd for it."""
    await vol.write_bytes("/f", data)
    return Fd((await vol.graph.top.lookup(ROOT, Loc(parent=ROOT_GFID, name=b"f"))).iatt.gfid, os.O_RDWR)


async def extents(top, fd, size):
    found, end = [], 0
    while end < size:
        try:
            start = (await top.seek(ROOT, fd, end, SEEK_DATA)).offset
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            break
        end = (await top.seek(ROOT, fd, start, SEEK_HOLE)).offset
        assert end > start
        found.append((start, end))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Rotate, Reverse])
def test_block_transform_passes_conformance(kind):
    testing.check_conformance(lambda child: kind("transform", [child]))


@pytest.mark.parametrize("kind", [Rotate, Reverse])
def test_plain_size_inverts_stored_size(kind):
    node = kind("transform", [Memory("brick")])

    assert all(node.plain_size(node.stored_size(size)) == size for size in range(3 * BLOCK))


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Rotate, Reverse])
@pytest.mark.parametrize("on_disk", [False, True])
async def test_random_changes_match_a_bytearray(kind, on_disk, tmp_path):
    brick = Posix("brick", directory=str(tmp_path)) if on_disk else Memory("brick")
    top, rng, model = kind("transform", [brick]), random.Random(1), bytearray()
    async with volgraph.open(top) as vol:
        fd = await new_file(vol)
        for _ in range(400):
            at, count = (rng.randrange(7) * BLOCK + rng.choice([0, 0, 1, 100, BLOCK - 1]) for _ in range(2))
            count, change = count or 1, rng.choice(["write", "truncate", "setattr", "discard", "zero", "allocate"])
            if change in ("write", "zero", "allocate"):
                model = model.ljust(at + count, b"\0")
            if change == "write":
                model[at : at + count] = data = rng.randbytes(count)
                reply = await top.writev(ROOT, fd, data, at)
            elif change in ("truncate", "setattr"):
                model = model[:at].ljust(at, b"\0")
                by_setattr = change == "setattr"
                reply = await (
                    top.fsetattr(ROOT, fd, NewAttributes(size=at)) if by_setattr else top.ftruncate(ROOT, fd, at)
                )
            elif change == "allocate":
                reply = await top.fallocate(ROOT, fd, 0, at, count)
            else:
                model[at : at + count] = bytes(len(model[at : at + count]))
                reply = await (top.discard if change == "discard" else top.zerofill)(ROOT, fd, at, count)
            outside_extents = bytearray(model)
            for start, end in await extents(top, fd, len(model)):
                outside_extents[start:end] = bytes(end - start)

            assert await vol.read_bytes("/f") == model
            assert reply.post.size == len(model)
            assert (await brick.fstat(ROOT, fd)).iatt.size == top.stored_size(len(model))
            assert outside_extents == bytes(len(model))


async def test_huge_sparse_file_needs_neither_memory_nor_space():
    top, far = Rotate("transform", [Memory("brick", size_limit=1 << 20)]), 1 << 40
    async with volgraph.open(top) as vol:
        fd = await new_file(vol, b"start")
        tracemalloc.start()
        try:
            await top.writev(ROOT, fd, b"middle", far)
            await top.ftruncate(ROOT, fd, 2 * far)
            await top.discard(ROOT, fd, far + 3, far)
            read = await top.readv(ROOT, fd, 2 * far, far - 2)
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

        assert read.data[:8] == b"\0\0mid\0\0\0"
        assert peak < 16 << 20
        assert sum(end - start for start, end in await extents(top, fd, 2 * far)) < 16 * BLOCK


@pytest.mark.parametrize("size", [0, 100, BLOCK, 2 * BLOCK + 100])
@pytest.mark.parametrize("gap", [0, 10 * BLOCK])
async def test_full_disk_leaves_earlier_data_readable(size, gap):
    top, data = Rotate("transform", [Memory("brick", size_limit=5 * BLOCK)]), random.Random(0).randbytes(size)
    async with volgraph.open(top) as vol:
        fd = await new_file(vol, data)
        with pytest.raises(OSError) as caught:
            await top.writev(ROOT, fd, b"x" * 8 * BLOCK, size + gap)
        await top.writev(ROOT, fd, b"end", size)

        assert caught.value.errno == errno.ENOSPC
        assert await vol.read_bytes("/f") == data + b"end"


@attrs.define(eq=False)
class Both(Translator):
    children_allowed = (2, 2)


@pytest.mark.slow
@pytest.mark.both_loops
@pytest.mark.parametrize("mirrored", [False, True])
async def test_concurrent_writes_to_one_block_are_all_kept(mirrored):
    disks = [DelayGen(f"slow-{name}", [Memory(name)], delay_percentage=100, delay_duration=0) for name in "ab"]
    below = blame_mirror("mirror", disks) if mirrored else disks[0]
    clients = [Rotate("transform", [below]) for _ in range(2)]

    async def write(client, fd, start):
        for offset in range(start, 40, 2):
            await client.writev(ROOT, fd, bytes([offset + 1]), offset)

    async with Graph(Both("both", clients)) as graph:
        assert await graph.up(10)
        files = Files(clients[0])
        await files.write_bytes("/f", b"")
        fd = Fd((await files.iatt("/f")).gfid, os.O_RDWR)
        async with anyio.create_task_group() as group:
            for start, client in enumerate(clients):
                group.start_soon(write, client, fd, start)

        assert await files.read_bytes("/f") == bytes(range(1, 41))


@pytest.mark.both_loops
async def test_cancelled_write_finishes_and_unlocks():
    top = Rotate("transform", [DelayGen("slow", [Memory("brick")], delay_percentage=100, delay_duration=0)])
    async with volgraph.open(top) as vol:
        fd = await new_file(vol, b"old")
        with anyio.CancelScope() as scope:
            scope.cancel()
            await top.writev(ROOT, fd, b"new", 3 * BLOCK)
        await top.writev(ROOT, fd, b"O", 0)

        assert scope.cancelled_caught
        assert await vol.read_bytes("/f") == b"Old".ljust(3 * BLOCK, b"\0") + b"new"


async def test_file_without_read_permission_can_be_appended_to():
    top = Rotate("transform", [Memory("brick")])
    async with volgraph.open(top) as vol:
        await vol.write_bytes("/f", b"one ")
        await Files(top, ROOT).chmod("/f", 0o222)
        user = Files(top, Call(uid=4321, gid=4321))
        async with user.open("/f", "ab") as file:
            await file.write(b"two")
        with pytest.raises(PermissionError):
            await user.read_bytes("/f")

        assert await Files(top, ROOT).read_bytes("/f") == b"one two"


@pytest.mark.parametrize("encode", [lambda data: data + b"x", lambda data: bytes(len(data))], ids=["longer", "zeros"])
async def test_faulty_encode_stores_nothing(encode):
    class Faulty(Reverse):
        def encode(self, header, index, data):
            return encode(data)

    async with volgraph.open(Faulty("transform", [Memory("brick")])) as vol:
        with pytest.raises(OSError, match="encode"):
            await vol.write_bytes("/f", b"x" * BLOCK)

        assert await vol.read_bytes("/f") == b""

"""The two xattrs that describe a sharded file, and the arithmetic for mapping byte ranges to blocks."""

import errno
import struct
from collections.abc import Iterator
from typing import Any

from attrs import define, frozen

from volgraph.graph import Call, Gfid, Loc, ReplyFuture, Translator, Xdata, fail

BLOCK_SIZE_KEY = "trusted.glusterfs.shard.block-size"
"""Set when the file is created and never changed. A file without it is not sharded."""
SIZE_KEY = "trusted.glusterfs.shard.file-size"
OWN_KEYS = frozenset((BLOCK_SIZE_KEY, SIZE_KEY))
ASKED = dict.fromkeys((BLOCK_SIZE_KEY, SIZE_KEY), 32)
"""The xdata that requests both xattrs in a lookup. The values are maximum sizes, as in GlusterFS."""

_SIZES = struct.Struct(">4q")


@frozen
class Size:
    """A file's length in bytes and its allocated space in 512-byte units, or the difference between two sizes."""

    length: int = 0
    space: int = 0

    def packed(self) -> bytes:
        return _SIZES.pack(self.length, 0, self.space, 0)

    @classmethod
    def unpacked(cls, data: bytes, gfid: Gfid) -> Size:
        """Decode the size xattr. Raise EIO if it is malformed."""
        if len(data) != _SIZES.size:
            raise fail(errno.EIO, f"{SIZE_KEY} of {gfid.text} is damaged")
        length, _, space, _ = _SIZES.unpack(data)
        if length < 0:
            raise fail(errno.EIO, f"{SIZE_KEY} of {gfid.text} is damaged")
        return cls(length, max(space, 0))


async def has_more_blocks(node: Translator, call: Call, gfid: Gfid) -> bool:
    """Return whether a file is sharded, and longer than the first block that a node below the shard stores."""
    found = await node.lookup(call.with_xdata(ASKED), Loc(gfid))
    size = (found.xdata or {}).get(SIZE_KEY)
    return isinstance(size, bytes) and Size.unpacked(size, gfid).length > found.iatt.size


def xattrs_of(block_size: int, size: Size) -> dict[str, bytes]:
    return {BLOCK_SIZE_KEY: block_size.to_bytes(8, "big"), SIZE_KEY: size.packed()}


def block_size_in(xdata: Xdata | None, gfid: Gfid) -> int:
    """Return the block size in `xdata`, or 0 if the file is not sharded. Raise EIO if it is malformed."""
    data = (xdata or {}).get(BLOCK_SIZE_KEY)
    if data is None:
        return 0
    if not isinstance(data, bytes) or len(data) != 8 or not 0 < (size := int.from_bytes(data, "big")) < 1 << 63:
        raise fail(errno.EIO, f"{BLOCK_SIZE_KEY} of {gfid.text} is damaged")
    return size


@define(eq=False)
class ShardedFile:
    """Cached state of one file. Only `block_size` is reliable, because other clients may change the rest."""

    block_size: int | None = None
    """None if not fetched yet, and 0 if the file is not sharded."""
    length: int = 0
    """The last length seen."""
    reached: int = 0
    """The highest offset that this client has tried to write. A failed write may leave blocks beyond the end."""
    in_flight: tuple[ReplyFuture[Any], ...] = ()
    """This client's in-flight size changes and link removals for the file."""
    fds: int = 0
    """The number of fds open on this client."""
    changed_ns: int = 0
    """A deferred mtime: when a block other than the first was last modified. 0 if the file's own mtime is current."""
    publish_at: float = 0.0
    """The monotonic time until which a change in place may defer the mtime."""

    @property
    def extent(self) -> int:
        """The offset beyond which no block exists, as far as this client knows."""
        return max(self.length, self.reached)


@frozen
class Piece:
    """The part of a byte range that falls in one block."""

    number: int
    offset: int
    """Relative to the start of the block."""
    length: int


def pieces(block_size: int, offset: int, length: int) -> Iterator[Piece]:
    """Split a byte range into one piece per block. The first block of a file is number 0."""
    end = offset + length
    while offset < end:
        number, start = divmod(offset, block_size)
        size = min(block_size - start, end - offset)
        yield Piece(number, start, size)
        offset += size


def part_of(block_size: int, number: int, start: int, end: int) -> Piece:
    """Return the part of a byte range that falls in block `number`, which the range must overlap."""
    first = number * block_size
    offset = max(start - first, 0)
    return Piece(number, offset, min(end - first, block_size) - offset)

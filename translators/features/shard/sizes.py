"""What a file that is cut into blocks says of itself, in two extended attributes."""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterator
from typing import Any

from volgraph.graph import Gfid, ReplyFuture, Xdata, fail
from volgraph.graph.lazy_attrs import define, field, frozen

BLOCK_SIZE_KEY = "trusted.glusterfs.shard.block-size"
"""Set when the file is made, and never changed. A file without it is not cut."""
SIZE_KEY = "trusted.glusterfs.shard.file-size"
OWN_KEYS = frozenset((BLOCK_SIZE_KEY, SIZE_KEY))
ASKED = dict.fromkeys((BLOCK_SIZE_KEY, SIZE_KEY), 32)
"""The xdata of a lookup that wants both. The values are the greatest sizes, as in GlusterFS."""

_SIZES = struct.Struct(">4q")


@frozen
class Size:
    """The length of a whole file in bytes, and the space that it takes, in units of 512 bytes. Also a difference of
    two."""

    length: int = 0
    space: int = 0

    def packed(self) -> bytes:
        return _SIZES.pack(self.length, 0, self.space, 0)

    @classmethod
    def unpacked(cls, data: bytes, gfid: Gfid) -> Size:
        """EIO: that is no size."""
        if len(data) != _SIZES.size:
            raise fail(errno.EIO, f"{SIZE_KEY} of {gfid.text} is damaged")
        length, _, space, _ = _SIZES.unpack(data)
        if length < 0:
            raise fail(errno.EIO, f"{SIZE_KEY} of {gfid.text} is damaged")
        return cls(length, max(space, 0))


def xattrs_of(block_size: int, size: Size) -> dict[str, bytes]:
    return {BLOCK_SIZE_KEY: block_size.to_bytes(8, "big"), SIZE_KEY: size.packed()}


def block_size_in(xdata: Xdata | None, gfid: Gfid) -> int:
    """0: the file is not cut. EIO: the attribute makes no sense."""
    data = (xdata or {}).get(BLOCK_SIZE_KEY)
    if data is None:
        return 0
    if not isinstance(data, bytes) or len(data) != 8 or not 0 < (size := int.from_bytes(data, "big")) < 1 << 63:
        raise fail(errno.EIO, f"{BLOCK_SIZE_KEY} of {gfid.text} is damaged")
    return size


@define(eq=False)
class CutFile:
    """What is remembered of one file. Only `block_size` can be relied on: other clients may change the rest."""

    block_size: int | None = None
    """None: not asked yet. 0: the file is not cut."""
    length: int = 0
    """As it was last seen."""
    reached: int = 0
    """How far this client has tried to write. A write that fails may leave blocks behind the end."""
    under_way: tuple[ReplyFuture[Any], ...] = ()
    """The changes of its size, and the removals of its names, that this client has begun."""
    fds: int = 0
    """How often the file is open here."""
    unsynced: set[int] = field(factory=set)
    """Blocks that were written here, and not synced since."""
    changed_ns: int = 0
    """When a block was changed last, if the first one has not been changed since. The file itself has an older time."""

    @property
    def extent(self) -> int:
        """No block lies behind this, as far as this client knows."""
        return max(self.length, self.reached)


@frozen
class Piece:
    """The part of a range that lies in one block."""

    number: int
    offset: int
    """In the block."""
    length: int


def pieces(block_size: int, offset: int, length: int) -> Iterator[Piece]:
    """The blocks that a range touches. The first block of a file has number 0."""
    end = offset + length
    while offset < end:
        number, start = divmod(offset, block_size)
        size = min(block_size - start, end - offset)
        yield Piece(number, start, size)
        offset += size


def part_of(block_size: int, number: int, start: int, end: int) -> Piece:
    """The part of a range that lies in one of the blocks that it touches."""
    first = number * block_size
    offset = max(start - first, 0)
    return Piece(number, offset, min(end - first, block_size) - offset)

"""What a brick remembers of a file: how its copy looked when all copies were last known to be equal.

With it a heal can tell which copy a person has edited on the disk itself. Without it, two different copies say nothing
about each other. The bricks keep it, because only a brick sees the inode and the ctime of its file. It travels in fops
that GlusterFS has, too:

    getxattr   `volgraph.last-equal` of a file: how the copy looks now, and how it looked then (`CopyState`)
    setxattr   the same key, with an `Equality`: the copies hold the same bytes
    setattr    the same key in the xdata: the caller makes the attributes of equal copies equal, so they stay equal

Only root and the system's own calls may use the key. A brick of GlusterFS does not know it, and nothing is known then.
"""

from __future__ import annotations

import errno
import struct
from typing import Protocol

from volgraph.graph._attrs import frozen
from volgraph.graph.errors import fail

LAST_EQUAL_KEY = "volgraph.last-equal"

CHECKSUM_BYTES = 16

REST_NS = 2_000_000_000
"""A file that was changed less than this ago may be in the midst of a change. It may also change again without a new
ctime: disks count time in steps, and FAT in steps of two seconds."""

DAY_NS = 24 * 3600 * 10**9

_LOOK = struct.Struct(">QqqQIII")
_EQUALITY = struct.Struct(f">{CHECKSUM_BYTES}sq??")
_NUMBERS = struct.Struct(">qI")
_HIGHEST = (1 << 63) - 1


class Status(Protocol):
    """What stat(2) tells of a file."""

    @property
    def st_mode(self) -> int: ...
    @property
    def st_uid(self) -> int: ...
    @property
    def st_gid(self) -> int: ...
    @property
    def st_size(self) -> int: ...
    @property
    def st_mtime_ns(self) -> int: ...
    @property
    def st_ctime_ns(self) -> int: ...


@frozen
class Look:
    """How a copy looks on its own disk. No clock of another machine is in it."""

    size: int
    mtime_ns: int
    ctime_ns: int
    inode: int
    mode: int
    uid: int
    gid: int

    @classmethod
    def of(cls, st: Status) -> Look:
        mtime_ns, ctime_ns = (max(-_HIGHEST, min(time, _HIGHEST)) for time in (st.st_mtime_ns, st.st_ctime_ns))
        inode = getattr(st, "st_ino", 0)  # a brick in memory has no numbers
        return cls(st.st_size, mtime_ns, ctime_ns, inode, st.st_mode, st.st_uid, st.st_gid)

    def pack(self) -> bytes:
        return _LOOK.pack(self.size, self.mtime_ns, self.ctime_ns, self.inode, self.mode, self.uid, self.gid)

    @property
    def contents(self) -> tuple[int, int]:
        """Each write changes these, unless the writer puts the time back."""
        return self.size, self.mtime_ns

    @property
    def access(self) -> tuple[int, int, int]:
        """Who may do what with the file."""
        return self.mode, self.uid, self.gid


@frozen
class Equality:
    """All copies hold bytes of this checksum. This one looked so when it was read."""

    look: Look
    checksum: bytes
    compared_ns: int
    """When the copies were compared, by the clock of the healer. All copies get the same number. So the rows of a disk
    that was restored are known to be of another time than those of the others."""
    followed: bool = False
    """The bytes are those of an edit on one copy, which all others have got."""
    rested: bool = False
    """The file had rested when the brick stored this. If not, it may have been changed since without a new ctime."""

    def pack(self) -> bytes:
        return self.look.pack() + _EQUALITY.pack(self.checksum, self.compared_ns, self.followed, self.rested)

    @classmethod
    def unpack(cls, packed: object) -> Equality:
        """EINVAL: a peer may send anything."""
        if not isinstance(packed, bytes) or len(packed) != _LOOK.size + _EQUALITY.size:
            raise fail(errno.EINVAL, LAST_EQUAL_KEY)
        return cls(Look(*_LOOK.unpack_from(packed)), *_EQUALITY.unpack_from(packed, _LOOK.size))


@frozen
class CopyState:
    """What a brick answers about its copy of a file."""

    look: Look
    now_ns: int
    """The time by the clock of the brick."""
    followed: int
    """How many edits of any files were followed in the last `DAY_NS`. 0 if this copy looks as it did."""
    last: Equality | None = None
    """None: the copies were never known to be equal."""

    def pack(self) -> bytes:
        last = b"" if self.last is None else self.last.pack()
        return self.look.pack() + _NUMBERS.pack(self.now_ns, self.followed) + last

    @classmethod
    def unpack(cls, packed: object) -> CopyState:
        """EINVAL: a peer may send anything."""
        start = _LOOK.size + _NUMBERS.size
        if not isinstance(packed, bytes) or len(packed) < start:
            raise fail(errno.EINVAL, LAST_EQUAL_KEY)
        last = Equality.unpack(packed[start:]) if packed[start:] else None
        now_ns, followed = _NUMBERS.unpack_from(packed, _LOOK.size)
        return cls(Look(*_LOOK.unpack_from(packed)), now_ns, followed, last)

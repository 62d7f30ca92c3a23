"""Baselines: the stat signature of a replica's file at the time when all replicas were last known to be equal.

A baseline lets a heal determine which replica was edited out of band. Without one, neither of two different replicas
can be preferred. Bricks store it, because only a brick sees the inode and ctime of its file. It travels in standard
GlusterFS fops:

    getxattr   `volgraph.last-equal` of a file returns its current signature and its baseline (`BaselineState`)
    setxattr   the same key, with an `Baseline`, records that the replicas have the same data
    setattr    the same key in the xdata: the caller aligns the attributes of equal replicas, so they stay equal

Only root and internal calls may use the key. GlusterFS bricks do not support it, and so have no baselines.
"""

import errno
import struct
from typing import Protocol

from attrs import frozen

from volgraph.graph.errors import fail
from volgraph.graph.xdata import BASELINE_KEY

CHECKSUM_BYTES = 16

QUIESCENT_NS = 2_000_000_000
"""A file changed more recently than this may still be being written.

It may also change again without a new ctime, because timestamps are coarse: two seconds on FAT.
"""

DAY_NS = 24 * 3600 * 10**9

_SIGNATURE = struct.Struct(">QqqQIII")
_BASELINE = struct.Struct(f">{CHECKSUM_BYTES}sq??")
_NUMBERS = struct.Struct(">qI")
_HIGHEST = (1 << 63) - 1


class Status(Protocol):
    """The fields of a stat result that a signature uses."""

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
    """The stat signature of a file on its own disk. It involves no other machine's clock."""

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
        inode = getattr(st, "st_ino", 0)  # a memory brick has no inode numbers
        return cls(st.st_size, mtime_ns, ctime_ns, inode, st.st_mode, st.st_uid, st.st_gid)

    def pack(self) -> bytes:
        return _SIGNATURE.pack(self.size, self.mtime_ns, self.ctime_ns, self.inode, self.mode, self.uid, self.gid)

    @property
    def contents(self) -> tuple[int, int]:
        """The size and mtime. Every write changes them, unless the writer restores the mtime."""
        return self.size, self.mtime_ns

    @property
    def access(self) -> tuple[int, int, int]:
        """The mode, owner and group."""
        return self.mode, self.uid, self.gid


@frozen
class Baseline:
    """A baseline: all replicas had data with this checksum, and this one had the signature `look` when it was read."""

    look: Look
    checksum: bytes
    compared_ns: int
    """When the replicas were compared, by the healer's clock.

    All replicas get the same value, so the rows of a restored disk can be recognized as being from another comparison.
    """
    followed: bool = False
    """The data came from an out-of-band edit on one replica that was propagated to the others."""
    rested: bool = False
    """The file had been unchanged for `QUIESCENT_NS` when this was stored. If not, a later change may keep the ctime.
    """

    def pack(self) -> bytes:
        return self.look.pack() + _BASELINE.pack(self.checksum, self.compared_ns, self.followed, self.rested)

    @classmethod
    def unpack(cls, packed: object) -> Baseline:
        """Decode an untrusted value. Raise EINVAL if it is malformed."""
        if not isinstance(packed, bytes) or len(packed) != _SIGNATURE.size + _BASELINE.size:
            raise fail(errno.EINVAL, BASELINE_KEY)
        return cls(Look(*_SIGNATURE.unpack_from(packed)), *_BASELINE.unpack_from(packed, _SIGNATURE.size))


@frozen
class BaselineState:
    """A brick's report on its replica of a file: the current signature and the baseline."""

    look: Look
    now_ns: int
    """The current time on the brick."""
    followed: int
    """The number of edits to any files that were propagated in the last `DAY_NS`. 0 if this file is unchanged."""
    last: Baseline | None = None
    """The baseline, or None if the replicas were never known to be equal."""

    def pack(self) -> bytes:
        last = b"" if self.last is None else self.last.pack()
        return self.look.pack() + _NUMBERS.pack(self.now_ns, self.followed) + last

    @classmethod
    def unpack(cls, packed: object) -> BaselineState:
        """Decode an untrusted value. Raise EINVAL if it is malformed."""
        start = _SIGNATURE.size + _NUMBERS.size
        if not isinstance(packed, bytes) or len(packed) < start:
            raise fail(errno.EINVAL, BASELINE_KEY)
        last = Baseline.unpack(packed[start:]) if packed[start:] else None
        now_ns, followed = _NUMBERS.unpack_from(packed, _SIGNATURE.size)
        return cls(Look(*_SIGNATURE.unpack_from(packed)), now_ns, followed, last)

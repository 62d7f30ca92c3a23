"""The argument and result types of fops: gfid, iatt, loc, fd, call and locks.

Numeric values, such as lock commands and xattrop kinds, are those of GlusterFS, so the wire needs no translation.
"""

import stat as mode_bits
from collections.abc import Mapping
from enum import IntEnum
from typing import Any, Protocol

import attrs
from attrs import define, field

Buffer = bytes | bytearray | memoryview  # not a `type` alias, which `isinstance` would refuse
"""File data on its way to or from a brick. Translators forward it without copying."""

type XValue = Any
"""An xdata value: int, str, bytes, Gfid, float or Iatt. The wire protocol supports no other types."""

type Xdata = Mapping[str, XValue]
"""Extra keys that accompany a call or a reply. A node forwards those that it does not know."""

NAME_BYTES_MAX = 255
"""The maximum length of a directory entry's name on Linux."""


def as_buffer(data: Any) -> Buffer | None:
    """Return `data` as a contiguous buffer whose `len` counts bytes, or None if it is not bytes-like."""
    if isinstance(data, (bytes, bytearray)):
        return data
    try:
        view = data if type(data) is memoryview else memoryview(data)
        return view if view.c_contiguous and view.itemsize == view.ndim == 1 else view.tobytes()
    except TypeError, ValueError:  # ValueError: a released memoryview
        return None


class Gfid(bytes):
    """The 16-byte identity of a file, directory or symlink. It is the same on every replica.

    Stored data must not depend on it, for example as a cipher key: a file gets a new gfid when a heal saves it as a
    conflict copy, and when a disk is restored from a backup.
    """

    __slots__ = ()

    @classmethod
    def from_text(cls, text: str) -> Gfid:
        """Parse the form `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx`. Raise ValueError if `text` is not a gfid."""
        raw = bytes.fromhex(text.replace("-", ""))
        if len(raw) != 16:
            raise ValueError(f"not a gfid: {text!r}")
        return cls(raw)

    @property
    def text(self) -> str:
        """The gfid in the text form of a UUID."""
        h = self.hex()
        return f"{h[:8]}-{h[8:12]}-{h[12:16]}-{h[16:20]}-{h[20:]}"

    @property
    def ino(self) -> int:
        """The inode number that applications see: the low 8 bytes, as on a GlusterFS mount."""
        return int.from_bytes(self[8:], "big")

    def __repr__(self) -> str:
        return f"Gfid({self.text})"

    __str__ = __repr__


NULL_GFID = Gfid(bytes(16))
"""Stands for a gfid that is unknown or not assigned yet."""
ROOT_GFID = Gfid(bytes(15) + b"\x01")
"""The gfid of the root directory of every volume."""


class StatLike(Protocol):
    """The fields that `Iatt` reads from a stat result. `os.stat_result` and `Stat` both provide them."""

    @property
    def st_mode(self) -> int: ...
    @property
    def st_nlink(self) -> int: ...
    @property
    def st_uid(self) -> int: ...
    @property
    def st_gid(self) -> int: ...
    @property
    def st_rdev(self) -> int: ...
    @property
    def st_size(self) -> int: ...
    @property
    def st_blksize(self) -> int: ...
    @property
    def st_blocks(self) -> int: ...
    @property
    def st_atime_ns(self) -> int: ...
    @property
    def st_mtime_ns(self) -> int: ...
    @property
    def st_ctime_ns(self) -> int: ...


@define
class Stat:
    """A synthetic stat result: from a memory brick, from the wire, or merged from several replies.

    The fields mean the same as in `os.stat_result`. A backend builds its attributes as in
    `Iatt(gfid, Stat(st_mode=stat.S_IFREG | 0o644, st_size=5))`.
    """

    st_mode: int = 0
    st_nlink: int = 1
    st_uid: int = 0
    st_gid: int = 0
    st_rdev: int = 0
    st_size: int = 0
    st_blksize: int = 4096
    st_blocks: int = 0
    st_atime_ns: int = 0
    st_mtime_ns: int = 0
    st_ctime_ns: int = 0


@define
class Iatt:
    """The attributes and gfid of an object. It wraps a stat result without copying it.

    `links_hidden` is subtracted from the link count, because a brick's handle for a file is also a hard link.
    """

    gfid: Gfid
    st: StatLike
    links_hidden: int = 0

    @property
    def mode(self) -> int:
        """The file type and permission bits."""
        return self.st.st_mode

    @property
    def kind(self) -> int:
        """The file type alone: `stat.S_IFREG`, `stat.S_IFDIR` and so on."""
        return mode_bits.S_IFMT(self.st.st_mode)

    @property
    def is_dir(self) -> bool:
        return mode_bits.S_ISDIR(self.st.st_mode)

    @property
    def is_file(self) -> bool:
        return mode_bits.S_ISREG(self.st.st_mode)

    @property
    def is_symlink(self) -> bool:
        return mode_bits.S_ISLNK(self.st.st_mode)

    @property
    def nlink(self) -> int:
        """The number of hard links, without the brick's own."""
        return self.st.st_nlink - self.links_hidden

    @property
    def uid(self) -> int:
        return self.st.st_uid

    @property
    def gid(self) -> int:
        return self.st.st_gid

    @property
    def rdev(self) -> int:
        return self.st.st_rdev

    @property
    def size(self) -> int:
        """The size in bytes."""
        return self.st.st_size

    @property
    def blksize(self) -> int:
        return self.st.st_blksize

    @property
    def blocks(self) -> int:
        """The allocated space, in units of 512 bytes."""
        return self.st.st_blocks

    @property
    def atime_ns(self) -> int:
        return self.st.st_atime_ns

    @property
    def mtime_ns(self) -> int:
        return self.st.st_mtime_ns

    @property
    def ctime_ns(self) -> int:
        return self.st.st_ctime_ns

    def replaced(self, **changes: int) -> Iatt:
        """Return a copy with some attributes changed: `iatt.replaced(size=0, mtime_ns=now)`."""
        values = {name: getattr(self.st, name) for name in STAT_FIELDS}
        values["st_nlink"] = self.nlink
        values.update({f"st_{name}": value for name, value in changes.items()})
        return Iatt(self.gfid, Stat(**values))


STAT_FIELDS = tuple(Stat.__annotations__)


@define
class Loc:
    """The target of a fop, identified by `gfid` or by a directory entry (`parent` and `name`).

    If both are given, `gfid` is the object that the caller expects at that entry.
    """

    gfid: Gfid = NULL_GFID
    parent: Gfid = NULL_GFID
    name: bytes = b""

    @property
    def named(self) -> bool:
        """Whether the location has a name, and not only a gfid."""
        return bool(self.name)


ROOT_LOC = Loc(ROOT_GFID)
"""The location of the root directory."""


@define(eq=False)
class Fd:
    """An open file or directory. The caller of open, opendir or create constructs it, and all nodes below share it.

    After a create, the caller sets `gfid` from the reply. Each node stores its per-fd state in `slots`, with itself as
    the key. To a node without a slot the fd is *anonymous*, and the fop acts on the gfid.
    """

    gfid: Gfid = NULL_GFID
    flags: int = 0
    is_dir: bool = False
    slots: dict[object, Any] = field(factory=dict, repr=False)


@define(eq=False)
class Call:
    """The caller's identity and the request xdata. It is the first argument of every fop.

    - `client`: the connection. Its locks and fds are released together.
    - `lk_owner`: the lock owner within that connection.
    - `pid`: the caller's process, or a negative number if the call is `internal`.
    - `stamp_ns`, `stamp_flags`: the caller's time, and which timestamps the brick sets to it (storage/posix with
      `option ctime`).
    - `attributes`: False if the caller needs no attributes in the reply. A node may then omit them.
    """

    uid: int = 0
    gid: int = 0
    groups: tuple[int, ...] = ()
    pid: int = 0
    lk_owner: bytes = b""
    client: str = ""
    xdata: Xdata | None = None
    stamp_ns: int = 0
    stamp_flags: int = 0
    attributes: bool = True

    @property
    def internal(self) -> bool:
        """Whether a translator makes this call to maintain the volume, as in a heal or a migration.

        Such a call repeats a change that the volume has already accepted, so a policy must not refuse it.
        """
        return self.pid < 0

    def with_xdata(self, xdata: Xdata | None) -> Call:
        """Return a copy of this call with its xdata replaced."""
        return Call(
            self.uid,
            self.gid,
            self.groups,
            self.pid,
            self.lk_owner,
            self.client,
            xdata,
            self.stamp_ns,
            self.stamp_flags,
            self.attributes,
        )

    def owned_by(self, lk_owner: bytes, xdata: Xdata | None = None) -> Call:
        """Return a copy of this call with another lock owner, and with `xdata` in place of its own.

        Each transaction needs its own owner, because the locks of one owner do not exclude each other.
        """
        return Call(
            self.uid,
            self.gid,
            self.groups,
            self.pid,
            lk_owner,
            self.client,
            xdata,
            self.stamp_ns,
            self.stamp_flags,
            self.attributes,
        )

    def asked(self, key: str) -> XValue | None:
        """Return the value of an xdata key, or None if the caller did not send it."""
        return None if self.xdata is None else self.xdata.get(key)


NOW_NS = -(1 << 96)
"""In `NewAttributes`, the brick's current time. It is outside the range of real times, whose seconds have 64 bits."""


@define
class NewAttributes:
    """The attributes for setattr to change. None means unchanged. Times are in nanoseconds, or `NOW_NS`."""

    mode: int | None = None
    uid: int | None = None
    gid: int | None = None
    size: int | None = None
    atime_ns: int | None = None
    mtime_ns: int | None = None
    ctime_ns: int | None = None

    @property
    def empty(self) -> bool:
        """Whether no attribute is set."""
        return attrs.astuple(self) == (None,) * 7


class XattropKind(IntEnum):
    """How xattrop combines the given value with the stored one. Both are big-endian arrays."""

    ADD_ARRAY = 0
    ADD_ARRAY64 = 1
    OR = 2
    AND = 3
    GET_AND_SET = 4
    ADD_ARRAY_WITH_DEFAULT = 5
    ADD_ARRAY64_WITH_DEFAULT = 6


class LockCommand(IntEnum):
    """The commands of lk and inodelk. `WAIT` blocks until the lock is granted."""

    GET = 0
    SET = 1
    WAIT = 2


class LockType(IntEnum):
    """A shared lock, an exclusive lock, or the release of one."""

    READ = 0
    WRITE = 1
    UNLOCK = 2


class EntryLockCommand(IntEnum):
    """The commands of entrylk. `LOCK` blocks until the lock is granted; `TRY` does not block."""

    LOCK = 0
    UNLOCK = 1
    TRY = 2


@define
class Flock:
    """A byte range to lock. A `length` of 0 extends to the end of the file.

    The `Call` determines who owns the lock; `owner` is informational.
    """

    type: int = LockType.WRITE
    start: int = 0
    length: int = 0
    pid: int = 0
    owner: bytes = b""
    whence: int = 0


SEEK_DATA = 0
"""For `seek`: find the next data."""
SEEK_HOLE = 1
"""For `seek`: find the next hole. Both values are the wire's numbers, which differ from those of lseek(2)."""

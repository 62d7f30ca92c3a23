"""The replies of fops. Each may carry xdata. `pre` and `post` are the attributes before and after the fop."""

from __future__ import annotations

from ._attrs import define
from .types import Buffer, Flock, Gfid, Iatt, Xdata


@define
class Acknowledged:
    """Success, without a value."""

    xdata: Xdata | None = None


@define
class LookedUp:
    """The object, and the present attributes of its parent (None after a lookup by gfid)."""

    iatt: Iatt
    postparent: Iatt | None = None
    xdata: Xdata | None = None


@define
class Attributes:
    iatt: Iatt
    xdata: Xdata | None = None


@define
class Changed:
    """`pre` and `post` are None if the caller wanted no attributes."""

    pre: Iatt | None = None
    post: Iatt | None = None
    xdata: Xdata | None = None


@define
class Made:
    """The object at a new name, and the directory that the name was put into."""

    iatt: Iatt
    preparent: Iatt | None = None
    postparent: Iatt | None = None
    xdata: Xdata | None = None


@define
class Removed:
    preparent: Iatt | None = None
    postparent: Iatt | None = None
    xdata: Xdata | None = None


@define
class Renamed:
    iatt: Iatt
    pre_old_parent: Iatt | None = None
    post_old_parent: Iatt | None = None
    pre_new_parent: Iatt | None = None
    post_new_parent: Iatt | None = None
    xdata: Xdata | None = None


@define
class Target:
    """The text of a symlink."""

    target: bytes
    iatt: Iatt | None = None
    xdata: Xdata | None = None


@define
class Data:
    """Bytes read. `end`: they reach the end of the file. `iatt` is None if the caller wanted no attributes."""

    data: Buffer
    iatt: Iatt | None = None
    end: bool = False
    xdata: Xdata | None = None

    def with_data(self, data: Buffer) -> Data:
        """The same reply with other bytes. For translators that change contents."""
        return Data(data, self.iatt, self.end, self.xdata)


@define
class Written:
    count: int
    pre: Iatt | None = None
    post: Iatt | None = None
    xdata: Xdata | None = None


DIRECTORY, FILE = 4, 8
"""The `kind` of an `Entry`."""


@define
class Entry:
    """One name of a listing. To go on behind this entry, pass its `offset` to the next readdir.

    `kind` is the dirent type (4 directory, 8 file, 10 symlink, 0 unknown). Only readdirp gives `iatt` and `xdata`.
    """

    name: bytes
    offset: int
    kind: int = 0
    gfid: Gfid | None = None
    iatt: Iatt | None = None
    xdata: Xdata | None = None


@define
class Entries:
    """A part of a listing, without `.` and `..`. `end`: no entry follows."""

    entries: list[Entry]
    end: bool = False
    xdata: Xdata | None = None


@define
class Xattrs:
    """Extended attributes by name. For xattrop: the new values (GET_AND_SET: the old ones)."""

    values: dict[str, bytes]
    pre: Iatt | None = None
    post: Iatt | None = None
    xdata: Xdata | None = None


@define
class Space:
    """statvfs; `blocks`, `bfree`, `bavail` in units of `frsize` bytes."""

    bsize: int = 4096
    frsize: int = 4096
    blocks: int = 0
    bfree: int = 0
    bavail: int = 0
    files: int = 0
    ffree: int = 0
    favail: int = 0
    fsid: int = 0
    flag: int = 0
    namemax: int = 255
    xdata: Xdata | None = None

    @property
    def room(self) -> int:
        """How many bytes new files may have: none without inodes. A brick needs up to three for one file."""
        return 0 if self.files > 0 and self.ffree < 3 else self.bavail * self.frsize


@define
class Locked:
    """The lock that was asked for. For GET: the lock that is in the way, or type UNLOCK if there is none."""

    flock: Flock
    xdata: Xdata | None = None


@define
class Checksums:
    """Checksums of one block, as in GlusterFS: `weak` is adler32 started at 0, `strong` is MD5. Some
    bricks of GlusterFS give SHA-256 (see `cluster/checksums.py`)."""

    weak: int
    strong: bytes
    xdata: Xdata | None = None


@define
class Sought:
    offset: int
    xdata: Xdata | None = None


@define
class Copied:
    count: int
    iatt: Iatt | None = None
    pre: Iatt | None = None
    post: Iatt | None = None
    xdata: Xdata | None = None


@define
class Volfile:
    """The spec of a volume, as a server hands it out."""

    text: str
    xdata: Xdata | None = None

"""The reply types of fops. Each may carry xdata. `pre` and `post` are the attributes before and after the fop."""

from attrs import define

from .types import Buffer, Flock, Gfid, Iatt, Xdata


@define
class Acknowledged:
    """Success, without a value."""

    xdata: Xdata | None = None


@define
class LookedUp:
    """The attributes of the object found, and the current ones of its parent (None after a lookup by gfid)."""

    iatt: Iatt
    postparent: Iatt | None = None
    xdata: Xdata | None = None


@define
class Attributes:
    """The attributes of an object."""

    iatt: Iatt
    xdata: Xdata | None = None


@define
class Changed:
    """The attributes before and after a change. Both may be None if `Call.attributes` was false."""

    pre: Iatt | None = None
    post: Iatt | None = None
    xdata: Xdata | None = None


@define
class Made:
    """The attributes of the object at a new entry, and those of its parent before and after."""

    iatt: Iatt
    preparent: Iatt | None = None
    postparent: Iatt | None = None
    xdata: Xdata | None = None


@define
class Removed:
    """The attributes of the parent directory before and after an entry was removed."""

    preparent: Iatt | None = None
    postparent: Iatt | None = None
    xdata: Xdata | None = None


@define
class Renamed:
    """The attributes of a renamed object, and of both parent directories before and after."""

    iatt: Iatt
    pre_old_parent: Iatt | None = None
    post_old_parent: Iatt | None = None
    pre_new_parent: Iatt | None = None
    post_new_parent: Iatt | None = None
    xdata: Xdata | None = None


@define
class Target:
    """The target of a symlink."""

    target: bytes
    iatt: Iatt | None = None
    xdata: Xdata | None = None


@define
class Data:
    """The data read. `end` is true if it reaches the end of the file. `iatt` may be None (`Call.attributes`)."""

    data: Buffer
    iatt: Iatt | None = None
    end: bool = False
    xdata: Xdata | None = None

    def with_data(self, data: Buffer) -> Data:
        """Return a copy of this reply with other data, for translators that transform file contents."""
        return Data(data, self.iatt, self.end, self.xdata)


@define
class Written:
    """The number of bytes written, which may be short, and the file's attributes before and after."""

    count: int
    pre: Iatt | None = None
    post: Iatt | None = None
    xdata: Xdata | None = None


DIRECTORY, FILE = 4, 8
"""Values of `Entry.kind`."""


@define
class Entry:
    """One directory entry. To continue the listing after it, pass its `offset` to the next readdir.

    `kind` is the dirent type (4 directory, 8 file, 10 symlink, 0 unknown). Only readdirp sets `iatt` and `xdata`.
    """

    name: bytes
    offset: int
    kind: int = 0
    gfid: Gfid | None = None
    iatt: Iatt | None = None
    xdata: Xdata | None = None


@define
class Entries:
    """One page of a listing, without `.` and `..`. `end` is true if no entry follows."""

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
    """A statvfs result. `blocks`, `bfree` and `bavail` are in units of `frsize` bytes."""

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
    def out_of_inodes(self) -> bool:
        """Whether too few inodes are free for a new file. A brick needs up to three."""
        return self.files > 0 and self.ffree < 3

    @property
    def room(self) -> int:
        """The bytes available for new files, or 0 if inodes have run out."""
        return 0 if self.out_of_inodes else self.bavail * self.frsize


@define
class Locked:
    """The requested lock. For GET: the conflicting lock, or one of type UNLOCK if there is none."""

    flock: Flock
    xdata: Xdata | None = None


@define
class Checksums:
    """The checksums of one range, as in GlusterFS: `weak` is Adler-32 with initial value 0, and `strong` is MD5.

    Some GlusterFS bricks return SHA-256 instead; `range_checksums` handles both.
    """

    weak: int
    strong: bytes
    xdata: Xdata | None = None


@define
class Sought:
    """The offset that `seek` found."""

    offset: int
    xdata: Xdata | None = None


@define
class Copied:
    """The number of bytes that `copy_file_range` copied. `pre` and `post` describe the target."""

    count: int
    iatt: Iatt | None = None
    pre: Iatt | None = None
    post: Iatt | None = None
    xdata: Xdata | None = None


@define
class Volfile:
    """The spec of a volume, as published by a server."""

    text: str
    xdata: Xdata | None = None

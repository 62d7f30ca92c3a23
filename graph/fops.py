"""The fop table: one typed method per file operation, the same on every translator.

The first argument of every fop is the `Call`. A fop returns an awaitable: a coroutine, a `ReadyReply` if the reply is
available immediately, or a `ReplyFuture` if the work has started and the reply comes later.

Errors are `OSError` with an errno. One raised without an errno, such as `PermissionError("use /scratch")`, gets that of
its class. Any fop may raise ENOTCONN (the node is down), EIO or EOPNOTSUPP, and any fop on a gfid or fd may raise
ESTALE (no object has that gfid). Each fop lists its other errors. "Pre/post" means that the reply carries the
attributes from before and after the fop.
"""

import errno
from collections.abc import Awaitable, Callable, Mapping
from enum import Enum, IntFlag
from typing import Any, Concatenate

from .errors import fail
from .replies import (
    Acknowledged,
    Attributes,
    Changed,
    Checksums,
    Copied,
    Data,
    Entries,
    Locked,
    LookedUp,
    Made,
    Removed,
    Renamed,
    Sought,
    Space,
    Target,
    Volfile,
    Written,
    Xattrs,
)
from .types import Buffer, Call, EntryLockCommand, Fd, Flock, Loc, LockCommand, LockType, NewAttributes, XattropKind


class FopKind(Enum):
    """What a fop reads or changes. Replication treats all fops of one kind alike."""

    READ = "reads an object"
    LIST = "reads a directory"
    DATA = "changes the contents of a file"
    METADATA = "changes attributes of an object"
    ENTRY = "changes directory entries"
    LOCK = "acquires or releases a lock"
    OTHER = "anything else"


FOPS: dict[str, FopKind] = {}
"""The kind of every fop, by name, in declaration order."""


def fop[F: Callable[..., Any]](kind: FopKind) -> Callable[[F], F]:
    """Return a decorator that registers a method in `FOPS`."""

    def declare(method: F) -> F:
        FOPS[method.__name__] = kind
        return method

    return declare


class Fops:
    """The fops of every translator. A fop that a class does not override goes through `relay` to the only child.

    Unless `relay` is overridden, `bind` replaces such a fop with the child's method, so the layer adds no overhead.
    """

    name: str
    children: tuple[Fops, ...]

    def relay[**P, R](
        self, fop: Callable[Concatenate[Any, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[R]:
        """Forward a fop that the class does not override. Override this to observe or reject all such fops.

        Raise EOPNOTSUPP unless the node has exactly one child.
        """
        if len(self.children) != 1:
            raise fail(errno.EOPNOTSUPP, f"{self.name}: {fop.__name__}")
        answer: Awaitable[R] = getattr(self.children[0], fop.__name__)(*args, **kwargs)
        return answer

    # --- directory entries --------------------------------------------------------------------------------------------

    @fop(FopKind.READ)
    def lookup(self, call: Call, loc: Loc) -> Awaitable[LookedUp]:
        """Find an object by name, or by gfid if `loc` has no name.

        The reply's xdata has the keys that the call's xdata requests. Errors: ENOENT (no such name or gfid), ESTALE (no
        such parent).
        """
        return self.relay(Fops.lookup, call, loc)

    @fop(FopKind.ENTRY)
    def mknod(self, call: Call, loc: Loc, mode: int, rdev: int, umask: int) -> Awaitable[Made]:
        """Create a regular file, FIFO, socket or device, with the gfid in xdata `gfid-req`.

        Xattrs in the xdata are set on the new object, also by `mkdir` and `create`.
        Pre/post of the parent. Errors: EEXIST, EINVAL (no `gfid-req`), ENOSPC.
        """
        return self.relay(Fops.mknod, call, loc, mode, rdev, umask)

    @fop(FopKind.ENTRY)
    def mkdir(self, call: Call, loc: Loc, mode: int, umask: int) -> Awaitable[Made]:
        """Create a directory, with the gfid in xdata `gfid-req`.

        Pre/post of the parent. Errors: EEXIST, EINVAL, ENOSPC.
        """
        return self.relay(Fops.mkdir, call, loc, mode, umask)

    @fop(FopKind.ENTRY)
    def symlink(self, call: Call, target: bytes, loc: Loc, umask: int) -> Awaitable[Made]:
        """Create a symlink, with the gfid in xdata `gfid-req`. The target is stored unchanged.

        Pre/post of the parent. Errors: EEXIST, EINVAL, ENOSPC.
        """
        return self.relay(Fops.symlink, call, target, loc, umask)

    @fop(FopKind.ENTRY)
    def link(self, call: Call, old: Loc, new: Loc) -> Awaitable[Made]:
        """Create a hard link to an object that is not a directory.

        Pre/post of the new parent. Errors: EEXIST, EPERM, EMLINK.
        """
        return self.relay(Fops.link, call, old, new)

    @fop(FopKind.ENTRY)
    def unlink(self, call: Call, loc: Loc, xflags: int = 0) -> Awaitable[Removed]:
        """Remove a directory entry. Open fds can still read and write the file.

        Pre/post of the parent. Errors: ENOENT, EISDIR.
        """
        return self.relay(Fops.unlink, call, loc, xflags)

    @fop(FopKind.ENTRY)
    def rmdir(self, call: Call, loc: Loc, xflags: int = 0) -> Awaitable[Removed]:
        """Remove an empty directory. Pre/post of the parent. Errors: ENOENT, ENOTDIR, ENOTEMPTY."""
        return self.relay(Fops.rmdir, call, loc, xflags)

    @fop(FopKind.ENTRY)
    def rename(self, call: Call, old: Loc, new: Loc) -> Awaitable[Renamed]:
        """Move a directory entry, atomically replacing any object at the new name.

        Pre/post of both parents. Errors: ENOENT, ENOTEMPTY, EISDIR, ENOTDIR, EINVAL (a directory into itself).
        """
        return self.relay(Fops.rename, call, old, new)

    @fop(FopKind.ENTRY)
    def create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> Awaitable[Made]:
        """Create a regular file, with the gfid in xdata `gfid-req`, and open it as `fd`.

        Without O_EXCL, an existing file is opened. Pre/post of the parent. Errors: EEXIST, EISDIR, EINVAL, ENOSPC.
        """
        return self.relay(Fops.create, call, loc, flags, mode, umask, fd)

    # --- attributes --------------------------------------------------------------------------------------------------

    @fop(FopKind.READ)
    def stat(self, call: Call, loc: Loc) -> Awaitable[Attributes]:
        """Return the attributes of an object. The reply's xdata may have the xattrs that the call's xdata requests."""
        return self.relay(Fops.stat, call, loc)

    @fop(FopKind.READ)
    def fstat(self, call: Call, fd: Fd) -> Awaitable[Attributes]:
        """Like `stat`, for an open object."""
        return self.relay(Fops.fstat, call, fd)

    @fop(FopKind.READ)
    def access(self, call: Call, loc: Loc, mask: int) -> Awaitable[Acknowledged]:
        """Check that the caller has the permissions in `mask`: read (4), write (2), execute (1). Errors: EACCES."""
        return self.relay(Fops.access, call, loc, mask)

    @fop(FopKind.READ)
    def readlink(self, call: Call, loc: Loc, size: int) -> Awaitable[Target]:
        """Return the target of a symlink, truncated to `size` bytes. Errors: EINVAL (not a symlink)."""
        return self.relay(Fops.readlink, call, loc, size)

    @fop(FopKind.METADATA)
    def setattr(self, call: Call, loc: Loc, new: NewAttributes) -> Awaitable[Changed]:
        """Set the attributes of `new` that are not None. Pre/post. Errors: EPERM."""
        return self.relay(Fops.setattr, call, loc, new)

    @fop(FopKind.METADATA)
    def fsetattr(self, call: Call, fd: Fd, new: NewAttributes) -> Awaitable[Changed]:
        """Like `setattr`, for an open object. Pre/post. Errors: EPERM."""
        return self.relay(Fops.fsetattr, call, fd, new)

    @fop(FopKind.OTHER)
    def statfs(self, call: Call, loc: Loc) -> Awaitable[Space]:
        """Return the size and free space of the file system that holds the object."""
        return self.relay(Fops.statfs, call, loc)

    # --- file data ----------------------------------------------------------------------------------------------------

    @fop(FopKind.OTHER)
    def open(self, call: Call, loc: Loc, flags: int, fd: Fd) -> Awaitable[Acknowledged]:
        """Open the file `loc.gfid` as `fd`, whose gfid is already set. Errors: EISDIR (for writing), EACCES."""
        return self.relay(Fops.open, call, loc, flags, fd)

    @fop(FopKind.READ)
    def readv(self, call: Call, fd: Fd, size: int, offset: int, flags: int = 0) -> Awaitable[Data]:
        """Read at most `size` bytes at `offset`.

        A short read means end of file only if the reply has `end` set or is empty. Errors: EBADF (not open for
        reading), EISDIR.
        """
        return self.relay(Fops.readv, call, fd, size, offset, flags)

    @fop(FopKind.DATA)
    def writev(self, call: Call, fd: Fd, data: Buffer, offset: int, flags: int = 0) -> Awaitable[Written]:
        """Write `data` at `offset`, or at the end if the fd has O_APPEND. `flags` are those of the fd.

        The reply's `count` may be short; the caller then sends the rest. If the call has xdata
        `glusterfs.write-is-append`, the reply sets it to 1 for a write at the end of the file. Pre/post. Errors:
        ENOSPC, EFBIG, EBADF.
        """
        return self.relay(Fops.writev, call, fd, data, offset, flags)

    @fop(FopKind.DATA)
    def truncate(self, call: Call, loc: Loc, size: int) -> Awaitable[Changed]:
        """Truncate a file to `size` bytes, or extend it with zeros. Pre/post. Errors: EISDIR, EFBIG, EINVAL."""
        return self.relay(Fops.truncate, call, loc, size)

    @fop(FopKind.DATA)
    def ftruncate(self, call: Call, fd: Fd, size: int) -> Awaitable[Changed]:
        """Like `truncate`, for an open file. Pre/post. Errors: EBADF, EFBIG, EINVAL."""
        return self.relay(Fops.ftruncate, call, fd, size)

    @fop(FopKind.DATA)
    def fallocate(self, call: Call, fd: Fd, flags: int, offset: int, length: int) -> Awaitable[Changed]:
        """Allocate space for a range. With `flags` 1 the size is unchanged. Pre/post. Errors: ENOSPC, EFBIG."""
        return self.relay(Fops.fallocate, call, fd, flags, offset, length)

    @fop(FopKind.DATA)
    def discard(self, call: Call, fd: Fd, offset: int, length: int) -> Awaitable[Changed]:
        """Punch a hole without changing the size. Pre/post."""
        return self.relay(Fops.discard, call, fd, offset, length)

    @fop(FopKind.DATA)
    def zerofill(self, call: Call, fd: Fd, offset: int, length: int) -> Awaitable[Changed]:
        """Fill a range with zeros, extending the file if necessary. Pre/post. Errors: ENOSPC, EFBIG."""
        return self.relay(Fops.zerofill, call, fd, offset, length)

    @fop(FopKind.READ)
    def seek(self, call: Call, fd: Fd, offset: int, what: int) -> Awaitable[Sought]:
        """Find the next data (`SEEK_DATA`) or hole (`SEEK_HOLE`) at or after `offset`. Errors: ENXIO (none)."""
        return self.relay(Fops.seek, call, fd, offset, what)

    @fop(FopKind.READ)
    def rchecksum(self, call: Call, fd: Fd, offset: int, length: int) -> Awaitable[Checksums]:
        """Return checksums of a range, so that replicas can be compared without transferring the data."""
        return self.relay(Fops.rchecksum, call, fd, offset, length)

    @fop(FopKind.DATA)
    def copy_file_range(
        self, call: Call, fd_in: Fd, offset_in: int, fd_out: Fd, offset_out: int, length: int, flags: int = 0
    ) -> Awaitable[Copied]:
        """Copy a range between files of the volume. Pre/post of the target. Errors: ENOSPC, EFBIG, EBADF."""
        return self.relay(Fops.copy_file_range, call, fd_in, offset_in, fd_out, offset_out, length, flags)

    @fop(FopKind.OTHER)
    def flush(self, call: Call, fd: Fd) -> Awaitable[Acknowledged]:
        """Handle an application's close: release its fcntl locks, and raise any error from earlier writes."""
        return self.relay(Fops.flush, call, fd)

    @fop(FopKind.DATA)
    def fsync(self, call: Call, fd: Fd, datasync: int = 0) -> Awaitable[Changed]:
        """Make all data written so far durable against power loss. Pre/post."""
        return self.relay(Fops.fsync, call, fd, datasync)

    # --- directories -------------------------------------------------------------------------------------------------

    @fop(FopKind.LIST)
    def opendir(self, call: Call, loc: Loc, fd: Fd) -> Awaitable[Acknowledged]:
        """Open the directory `loc.gfid` as `fd`, whose gfid is already set. Errors: ENOTDIR."""
        return self.relay(Fops.opendir, call, loc, fd)

    @fop(FopKind.LIST)
    def readdir(self, call: Call, fd: Fd, size: int, offset: int) -> Awaitable[Entries]:
        """List the entries after `offset`, which is 0 or an `Entry.offset`. `size` is a soft limit in bytes.

        While the directory is unchanged, an offset always yields the same remainder, with any `size`. It is also valid
        on another fd, unless a heal, a rebalance or a change of replica has reordered the entries since.
        """
        return self.relay(Fops.readdir, call, fd, size, offset)

    @fop(FopKind.LIST)
    def readdirp(self, call: Call, fd: Fd, size: int, offset: int) -> Awaitable[Entries]:
        """Like `readdir`, with each entry's iatt and the xdata keys that the call requests."""
        return self.relay(Fops.readdirp, call, fd, size, offset)

    @fop(FopKind.OTHER)
    def fsyncdir(self, call: Call, fd: Fd, datasync: int = 0) -> Awaitable[Acknowledged]:
        """Make the entries of a directory durable against power loss."""
        return self.relay(Fops.fsyncdir, call, fd, datasync)

    # --- extended attributes -----------------------------------------------------------------------------------------

    @fop(FopKind.READ)
    def getxattr(self, call: Call, loc: Loc, name: str | None) -> Awaitable[Xattrs]:
        """Return one extended attribute, or all if `name` is None. Errors: ENODATA (no such attribute)."""
        return self.relay(Fops.getxattr, call, loc, name)

    @fop(FopKind.READ)
    def fgetxattr(self, call: Call, fd: Fd, name: str | None) -> Awaitable[Xattrs]:
        """Like `getxattr`, for an open object. Errors: ENODATA."""
        return self.relay(Fops.fgetxattr, call, fd, name)

    @fop(FopKind.METADATA)
    def setxattr(self, call: Call, loc: Loc, values: Mapping[str, bytes], flags: int = 0) -> Awaitable[Acknowledged]:
        """Set extended attributes. `flags` are those of setxattr(2): XATTR_CREATE (1), XATTR_REPLACE (2).

        Errors: EEXIST, ENODATA, ENOSPC, EPERM.
        """
        return self.relay(Fops.setxattr, call, loc, values, flags)

    @fop(FopKind.METADATA)
    def fsetxattr(self, call: Call, fd: Fd, values: Mapping[str, bytes], flags: int = 0) -> Awaitable[Acknowledged]:
        """Like `setxattr`, for an open object. Errors: EEXIST, ENODATA, ENOSPC, EPERM."""
        return self.relay(Fops.fsetxattr, call, fd, values, flags)

    @fop(FopKind.METADATA)
    def removexattr(self, call: Call, loc: Loc, name: str) -> Awaitable[Acknowledged]:
        """Remove one extended attribute. Errors: ENODATA, EPERM."""
        return self.relay(Fops.removexattr, call, loc, name)

    @fop(FopKind.METADATA)
    def fremovexattr(self, call: Call, fd: Fd, name: str) -> Awaitable[Acknowledged]:
        """Like `removexattr`, for an open object. Errors: ENODATA, EPERM."""
        return self.relay(Fops.fremovexattr, call, fd, name)

    @fop(FopKind.METADATA)
    def xattrop(self, call: Call, loc: Loc, kind: XattropKind, values: Mapping[str, bytes]) -> Awaitable[Xattrs]:
        """Combine each value with the stored xattr according to `kind`, atomically per object.

        The reply has the new values, or the old ones for GET_AND_SET. Adding zeros only reads, and creates no xattr.
        Errors: EINVAL (wrong length), EOVERFLOW (a counter would wrap), ENOSPC.
        """
        return self.relay(Fops.xattrop, call, loc, kind, values)

    @fop(FopKind.METADATA)
    def fxattrop(self, call: Call, fd: Fd, kind: XattropKind, values: Mapping[str, bytes]) -> Awaitable[Xattrs]:
        """Like `xattrop`, for an open object. Errors: EINVAL, EOVERFLOW, ENOSPC."""
        return self.relay(Fops.fxattrop, call, fd, kind, values)

    # --- locks: owned by (call.client, call.lk_owner) ----------------------------------------------------------------

    @fop(FopKind.LOCK)
    def lk(self, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Awaitable[Locked]:
        """Set, release or query an application's fcntl lock. Errors: EAGAIN (SET: held by another owner), EDEADLK."""
        return self.relay(Fops.lk, call, fd, command, flock)

    @fop(FopKind.LOCK)
    def inodelk(self, call: Call, domain: str, loc: Loc, command: LockCommand, flock: Flock) -> Awaitable[Acknowledged]:
        """Lock or unlock a byte range of an object in a named domain, to exclude other translators.

        The same owner may lock again. Errors: EAGAIN (SET: held by another owner), EINVAL (unlocking what is not held).
        """
        return self.relay(Fops.inodelk, call, domain, loc, command, flock)

    @fop(FopKind.LOCK)
    def finodelk(self, call: Call, domain: str, fd: Fd, command: LockCommand, flock: Flock) -> Awaitable[Acknowledged]:
        """Like `inodelk`, for an open object. Errors: EAGAIN, EINVAL."""
        return self.relay(Fops.finodelk, call, domain, fd, command, flock)

    @fop(FopKind.LOCK)
    def entrylk(
        self, call: Call, domain: str, loc: Loc, name: bytes | None, command: EntryLockCommand, type: LockType
    ) -> Awaitable[Acknowledged]:
        """Lock or unlock one entry of the directory `loc.gfid`, or all entries if `name` is None.

        Errors: EAGAIN (TRY: held by another owner), EINVAL (unlocking what is not held).
        """
        return self.relay(Fops.entrylk, call, domain, loc, name, command, type)

    @fop(FopKind.LOCK)
    def fentrylk(
        self, call: Call, domain: str, fd: Fd, name: bytes | None, command: EntryLockCommand, type: LockType
    ) -> Awaitable[Acknowledged]:
        """Like `entrylk`, for an open directory. Errors: EAGAIN, EINVAL."""
        return self.relay(Fops.fentrylk, call, domain, fd, name, command, type)

    # --- other fops ---------------------------------------------------------------------------------------------------

    @fop(FopKind.OTHER)
    def ipc(self, call: Call, op: int) -> Awaitable[Acknowledged]:
        """Send a message to a translator of the same type below."""
        return self.relay(Fops.ipc, call, op)

    @fop(FopKind.OTHER)
    def getspec(self, call: Call, key: str, flags: int = 0) -> Awaitable[Volfile]:
        """Return the spec that a server publishes under `key`. Errors: ENOENT."""
        return self.relay(Fops.getspec, call, key, flags)


# --- timestamps -------------------------------------------------------------------------------------------------------
# Which timestamps each fop updates, on its object and on the directories whose entries it changes.
#
# A client that stamps a call (`Call.stamp_ns`, `Call.stamp_flags`) sends these flags with it, so that all replicas get
# the same times. For an unstamped call, a brick uses its own clock.


class Stamp(IntFlag):
    """The timestamps that a call sets, as in `Call.stamp_flags`. Shifted by `PARENT_SHIFT`, those of the parent."""

    CTIME = 1
    MTIME = 2
    ATIME = 4
    CONTENTS = CTIME | MTIME
    ALL = CTIME | MTIME | ATIME


PARENT_SHIFT = 3

MAKERS = frozenset(("create", "mknod", "mkdir", "symlink"))
OF_OBJECT: Mapping[str, Stamp] = {
    **dict.fromkeys(MAKERS, Stamp.ALL),
    **dict.fromkeys(("writev", "truncate", "ftruncate", "copy_file_range"), Stamp.CONTENTS),
    **dict.fromkeys(("fallocate", "discard", "zerofill"), Stamp.CONTENTS),
    **dict.fromkeys(("setattr", "fsetattr", "link", "unlink", "rename"), Stamp.CTIME),
    **dict.fromkeys(("setxattr", "fsetxattr", "removexattr", "fremovexattr"), Stamp.CTIME),
}
OF_PARENTS = MAKERS | {"link", "unlink", "rmdir", "rename"}
"""The fops that set `Stamp.CONTENTS` on each parent."""


def stamped(call: Call, time_ns: int, flags: int) -> Call:
    """Return a copy of `call` with this timestamp and these flags."""
    copy = call.with_xdata(call.xdata)
    copy.stamp_ns, copy.stamp_flags = time_ns, flags
    return copy


def stamp_of(fop: str) -> int:
    """Return the `stamp_flags` for a call of this fop."""
    of_parents = Stamp.CONTENTS << PARENT_SHIFT if fop in OF_PARENTS else 0
    return int(OF_OBJECT.get(fop, 0)) | of_parents

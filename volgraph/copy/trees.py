"""The sources and targets of a copy: the `Tree` interface, for the local file system and for volumes.

Paths are str; names that are not text go through `host.fsdecode`.

An existing file is replaced by a rename, unless that would change more than its contents. It is then truncated and
overwritten in place. If the disk filled up, both versions would be lost, so such a copy is refused in advance if it
cannot fit. If in doubt, it is attempted.
"""

import errno
import math
import os
import posixpath
import re
import shutil
import stat as mode_bits
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from typing import NamedTuple, Protocol

import anyio
from attrs import define, field

from volgraph.graph import Buffer, Call, Gfid, Loc, NewAttributes, Space, State, host
from volgraph.graph.features import INLINE_BYTES_MAX, InlineFile, features_of
from volgraph.graph.logs import best_effort, get_logger, ignoring, log_ignored
from volgraph.graph.runtime.local_names import LocalNames, require_storable
from volgraph.graph.staging import choose_staged_name, is_staged
from volgraph.graph.transparency import look_through
from volgraph.graph.xattr_names import CAPABILITY, NEVER_COPIED
from volgraph.graph.xdata import HOLDER_KEY
lazy from volgraph.graph.status.tree import NodeStatus
lazy from volgraph.translators.storage.changelog import is_arbiter_marker

from ..text import human
from ..vfs.bricks import bricks_of
from ..vfs.dirs import stat_result
from ..vfs.file import IO_BYTES_MAX, WRITE, File, Mode
from ..vfs.file_ops import VolumeFiles
from ..vfs.put import OVERWRITE, Upload
from .replacement import RunBlocking, local_replacement, staged_beside
lazy from ..admin import admin_of

log = get_logger()

BLOCK_BYTES = 512
"""The unit of `st_blocks`."""

PLACED_BYTES_MIN = 1 << 20
"""Files of at least this size are announced to a pool. Smaller ones are cheap to move if their disk fills up."""


class User(NamedTuple):
    """Who writes the copy. Off Linux, a volume may act as another user than the process."""

    uid: int
    gid: int


def _local_user() -> User:
    return User(host.geteuid(), host.getegid())


def _allocated(st: os.stat_result) -> int:
    return st.st_blocks * BLOCK_BYTES if hasattr(st, "st_blocks") else st.st_size


def bytes_in(st: os.stat_result) -> int:
    """Return the minimum space that a copy of this file needs. Holes need none."""
    return min(st.st_size, _allocated(st))


def growth(old: os.stat_result, needs: int) -> int:
    """Return how many more bytes the new contents need than truncating `old` frees."""
    return needs - _allocated(old)


def free_in_volume(space: Space, user: User) -> float:
    """Like `free_in`, for a volume."""
    return (space.bfree if user.uid == 0 else space.bavail) * space.frsize if space.blocks else math.inf


def free_in(path: str) -> float:
    """Return the bytes available to this process. A file system that reports no size is unlimited."""
    if not hasattr(os, "statvfs"):
        usage = shutil.disk_usage(os.path.dirname(os.path.realpath(path)))
        return usage.free if usage.total else math.inf
    space = os.statvfs(path)
    blocks = space.f_bfree if host.geteuid() == 0 else space.f_bavail
    return blocks * space.f_frsize if space.f_blocks else math.inf


def max_file_space(node: NodeStatus, holder: str = "") -> float:
    """Return the most space that one file can use, which may be more than statfs reports.

    A volume reports the space of its smallest replica. But a mirror continues without a full replica while most of its
    replicas have space; one of two is enough. In a unify, the file stays on the child `holder`, if that is known.
    """
    if node.behind is not None:
        return max_file_space(node.behind, holder)
    children = node.children
    if node.is_pool:
        parts = tuple(child for child in children if child.name != node.namespace)
        children = tuple(child for child in parts if child.name == holder) or parts
    rooms = sorted((max_file_space(child, holder) for child in children if child.state == "up"), reverse=True)
    if not rooms:
        return math.inf if node.free is None or not node.size else node.free
    return rooms[: (len(node.children) + 1) // 2][-1] if node.is_mirror else sum(rooms)


def no_space_error(name: str, lacking: float) -> OSError:
    """Return the error for a copy that is refused for lack of space."""
    advice = f"the existing file is unchanged: free {human(math.ceil(lacking))} and copy again"
    return OSError(errno.ENOSPC, f"{host.strerror(errno.ENOSPC)} ({advice})", name)


# --- the interface ----------------------------------------------------------------------------------------------------

type Identity = tuple[int, int]
"""The st_dev and st_ino of an object. st_dev is 0 in a volume, so a volume's object never matches a local one."""


CLEAN_UP_SECONDS = 5.0
"""How long a cancelled copy may take to remove an incomplete file and to finish its directories."""

type Begun = Callable[[Identity | None], None]
"""Called with the identity of a file that the copy created, or with None if the file already existed."""


def identity_of(st: os.stat_result) -> Identity:
    return st.st_dev, st.st_ino


class Reader(Protocol):
    """An open source file."""

    async def read(self, size: int, offset: int) -> Buffer:
        """Return at most `size` bytes, and none at the end of the file."""
        ...

    async def data_after(self, offset: int) -> tuple[int, int] | None:
        """Return the start and end of the next data range, or None if only a hole follows."""
        ...

    async def xattrs(self) -> Mapping[str, bytes]: ...


class Writer(Protocol):
    """A new or truncated target file. Until `finish`, a new file is accessible only to its owner."""

    @property
    def write_size(self) -> int:
        """The most efficient size for one write."""
        ...

    async def write(self, data: Buffer, offset: int) -> None: ...

    async def truncate(self, size: int) -> None: ...

    async def finish(self, st: os.stat_result, xattrs: Mapping[str, bytes]) -> None:
        """Set owner, xattrs, mode and times."""
        ...


class Replacement(NamedTuple):
    """How to produce the new version of a file."""

    needs: int
    """The space for its data, in bytes."""
    fill: Callable[[Writer], Awaitable[None]]
    finish: Callable[[Writer], Awaitable[None]]
    run_blocking: RunBlocking


class Tree(Protocol):
    """The source or target of a copy. Creating a name that exists raises EEXIST, except in `writing`."""

    def named(self, path: str) -> str:
        """Return `path` as it should appear in error messages."""
        ...

    def child(self, path: str, name: str) -> str: ...
    def parent(self, path: str) -> str: ...

    def require_valid(self, name: str, path: str) -> None:
        """Raise OSError if `path`, which `child` made from `name`, does not mean an entry of that name."""
        ...

    def stored_attributes(self, st: os.stat_result) -> tuple[int, int]:
        """Return as much of a file's mode and mtime as this tree stores."""
        ...

    def bricks(self) -> frozenset[Identity]:
        """Return the identities of the local directories in which a volume stores its data."""
        ...

    @property
    def is_remote(self) -> bool:
        """Whether each operation waits for another process."""
        ...

    async def stat(self, path: str, follow: bool) -> os.stat_result: ...
    def entries(self, path: str) -> AsyncIterator[tuple[str, os.stat_result]]: ...
    async def readlink(self, path: str) -> str: ...
    async def xattrs(self, path: str, follow: bool) -> Mapping[str, bytes]: ...
    def reading(self, path: str, follow: bool) -> AbstractAsyncContextManager[Reader]: ...

    def writing(
        self, path: str, follow: bool, begun: Begun, needs: int = 0, only_new: bool = False, keeps: bool = False
    ) -> AbstractAsyncContextManager[Writer]:
        """Create a file or truncate the existing one, and open it for writing.

        `begun` is called as soon as that has happened, even if the caller is cancelled meanwhile. An existing file is
        left unchanged with ENOSPC if there is no space for `needs` bytes, and with EEXIST if `only_new` is true. With
        `keeps`, the file must exist, and is not truncated.
        """
        ...

    async def replace(self, path: str, follow: bool, new: Replacement) -> None:
        """Replace an existing file atomically by one that starts with its owner, mode, ACL and xattrs.

        Raise `InPlaceOnly` if that is impossible, perhaps after the data was written.
        """
        ...

    def run_blocking(self, call: Callable[..., object], *args: object) -> Awaitable[object]:
        """Make a slow system call. A volume uses a thread, since its connections need the event loop."""
        ...

    @property
    def whole_max(self) -> int:
        """The maximum file size for `make_whole`, or -1 if that is not supported."""
        ...

    async def make_whole(
        self, path: str, follow: bool, st: os.stat_result, contents: Buffer, xattrs: Mapping[str, bytes]
    ) -> bool:
        """Create a file that gets its name only once complete. Return False if the caller must use `writing`."""
        ...

    async def mkdir(self, path: str) -> None: ...
    async def symlink(self, target: str, path: str, to_directory: bool = False) -> None: ...
    async def mknod(self, path: str, mode: int, device: int) -> None: ...
    async def link(self, old: str, new: str) -> None: ...
    async def unlink(self, path: str) -> None: ...

    async def staged_beside(self, path: str) -> str:
        """Return an unused path for an entry that is to be renamed to `path`."""
        ...

    async def publish(self, staged: str, path: str, is_file: bool, run_blocking: RunBlocking) -> None:
        """Rename an entry over another that is not a directory. A regular file is synced first."""
        ...

    async def finish(self, path: str, st: os.stat_result, xattrs: Mapping[str, bytes]) -> None:
        """Set owner, xattrs, mode and times of anything but a regular file."""
        ...


# --- preserved owner, mode and xattrs ---------------------------------------------------------------------------------

NO_HOLES = frozenset((errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS))
"""Errors that mean the source cannot report the holes of a file."""
NO_XATTRS = frozenset((errno.EOPNOTSUPP, errno.EPERM, errno.EACCES))
"""Errors that mean the source or target refuses an xattr. The xattr is then skipped, as `cp -a` does."""
NO_TARGET = frozenset((errno.ENOENT, errno.ESTALE, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG, errno.EACCES))
"""Errors that mean a path leads to no object that this user can reach."""
NO_STATFS = frozenset((errno.EOPNOTSUPP, errno.ENOSYS))
"""Errors that mean the target does not report its free space."""

PRIVATE = 0o600
"""The permissions of a file until its copy is complete."""


def kept(xattrs: Mapping[str, bytes], user: User) -> dict[str, bytes]:
    """Return the xattrs to copy. Only root may set any other than `user.` xattrs and ACLs."""
    wanted = (
        ("user.", "system.posix_acl_", "trusted.", "security.") if user.uid == 0 else ("user.", "system.posix_acl_")
    )
    return {
        name: value for name, value in xattrs.items() if name.startswith(wanted) and not name.startswith(NEVER_COPIED)
    }


def owner_of(st: os.stat_result, user: User) -> tuple[int, int] | None:
    """Return the uid and gid for a copy, or None if the user is not root and so cannot change owners."""
    return (st.st_uid, st.st_gid) if user.uid == 0 else None


def mode_of(st: os.stat_result, owned: bool, user: User) -> int:
    """Return the permissions for a copy. `owned` means that the copy has the owner of its source.

    An executable keeps its set-id bits only if it keeps its owner and group. Otherwise it would run as a different
    user.
    """
    mode = mode_bits.S_IMODE(st.st_mode)
    if owned or mode_bits.S_ISDIR(st.st_mode) or (st.st_uid, st.st_gid) == user:
        return mode
    return mode & ~(mode_bits.S_ISUID | mode_bits.S_ISGID)


@contextmanager
def ignoring_refused_xattrs() -> Iterator[None]:
    """Suppress the errors for an xattr that cannot be read or set."""
    try:
        yield
    except OSError as error:
        if error.errno not in NO_XATTRS:
            raise


# --- the local file system --------------------------------------------------------------------------------------------

NAME_SURROGATE = 1 << 29
"""Set in the reparse tag of whatever leads to another path on Windows, such as a symlink or a junction."""


def local_stat(path: str, follow: bool) -> os.stat_result:
    """Like `os.stat`. On Windows, a junction counts as a symlink, and only the owner has write permission."""
    st = os.stat(path, follow_symlinks=follow)
    if not host.IS_WINDOWS:
        return st
    if not follow and getattr(st, "st_reparse_tag", 0) & NAME_SURROGATE:
        mode = mode_bits.S_IFLNK | 0o777
    elif mode_bits.S_ISDIR(st.st_mode):  # its read-only flag forbids nothing
        mode = mode_bits.S_IFDIR | 0o755
    else:
        mode = st.st_mode & ~0o022
    times = {name: getattr(st, name) for name in ("st_atime_ns", "st_mtime_ns", "st_ctime_ns")}
    return os.stat_result((mode, *st[1:]), times)


@define
class LocalReader:
    path: str
    fd: int
    size: int

    async def read(self, size: int, offset: int) -> Buffer:
        with naming(self.path):
            if hasattr(os, "pread"):
                return os.pread(self.fd, size, offset)
            os.lseek(self.fd, offset, os.SEEK_SET)
            return os.read(self.fd, size)

    async def data_after(self, offset: int) -> tuple[int, int] | None:
        try:
            if host.IS_LINUX:  # macOS may report data as a hole
                start = os.lseek(self.fd, offset, host.SEEK_DATA)
                return start, os.lseek(self.fd, start, host.SEEK_HOLE)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return None
            if error.errno not in NO_HOLES:
                error.filename = self.path
                raise
        return (offset, self.size) if offset < self.size else None

    async def xattrs(self) -> Mapping[str, bytes]:
        return _xattrs(self.fd)


@define
class LocalWriter:
    path: str
    fd: int
    _offset: int = 0
    deferred: os.stat_result | None = None
    """The attributes to set once the file is closed. Windows sets them only by path."""

    @property
    def write_size(self) -> int:
        return IO_BYTES_MAX

    async def write(self, data: Buffer, offset: int) -> None:
        """Write with write(2) rather than pwrite(2), as a device accepts only sequential writes."""
        with naming(self.path):
            if offset != self._offset:
                os.lseek(self.fd, offset, os.SEEK_SET)
            view = memoryview(data)
            while view:
                view = view[os.write(self.fd, view) :]
            self._offset = offset + len(data)

    @property
    def _is_file(self) -> bool:
        """False for a device, such as /dev/null, which keeps its attributes."""
        return mode_bits.S_ISREG(os.fstat(self.fd).st_mode)

    async def truncate(self, size: int) -> None:
        if self._is_file:
            with naming(self.path):
                os.ftruncate(self.fd, size)

    async def finish(self, st: os.stat_result, xattrs: Mapping[str, bytes]) -> None:
        if not self._is_file:
            return
        with naming(self.path):
            owned = _chown(self.fd, st)
            _set_xattrs(self.fd, xattrs)
            if not host.IS_WINDOWS:
                os.fchmod(self.fd, mode_of(st, owned, _local_user()))
                os.utime(self.fd, ns=(st.st_atime_ns, st.st_mtime_ns))
            else:
                self.deferred = st


@define
class LocalTree:
    """The local file system. No symlink is followed below the path that the caller gave.

    As a target: the names come from a volume, and a server may send forged ones. Following a symlink could redirect a
    write outside the target. As a source: a file may be replaced by a symlink during the copy. A fifo that replaces a
    file does not block the copy either.

    Use one instance for one copy: it remembers the names in the target's directories.
    """

    given: str = ""
    """The target, if the caller chose its name. It may then be an existing directory in any spelling."""
    _names: LocalNames = field(init=False, factory=LocalNames, eq=False)

    def named(self, path: str) -> str:
        return path

    def child(self, path: str, name: str) -> str:
        return os.path.join(path, "") + name

    def parent(self, path: str) -> str:
        return os.path.dirname(path) or "."

    def require_valid(self, name: str, path: str) -> None:
        require_storable(name, path)

    def stored_attributes(self, st: os.stat_result) -> tuple[int, int]:
        if host.IS_WINDOWS:
            return st.st_mode & mode_bits.S_IWUSR, st.st_mtime_ns // 100
        return st.st_mode, st.st_mtime_ns

    def bricks(self) -> frozenset[Identity]:
        return frozenset()

    @property
    def is_remote(self) -> bool:
        return False

    async def stat(self, path: str, follow: bool) -> os.stat_result:
        return local_stat(path, follow)

    async def entries(self, path: str) -> AsyncIterator[tuple[str, os.stat_result]]:
        with os.scandir(path) as listed:
            for entry in listed:
                if is_staged(host.fsencode(entry.name)):  # a volume's listings omit these too
                    continue
                try:
                    st = local_stat(entry.path, False)
                except FileNotFoundError:
                    if not host.IS_WINDOWS:  # removed during the copy
                        continue
                    st = entry.stat(follow_symlinks=False)  # its path may be too long; the copy reports that
                yield entry.name, st

    async def readlink(self, path: str) -> str:
        target = os.readlink(path)
        if host.IS_WINDOWS:
            return target.replace(os.sep, "/").replace("//?/UNC/", "//").removeprefix("//?/")
        return target

    async def xattrs(self, path: str, follow: bool) -> Mapping[str, bytes]:
        return _xattrs(path, follow)

    @asynccontextmanager
    async def reading(self, path: str, follow: bool) -> AsyncIterator[LocalReader]:
        with opened(path, os.O_RDONLY, follow) as fd:
            st = os.fstat(fd)
            if not mode_bits.S_ISREG(st.st_mode):
                raise OSError(errno.ESTALE, "Is no longer a regular file", path)
            yield LocalReader(path, fd, st.st_size)

    @asynccontextmanager
    async def writing(
        self, path: str, follow: bool, begun: Begun, needs: int = 0, only_new: bool = False, keeps: bool = False
    ) -> AsyncIterator[LocalWriter]:
        with ExitStack() as stack:
            made: Identity | None = None
            if not keeps:
                with nullcontext() if only_new else suppress(FileExistsError):
                    creating = opened(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, follow)
                    fd = self._names.create(path, lambda: stack.enter_context(creating))
                    made = identity_of(os.fstat(fd))
            if made is None:
                require_free_space(path, follow, needs)
                fd = stack.enter_context(opened(path, os.O_WRONLY | (0 if keeps else os.O_CREAT | os.O_TRUNC), follow))
            begun(made)
            writer = LocalWriter(path, fd)
            yield writer
        if writer.deferred is not None:
            await self.finish(path, writer.deferred, {})

    async def replace(self, path: str, follow: bool, new: Replacement) -> None:
        async with local_replacement(path, follow, new.run_blocking) as fd:
            writer = LocalWriter(path, fd)
            await new.fill(writer)
            await new.finish(writer)

    async def run_blocking(self, call: Callable[..., object], *args: object) -> object:
        return call(*args)

    @property
    def whole_max(self) -> int:
        return -1

    async def make_whole(
        self, path: str, follow: bool, st: os.stat_result, contents: Buffer, xattrs: Mapping[str, bytes]
    ) -> bool:
        return False

    async def mkdir(self, path: str) -> None:
        if path == self.given and os.path.isdir(path):
            raise FileExistsError(errno.EEXIST, host.strerror(errno.EEXIST), path)
        mode = 0o777 if host.IS_WINDOWS else 0o700  # there, 0o700 sets an ACL that no chmod removes
        self._names.create(path, lambda: os.mkdir(path, mode))

    async def symlink(self, target: str, path: str, to_directory: bool = False) -> None:
        if not host.IS_WINDOWS:
            self._names.create(path, lambda: os.symlink(target, path))
            return
        for name in target.split("/"):
            require_storable(name, f"{path} -> {target}")
        self._names.create(path, lambda: _windows_symlink(target, path, to_directory))

    async def mknod(self, path: str, mode: int, device: int) -> None:
        if host.IS_LINUX and hasattr(os, "mknod"):  # a device number means another device elsewhere
            self._names.create(path, lambda: os.mknod(path, mode, device))
        elif mode_bits.S_ISFIFO(mode) and hasattr(os, "mkfifo"):
            self._names.create(path, lambda: os.mkfifo(path, PRIVATE))
        else:
            raise OSError(errno.EOPNOTSUPP, "This system cannot store such a special file", path)

    async def link(self, old: str, new: str) -> None:
        if host.IS_WINDOWS:
            self._names.create(new, lambda: os.link(old, new))
        else:
            self._names.create(new, lambda: os.link(old, new, follow_symlinks=False))

    async def unlink(self, path: str) -> None:
        os.unlink(path)
        self._names.record_removal(path)

    async def staged_beside(self, path: str) -> str:
        return staged_beside(path)

    async def publish(self, staged: str, path: str, is_file: bool, run_blocking: RunBlocking) -> None:
        if is_file and not host.IS_WINDOWS:  # there, a sync needs the permission to write
            with opened(staged, os.O_RDONLY, False) as fd:
                await run_blocking(os.fsync, fd)
        if host.IS_WINDOWS and (os.path.isdir(staged) or os.path.isdir(path)):
            os.unlink(path)  # no rename replaces a symlink to a directory; a real directory is refused
        os.replace(staged, path)
        self._names.record_removal(staged)

    async def finish(self, path: str, st: os.stat_result, xattrs: Mapping[str, bytes]) -> None:
        follow = mode_bits.S_ISDIR(st.st_mode)
        if host.IS_WINDOWS:  # it stores the times, except of a symlink, and whether a file is read-only
            if not mode_bits.S_ISLNK(st.st_mode):
                os.utime(path, ns=(st.st_atime_ns, st.st_mtime_ns))
            if mode_bits.S_ISREG(st.st_mode):
                os.chmod(path, st.st_mode & 0o777)
            return
        owned = _chown(path, st, follow)
        try:
            _set_xattrs(path, xattrs, follow)
        finally:  # even if there is no space for the xattrs
            if not mode_bits.S_ISLNK(st.st_mode):
                os.chmod(path, mode_of(st, owned, _local_user()))
            os.utime(path, ns=(st.st_atime_ns, st.st_mtime_ns), follow_symlinks=follow)


def _windows_symlink(target: str, path: str, to_directory: bool) -> None:
    """Create a symlink. Its target needs backslashes, of which two would name another machine."""
    os.symlink(re.sub("/+", r"\\", target), path, to_directory)
    if not os.path.islink(path):  # Wine reports success and does nothing
        raise OSError(errno.EOPNOTSUPP, "This system cannot store a symlink", path)


@contextmanager
def opened(path: str, flags: int, follow: bool) -> Iterator[int]:
    """Open a file and yield its descriptor. Opening never blocks: a fifo without a reader raises ENXIO."""
    if host.IS_WINDOWS:
        with ignoring(log, errno.ENOENT):
            if not follow and mode_bits.S_ISLNK(local_stat(path, False).st_mode):
                raise OSError(errno.ELOOP, host.strerror(errno.ELOOP), path)
        flags |= getattr(os, "O_BINARY", 0)
    else:
        flags |= host.O_NONBLOCK | host.O_NOCTTY | (0 if follow else host.O_NOFOLLOW)
    fd = os.open(path, flags, PRIVATE)
    try:
        if flags & host.O_NONBLOCK:
            os.set_blocking(fd, True)
        yield fd
    finally:
        os.close(fd)


def require_free_space(path: str, follow: bool, needs: int) -> None:
    """Raise ENOSPC if `needs` bytes are known not to fit in place of the existing file."""
    try:
        old = os.stat(path, follow_symlinks=follow)
        lacking = growth(old, needs) - free_in(path) if mode_bits.S_ISREG(old.st_mode) else 0
    except OSError as error:
        if error.errno not in NO_TARGET | NO_STATFS:
            raise
        return
    if lacking > 0:
        raise no_space_error(path, lacking)


def _chown(where: str | int, st: os.stat_result, follow: bool = True) -> bool:
    """Give a copy the owner of its source. Return False if the copy still belongs to this process."""
    owner = owner_of(st, _local_user())
    if owner is None or not (hasattr(os, "chown") and hasattr(os, "fchown")):
        return False
    try:
        if isinstance(where, int):
            os.fchown(where, *owner)
        else:
            os.chown(where, *owner, follow_symlinks=follow)
    except PermissionError:  # a file system without owners, such as vfat
        return False
    return True


def _set_xattrs(where: str | int, xattrs: Mapping[str, bytes], follow: bool = True) -> None:
    if hasattr(os, "setxattr"):
        for name, value in kept(xattrs, _local_user()).items():
            with ignoring_refused_xattrs():
                os.setxattr(where, name, value, follow_symlinks=follow)


def _xattrs(where: str | int, follow: bool = True) -> dict[str, bytes]:
    if not (hasattr(os, "listxattr") and hasattr(os, "getxattr")):
        return {}
    found = {}
    with ignoring_refused_xattrs():
        for name in os.listxattr(where, follow_symlinks=follow):
            with ignoring(log, errno.ENODATA, *NO_XATTRS):  # removed meanwhile, or this process may not read it
                found[name] = os.getxattr(where, name, follow_symlinks=follow)
    return found


@contextmanager
def naming(path: str) -> Iterator[None]:
    """Add the path to an error from a call that takes only a file descriptor."""
    try:
        yield
    except OSError as error:
        error.filename = path
        raise


# --- volumes ----------------------------------------------------------------------------------------------------------

NEW = Mode.parse("xb")
OVER = Mode(readable=False, writable=True, create=False, exclusive=False, truncate=False, append=False)


@define
class VolumeReader:
    file: File
    size: int
    _end: int = -1
    """The end of the file, once a read has reached it. This saves the final, empty read."""

    async def read(self, size: int, offset: int) -> Buffer:
        if offset == self._end:
            return b""
        data = await self.file.pread_buffer(size, offset)
        if len(data) < size:
            self._end = offset + len(data)
        return data

    async def data_after(self, offset: int) -> tuple[int, int] | None:
        try:
            start = await self.file.seek(offset, host.SEEK_DATA)
            return start, await self.file.seek(start, host.SEEK_HOLE)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return None
            if error.errno not in NO_HOLES:
                raise
        return (offset, self.size) if offset < self.size else None

    async def xattrs(self) -> Mapping[str, bytes]:
        return await self.file.xattrs()


@define
class WholeReader:
    """A small file without holes, which has been read without an open."""

    contents: bytes
    all_xattrs: Mapping[str, bytes]

    async def read(self, size: int, offset: int) -> Buffer:
        return self.contents[offset : offset + size]

    async def data_after(self, offset: int) -> tuple[int, int] | None:
        return (offset, len(self.contents)) if offset < len(self.contents) else None

    async def xattrs(self) -> Mapping[str, bytes]:
        return self.all_xattrs


@define
class VolumeWriter:
    file: File
    user: User

    @property
    def write_size(self) -> int:
        return features_of(self.file._top).max_write

    async def write(self, data: Buffer, offset: int) -> None:
        await self.file.pwrite(data, offset)

    async def truncate(self, size: int) -> None:
        await self.file.truncate(size)

    async def finish(self, st: os.stat_result, xattrs: Mapping[str, bytes]) -> None:
        await _finish(
            self.file.set_attributes, lambda name, value: self.file.set_xattrs({name: value}), st, xattrs, self.user
        )


@define
class VolumeTree:
    volume: VolumeFiles

    @property
    def _user(self) -> User:
        call = self.volume._caller.call
        return User(call.uid, call.gid)

    def named(self, path: str) -> str:
        return host.fsdecode(self.volume._caller.named(path))

    def child(self, path: str, name: str) -> str:
        return posixpath.join(path, name)

    def parent(self, path: str) -> str:
        return posixpath.dirname(path) or "."

    def require_valid(self, name: str, path: str) -> None:
        pass

    def stored_attributes(self, st: os.stat_result) -> tuple[int, int]:
        return st.st_mode, st.st_mtime_ns

    def bricks(self) -> frozenset[Identity]:
        found = set()
        for directory in bricks_of(self.volume.graph).values():
            try:
                found.add(identity_of(os.stat(directory)))
            except OSError as error:  # the brick is offline, and a copy must work without it
                log_ignored(log, error)
        return frozenset(found)

    @property
    def is_remote(self) -> bool:
        return self.volume._caller.has_remote

    async def stat(self, path: str, follow: bool) -> os.stat_result:
        return await self.volume.stat(path, follow_symlinks=follow)

    async def entries(self, path: str) -> AsyncIterator[tuple[str, os.stat_result]]:
        async for entry in self.volume.scandir(path):
            yield entry.name, stat_result(entry.iatt)

    async def readlink(self, path: str) -> str:
        return await self.volume.readlink(path)

    async def xattrs(self, path: str, follow: bool) -> Mapping[str, bytes]:
        return await self.volume._getxattr(path, None, follow)

    @asynccontextmanager
    async def reading(self, path: str, follow: bool) -> AsyncIterator[Reader]:
        found = await self.volume._read_or_open(path, follow)
        if not isinstance(found, File):
            yield WholeReader(*found)
            return
        async with found as file:
            yield await self._reader_of(file)

    async def _reader_of(self, file: File) -> VolumeReader:
        size = (await file.stat()).st_size
        if not size:
            await self._require_bytes(file._fd.gfid)
        return VolumeReader(file, size)

    async def _require_bytes(self, gfid: Gfid) -> None:
        """Raise ENODATA if the volume is one replica of a mirror, opened alone, and only an arbiter for this file."""
        top, counters = self.volume.graph.top, b""
        key = f"trusted.afr.{top.name}"
        with ignoring(log, errno.ENODATA, errno.ERANGE, *NO_XATTRS):  # the xattr is absent unless a mirror wrote it
            if not look_through(top, ("getxattr",)).below:
                counters = (await top.getxattr(Call(), Loc(gfid), key)).values.get(key, b"")
        if is_arbiter_marker(counters):
            raise OSError(errno.ENODATA, f"{top.name} is an arbiter for this file: other replicas hold its contents")

    @asynccontextmanager
    async def writing(
        self, path: str, follow: bool, begun: Begun, needs: int = 0, only_new: bool = False, keeps: bool = False
    ) -> AsyncIterator[VolumeWriter]:
        """Implement `Tree.writing`.

        A create that has reached a replica cannot be recalled, so it runs to completion even if the caller is
        cancelled. Otherwise an empty file would remain and look complete.
        """
        top = self.volume.graph.top
        was_up = top.state is State.UP  # if it goes down meanwhile, the open may succeed and only its reply be lost
        try:
            with self.volume._caller.front.scope():
                opening = self.volume.graph.tasks.start(self._create_or_truncate(path, follow, needs, only_new, keeps))
                file, made = await opening
        except OSError as error:
            if error.errno == errno.ENOTCONN and was_up and top.state is not State.UP and not keeps:
                error.add_note(f"{self.named(path)} may be left empty")
            raise
        except BaseException as error:
            if not isinstance(error, Exception):  # a cancellation
                with anyio.move_on_after(CLEAN_UP_SECONDS, shield=True), best_effort(log):
                    file, made = await opening
                    file.drop()
                    begun(made)
            raise
        begun(made)
        async with file:
            if made is not None:
                await self._place(file, needs)
            yield VolumeWriter(file, self._user)

    async def replace(self, path: str, follow: bool, new: Replacement) -> None:
        async def fill(file: File) -> None:
            await self._place(file, new.needs)
            await new.fill(VolumeWriter(file, self._user))

        upload = Upload(self.volume, path, policy=OVERWRITE)
        await upload.store_file(fill, lambda file: new.finish(VolumeWriter(file, self._user)), new.needs)

    def run_blocking(self, call: Callable[..., object], *args: object) -> Awaitable[object]:
        return self.volume.graph.seams.blocking.run(call, *args)

    async def _place(self, file: File, needs: int) -> None:
        """If a new file is on a disk of a pool that is too small for it, allocate its space, which moves it.

        Other files are not preallocated, since that would turn off compression on Btrfs.
        """
        if needs < PLACED_BYTES_MIN:
            return
        with best_effort(log):  # if the file does not fit anywhere, a write reports that
            space = await self._space_for(Loc(file._fd.gfid))
            if HOLDER_KEY in (space.xdata or ()) and space.room < needs:
                await file.allocate(0, needs, keep_size=True)

    async def _space_for(self, file: Loc) -> Space:
        """Return the space of the volume or, in a pool, of the disk that stores the file."""
        caller = self.volume._caller
        return await caller.wind(caller.top.statfs, caller.call.with_xdata({HOLDER_KEY: 1}), file)

    async def _create_or_truncate(
        self, path: str, follow: bool, needs: int, only_new: bool, keeps: bool
    ) -> tuple[File, Identity | None]:
        if not keeps:
            with nullcontext() if only_new else suppress(FileExistsError):
                file = await self.volume._open(path, NEW, PRIVATE, follow, needs)
                return file, (0, file._fd.gfid.ino)
        if needs:
            await self.require_free_space(path, follow, needs)
        return await self.volume._open(path, OVER if keeps else WRITE, PRIVATE, follow), None

    async def require_free_space(self, path: str, follow: bool, needs: int) -> None:
        """Raise ENOSPC if `needs` bytes are known not to fit in place of the existing file."""
        if (lacking := await self._space_shortfall(path, follow, needs)) > 0:
            raise no_space_error(self.named(path), lacking) from None

    async def _space_shortfall(self, path: str, follow: bool, needs: int) -> float:
        """Return how many bytes are known to be lacking to replace this file; zero or less if none."""
        with ignoring(log, *NO_TARGET, *NO_STATFS):
            old = await self.stat(path, follow)
            more = growth(old, needs) if mode_bits.S_ISREG(old.st_mode) else 0
            if more > 0:
                space = await self._space_for((await self.volume._paths.find(path)).loc)
                if more > (free := free_in_volume(space, self._user)):
                    holder = (space.xdata or {}).get(HOLDER_KEY)
                    name = holder.decode(errors="replace") if isinstance(holder, bytes) else ""
                    return more - max(free, max_file_space(await admin_of(self.volume.graph).status(), name))
        return 0

    @property
    def whole_max(self) -> int:
        return INLINE_BYTES_MAX if features_of(self.volume.graph.top).inline_contents else -1

    async def make_whole(
        self, path: str, follow: bool, st: os.stat_result, contents: Buffer, xattrs: Mapping[str, bytes]
    ) -> bool:
        """Implement `Tree.make_whole`, except for set-id bits and ACLs, which must be set in order (see `_finish`)."""
        user = self._user
        owner, wanted = owner_of(st, user), kept(xattrs, user)
        mode = mode_of(st, owner is not None, user)
        if mode & ~0o777 or any(not name.startswith("user.") for name in wanted):
            return False
        uid, gid = owner or (None, None)
        file = InlineFile(contents, uid, gid, st.st_atime_ns, st.st_mtime_ns)
        try:
            return await self.volume._create_inline(path, file, mode, wanted, follow)
        except PermissionError:  # the owner or an xattr was refused: fall back to a copy without it
            return False

    async def mkdir(self, path: str) -> None:
        """Create a directory. A cancelled caller waits for the outcome, since it must still set the mode."""
        try:
            with self.volume._caller.front.scope():
                making = self.volume.graph.tasks.start(self.volume.mkdir(path, 0o700))
                await making
        except BaseException as error:
            if not isinstance(error, Exception):  # a cancellation
                with anyio.move_on_after(CLEAN_UP_SECONDS, shield=True), best_effort(log):
                    await making
            raise

    async def symlink(self, target: str, path: str, to_directory: bool = False) -> None:
        await self.volume.symlink(target, path)

    async def mknod(self, path: str, mode: int, device: int) -> None:
        await self.volume.mknod(path, mode, device)

    async def link(self, old: str, new: str) -> None:
        await self.volume.link(old, new)

    async def unlink(self, path: str) -> None:
        await self.volume.unlink(path)

    async def staged_beside(self, path: str) -> str:
        directory, name = self.parent(path), host.fsencode(posixpath.basename(path))
        gfid = (await self.volume._find(directory, True)).gfid
        return self.child(directory, host.fsdecode(choose_staged_name(self.volume.graph, gfid, name)))

    async def publish(self, staged: str, path: str, is_file: bool, run_blocking: RunBlocking) -> None:
        if is_file:
            await self.volume.fsync(staged)
        await self.volume.rename(staged, path)

    async def finish(self, path: str, st: os.stat_result, xattrs: Mapping[str, bytes]) -> None:
        follow = mode_bits.S_ISDIR(st.st_mode)
        await _finish(
            lambda new: self.volume._setattr(path, new, follow),
            lambda name, value: self.volume.setxattr(path, name, value, follow_symlinks=follow),
            st,
            xattrs,
            self._user,
        )


async def _finish(
    set_attributes: Callable[[NewAttributes], Awaitable[object]],
    set_xattr: Callable[[str, bytes], Awaitable[object]],
    st: os.stat_result,
    xattrs: Mapping[str, bytes],
    user: User,
) -> None:
    """Set the xattrs, then owner, mode and times. Capabilities come last, as a change of owner removes them."""
    wanted = kept(xattrs, user)
    capability = wanted.pop(CAPABILITY, None)
    try:
        for name, value in wanted.items():
            with ignoring_refused_xattrs():
                await set_xattr(name, value)
    finally:  # even if there is no space for the xattrs
        try:
            await set_attributes(_attributes(st, owner_of(st, user), user))
        except PermissionError:
            await set_attributes(_attributes(st, None, user))
    if capability is not None:
        with ignoring_refused_xattrs():
            await set_xattr(CAPABILITY, capability)


def _attributes(st: os.stat_result, owner: tuple[int, int] | None, user: User) -> NewAttributes:
    uid, gid = owner or (None, None)
    mode = None if mode_bits.S_ISLNK(st.st_mode) else mode_of(st, owner is not None, user)
    return NewAttributes(mode, uid, gid, atime_ns=st.st_atime_ns, mtime_ns=st.st_mtime_ns)

"""The local file system as the source or target of a copy."""

from __future__ import annotations

import errno
import os
import stat as mode_bits
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress

from volgraph.graph import Buffer
from volgraph.graph.lazy_attrs import define

from ..files import IO_BYTES_MAX
from .attributes import NO_HOLES, PRIVATE, ignoring_refused_xattrs, kept, mode_of, owner_of
from .room import free_in, growth, no_room
from .trees import Begun, Identity, identity_of


@define
class LocalReader:
    path: str
    fd: int
    size: int

    async def read(self, size: int, offset: int) -> Buffer:
        with naming(self.path):
            return os.pread(self.fd, size, offset)

    async def data_after(self, offset: int) -> tuple[int, int] | None:
        try:
            start = os.lseek(self.fd, offset, os.SEEK_DATA)
            return start, os.lseek(self.fd, start, os.SEEK_HOLE)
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

    @property
    def bytes_at_once(self) -> int:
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

    async def finish(self, st: os.stat_result, size: int | None, xattrs: Mapping[str, bytes]) -> None:
        if not mode_bits.S_ISREG(os.fstat(self.fd).st_mode):  # a device, such as /dev/null, keeps its attributes
            return
        with naming(self.path):
            if size is not None:
                os.ftruncate(self.fd, size)
            owned = _chown(self.fd, st)
            for name, value in kept(xattrs).items():
                with ignoring_refused_xattrs():
                    os.setxattr(self.fd, name, value)
            os.fchmod(self.fd, mode_of(st, owned))
            os.utime(self.fd, ns=(st.st_atime_ns, st.st_mtime_ns))


@define
class LocalTree:
    """The local file system. No symlink is followed below the path that the caller gave.

    As a target: the names come from a volume, and a server may send forged ones. Following a symlink could redirect a
    write outside the target. As a source: a file may be replaced by a symlink during the copy. A fifo that replaces a
    file does not block the copy either.
    """

    def named(self, path: str) -> str:
        return path

    def bricks(self) -> frozenset[Identity]:
        return frozenset()

    @property
    def is_remote(self) -> bool:
        return False

    async def stat(self, path: str, follow: bool) -> os.stat_result:
        return os.stat(path, follow_symlinks=follow)

    async def entries(self, path: str) -> AsyncIterator[tuple[str, os.stat_result]]:
        with os.scandir(path) as listed:
            for entry in listed:
                with suppress(FileNotFoundError):  # removed during the copy
                    yield entry.name, os.lstat(entry.path)

    async def readlink(self, path: str) -> str:
        return os.readlink(path)

    async def xattrs(self, path: str, follow: bool) -> Mapping[str, bytes]:
        return _xattrs(path, follow)

    @asynccontextmanager
    async def reading(self, path: str, follow: bool) -> AsyncIterator[LocalReader]:
        with opened(path, os.O_RDONLY, follow) as fd:
            st = os.fstat(fd)
            if not mode_bits.S_ISREG(st.st_mode):
                raise OSError(errno.ESTALE, "Was a file when the copy began, and is none now", path)
            yield LocalReader(path, fd, st.st_size)

    @asynccontextmanager
    async def writing(
        self, path: str, follow: bool, begun: Begun, needs: int = 0, only_new: bool = False, keeps: bool = False
    ) -> AsyncIterator[LocalWriter]:
        with ExitStack() as stack:
            made: Identity | None = None
            try:
                fd = stack.enter_context(opened(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, follow))
                made = identity_of(os.fstat(fd))
            except FileExistsError:
                if only_new:
                    raise
                require_room(path, follow, needs)
                fd = stack.enter_context(opened(path, os.O_WRONLY | os.O_CREAT | (0 if keeps else os.O_TRUNC), follow))
            begun(made)
            yield LocalWriter(path, fd)

    @property
    def whole_max(self) -> int:
        return -1

    async def make_whole(
        self, path: str, follow: bool, st: os.stat_result, contents: Buffer, xattrs: Mapping[str, bytes]
    ) -> bool:
        return False

    async def mkdir(self, path: str) -> None:
        os.mkdir(path, 0o700)

    async def symlink(self, target: str, path: str) -> None:
        os.symlink(target, path)

    async def mknod(self, path: str, mode: int, device: int) -> None:
        os.mknod(path, mode, device)

    async def link(self, old: str, new: str) -> None:
        os.link(old, new, follow_symlinks=False)

    async def unlink(self, path: str) -> None:
        os.unlink(path)

    async def finish(self, path: str, st: os.stat_result, xattrs: Mapping[str, bytes]) -> None:
        follow = mode_bits.S_ISDIR(st.st_mode)
        owned = _chown(path, st, follow)
        try:
            for name, value in kept(xattrs).items():
                with ignoring_refused_xattrs():
                    os.setxattr(path, name, value, follow_symlinks=follow)
        finally:  # even if there is no space for the xattrs
            if not mode_bits.S_ISLNK(st.st_mode):
                os.chmod(path, mode_of(st, owned))
            os.utime(path, ns=(st.st_atime_ns, st.st_mtime_ns), follow_symlinks=follow)


@contextmanager
def opened(path: str, flags: int, follow: bool) -> Iterator[int]:
    """Open a file and yield its descriptor. Opening never blocks: a fifo without a reader raises ENXIO."""
    fd = os.open(path, flags | os.O_NONBLOCK | os.O_NOCTTY | (0 if follow else os.O_NOFOLLOW), PRIVATE)
    try:
        os.set_blocking(fd, True)
        yield fd
    finally:
        os.close(fd)


def require_room(path: str, follow: bool, needs: int) -> None:
    """Raise ENOSPC if `needs` bytes are known not to fit in place of the existing file."""
    try:
        old = os.stat(path, follow_symlinks=follow)
        lacking = growth(old, needs) - free_in(os.statvfs(path)) if mode_bits.S_ISREG(old.st_mode) else 0
    except OSError:  # unknown, so try the copy
        return
    if lacking > 0:
        raise no_room(path, lacking)


def _chown(where: str | int, st: os.stat_result, follow: bool = True) -> bool:
    """Give a copy the owner of its source. Return False if the copy still belongs to this process."""
    owner = owner_of(st)
    if owner is None:
        return False
    try:
        if isinstance(where, int):
            os.fchown(where, *owner)
        else:
            os.chown(where, *owner, follow_symlinks=follow)
    except PermissionError:  # a file system without owners, such as vfat
        return False
    return True


def _xattrs(where: str | int, follow: bool = True) -> dict[str, bytes]:
    found = {}
    with ignoring_refused_xattrs():
        for name in os.listxattr(where, follow_symlinks=follow):
            with suppress(OSError):  # removed meanwhile, or this process may not read it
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

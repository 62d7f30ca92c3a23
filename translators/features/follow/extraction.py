"""Extraction: a restore into an ordinary local directory, while the volume is lost or open in another process.

It is the usual `Restore`, with `OutputDirectory` in place of the volume. No path is resolved through a symlink, neither
there nor on a local target. That relies on O_PATH and /proc, so it needs Linux.
"""

import errno
import hashlib
import os
import stat
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import PurePath
from typing import NoReturn

import anyio.lowlevel
import attrs

from volgraph.graph import (
    ROOT_GFID,
    Acknowledged,
    Attributes,
    Call,
    Changed,
    ChildUp,
    Data,
    Fd,
    Gfid,
    Iatt,
    Loc,
    LookedUp,
    Made,
    NewAttributes,
    Removed,
    Renamed,
    Translator,
    Written,
    Xattrs,
    fail,
    host,
    replies,
)
from volgraph.graph.admin import STATE_DIRECTORY
from volgraph.graph.following import RestoreProgress, RestoreRequest
from volgraph.graph.helpers import NO_FILES
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.runtime.local_names import LocalNames
from volgraph.graph.status import Remedy, refusal
from volgraph.graph.types import Buffer

from .helpers import joined, paced
from .restore import FREE_SPACE, Restore, is_unfinished
from .store import META, XATTR_PREFIXES, Store
from .target import PIECE_BYTES, RESERVED, Metadata, Sink, Target
from .volume import METADATA_KEY, parse_metadata

log = get_logger("follow")

BRICK_MARKERS = (STATE_DIRECTORY, f"{RESERVED}/index", META)
"""What the root of a posix brick, of a path store and of a target contains."""


@contextmanager
def _opened(root: str, path: bytes, flags: int) -> Iterator[int]:
    """Open a path below a directory. Raise ENOTDIR or ELOOP at a symlink, unless it is last and `flags` is O_PATH."""
    fd = os.open(root, os.O_PATH | os.O_DIRECTORY)
    try:
        *parents, last = (path or b".").split(b"/")
        for name, its_flags in (*((each, os.O_PATH | os.O_DIRECTORY) for each in parents), (last, flags)):
            if name == b"..":
                raise fail(errno.EINVAL, path)
            parent, fd = fd, os.open(name, its_flags | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=fd)
            os.close(parent)
        yield fd
    finally:
        os.close(fd)


def _path_of(fd: int) -> str:
    return f"/proc/self/fd/{fd}"


class Extraction(Restore):
    """One extraction. Its report has local paths."""

    place = "the directory"
    space_remedies = FREE_SPACE[:1]

    def __init__(
        self, output: OutputDirectory, store: Store, request: RestoreRequest, progress: RestoreProgress
    ) -> None:
        super().__init__(output, store, attrs.evolve(request, to=b"", take_over=False), progress)
        self._output = output

    def _destination(self, path: bytes) -> bytes:
        return os.path.normpath(os.path.join(os.fsencode(self._output.root), super()._destination(path)[1:]))

    async def _make_base(self) -> Iatt:
        return await self._output.make_root()


@attrs.define(eq=False)
class OutputDirectory(Translator):
    """The fops that a restore needs, on a local directory. This is no brick: it stores nothing of its own.

    A gfid stands for a path. A restore gives a final name only by `mkdir` and `rename`, so these and `lookup` apply
    the rule of `LocalNames`.
    """

    children_allowed = (0, 0)

    root: str = attrs.field(kw_only=True)
    bricks: Collection[str] = attrs.field(kw_only=True)
    """The brick directories of the spec, which may be empty or missing. Like `root`, they are real paths."""
    _paths: dict[Gfid, bytes] = attrs.field(init=False, factory=lambda: {ROOT_GFID: b""})
    _names: LocalNames = attrs.field(init=False, factory=LocalNames)

    async def start(self) -> None:
        for each in (self.root, *PurePath(self.root).parents):
            self._refuse_brick(str(each))
        self.rise(ChildUp(self))

    async def make_root(self) -> Iatt:
        """Create the directory, durably and private, unless it exists."""
        missing = [each for each in (PurePath(self.root), *PurePath(self.root).parents) if not os.path.lexists(each)]
        for each in reversed(missing):
            os.mkdir(each, 0o700)
            await self.seams.blocking.run(_sync, str(each.parent), b"")
        return (await self.stat(Call(), Loc(ROOT_GFID))).iatt

    def _refuse_brick(self, directory: str) -> None:
        if directory in self.bricks or _has_brick_marker(directory):
            raise refusal(errno.EINVAL, f"{directory} is a brick", Remedy("name a directory outside all bricks"))

    # --- addressing ---------------------------------------------------------------------------------------------------

    def _path(self, loc: Loc) -> bytes:
        return joined(self._paths[loc.parent], loc.name) if loc.name else self._paths[loc.gfid]

    def _absolute(self, loc: Loc) -> str:
        return os.path.join(self.root, os.fsdecode(self._path(loc)))

    @contextmanager
    def _object(self, loc: Loc) -> Iterator[str]:
        """Yield a path that leads to this very object, even if it is a symlink."""
        with _opened(self.root, self._path(loc), os.O_PATH) as fd:
            yield _path_of(fd)

    @contextmanager
    def _entry(self, loc: Loc) -> Iterator[tuple[int, bytes]]:
        """Yield the open parent directory and the name."""
        parent, name = os.path.split(self._path(loc))
        with _opened(self.root, parent, os.O_PATH | os.O_DIRECTORY) as fd:
            yield fd, name

    def _iatt(self, loc: Loc) -> Iatt:
        path = self._path(loc)
        with _opened(self.root, path, os.O_PATH) as fd:
            iatt = Iatt(Gfid(hashlib.sha256(path).digest()[:16]), os.fstat(fd))
        self._paths[iatt.gfid] = path
        return iatt

    # --- entries ------------------------------------------------------------------------------------------------------

    async def lookup(self, call: Call, loc: Loc) -> LookedUp:
        """A restore looks every name up before it uses it, so this keeps it out of the bricks below the root."""
        self._refuse_brick(self._absolute(loc))
        iatt = self._iatt(loc)
        if loc.name:
            with self._entry(loc) as (parent, _):
                self._names.refuse_collision(self._absolute(loc), _path_of(parent))
        return LookedUp(iatt)

    async def mkdir(self, call: Call, loc: Loc, mode: int, umask: int) -> Made:
        with self._entry(loc) as (parent, name):
            self._names.create(self._absolute(loc), lambda: os.mkdir(name, mode, dir_fd=parent), _path_of(parent))
        return Made(self._iatt(loc))

    async def mknod(self, call: Call, loc: Loc, mode: int, rdev: int, umask: int) -> Made:
        if rdev >> 32:  # the index is not trusted
            raise fail(errno.EINVAL)
        with self._entry(loc) as (parent, name):
            os.mknod(name, mode, rdev, dir_fd=parent)
        return Made(self._iatt(loc))

    async def symlink(self, call: Call, target: bytes, loc: Loc, umask: int) -> Made:
        with self._entry(loc) as (parent, name):
            os.symlink(target, name, dir_fd=parent)
        return Made(self._iatt(loc))

    async def link(self, call: Call, old: Loc, new: Loc) -> Made:
        with self._entry(old) as (old_parent, old_name), self._entry(new) as (parent, name):
            os.link(old_name, name, src_dir_fd=old_parent, dst_dir_fd=parent, follow_symlinks=False)
        return Made(self._iatt(new))

    async def unlink(self, call: Call, loc: Loc, xflags: int = 0) -> Removed:
        with self._entry(loc) as (parent, name):
            os.unlink(name, dir_fd=parent)
        self._names.record_removal(self._absolute(loc))
        return Removed()

    async def rename(self, call: Call, old: Loc, new: Loc) -> Renamed:
        for brick in self.bricks:
            if brick.startswith(self._absolute(old) + "/"):
                self._refuse_brick(brick)
        iatt = self._iatt(old)
        with self._entry(old) as (old_parent, old_name), self._entry(new) as (parent, name):
            path, via = self._absolute(new), _path_of(parent)
            self._names.refuse_collision(path, via)
            self._names.create(path, lambda: os.rename(old_name, name, src_dir_fd=old_parent, dst_dir_fd=parent), via)
        self._names.record_removal(self._absolute(old))
        self._paths[iatt.gfid] = self._path(new)
        return Renamed(iatt)

    # --- contents -----------------------------------------------------------------------------------------------------

    async def readlink(self, call: Call, loc: Loc, size: int) -> replies.Target:
        with self._entry(loc) as (parent, name):
            return replies.Target(os.readlink(name, dir_fd=parent))

    async def readv(self, call: Call, fd: Fd, size: int, offset: int, flags: int = 0) -> Data:
        with _opened(self.root, self._paths[fd.gfid], os.O_RDONLY) as file:
            return Data(os.pread(file, size, offset))

    async def writev(self, call: Call, fd: Fd, data: Buffer, offset: int, flags: int = 0) -> Written:
        with _opened(self.root, self._paths[fd.gfid], os.O_WRONLY) as file:
            return Written(os.pwrite(file, data, offset))

    async def ftruncate(self, call: Call, fd: Fd, size: int) -> Changed:
        with _opened(self.root, self._paths[fd.gfid], os.O_WRONLY) as file:
            os.ftruncate(file, size)
        return Changed()

    async def fsync(self, call: Call, fd: Fd, datasync: int = 0) -> Changed:
        await self.seams.blocking.run(_sync, self.root, self._paths[fd.gfid])
        return Changed()

    async def fsyncdir(self, call: Call, fd: Fd, datasync: int = 0) -> Acknowledged:
        with ignoring(log, errno.EINVAL):  # some network file systems cannot sync a directory
            await self.fsync(call, fd)
        return Acknowledged()

    # --- attributes ---------------------------------------------------------------------------------------------------

    async def stat(self, call: Call, loc: Loc) -> Attributes:
        return Attributes(self._iatt(loc))

    async def setattr(self, call: Call, loc: Loc, new: NewAttributes) -> Changed:
        with self._object(loc) as path:
            if new.uid is not None and new.gid is not None:
                os.chown(path, new.uid, new.gid)
            if new.mtime_ns is not None:
                os.utime(path, ns=(new.mtime_ns, new.mtime_ns))
            if new.mode is not None:
                os.chmod(path, new.mode)
        return Changed()

    async def getxattr(self, call: Call, loc: Loc, name: str | None) -> Xattrs:
        if name is None or not name.startswith(XATTR_PREFIXES):  # such as the id of a volume
            raise fail(errno.ENODATA)
        with self._object(loc) as path:
            return Xattrs({name: os.getxattr(path, name)})

    async def setxattr(self, call: Call, loc: Loc, values: Mapping[str, bytes], flags: int = 0) -> Acknowledged:
        with self._object(loc) as path:
            for name, value in values.items():
                os.setxattr(path, name, value)
        return Acknowledged()

    async def removexattr(self, call: Call, loc: Loc, name: str) -> Acknowledged:
        with self._object(loc) as path:
            os.removexattr(path, name)
        return Acknowledged()


def _has_brick_marker(path: str) -> bool:
    """A symlink to a brick does not count, nor does the copy of one that an interrupted restore has begun."""
    if not any(os.path.isdir(os.path.join(path, each)) for each in BRICK_MARKERS):
        return False
    mode = os.lstat(path).st_mode
    return stat.S_ISDIR(mode) and not is_unfinished(mode)


def _sync(root: str, path: bytes) -> None:
    try:
        with _opened(root, path, os.O_RDONLY) as fd:
            os.fsync(fd)
    except PermissionError:  # its restored mode forbids reading
        os.sync()


class DirectoryTarget(Target):
    """Reads the files of a target that is a local brick. Starting the brick would need its lock, and write to it.

    The etags differ from the brick's, as they do after a target has been moved.
    """

    concurrency = 1

    def __init__(self, root: str) -> None:
        host.require_linux("an off-site copy on a local brick", "read it on a Linux machine")
        self._root = root

    async def list(self, prefix: str, visit: Callable[[str, str], object]) -> None:
        self._require_disk()
        todo = [prefix.rstrip("/").encode()]
        while todo:
            path = todo.pop()
            with suppress(FileNotFoundError), self._open(path, os.O_DIRECTORY) as fd, os.scandir(fd) as entries:
                async for entry in paced(entries):
                    key = joined(path, os.fsencode(entry.name))
                    if key in NO_FILES or key == STATE_DIRECTORY.encode():
                        continue
                    if entry.is_dir(follow_symlinks=False):
                        todo.append(key)
                    else:
                        visit(key.decode(errors="replace"), str(entry.inode()))

    async def get(self, key: str, sink: Sink | None) -> Metadata:
        self._require_disk()
        with self._open(key.encode(), os.O_RDONLY) as fd:
            if not stat.S_ISREG(os.fstat(fd).st_mode):
                raise fail(errno.ENOENT, key)
            while sink is not None and (piece := os.read(fd, PIECE_BYTES)):
                await anyio.lowlevel.checkpoint()
                await sink(piece)
            with ignoring(log, errno.ENODATA, errno.EOPNOTSUPP):
                return parse_metadata(os.getxattr(fd, METADATA_KEY))
        return {}

    def _require_disk(self) -> None:
        """A missing disk is offline, not an empty target."""
        try:
            os.stat(self._root)
        except FileNotFoundError:
            raise OSError(errno.ENOTCONN, f"the target is offline ({self._root} not found)") from None

    @contextmanager
    def _open(self, path: bytes, flags: int) -> Iterator[int]:
        with ExitStack() as stack:
            try:
                fd = stack.enter_context(_opened(self._root, path, flags))
            except OSError as error:
                code = errno.ENOENT if error.errno in (errno.ENOTDIR, errno.ELOOP) else error.errno or errno.EIO
                raise OSError(code, os.strerror(code), os.path.join(self._root, os.fsdecode(path))) from None
            yield fd

    async def _refuse(self, *args: object, **keywords: object) -> NoReturn:
        raise fail(errno.EROFS, self._root)

    put = create = copy = delete = _refuse

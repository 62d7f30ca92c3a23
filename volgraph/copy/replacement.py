"""Atomic replacement of a local file, by the rules of a volume's `Upload`: stage, sync, rename."""

import errno
import os
import stat as mode_bits
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from random import SystemRandom

from volgraph.graph import host
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.graph.staging import staged_name
from volgraph.graph.xattr_names import CAPABILITY, HOST_XATTRS, LABEL_KEY

from ..vfs.dir_syncs import UNSUPPORTED
from ..vfs.in_place import InPlaceOnly
from ..vfs.put import NOT_PERMITTED
from ..vfs.resolver import SYMLINKS_MAX

log = get_logger()

type RunBlocking = Callable[..., Awaitable[object]]
"""Calls a function with the given arguments, outside the event loop if possible."""

SPECIAL_BITS = mode_bits.S_ISUID | mode_bits.S_ISGID | mode_bits.S_ISVTX
OF_CONTENTS = {CAPABILITY, *HOST_XATTRS} - {LABEL_KEY}
"""The xattrs that a write in place would remove or recompute."""
DESCRIPTORS = "/proc/self/fd"


def staged_beside(path: str) -> str:
    """Return an unused local path for an entry that is to be renamed to `path`."""
    directory, name = os.path.split(path)
    return os.path.join(directory, host.fsdecode(staged_name(host.fsencode(name), SystemRandom())))


@asynccontextmanager
async def local_replacement(path: str, follow: bool, run_blocking: RunBlocking) -> AsyncIterator[int]:
    """Yield the descriptor of an empty file that replaces the existing one at `path` if the block succeeds.

    It has the old file's owner, mode, ACL and xattrs. Raise `InPlaceOnly`, before or after the block, if a rename would
    change more than the contents, or is refused.

    If possible, the file has no name until just before the rename: nothing expires what a killed process leaves here.
    """
    if not host.IS_LINUX:
        raise InPlaceOnly("this system's ACLs cannot be copied")
    with ExitStack() as stack:
        with _unless_refused(path):
            target = _resolved(path) if follow else path
            _require_replaceable(os.lstat(target))
            old = os.open(target, os.O_RDWR | host.O_NOFOLLOW | host.O_NONBLOCK)  # a rename ignores the file's mode
            stack.callback(os.close, old)
            staged = staged_beside(target)
            unnamed = _create_unnamed(os.path.dirname(target) or ".")
            new = os.open(staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600) if unnamed is None else unnamed
            stack.callback(os.close, new)
        try:
            with _unless_refused(path):
                _keep_attributes(old, new)
            yield new
            with _unless_refused(path):
                await run_blocking(os.fsync, new)
                if unnamed is not None:
                    os.link(f"{DESCRIPTORS}/{unnamed}", staged, follow_symlinks=True)
                os.rename(staged, target)
        except BaseException:  # an error or a cancellation
            with best_effort(log):
                os.unlink(staged)
            raise


def _create_unnamed(directory: str) -> int | None:
    """Open a new file without a name. Return None if the file system has none, as NFS, or it could not be linked."""
    if sys.platform == "linux" and os.path.isdir(DESCRIPTORS):
        with ignoring(log, errno.EISDIR, *UNSUPPORTED):  # the former is from a kernel that ignores the flag
            return os.open(directory, os.O_WRONLY | os.O_TMPFILE, 0o600)
    return None


@contextmanager
def _unless_refused(path: str) -> Iterator[None]:
    """Make an error name the target. A file that is a mount point gives EBUSY, or EROFS for its directory."""
    try:
        yield
    except OSError as error:
        if error.errno in (*NOT_PERMITTED, errno.EBUSY, errno.EROFS):
            raise InPlaceOnly(error.strerror) from error
        raise OSError(error.errno, error.strerror, path) from None


def _resolved(path: str) -> str:
    """Follow the symlinks at the end of a path."""
    for _ in range(SYMLINKS_MAX):
        if not os.path.islink(path):
            break
        directory = os.path.dirname(path)
        if os.path.realpath(directory).startswith("/proc/"):  # as for /dev/stdout
            raise InPlaceOnly("it names an open descriptor")
        path = os.path.join(directory, os.readlink(path))
    return path


def _require_replaceable(old: os.stat_result) -> None:
    if not mode_bits.S_ISREG(old.st_mode):
        raise InPlaceOnly("it is not a regular file")
    if old.st_nlink > 1:
        raise InPlaceOnly("it has other hard links")
    if old.st_mode & SPECIAL_BITS:
        raise InPlaceOnly("it has special mode bits")


def _keep_attributes(old: int, new: int) -> None:
    """The owner comes first, and the mode last, so that no step grants too much."""
    was, now = os.fstat(old), os.fstat(new)
    if (was.st_uid, was.st_gid) != (now.st_uid, now.st_gid):
        os.fchown(new, was.st_uid, was.st_gid)
    wanted, present = _kept_xattrs(old), _kept_xattrs(new)
    for name in present.keys() - wanted.keys():  # such as the directory's default ACL
        os.removexattr(new, name)
    for name, value in wanted.items() - present.items():
        os.setxattr(new, name, value)
    if os.fstat(new).st_mode != was.st_mode:  # a file system without modes shows the same one for all files
        os.fchmod(new, mode_bits.S_IMODE(was.st_mode))


def _kept_xattrs(fd: int) -> dict[str, bytes]:
    names: list[str] = []
    with ignoring(log, *UNSUPPORTED):
        names = os.listxattr(fd)
    return {name: os.getxattr(fd, name) for name in names if name not in OF_CONTENTS}

"""A client's files on its own host: privacy, the runtime and state directories, markers, and shared files.

The user is always that of the operating system, whatever uid the client states to a volume.
"""

import errno
import os
import stat
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
lazy import fcntl
lazy import msvcrt
lazy import tempfile

from volgraph.volspec import durability

from ..errors import fail
from ..host import IS_LINUX, geteuid
from ..logs import best_effort, get_logger

log = get_logger()

# --- ownership --------------------------------------------------------------------------------------------------------


def is_own(status: os.stat_result) -> bool:
    """Return whether a file in one of this user's directories belongs to the user.

    Windows reports no owner. There, those directories are in the user's profile, to which others cannot write.
    """
    return sys.platform == "win32" or status.st_uid == geteuid()


def is_private(path: str | os.PathLike[str], status: os.stat_result) -> bool:
    """Return whether a file belongs to this user, and gives others no access."""
    if sys.platform == "win32":
        return not privacy_warning(path)
    return is_own(status) and not status.st_mode & 0o077


def privacy_warning(path: str | os.PathLike[str]) -> str:
    """Return a warning if a file with a secret may be open to other users even with mode 600. Otherwise return "".

    Windows ignores modes. A file inherits the ACL of its directory, which by default is private only in the profile.
    """
    if sys.platform == "win32":
        profile = os.environ.get("USERPROFILE")
        if not profile or not Path(os.path.realpath(path)).is_relative_to(os.path.realpath(profile)):
            return f"other users may have access to {path}; move it below %USERPROFILE%, or check it with icacls"
    return ""


# --- runtime directory ------------------------------------------------------------------------------------------------
# The processes of one user share their control sockets, stale markers and records of hung servers in one directory. It
# does not depend on TMPDIR or TEMP, which differ between the sessions of a user.


def runtime_dir_of(uid: int) -> str:
    # macOS removes the files in /tmp after three days, even if they are locked.
    return f"/tmp/volgraph-{uid}" if IS_LINUX else f"/var/tmp/volgraph-{uid}"


def runtime_path() -> str:
    """Return this user's runtime directory, which may not exist. Check what you find there with `is_own`."""
    return _windows_runtime_path() if sys.platform == "win32" else runtime_dir_of(geteuid())


@cache
def _windows_runtime_path() -> str:
    if local := os.environ.get("LOCALAPPDATA"):
        return os.path.join(local, "Temp", "volgraph")  # outside Temp, each app from the Store sees its own files
    log.warning("LOCALAPPDATA is not set, so this process and the user's others cannot share which replicas are stale")
    return os.path.join(tempfile.gettempdir(), "volgraph")


def runtime_dir() -> str:
    """Return this user's runtime directory, creating it if needed. Raise EPERM if another user created it first."""
    directory = runtime_path()
    with suppress(FileExistsError):
        if sys.platform == "win32":
            os.makedirs(directory)  # with mode 700, an elevated process would lock the user's other processes out
        else:
            os.mkdir(directory, 0o700)
    there = os.lstat(directory)
    if not stat.S_ISDIR(there.st_mode) or not is_own(there):
        raise PermissionError(errno.EPERM, "the directory belongs to another user", directory)
    return directory


POSTDATE_SECONDS = 5 * 365 * 86400


def postdate(path: Path) -> None:
    """Keep age-based cleaners from a path in the runtime directory, and from its parents there. Call after each change.

    Unlike a lock or a periodic touch, times in the future also protect the files of a stopped or killed process.
    """
    mtime = time.time() + POSTDATE_SECONDS
    with best_effort(log):
        top = runtime_dir()
        while path.is_relative_to(top):
            os.utime(path, (mtime + 1, mtime))  # with relatime, a read keeps only an atime that is after the mtime
            path = path.parent


# --- state directory --------------------------------------------------------------------------------------------------


def state_directory() -> Path:
    """Return where volgraph keeps this user's state. Raise an error if the user has no home directory."""
    for variable in "XDG_STATE_HOME", "LOCALAPPDATA":
        if os.path.isabs(base := os.environ.get(variable, "")):
            return Path(base, "volgraph")
    home = Path(os.path.expanduser("~"))
    if not home.is_absolute() or not is_own(home.stat()):  # as in a container, or under `sudo -E`
        raise fail(errno.ENOENT, "this user has no home directory")
    return home / ".local/state/volgraph"


def make_directories(directory: Path) -> None:
    """Create a private directory and its missing parents, durably."""
    missing = [each for each in (directory, *directory.parents) if not each.exists()]
    directory.mkdir(0o700, parents=True, exist_ok=True)
    for each in missing:
        durability.sync_directory(each.parent)


# --- markers ----------------------------------------------------------------------------------------------------------
# A marker is a small file that counts only while its creator holds it, so it has no effect after a kill or a reboot.
#
# create_marker  returns the descriptor that holds the marker. No reader sees a part of the contents.
# read_marker    returns the contents, or None if the marker does not count. It removes one that is not held.
# remove_marker  closes the descriptor, even if it fails to remove the file.

if sys.platform == "win32":
    # An open file cannot be removed, which serves as the lock. Nor can it be renamed, so a final byte completes it.
    _END = b"\0"

    def create_marker(path: Path, contents: bytes) -> int:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_BINARY)
        try:
            with open(fd, "wb", closefd=False) as file:
                file.write(contents + _END)
        except OSError:
            remove_marker(path, fd)
            raise
        return fd

    def read_marker(path: Path) -> bytes | None:
        with suppress(PermissionError):
            path.unlink()
            return None
        contents = path.read_bytes()
        return contents.removesuffix(_END) if contents.endswith(_END) else None

    def remove_marker(path: Path, fd: int) -> None:
        try:
            os.ftruncate(fd, 0)  # a reader or a virus scanner that has it open would seem to hold it
        finally:
            os.close(fd)
        path.unlink(missing_ok=True)

else:

    def create_marker(path: Path, contents: bytes) -> int:
        begun = path.with_suffix(".begun")  # a reader would remove it before it is locked
        fd = os.open(begun, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX)
            with open(fd, "wb", closefd=False) as file:
                file.write(contents)
            begun.rename(path)
        except OSError:
            remove_marker(begun, fd)
            raise
        postdate(path)
        return fd

    def read_marker(path: Path) -> bytes | None:
        with path.open("rb") as file:
            if is_own(os.fstat(file.fileno())):
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    return file.read()
                path.unlink()
                postdate(path.parent)
        return None

    def remove_marker(path: Path, fd: int) -> None:
        try:
            path.unlink(missing_ok=True)
            postdate(path.parent)
        finally:
            os.close(fd)


# --- files that processes share ---------------------------------------------------------------------------------------


def replace_file(path: Path, contents: bytes) -> None:
    """Create or replace a file atomically and durably. Every user who can reach it may read it."""
    temporary = path.with_name(f".volgraph-{os.urandom(8).hex()}")
    file = temporary.open("xb")
    try:
        with file:
            file.write(contents)
            file.flush()
            os.fchmod(file.fileno(), 0o644)
            durability.sync_file(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
    durability.sync_directory(path.parent)


LOCK_SECONDS = 5.0
LOCK_POLL_SECONDS = 0.005


@contextmanager
def lock_directory(path: Path) -> Iterator[None]:
    """Exclude the other processes and threads that lock a directory. This does nothing on Windows.

    Any user who can read the directory can hold the lock, so raise ETIMEDOUT after `LOCK_SECONDS`.
    """
    if sys.platform == "win32":
        yield
        return
    fd, until = os.open(path, os.O_RDONLY | os.O_DIRECTORY), time.monotonic() + LOCK_SECONDS
    try:
        while not _try_lock(fd):
            if time.monotonic() >= until:
                raise OSError(errno.ETIMEDOUT, "another process keeps the directory locked", str(path))
            time.sleep(LOCK_POLL_SECONDS)
        try:
            yield
        finally:
            fcntl.flock(fd, fcntl.LOCK_UN)  # closing is not enough if the process has forked
    finally:
        os.close(fd)


def _try_lock(fd: int) -> bool:
    with suppress(BlockingIOError):
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


@contextmanager
def renaming_alone(lock: Path) -> Iterator[None]:
    """Windows renames an open handle, so two renames of one file could both succeed. Wait up to ten seconds."""
    if sys.platform == "win32":
        with lock.open("wb") as file:
            msvcrt.locking(file.fileno(), msvcrt.LK_LOCK, 1)
            yield
    else:
        yield

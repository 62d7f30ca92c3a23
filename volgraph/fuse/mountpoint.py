"""Mount points: finding, validating, mounting and unmounting them.

Root mounts by system call, and ordinary users through fusermount3. Queries of the mount table never access a mount
point, whose server may be dead or be this process.
"""

import ctypes
import errno
import os
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Set
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
lazy import fcntl

from attrs import frozen

from volgraph.graph import Graph, host
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.mounts import unescaped
from volgraph.graph.status import Remedy
from volgraph.graph.status.text import refusal, with_remedies

from ..vfs.bricks import bricks_of

# --- the mount table --------------------------------------------------------------------------------------------------

TYPE = "fuse.volgraph"


@frozen
class MountPoint:
    device: str
    """The device number, such as `0:41`."""
    directory: str
    type: str
    source: str


def mount_points(pid: str = "self") -> Iterator[MountPoint]:
    """Yield the mounts that are visible to a process, in the order in which they were mounted."""
    if not host.IS_LINUX:  # no volume can be mounted
        return
    with open(f"/proc/{pid}/mountinfo", "rb") as table:
        for line in table:
            left, _, right = line.partition(b" - ")
            kind, source, *_ = right.split(b" ")
            _, _, device, _, directory, *_ = left.split(b" ")
            yield MountPoint(*(os.fsdecode(unescaped(field)) for field in (device, directory, kind, source)))


def mounted_at(directory: str) -> MountPoint | None:
    """Return the topmost mount at exactly this directory, or None."""
    found = None
    for point in mount_points():
        if point.directory == directory:
            found = point
    return found


def mounts_inside(directory: str) -> list[MountPoint]:
    return [point for point in mount_points() if point.directory.startswith(f"{directory}/")]


def is_mount(directory: str) -> bool:
    """Return whether a volgraph volume is mounted at this directory."""
    point = mounted_at(real_path(directory))
    return point is not None and point.type == TYPE


def real_path(directory: str) -> str:
    """Resolve the symlinks in a path, without accessing the directory itself if it is a mount point."""
    path = os.path.abspath(directory)
    parent, name = os.path.split(path)
    path = os.path.join(os.path.realpath(parent), name)
    return path if mounted_at(path) else os.path.realpath(path)


# --- mounting and unmounting ------------------------------------------------------------------------------------------

log = get_logger("mount")

DEVICE = "/dev/fuse"
CONNECTIONS = "/sys/fs/fuse/connections"
FLAGS = {"ro": 1, "nosuid": 2, "nodev": 4, "noexec": 8, "sync": 16, "dirsync": 128, "nosymfollow": 256}
"""mount(2) flags, under the names that mount(8) and fusermount3 use."""
FORCE, DETACH, NO_FOLLOW = 1, 2, 8
"""Flags of umount2(2)."""


def mount(directory: str, source: str, flags: Set[str], *, allow_other: bool) -> int:
    """Mount, and return the open `/dev/fuse` from which to read requests. `source` is the name that `df` shows.

    The mount is always `nosuid` and `nodev`, so that it cannot be used to gain privileges.
    """
    flags = {*flags, "nosuid", "nodev"}
    if os.geteuid() == 0:
        file = _mounted_by_root(directory, source, flags, allow_other)
    else:
        file = _mounted_by_fusermount(directory, source, flags, allow_other)
    os.set_blocking(file, False)
    return file


def _mounted_by_root(directory: str, source: str, flags: Set[str], allow_other: bool) -> int:
    try:
        file = os.open(DEVICE, os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        raise _no_device(error) from None
    options = f"fd={file},rootmode=40000,user_id=0,group_id=0,default_permissions{',allow_other' * allow_other}"
    bits = sum(FLAGS[flag] for flag in flags)
    try:
        _call("mount", os.fsencode(source), os.fsencode(directory), TYPE.encode(), bits, options.encode())
    except OSError as error:
        os.close(file)
        if error.errno == errno.EPERM:
            error.strerror = "this container may not mount: start it with --device /dev/fuse --cap-add SYS_ADMIN"
        elif error.errno == errno.EACCES:
            how = "a container on a host with AppArmor also needs --security-opt apparmor=unconfined"
            raise with_remedies(OSError(errno.EACCES, error.strerror, directory), [Remedy(how)]) from None
        error.filename = directory
        raise
    return file


def _mounted_by_fusermount(directory: str, source: str, flags: Set[str], allow_other: bool) -> int:
    """Mount as an ordinary user. fusermount3 passes the open device back through a socket."""
    if not os.path.exists(DEVICE):
        raise _no_device(FileNotFoundError())
    name = source.replace("\\", "\\\\").replace(",", "\\,")
    options = [
        *sorted(flags),
        "default_permissions",
        f"subtype={TYPE.partition('.')[2]}",
        f"fsname={name}",
    ]
    if allow_other:
        options.append("allow_other")
    ours, theirs = socket.socketpair()
    with ours, theirs:
        environment = {**os.environ, "_FUSE_COMMFD": str(theirs.fileno())}
        try:
            _fusermount("-o", ",".join(options), "--", directory, env=environment, pass_fds=[theirs.fileno()])
        except OSError:
            if "nosymfollow" not in flags:
                raise
            # Only recent versions know this flag. Any other cause of the failure recurs without it.
            file = _mounted_by_fusermount(directory, source, flags - {"nosymfollow"}, allow_other)
            log.warning("%s: option nosymfollow has no effect: fusermount3 refused it", directory)
            return file
        theirs.close()
        _, files, _, _ = socket.recv_fds(ours, 1, 1)
    if not files:
        raise OSError(errno.EIO, "fusermount3 did not pass the FUSE device", directory)
    os.set_inheritable(files[0], False)
    return files[0]


def _no_device(error: OSError) -> OSError:
    how = "load it with `modprobe fuse`; a container needs --device /dev/fuse --cap-add SYS_ADMIN"
    return refusal(error.errno or errno.ENODEV, f"{DEVICE} is not available", Remedy(how))


def unmount(directory: str, *, detach: bool = False, abort: bool = False) -> None:
    """Unmount a directory. Raise EBUSY if it is in use, or EINVAL if nothing is mounted there.

    `detach` unmounts even if files are in use. `abort` also fails the calls that are waiting for an unresponsive mount
    process, and works only for root.
    """
    if os.geteuid() == 0:
        _call("umount2", os.fsencode(directory), DETACH * detach | FORCE * abort | NO_FOLLOW)
    else:
        flags = ["-u", "-z"] if detach else ["-u"]
        _fusermount(*flags, "--", directory)


def open_abort_file(point: MountPoint) -> int | None:
    """Open the fusectl file that aborts a mount's connection, or return None if this user has no access to fusectl."""
    name = f"{point.device.partition(':')[2]}/abort"
    with suppress(FileNotFoundError, PermissionError):
        return os.open(f"{CONNECTIONS}/{name}", os.O_WRONLY)
    with suppress(FileNotFoundError, PermissionError), tempfile.TemporaryDirectory() as directory:
        _call("mount", b"fusectl", os.fsencode(directory), b"fusectl", 0, None)  # containers lack the usual mount
        try:
            return os.open(f"{directory}/{name}", os.O_WRONLY)
        finally:
            _call("umount2", os.fsencode(directory), DETACH)
    return None


def _fusermount(*words: str, **how: object) -> None:
    program = shutil.which("fusermount3") or shutil.which("fusermount")
    if program is None:
        raise refusal(errno.ENOENT, "mounting without root needs fusermount3", Remedy("", ("apt", "install", "fuse3")))
    done = subprocess.run([program, *words], stderr=subprocess.PIPE, text=True, check=False, **how)  # type: ignore[call-overload]
    if done.returncode:
        message = done.stderr.strip().rpartition("\n")[2] or f"fusermount3 exited with status {done.returncode}"
        if message.endswith(f"{DEVICE}: {os.strerror(errno.EACCES)}"):
            remedy = Remedy(
                "mount as root; or, to allow all users as most systems do", ("sudo", "chmod", "666", DEVICE)
            )
            raise refusal(errno.EPERM, message, remedy)
        busy = "busy" in message
        raise OSError(errno.EBUSY if busy else errno.EPERM, message)


def _call(name: str, *args: object) -> None:
    """Call a C library function that returns 0 on success and sets errno on failure."""
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*args):
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))


# --- dead mounts ------------------------------------------------------------------------------------------------------
# A dead mount fails every call, and so keeps applications from writing to the bare directory below it.

PROBE_KEY = "system.volgraph"
"""An xattr that the kernel passes on without a permission check, and that the mount refuses without a fop."""
PROBE_SECONDS = 2.0
LOCK_SECONDS = 5.0


def query_xattr(directory: str, name: str) -> Future[bytes]:
    """Start to read an xattr of a mount point.

    If the mount process is suspended, only SIGKILL interrupts a call that waits for it. The call therefore runs in a
    daemon thread, which does not prevent this process from exiting.
    """
    reply: Future[bytes] = Future()

    def wait() -> None:
        try:
            reply.set_result(os.getxattr(directory, name))
        except OSError as error:
            reply.set_exception(error)

    threading.Thread(target=wait, daemon=True).start()
    return reply


def is_disconnected(directory: str) -> bool:
    """Return whether the volgraph mount at a directory has certainly lost its process.

    A stat cannot show that: it may be served from the cache, and also fails with ENOTCONN if the volume is down.
    """
    try:
        query_xattr(directory, PROBE_KEY).result(PROBE_SECONDS)
    except OSError as error:  # including the timeout
        return error.errno in (errno.ENOTCONN, errno.ECONNABORTED)
    return False


def _is_replaceable(place: str, source: str | None) -> bool:
    """Return whether the topmost mount at `place` is a dead one of `source`, with no other mount inside it."""
    point = mounted_at(place)
    if point is None or (point.type, point.source) != (TYPE, source):
        return False
    return not mounts_inside(place) and is_disconnected(place)


def mount_or_replace(graph: Graph, directory: str, source: str, flags: Set[str], *, allow_other: bool) -> int:
    """Like `mount`, but check that the directory is `usable`, and replace a dead mount of the same source.

    Root mounts on top of the lowest dead mount, which stays until `remove_dead`.
    """
    with _locked(real_path(directory)):
        place = usable(graph, directory, source)
        while _has_two_volumes(place) and _is_replaceable(place, source):
            unmount(place, detach=True)
            usable(graph, directory, source)
        if os.geteuid() and _is_replaceable(place, source):
            return _replaced_by_fusermount(place, source, flags, allow_other)
        return mount(place, source, flags, allow_other=allow_other)


def _has_two_volumes(place: str) -> bool:
    return [point.type for point in mount_points() if point.directory == place][-2:] == [TYPE, TYPE]


def _replaced_by_fusermount(place: str, source: str, flags: Set[str], allow_other: bool) -> int:
    """Unmount, then mount. fusermount3 mounts only on a directory that the user can write, so there is a short gap."""
    trial = tempfile.mkdtemp()  # if mounting is going to fail, the dead mount must stay
    try:
        os.close(mount(trial, source, flags - {"nosymfollow"}, allow_other=allow_other))
        unmount(trial, detach=True)
    finally:
        os.rmdir(trial)
    unmount(place, detach=True)
    with os.scandir(place) as bare:  # opened now, and read when the mount covers it
        file = mount(place, source, flags, allow_other=allow_other)
        if hidden := next(bare, None):
            log.warning("%s is outside the volume, and the mount hides it\nhint: unmount, and move it", hidden.path)
    return file


def remove_dead(place: str, source: str) -> None:
    """Unmount the dead mounts of `source` that are topmost at `place`."""
    if is_mount(place):
        with _locked(place):
            while _is_replaceable(place, source):
                unmount(place, detach=True)


@contextmanager
def _locked(place: str) -> Iterator[None]:
    """Keep other volgraph processes from mounting at `place` between a check and the call that relies on it.

    The lock is on the parent directory. Any user can hold that, so the block runs without it after `LOCK_SECONDS`.
    """
    with ExitStack() as stack:
        with best_effort(log):
            parent = os.open(os.path.dirname(place), os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, parent)
            until = time.monotonic() + LOCK_SECONDS
            while time.monotonic() < until:
                with suppress(BlockingIOError):
                    fcntl.flock(parent, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                time.sleep(0.01)
        yield


# --- validation -------------------------------------------------------------------------------------------------------


USE_EMPTY_DIRECTORY = Remedy("mount on an empty directory")
USE_OTHER_DIRECTORY = Remedy("mount on a directory apart from the bricks")


def usable(graph: Graph, directory: str, source: str | None = None) -> str:
    """Check that a volume can be mounted at `directory`, and return its real path. The graph need not be open.

    Raise ENOENT, ENOTDIR, ENOTEMPTY, EBUSY or EINVAL if it cannot. A dead mount of `source` is no obstacle.
    """
    place = real_path(directory)
    refuse_overlaps(place, directory, graph)
    if _is_replaceable(place, source):
        return place
    there = mounted_at(place)
    if there is not None and there.type == TYPE:
        remedy = Remedy("", ("volgraph", "unmount", directory))
        raise _unusable(errno.EBUSY, directory, f"{there.source} is mounted here", remedy)
    if not os.path.lexists(place):
        raise _unusable(errno.ENOENT, directory, "no such directory", Remedy("", ("mkdir", directory)))
    if not os.path.isdir(place):
        raise _unusable(errno.ENOTDIR, directory, "not a directory", USE_EMPTY_DIRECTORY)
    if os.listdir(place):
        raise _unusable(errno.ENOTEMPTY, directory, "the mount would hide the files in it", USE_EMPTY_DIRECTORY)
    return place


def refuse_overlaps(place: str, directory: str, graph: Graph) -> None:
    """Raise EINVAL if a brick is inside the mount point or vice versa, because the mount would deadlock."""
    for name, path in bricks_of(graph).items():
        shared = os.path.commonpath([place, brick := os.path.realpath(path)])
        if shared == brick:
            raise _unusable(errno.EINVAL, directory, f"is inside the brick '{name}'", USE_OTHER_DIRECTORY)
        if shared == place:
            raise _unusable(errno.EINVAL, directory, f"the mount would hide the brick '{name}'", USE_OTHER_DIRECTORY)


def _unusable(code: int, directory: str, fact: str, remedy: Remedy) -> OSError:
    return with_remedies(OSError(code, fact, directory), [remedy])


# --- processes that use a directory -----------------------------------------------------------------------------------


def users_of(directory: str) -> Iterator[str]:
    """Yield the processes with an open file or working directory in `directory`, as far as this user can see."""
    inside = directory.rstrip("/") + "/"
    for process in sorted({*filter(str.isdecimal, os.listdir("/proc"))} - {str(os.getpid())}, key=int):
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            links = [f"/proc/{process}/cwd", *(f"/proc/{process}/fd/{fd}" for fd in os.listdir(f"/proc/{process}/fd"))]
            if any(f"{_link(each)}/".startswith(inside) for each in links):
                with open(f"/proc/{process}/comm") as name:
                    yield f"{name.read().strip()} (pid {process})"


def bind_mounts(point: MountPoint) -> Iterator[tuple[str, str]]:
    """Yield a pid and the directory for each mount of a file system, in all namespaces that this user can see.

    The pid is "self" for the namespace of this process.
    """
    seen = set[bytes]()
    for process in ("self", *sorted(filter(str.isdecimal, os.listdir("/proc")), key=int)):
        with best_effort(log), open(f"/proc/{process}/mountinfo", "rb") as table:
            view = table.readline()  # mount IDs are unique, and unlike `ns/mnt`, any user may read them
            if view not in seen:
                seen.add(view)
                for each in mount_points(process):
                    if (each.device, each.type, each.source) == (point.device, point.type, point.source):
                        yield process, each.directory


def _link(path: str) -> str:
    try:
        return os.readlink(path)
    except OSError:
        return ""

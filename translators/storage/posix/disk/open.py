"""Opening a brick directory: locking, format checks, initialization and crash recovery.

`open_brick` is the entry point. It checks the volume id before it creates anything. It also handles a brick that
belongs to another user.
"""

import errno
import os
import re
import stat as mode_bits
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, NamedTuple
lazy import sqlite3
lazy import tempfile

from volgraph.graph import ROOT_GFID, Gfid
from volgraph.graph.logs import best_effort, get_logger, ignoring, log_ignored
from volgraph.graph.net.base import name_of_user
from volgraph.graph.runtime.markers import Markers
from volgraph.graph.runtime.mounts import kind_of, splits_hard_links
from volgraph.graph.runtime.syscalls import Disk, is_ordinary_directory
from volgraph.graph.status import SPEC, Code, Remedy, cause_of, refusal
from volgraph.translators.common.mountpoints import check_mounted
from volgraph.translators.common.protocol_number import PROTOCOL
from volgraph.translators.storage.base import RESERVED_IN_ROOT, VOLUME_ID_KEY

from . import health, records
from .access_checks import CHOWN_CAPABILITIES, can_keep_owners, restore_modes
from .brick import LANDFILL, LINK_REFUSED, UNLINKED, Brick
from .copied import adopt_copied_brick, restore_hard_links
from .create import empty_trash
from .diagnose import LOWER_LAYER, BlankDisk, ReadOnlyDisk, check_no_nested_brick
from .handles import NEW, STAGED, Handles, handle_name, is_directory_handle
from .index import INDEX_DIRECTORY, DiskIndex
from .lockfile import FILE_NAME as OWNER_FILE
from .lockfile import BrickOwner
from .metadata import GFID_KEY, InodeMetadata, reset_if_emptied, trusted_allowed
from .parking import REPLACED
from .paths import READ_DIRECTORY, exists, itself, list_directory, open_descriptor, where
from .recovery import drop_handles_without_gfid
from .space import FULL, Ballast
from .spelling import Spellings, probe_spellings
lazy from .sidecar import FILE_NAME as SIDECAR_FILE
lazy from .sidecar import SidecarMetadata

# --- root using another user's brick ----------------------------------------------------------------------------------
# Everything that root creates below `.glusterfs` is given to the brick's user. Otherwise the user could not access a
# handle directory created by root, or any file whose handle is in it. The brick belongs to the owner of `.glusterfs`,
# because the owner of the brick directory itself can be changed through the volume.


class ChowningDisk(Disk):
    """A `Disk` that chowns files and directories created below one open directory to that directory's owner."""

    def __init__(self, disk: Disk, fd: int, uid: int, gid: int) -> None:
        self._disk, self._fd, self._owner = disk, fd, (uid, gid)
        calls = {name: getattr(disk, name) for name in dir(Disk) if not name.startswith("_")}
        self.__dict__.update(calls, mkdir=self._mkdir, open=self._open, database=self._database)

    def _mkdir(self, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        self._disk.mkdir(path, mode, dir_fd=dir_fd)
        if dir_fd == self._fd:
            self._disk.chown(path, *self._owner, dir_fd=dir_fd, follow_symlinks=False)

    def _open(self, path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        fd = self._disk.open(path, flags, mode, dir_fd=dir_fd)
        if dir_fd == self._fd and flags & os.O_CREAT:
            self._disk.fchown(fd, *self._owner)
        return fd

    def _database(self, path: str) -> sqlite3.Connection:
        """Open a database and chown it. SQLite gives its auxiliary files the same owner."""
        with open_descriptor(self._disk, path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600) as fd:
            self._disk.fchown(fd, *self._owner)
        return self._disk.database(path)


def disk_for_owner(disk: Disk, fd: int) -> Disk:
    """Return the `Disk` to use for the brick whose `.glusterfs` is open as `fd`.

    If root opens another user's brick, whatever root already owns there is also given to that user.
    """
    st = disk.fstat(fd)
    if os.geteuid() != 0 or st.st_uid == 0:
        return disk
    owner = (st.st_uid, st.st_gid)
    _give(disk, fd, owner)
    owners = ChowningDisk(disk, fd, *owner)
    owners.close(owners.open(health.FILE_NAME, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600, dir_fd=fd))
    return owners


def _give(disk: Disk, fd: int, owner: tuple[int, int], above: str = "") -> None:
    """Chown the brick's internal files and directories from root to `owner`.

    Handles are links to the volume's files, and keep their owners.
    """
    with disk.scandir(fd) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):
                if entry.stat(follow_symlinks=False).st_uid == 0:
                    disk.chown(entry.name, *owner, dir_fd=fd, follow_symlinks=False)
                if (
                    os.fsencode(entry.name) in (INDEX_DIRECTORY, records.DIRECTORY)
                    or above == INDEX_DIRECTORY.decode()
                    or (not above and len(entry.name) == 2)
                ):
                    below = disk.open(entry.name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=fd)
                    try:
                        _give(disk, below, owner, above=entry.name)
                    finally:
                        disk.close(below)


# --- opening and format checks ----------------------------------------------------------------------------------------

log = get_logger("posix")

MODE_FILE = b"volgraph.metadata"
"""The file that records the brick's metadata mode: `xattr` or `sidecar`."""
STRICT_WORD = f" strict-{PROTOCOL} (upgrade volgraph to open it)"
"""Follows the metadata mode while the root may have a `ModeMarker`.

Releases up to 0.6.0 wrote ` strict-1`. They refuse any other text and quote it, so it includes their next step.
"""
MODE_TEXT = re.compile(r"(?P<metadata>xattr|sidecar)(?: strict-(?P<protocol>[1-9][0-9]*).*)?", re.DOTALL)

NO_SYMLINKS = frozenset((errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS))
"""The errors of file systems without symlinks."""
WITH_SYMLINKS = frozenset(("btrfs", "ext2", "ext3", "ext4", "f2fs", "nfs", "nfs4", "overlay", "tmpfs", "xfs", "zfs"))

CONVERT = (
    Remedy("to convert it, create a new brick in an empty directory, and copy the files into it through the volume"),
    Remedy("in a mirror, replace this brick with the new one instead, and heal"),
)


class OpenRequest(NamedTuple):
    """The brick to open, and the seams that it uses besides the disk."""

    directory: str
    metadata: str
    volume_id: str | None
    markers: Markers
    new_gfid: Callable[[], Gfid]
    shares: bool
    """See `BrickOwner`."""


def open_brick(disk: Disk, request: OpenRequest, claimed: BrickOwner | None, *, or_read: bool, dry_run: bool) -> Brick:
    """Open a brick, initializing the directory on first use.

    `claimed` is the brick's lock, if it is already held. With `or_read`, a brick that cannot be written is opened
    read-only and unchanged. With `dry_run`, any brick is opened read-only, and is not locked afterwards.

    Besides `FileNotFoundError`, `NotADirectoryError` and EROFS, this raises:

    - EBUSY if the brick is in use.
    - EPROTONOSUPPORT if a release with a higher protocol number has opened it.
    - EINVAL if its metadata mode conflicts with `metadata` (auto, xattr or sidecar) or is unsupported here, or if it
      belongs to a volume other than `volume_id`; or if the brick would be new and its file system is unsuitable.
    - EUCLEAN if it was copied without hard links, and they cannot be restored.
    - ENODATA if `volume_id` is given and the directory belongs to no volume.
    - ENODEV if the brick would be new and its disk is not mounted, or is mounted at the wrong place.
    """
    try:
        return _open_dry(disk, request, claimed) if dry_run else _open(disk, request, claimed)
    except OSError as error:
        if not or_read or error.errno not in (errno.EROFS, errno.EACCES):
            raise
        refused = error
    try:
        refusing = ReadOnlyDisk(disk, str(refused.strerror)) if cause_of(refused) == LOWER_LAYER else ReadOnlyDisk(disk)
        brick = _open_read_only(refusing, request, None)
    except PermissionError:
        raise refused from None
    brick.read_only = refused.with_traceback(None)
    return brick


def _open(disk: Disk, request: OpenRequest, claimed: BrickOwner | None) -> Brick:
    directory, metadata, volume_id, markers, new_gfid, shares = request
    with ExitStack() as undo:
        if claimed is not None:
            undo.callback(claimed.abandon)
        root_fd = _root(disk, directory, volume_id, undo)
        _check_place(disk, directory, root_fd, volume_id)
        if reset_if_emptied(disk, root_fd):
            log.info("brick %s was emptied, so a mirror treats it as a new disk", directory)
        with suppress(FileExistsError):
            disk.mkdir(RESERVED_IN_ROOT, 0o700, dir_fd=root_fd)
        fd = _inside(disk, directory, root_fd, undo)
        _check_new_brick(disk, directory, root_fd, fd)
        if metadata != "xattr" and not _recorded_mode(disk, root_fd, fd):
            _chown_new_brick(disk, root_fd, fd)
        disk = disk_for_owner(disk, fd)
        owner = claimed or BrickOwner.take(disk, markers, fd, directory)
        undo.callback(owner.abandon)
        owner.shares = shares
        ballast = Ballast(disk, fd)
        ballast.load()
        lend = ballast.lend  # a brick on a full disk must open, or nothing could be removed from it
        mode = lend(partial(_metadata_mode, disk, directory, root_fd, fd, metadata))
        lend(partial(_make_layout, disk, fd))
        _check_layer(disk, directory, fd)
        store = lend(partial(_store, disk, directory, mode))
        undo.callback(store.close)
        index = lend(partial(DiskIndex, disk, fd, new_gfid))
        brick = _assemble_brick(disk, directory, root_fd, fd, owner, store, index, ballast, _links_work(disk, fd))
        undo.callback(brick.directories.close)
        brick.spellings = _spellings(disk, fd)
        if mode == "xattr":
            _set_root_gfid(brick, directory)
            restore_hard_links(brick, directory)
        else:
            assert isinstance(store, SidecarMetadata)
            adopt_copied_brick(brick, store, directory)
        owner.begin(markers)
        _raise_protocol(disk, fd, directory)
        lend(partial(_repair, brick))
        _prepare_parking(brick)
        undo.pop_all()
        return brick


def _open_dry(disk: Disk, request: OpenRequest, claimed: BrickOwner | None) -> Brick:
    """Open a brick without writing to it. Raise the errors of `_open`, except those that only a write reveals.

    The lock is released on return. Other processes cannot attach to a dry run, and must not have to wait for it.
    """
    directory, volume_id = request.directory, request.volume_id
    with ExitStack() as stack:
        if claimed is not None:
            stack.callback(claimed.abandon)
        root_fd = _root(disk, directory, volume_id, stack)
        _check_place(disk, directory, root_fd, volume_id)
        fd = None
        with suppress(FileNotFoundError):
            fd = _inside(disk, directory, root_fd, stack)
        _check_writable(disk, root_fd, fd)
        if fd is None or not _is_initialized(disk, directory, root_fd, fd):
            return _open_blank(BlankDisk(disk), directory, root_fd, request.new_gfid)
        with suppress(FileNotFoundError):  # the layout is incomplete
            _check_layer(disk, directory, fd, dry_run=True)
        brick = _open_read_only(ReadOnlyDisk(disk), request, claimed)
        brick.owner.reads = brick.owner.swept = True
        brick.owner.abandon()
        return brick


def _check_writable(disk: Disk, root_fd: int, fd: int | None) -> None:
    """Raise EROFS or EACCES if the brick could not be written. `fd` is its `.glusterfs`, if it has one."""
    if fd is not None:
        with suppress(FileNotFoundError):
            disk.close(disk.open(OWNER_FILE, os.O_RDWR | os.O_NOFOLLOW, dir_fd=fd))
            return
    if not os.access(".", os.W_OK, dir_fd=root_fd if fd is None else fd, effective_ids=True):
        code = errno.EROFS if disk.fstatvfs(root_fd).f_flag & os.ST_RDONLY else errno.EACCES
        raise OSError(code, os.strerror(code))


def _is_initialized(disk: Disk, directory: str, root_fd: int, fd: int) -> bool:
    """Return whether a brick has its metadata. Raise EINVAL if this process cannot access that."""
    mode = _recorded_mode(disk, root_fd, fd)
    if mode != "xattr":
        return bool(mode) and os.access(SIDECAR_FILE, os.F_OK, dir_fd=fd)
    if InodeMetadata(disk).get(ROOT_GFID, itself(root_fd), GFID_KEY) is not None:
        return True
    try:  # Without the privilege, reading also reports ENODATA. Removing an absent key tells the two apart.
        disk.removexattr(fd, "trusted.volgraph.absent")
    except OSError as error:
        if error.errno != errno.ENODATA:
            raise _xattrs_refused(directory) from None
    return False


def _open_blank(disk: BlankDisk, directory: str, root_fd: int, new_gfid: Callable[[], Gfid]) -> Brick:
    """Present a directory as the new brick that it would become. A deleted directory stands in for `.glusterfs`."""
    with tempfile.TemporaryDirectory() as empty:
        fd = disk.open(empty, READ_DIRECTORY)
    owner, index = BrickOwner(disk, -1, swept=True, reads=True), DiskIndex(disk, fd, new_gfid, read_only=True)
    return _assemble_brick(disk, directory, disk.dup(root_fd), fd, owner, InodeMetadata(disk), index, Ballast(disk, fd))


def _open_read_only(disk: Disk, request: OpenRequest, claimed: BrickOwner | None) -> Brick:
    """Open a brick read-only, without creating or repairing anything."""
    directory, metadata, volume_id, markers, new_gfid, _ = request
    with ExitStack() as undo:
        root_fd = _root(disk, directory, volume_id, undo)
        try:
            fd = _inside(disk, directory, root_fd, undo)
        except FileNotFoundError:
            raise _never_a_brick(directory) from None
        owner = claimed or BrickOwner.lock_shared(disk, markers, fd, directory)
        undo.callback(owner.abandon)
        mode = _recorded_mode(disk, root_fd, fd)
        if not mode:
            raise _never_a_brick(directory)
        _check_mode(directory, mode, metadata)
        if mode == "xattr" and InodeMetadata(disk).get(ROOT_GFID, itself(root_fd), GFID_KEY) is None:
            raise _xattrs_refused(directory) if os.geteuid() else _never_a_brick(directory)
        try:
            store = _store(disk, directory, mode, read_only=True)
        except FileNotFoundError:
            raise _never_a_brick(directory) from None
        undo.callback(store.close)
        index = DiskIndex(disk, fd, new_gfid, read_only=True)
        brick = _assemble_brick(disk, directory, root_fd, fd, owner, store, index, Ballast(disk, fd))
        brick.spellings = _spellings(disk, fd)
        undo.pop_all()
        return brick


def _assemble_brick(
    disk: Disk,
    directory: str,
    root_fd: int,
    fd: int,
    owner: BrickOwner,
    metadata: InodeMetadata,
    index: DiskIndex,
    ballast: Ballast,
    links: bool = True,
) -> Brick:
    device, privileged = disk.fstat(root_fd).st_dev, os.geteuid() == 0
    file_device = disk.fstat(owner.fd).st_dev if owner.fd >= 0 else device
    if metadata.apart and file_device != device:  # the inode numbers of its directories change at any time
        message = f"brick {directory} has a sidecar, which needs stable inode numbers, and its overlay has none"
        raise refusal(errno.EINVAL, message, Remedy("mount the overlay with xino=on, or use a directory outside it"))
    sets_owners = can_keep_owners(CHOWN_CAPABILITIES) is not False
    brick = Brick(
        disk, root_fd, fd, device, file_device, owner, metadata, index, ballast, links, privileged, sets_owners
    )
    with suppress(FileNotFoundError):
        brick.is_strict = _read_mode_file(disk, fd).protocol is not None
    return brick


def _root(disk: Disk, directory: str, volume_id: str | None, undo: ExitStack) -> int:
    """Open the brick directory. Raises ENODATA or EINVAL if it does not belong to the volume `volume_id`."""
    root_fd = disk.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    undo.callback(disk.close, root_fd)
    if volume_id is not None:
        _check_volume(disk, directory, root_fd, volume_id)
    return root_fd


def _check_place(disk: Disk, directory: str, root_fd: int, volume_id: str | None) -> None:
    """Raise ENODEV if the brick would be new and its disk is not mounted, or is mounted at the wrong place."""
    if _is_new(disk, root_fd):
        if volume_id is None:
            check_mounted(disk, directory, root_fd)
        check_no_nested_brick(disk, directory, root_fd)


def _is_new(disk: Disk, root_fd: int) -> bool:
    """Return whether the directory has never been a brick."""
    with suppress(FileNotFoundError):
        disk.stat(RESERVED_IN_ROOT, dir_fd=root_fd, follow_symlinks=False)
        return False
    return InodeMetadata(disk).get(ROOT_GFID, itself(root_fd), GFID_KEY) is None


def _inside(disk: Disk, directory: str, root_fd: int, undo: ExitStack) -> int:
    """Open the brick's `.glusterfs` directory. Raises EACCES if it belongs to another user.

    The directory is private because its handles give access to all files of the brick, regardless of their permissions.
    """
    try:
        fd = disk.open(RESERVED_IN_ROOT, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=root_fd)
    except PermissionError:
        owner = name_of_user(disk.stat(RESERVED_IN_ROOT, dir_fd=root_fd).st_uid)
        share = Remedy(f"to share it with other users, as {owner}", ("volgraph", "mount", "--allow-other", SPEC, "DIR"))
        raise refusal(errno.EACCES, f"brick {directory} belongs to {owner}", share) from None
    undo.callback(disk.close, fd)
    return fd


def _check_new_brick(disk: Disk, directory: str, root_fd: int, fd: int) -> None:
    """Apply `_check_names` to a new brick, before anything else is created there."""
    if exists(disk, handle_name(ROOT_GFID), fd):
        return
    try:
        _check_names(disk, directory, fd)
    except OSError as error:
        if error.errno == errno.EINVAL:
            with best_effort(log):  # fails if there are files in it
                disk.rmdir(RESERVED_IN_ROOT, dir_fd=root_fd)
        raise


def _check_names(disk: Disk, directory: str, fd: int) -> None:
    """Raise EINVAL if the file system of `fd` lacks symlinks, which directory handles need, or folds names."""
    try:
        spellings = probe_spellings(disk, fd, b"-%d" % os.getpid())
    except OSError as error:
        if error.errno not in NO_SYMLINKS:
            raise
        raise _no_symlinks(disk, directory) from None
    if spellings is not None:
        ignored = "case" if spellings.folds_case else "Unicode normalization"
        raise refusal(
            errno.EINVAL,
            f"brick {directory}: its file system ignores {ignored}, so different names would be one file",
            Remedy("use a disk with ext4, XFS or Btrfs; in a container, a named volume instead of a bind mount"),
        )


def check_file_system(disk: Disk, directory: str) -> None:
    """Raise EINVAL if a directory that is not a brick yet could not become one (see `_check_names`).

    A missing directory is judged by its parent. A symlink is created there and removed again, unless the file system
    is known to be suitable. Other errors are left to `open_brick`.
    """
    with best_effort(log):
        disk.stat(os.path.join(os.fsencode(directory), RESERVED_IN_ROOT, handle_name(ROOT_GFID)), follow_symlinks=False)
        return
    for place in (directory, os.path.dirname(directory)):
        try:
            if kind_of(disk, place) not in WITH_SYMLINKS or not is_ordinary_directory(place):
                _probe_directory(disk, directory, place)
        except FileNotFoundError:
            continue
        except OSError as error:
            if error.errno == errno.EINVAL:
                raise
            log_ignored(log, error)
        return


def _probe_directory(disk: Disk, directory: str, place: str) -> None:
    with open_descriptor(disk, place, os.O_RDONLY | os.O_DIRECTORY) as fd:
        before = disk.fstat(fd)
        try:
            _check_names(disk, directory, fd)
        finally:
            with best_effort(log):
                disk.utime(fd, ns=(before.st_atime_ns, before.st_mtime_ns))


def _spellings(disk: Disk, fd: int) -> Spellings | None:
    """Probe how a brick's file system treats names. Without a write, only the folding of case can be ruled out."""
    with ignoring(log, errno.EROFS, *FULL):
        return probe_spellings(disk, fd)
    return Spellings(disk, folds_case=exists(disk, LANDFILL.upper(), fd))


def _no_symlinks(disk: Disk, directory: str) -> OSError:
    kind = kind_of(disk, directory) or "unknown"
    return refusal(
        errno.EINVAL,
        f"brick {directory} needs symbolic links, which its file system ({kind}) does not support",
        Remedy("use a disk with ext4, XFS, Btrfs or NTFS instead of FAT or exFAT"),
    )


def _check_layer(disk: Disk, directory: str, fd: int, dry_run: bool = False) -> None:
    """Raise EROFS if the brick has files in a lower layer of an overlay."""
    if splits_hard_links(disk, directory) and _has_lower_handles(disk, fd, dry_run):
        raise refusal(
            errno.EROFS,
            f"brick {directory} is in a lower layer of an overlay, where writes would be lost",
            Remedy("copy it with cp -a to a directory outside the image, or mount the overlay with index=on"),
            cause=LOWER_LAYER,
        )


def _has_lower_handles(disk: Disk, fd: int, dry_run: bool) -> bool:
    """Return whether a brick on an overlay has the handle of a file in a lower layer.

    A write through such a handle copies up the handle alone, and the file's name keeps the old contents. The search
    copies directories up, so a dry run finds such a handle only after a real start has.
    """
    if dry_run:
        unmerged = _merge_signs(disk, fd, LANDFILL)  # a start that was refused has not copied it up
    else:
        upper = NEW + b"/upper"
        with suppress(FileExistsError):
            disk.mkdir(upper, 0o700, dir_fd=fd)
        try:
            unmerged = _merge_signs(disk, fd, upper)
        finally:
            disk.rmdir(upper, dir_fd=fd)

    def search(path: bytes, depth: int) -> bool:
        st = disk.stat(path, dir_fd=fd, follow_symlinks=False)
        if depth == 3:
            return not is_directory_handle(st)
        if not dry_run:
            disk.chmod(path, mode_bits.S_IMODE(st.st_mode), dir_fd=fd)  # copies it up: a lower directory is merged now
        if _merge_signs(disk, fd, path) == unmerged:
            return False
        names = [name for name in list_directory(disk, fd, path) if depth or len(name) == 2]
        return any(search(path + b"/" + name, depth + 1) for name in names)

    return search(b".", 0)


def _merge_signs(disk: Disk, fd: int, path: bytes) -> tuple[bool, bool]:
    """Return whether a directory has a link count of 1, and whether it refuses SEEK_END.

    overlayfs does both for a directory that it merges from several layers. Btrfs does the first and tmpfs the second
    for every directory, so compare the result with that of a directory that is only in the upper layer.
    """
    with open_descriptor(disk, path, READ_DIRECTORY, dir_fd=fd) as directory:
        one_link = disk.fstat(directory).st_nlink == 1
        with ignoring(log, errno.EINVAL, errno.ESPIPE, errno.EISDIR, errno.EOPNOTSUPP, errno.ENOSYS):
            disk.lseek(directory, 0, os.SEEK_END)
            return one_link, False
        return one_link, True


def _chown_new_brick(disk: Disk, root_fd: int, fd: int) -> None:
    """When root creates a brick in a user's directory, give `.glusterfs` to that user so that they can open it."""
    st = disk.fstat(root_fd)
    if os.geteuid() == 0 and disk.fstat(fd).st_uid != st.st_uid:
        disk.chown(itself(fd), st.st_uid, st.st_gid)


def _never_a_brick(directory: str) -> OSError:
    message = f"{directory} is read-only and is not a brick yet"
    return refusal(errno.EROFS, message, Remedy("make it writable, and open it once"))


def _check_volume(disk: Disk, directory: str, root_fd: int, wanted: str) -> None:
    """Check the volume id before anything is created: the directory may be the mount point of a missing disk."""
    found = InodeMetadata(disk).get(ROOT_GFID, itself(root_fd), VOLUME_ID_KEY)
    if found is None:
        raise refusal(
            errno.ENODATA,
            f"option volume-id is set, but {directory} has no readable {VOLUME_ID_KEY}",
            Remedy("check that its disk is mounted"),
            Remedy(
                "to make it a brick of that volume, as root",
                ("setfattr", "-n", VOLUME_ID_KEY, "-v", f"0x{wanted.replace('-', '')}", directory),
            ),
            cause=Code.UNMOUNTED,
        )
    if found.hex() != wanted.replace("-", ""):
        text = Gfid(found).text if len(found) == 16 else found.hex()
        raise refusal(errno.EINVAL, f"brick {directory} belongs to volume {text}, not to {wanted} (option volume-id)")


def _store(disk: Disk, directory: str, mode: str, read_only: bool = False) -> InodeMetadata:
    if mode == "xattr":
        return InodeMetadata(disk)
    return SidecarMetadata(disk, f"{directory}/{RESERVED_IN_ROOT.decode()}/{SIDECAR_FILE}", read_only)


# --- metadata mode ----------------------------------------------------------------------------------------------------


class StoredMode(NamedTuple):
    """The contents of `MODE_FILE`."""

    metadata: str
    protocol: int | None
    """The protocol number of a strict brick. None under the blame rules."""


def _metadata_mode(disk: Disk, directory: str, root_fd: int, fd: int, wanted: str) -> str:
    """Determine, record and return the brick's metadata mode.

    An existing brick keeps its recorded mode. A new one uses `wanted`, where `auto` selects a mode that works here.
    """
    recorded = _recorded_mode(disk, root_fd, fd)
    _check_mode(directory, recorded, wanted)
    allowed = trusted_allowed(disk, itself(fd), new=not recorded)
    if recorded == "xattr" and not allowed:
        raise _xattrs_refused(directory)
    if wanted == "xattr" and not allowed:
        raise refusal(
            errno.EINVAL,
            f"brick {directory}: trusted.* xattrs cannot be set here",
            Remedy("run as root on a file system that supports them, or leave option metadata at auto"),
        )
    for_others = disk.fstat(fd).st_uid != os.geteuid()
    mode = recorded or (wanted if wanted != "auto" else "xattr" if allowed and not for_others else "sidecar")
    _record_mode(disk, fd, mode)
    return mode


def _check_mode(directory: str, recorded: str, wanted: str) -> None:
    if recorded and wanted not in ("auto", recorded):
        raise refusal(errno.EINVAL, f"brick {directory} stores its metadata as '{recorded}', not '{wanted}'", *CONVERT)


def _xattrs_refused(directory: str) -> OSError:
    message = f"brick {directory} stores its metadata in trusted.* xattrs, which this process cannot access"
    if os.geteuid():
        return refusal(errno.EINVAL, message, Remedy("run as root"), *CONVERT)
    return refusal(
        errno.EINVAL,
        message,
        Remedy("if it is a copy on a file system without xattrs, copy its files into a new brick through the volume"),
        Remedy("in a container, allow CAP_SYS_ADMIN"),
    )


def _recorded_mode(disk: Disk, root_fd: int, fd: int) -> str:
    """Return the brick's recorded metadata mode, or "" if it is new.

    A brick created by GlusterFS has no record and uses `xattr`.
    """
    try:
        return _read_mode_file(disk, fd).metadata
    except FileNotFoundError:
        handle = handle_name(ROOT_GFID)
        with suppress(FileNotFoundError):
            disk.stat(handle, dir_fd=fd, follow_symlinks=False)
            return "xattr"
        known = InodeMetadata(disk).get(ROOT_GFID, itself(root_fd), GFID_KEY)
        return "" if known is None else "xattr"


def _record_mode(disk: Disk, fd: int, mode: str) -> None:
    with suppress(FileNotFoundError):
        disk.stat(MODE_FILE, dir_fd=fd, follow_symlinks=False)
        return
    _write_mode_file(disk, fd, mode)


def record_strict(brick: Brick, is_strict: bool) -> None:
    """Durably add or remove `STRICT_WORD`. It is added before the root's marker, and removed after it."""
    if is_strict != brick.is_strict:
        disk = brick.disk
        disk.fsync(brick.root_fd)
        brick.metadata.sync()
        _write_mode_file(disk, brick.fd, _recorded_mode(disk, brick.root_fd, brick.fd) + STRICT_WORD * is_strict)
        brick.is_strict = is_strict
        _prepare_parking(brick)


def _prepare_parking(brick: Brick) -> None:
    """Create the parking directory of a strict brick before a removal needs it, when the disk may be full."""
    if brick.is_strict:
        with ignoring(log, *FULL):
            brick.parking.create()


def _raise_protocol(disk: Disk, fd: int, directory: str) -> None:
    """Lock the releases with a lower protocol number out of a strict brick.

    The text is overwritten in place, which needs no free space. Any mixture of the old and new bytes that a crash can
    leave matches `MODE_TEXT`. The brick is already recorded as in use, so after a kill the next owner syncs the text.
    """
    stored = _read_mode_file(disk, fd)
    if stored.protocol in (None, PROTOCOL):
        return
    log.info("brick %s now requires volgraph protocol %d", directory, PROTOCOL)
    with open_descriptor(disk, MODE_FILE, os.O_WRONLY | os.O_NOFOLLOW, dir_fd=fd) as file:
        disk.pwrite(file, f"{stored.metadata}{STRICT_WORD}\n".encode(), 0)
        disk.fsync(file)


def _read_mode_file(disk: Disk, fd: int) -> StoredMode:
    """Raise EINVAL if the file is damaged, and EPROTONOSUPPORT if it has a higher protocol number."""
    with open_descriptor(disk, MODE_FILE, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=fd) as file:
        text = disk.pread(file, 64, 0).decode(errors="replace").strip()
    match = MODE_TEXT.fullmatch(text)
    if match is None:
        raise refusal(errno.EINVAL, f".glusterfs/{MODE_FILE.decode()} contains '{text}' instead of xattr or sidecar")
    protocol = int(match["protocol"]) if match["protocol"] else None
    if protocol is not None and protocol > PROTOCOL:
        message = f"the brick requires volgraph protocol {protocol}, and this process speaks {PROTOCOL}"
        raise refusal(errno.EPROTONOSUPPORT, message, Remedy("upgrade volgraph on this host"))
    return StoredMode(match["metadata"], protocol)


def _write_mode_file(disk: Disk, fd: int, mode: str) -> None:
    fresh = MODE_FILE + b".new"
    with open_descriptor(disk, fresh, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW, 0o600, dir_fd=fd) as file:
        disk.pwrite(file, f"{mode}\n".encode(), 0)
        disk.fsync(file)
    disk.rename(fresh, MODE_FILE, src_dir_fd=fd, dst_dir_fd=fd)
    disk.fsync(fd)


# --- contents of `.glusterfs` -----------------------------------------------------------------------------------------


def _make_layout(disk: Disk, fd: int) -> None:
    for name in (UNLINKED, LANDFILL, NEW):
        with suppress(FileExistsError):
            disk.mkdir(name, 0o700, dir_fd=fd)
    root = Handles(disk, fd).prepare(ROOT_GFID)
    with suppress(FileExistsError):
        disk.symlink(b"../../..", root, dir_fd=fd)


def _links_work(disk: Disk, fd: int) -> bool:
    """Probe for hard link support with a scratch file. Some file systems refuse hard links to every user."""
    probe, second = NEW + b"/probe", NEW + b"/probe.link"
    for name in (probe, second):
        with suppress(FileNotFoundError):
            disk.unlink(name, dir_fd=fd)
    try:
        disk.close(disk.open(probe, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_NOFOLLOW, 0o600, dir_fd=fd))
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        return True  # the usual case. A disk without free inodes must still open, or nothing could be deleted from it
    try:
        disk.link(probe, second, src_dir_fd=fd, dst_dir_fd=fd, follow_symlinks=False)
        disk.unlink(second, dir_fd=fd)
        return True
    except OSError as error:
        if error.errno not in LINK_REFUSED and error.errno != errno.ENOSPC:  # on tmpfs a link takes an inode
            raise
        return error.errno == errno.ENOSPC
    finally:
        disk.unlink(probe, dir_fd=fd)


def _set_root_gfid(brick: Brick, directory: str) -> None:
    """Set the root's fixed gfid.

    Raises EINVAL if the directory has another gfid, which means that it is inside another brick.
    """
    at = itself(brick.root_fd)
    known = brick.metadata.get(ROOT_GFID, at, GFID_KEY)
    if known is None:
        drop_handles_without_gfid(brick)  # first, so that the next start resumes if this is interrupted
        brick.metadata.set(ROOT_GFID, at, GFID_KEY, ROOT_GFID)
        if brick.owner.ended_cleanly:  # the brick has been used before
            log.warning(
                "brick %s was copied without its extended attributes, so its files are treated as new; hint: if the"
                " original still exists, copy it again with cp -a or rsync -aHAX",
                directory,
            )
            brick.owner.swept = False  # each handle has become a separate copy of its file
    elif known != ROOT_GFID:
        raise refusal(errno.EINVAL, f"{directory} is inside another brick: it has the gfid of a subdirectory")
    if not brick.links:
        message = f"brick {directory}: its file system does not support hard links"
        raise refusal(errno.EINVAL, message, Remedy("set option metadata to sidecar"))


def _repair(brick: Brick) -> None:
    """Recover from a crash: restore widened modes, and clean up unlinked files and interrupted creates and renames.

    The sweep checks the handles later.
    """
    _empty(brick, UNLINKED, _recover_unlinked)
    _empty(brick, NEW, _recover_staged)
    brick.parking.recover()
    _empty(brick, NEW, _recover_replaced)
    restore_modes(brick)
    empty_trash(brick)


def _empty(brick: Brick, directory: bytes, end: Callable[[Brick, bytes, os.stat_result], None]) -> None:
    with open_descriptor(brick.disk, directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=brick.fd) as fd:
        for name in map(os.fsencode, brick.disk.listdir(fd)):
            with suppress(FileNotFoundError):  # a search for a moved directory has replaced its staged handle
                end(brick, directory + b"/" + name, brick.disk.stat(name, dir_fd=fd, follow_symlinks=False))


def _recover_unlinked(brick: Brick, path: bytes, st: os.stat_result) -> None:
    """Remove a file that was unlinked while open. If one of its names survived the crash, restore its handle."""
    gfid = _gfid_at_end(path)
    if gfid is not None and st.st_nlink > 1 and brick.handles.stat(gfid) is None:
        brick.disk.rename(path, brick.handles.prepare(gfid), src_dir_fd=brick.fd, dst_dir_fd=brick.fd)
        return
    brick.disk.unlink(path, dir_fd=brick.fd)
    if gfid is not None and st.st_nlink == 1:
        brick.metadata.forget(gfid)


def _recover_staged(brick: Brick, path: bytes, st: os.stat_result) -> None:
    """Remove an unfinished object, or commit the staged handle of a directory whose rename has completed."""
    if path.endswith(REPLACED):
        return
    if mode_bits.S_ISDIR(st.st_mode):
        in_trash = LANDFILL + b"/" + path.rpartition(b"/")[2]
        brick.disk.rename(path, in_trash, src_dir_fd=brick.fd, dst_dir_fd=brick.fd)
        gfid = _gfid_at_end(path)
        if gfid is not None:
            brick.remove_leftovers(gfid)
        return
    moved = _gfid_at_end(path.removesuffix(STAGED))
    if path.endswith(STAGED) and moved is not None and _has_moved(brick, moved, path):
        brick.handles.commit(moved, path)
        return
    brick.disk.unlink(path, dir_fd=brick.fd)


def _recover_replaced(brick: Brick, path: bytes, st: os.stat_result) -> None:
    if (gfid := _gfid_at_end(path.removesuffix(REPLACED))) is not None:
        brick.parking.end_replacement(gfid, path)


def _has_moved(brick: Brick, gfid: Gfid, staged: bytes) -> bool:
    """Return whether the directory is at the location that its staged handle names."""
    place = brick.handles.place_in(staged)
    if place is None:
        return False
    try:
        parent_fd, name = brick.directory(place[0]), place[1]
        st = brick.disk.stat(name, dir_fd=parent_fd, follow_symlinks=False)
    except OSError as error:
        if error.errno not in (errno.ESTALE, errno.ENOENT):
            raise
        return False
    return mode_bits.S_ISDIR(st.st_mode) and brick.metadata.claim(where(parent_fd, name), st, place) == (gfid, True)


def _gfid_at_end(path: bytes) -> Gfid | None:
    with suppress(ValueError):
        return Gfid.from_text(path.rpartition(b"/")[2].decode())
    return None

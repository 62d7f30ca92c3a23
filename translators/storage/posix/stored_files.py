"""Small files as a brick stores them, read and made without fops.

The healer of a mirror of local disks copies files this way. It leaves on the disk what `lookup`, `mknod` and `xattrop`
would. But it looks at a directory once for many files, and checks no arguments: they come from
another brick of this process. After any error the healer takes the fops, which tell what is wrong.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from stat import S_IMODE, S_ISGID, S_ISREG

from volgraph.graph import Gfid, Loc, fail
from volgraph.graph.disk import Disk
from volgraph.graph.lazy_attrs import define

from ..heal_index import INDEXES, XATTROP
from .brick import Brick
from .failed_calls import is_at
from .handles import handle_name
from .places import READ_FILE, where

NEW_FILE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW
NO_COUNTS = bytes(12)


@define
class StoredFile:
    """A file with one name. `xattrs` has its marks, too."""

    gfid: Gfid
    st: os.stat_result
    xattrs: dict[str, bytes]
    contents: bytes


def read(brick: Brick, gfid: Gfid, most: int) -> StoredFile | None:
    """None: it is no file of one name, or has more than `most` bytes."""
    disk = brick.disk
    fd = disk.open(handle_name(gfid), READ_FILE, dir_fd=brick.fd)
    try:
        st = disk.fstat(fd)
        if not S_ISREG(st.st_mode) or st.st_nlink != 2 or st.st_size > most:
            return None
        file = StoredFile(gfid, st, brick.metadata.all(gfid, fd), disk.pread(fd, st.st_size, 0))
    finally:
        disk.close(fd)
    return file if len(file.contents) == st.st_size else None


def takes_copies(brick: Brick, directory: Gfid) -> bool:
    """Not if the directory passes on a group or an access control list, nor on a disk that is nearly full."""
    fd = brick.directory(directory)
    passes_on = brick.inherits_acl(fd) or brick.disk.fstat(fd).st_mode & S_ISGID
    return brick.links and not (passes_on or brick.spare_room.short)


def build(brick: Brick, place: Loc, file: StoredFile, xattrs: Mapping[str, bytes]) -> os.stat_result:
    """Make a copy of a file as its handle alone: it does not exist before `give_name`. One of the `xattrs` is a mark.
    Returns the attributes of the new inode. EEXIST: the gfid is taken."""
    disk, gfid = brick.disk, file.gfid
    if not brick.gfid_seems_free(gfid):
        raise fail(errno.EEXIST, gfid.text)
    fd = disk.open(brick.handles.prepare_once(gfid), NEW_FILE, S_IMODE(file.st.st_mode), dir_fd=brick.fd)
    try:
        try:
            st = disk.fstat(fd)
            brick.index.add((XATTROP,), gfid)
            brick.metadata.record_with(gfid, fd, st, (place.parent, place.name), xattrs)
            _fill(disk, fd, st, file)
            brick.stamps.put(gfid, disk.fstat(fd))
        finally:
            disk.close(fd)
    except OSError:
        discard(brick, gfid)
        raise
    return st


def _fill(disk: Disk, fd: int, st: os.stat_result, file: StoredFile) -> None:
    wanted, done = file.st, 0
    if st.st_uid != wanted.st_uid or st.st_gid != wanted.st_gid:
        disk.fchown(fd, wanted.st_uid, wanted.st_gid)
    if st.st_mode != wanted.st_mode:
        disk.fchmod(fd, S_IMODE(wanted.st_mode))
    while done < len(file.contents):
        done += disk.pwrite(fd, file.contents[done:], done)
    disk.utime(fd, ns=(wanted.st_atime_ns, wanted.st_mtime_ns))


def is_as_built(brick: Brick, gfid: Gfid, st: os.stat_result) -> bool:
    """For a caller that has let other tasks run. To them a handle without a name is what a crash has left."""
    now = brick.find_nameless(gfid)
    return now is not None and now.st.st_ino == st.st_ino


def give_name(brick: Brick, place: Loc, gfid: Gfid, st: os.stat_result) -> None:
    """For a file that was built. EEXIST."""
    parent_fd = brick.directory(place.parent)
    brick.unsynced_handles.named(place.parent, gfid)
    try:
        brick.disk.link(handle_name(gfid), place.name, src_dir_fd=brick.fd, dst_dir_fd=parent_fd, follow_symlinks=False)
    except OSError:
        if not is_at(brick.disk, parent_fd, place.name, st):
            raise
    brick.learn(gfid, st)


def discard(brick: Brick, gfid: Gfid) -> None:
    """Remove a file that was built, unless it has a name. If that fails, the next `mknod` of its gfid does it."""
    with suppress(OSError):
        if brick.find_nameless(gfid) is not None:
            brick.handles.remove(gfid)
            brick.metadata.forget(gfid)
            brick.index.drop(INDEXES, gfid)


def is_as_read(brick: Brick, gfid: Gfid) -> bool:
    """True if `clear_marks` may take this file: its marks are `Marks.unchanged`, it is neither open nor removed, and
    the disk has room. Otherwise an xattrop has to clear them."""
    is_listed = gfid in brick.index.listed[XATTROP]  # a removed file is not
    return is_listed and gfid in brick.marks.unchanged and gfid not in brick.opens and not brick.spare_room.short


def clear_marks(brick: Brick, files: Mapping[Gfid, Iterable[str]]) -> None:
    """Set these marks of each file to zero. It has no others. After an error any of them may be left."""
    for gfid in files:
        brick.missed.forget_contents(gfid)
    with brick.metadata.together():
        for gfid, keys in files.items():
            handle = where(brick.fd, handle_name(gfid))
            for key in keys:
                brick.metadata.set(gfid, handle, key, NO_COUNTS)
    for gfid in files:
        brick.index.drop(INDEXES, gfid)

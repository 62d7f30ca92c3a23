"""Direct access to the small files of a brick, bypassing the fops.

The healer of a mirror of local disks copies files this way. The result on disk is the same as with `lookup`, `mknod`
and `xattrop`, but a directory is examined once for many files, and arguments are not validated, because they come from
another brick in this process. After any error the healer falls back to the fops, which report the cause.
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
    """A file with a single name. `xattrs` includes its changelog counters."""

    gfid: Gfid
    st: os.stat_result
    xattrs: dict[str, bytes]
    contents: bytes


def read(brick: Brick, gfid: Gfid, most: int) -> StoredFile | None:
    """Read a file. Return None unless it is a regular file with a single name and at most `most` bytes."""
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
    """Return whether files can be copied directly into a directory.

    They cannot without hard links, if new files inherit a group or an ACL, or if the disk is nearly full.
    """
    fd = brick.directory(directory)
    passes_on = brick.inherits_acl(fd) or brick.disk.fstat(fd).st_mode & S_ISGID
    return brick.links and not (passes_on or brick.spare_room.short)


def build(brick: Brick, place: Loc, file: StoredFile, xattrs: Mapping[str, bytes]) -> os.stat_result:
    """Create a copy of a file at its handle only. It is invisible until `give_name` is called.

    `xattrs` must include a counter. Return the stat result of the new inode. Raises EEXIST if the gfid is in use.
    """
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
    """Return whether a file from `build` still exists after other tasks have run.

    Those tasks treat a handle without a name as left over from a crash.
    """
    now = brick.find_nameless(gfid)
    return now is not None and now.st.st_ino == st.st_ino


def give_name(brick: Brick, place: Loc, gfid: Gfid, st: os.stat_result) -> None:
    """Link a file from `build` to its name. Raises EEXIST if the name is taken."""
    parent_fd = brick.directory(place.parent)
    brick.unsynced_handles.named(place.parent, gfid)
    try:
        brick.disk.link(handle_name(gfid), place.name, src_dir_fd=brick.fd, dst_dir_fd=parent_fd, follow_symlinks=False)
    except OSError:
        if not is_at(brick.disk, parent_fd, place.name, st):
            raise
    brick.learn(gfid, st)


def discard(brick: Brick, gfid: Gfid) -> None:
    """Remove a file from `build` unless it has a name. If this fails, the next `mknod` of its gfid removes it."""
    with suppress(OSError):
        if brick.find_nameless(gfid) is not None:
            brick.handles.remove(gfid)
            brick.metadata.forget(gfid)
            brick.index.drop(INDEXES, gfid)


def is_as_read(brick: Brick, gfid: Gfid) -> bool:
    """Return whether `clear_marks` may be used on this file. Otherwise an xattrop must clear its counters.

    The file must be in `Marks.unchanged` and be neither open nor removed, and the disk must not be full.
    """
    is_listed = gfid in brick.index.listed[XATTROP]  # a removed file is not listed
    return is_listed and gfid in brick.marks.unchanged and gfid not in brick.opens and not brick.spare_room.short


def clear_marks(brick: Brick, files: Mapping[Gfid, Iterable[str]]) -> None:
    """Zero the given counters of each file, which must have no others. After an error, any of them may remain."""
    for gfid in files:
        brick.missed.forget_contents(gfid)
    with brick.metadata.together():
        for gfid, keys in files.items():
            handle = where(brick.fd, handle_name(gfid))
            for key in keys:
                brick.metadata.set(gfid, handle, key, NO_COUNTS)
    for gfid in files:
        brick.index.drop(INDEXES, gfid)

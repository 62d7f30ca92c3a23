"""Recursive directory removal: one rename detaches the tree from the volume, and its contents are then deleted."""

from __future__ import annotations

import errno
import os

from volgraph.graph import NULL_GFID, Gfid

from .brick import LANDFILL, Brick
from .failed_calls import attempt, is_at, is_gone
from .places import Found, where


def remove_tree(brick: Brick, found: Found) -> None:
    """Remove a directory tree. To callers, the removal is atomic."""
    in_trash = LANDFILL + b"/" + _trash_name(found)
    failed = _moved(brick, found, brick.fd, in_trash)
    brick.clean_up(found)
    empty_trash(brick)
    if failed is not None:
        raise failed


def _moved(brick: Brick, found: Found, dir_fd: int, in_trash: bytes) -> OSError | None:
    disk = brick.disk
    return attempt(
        lambda: disk.rename(found.name, in_trash, src_dir_fd=found.dir_fd, dst_dir_fd=dir_fd),
        lambda: is_at(disk, dir_fd, in_trash, found.st),
    )


def empty_trash(brick: Brick) -> None:
    """Remove everything in the trash.

    Each subdirectory is first moved to the top of the trash, so no recursion is needed, however deep the tree is.
    """
    trash = brick.disk.open(LANDFILL, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=brick.fd)
    try:
        while names := brick.disk.listdir(trash):
            brick.disk.fsync(trash)  # otherwise a power loss could bring back a partly deleted tree
            for name in names:
                _remove_one(brick, trash, os.fsencode(name))
    finally:
        brick.disk.close(trash)


def _trash_name(found: Found) -> bytes:
    """Return a directory's name in the trash: its gfid, or its inode number if it has none."""
    return (found.gfid.text if found.gfid != NULL_GFID else f"{found.st.st_ino}").encode()


def _remove_one(brick: Brick, trash: int, name: bytes) -> None:
    try:
        fd = brick.disk.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=trash)
    except OSError as error:
        if error.errno not in (errno.ENOTDIR, errno.ELOOP):
            raise
        brick.disk.unlink(name, dir_fd=trash)
        return
    try:
        parent = Gfid.from_text(name.decode()) if len(name) == 36 else NULL_GFID
        for entry in brick.disk.listdir(fd):
            _remove_entry(brick, trash, parent, fd, os.fsencode(entry))
    finally:
        brick.disk.close(fd)
    brick.disk.rmdir(name, dir_fd=trash)


def _remove_entry(brick: Brick, trash: int, parent: Gfid, fd: int, name: bytes) -> None:
    """Remove one entry of a directory in the trash. The handle is removed only if it belongs to this object."""
    st = brick.disk.stat(name, dir_fd=fd, follow_symlinks=False)
    claim = brick.metadata.claim(where(fd, name), st, (parent, name))
    found = Found(NULL_GFID if claim is None else claim[0], fd, name, st)
    if found.is_dir:
        if brick.handles.place(found.gfid) != (parent, name):
            found.gfid = NULL_GFID
        failed = _moved(brick, found, trash, _trash_name(found))
        brick.clean_up(found)
        if failed is not None:
            raise failed
        return
    handle = brick.handles.stat(found.gfid)
    if handle is not None and handle.st_ino == st.st_ino:
        found.hidden = 1
    elif handle is not None:
        found.gfid = NULL_GFID
    failed = attempt(lambda: brick.disk.unlink(name, dir_fd=fd), lambda: is_gone(brick.disk, fd, name))
    if found.names_left == 1:
        brick.clean_up(found)
    if failed is not None:
        raise failed

"""Detection of a sidecar brick whose whole directory was copied, for example to another disk with `cp -a`.

The sidecar identifies objects by inode number, and a copy has different numbers. If the brick treated its files as new,
they would lose the counters that blame other replicas, and callers would read stale data. In a copied brick, the object
at a recorded location is therefore taken to be the recorded object.
"""

from __future__ import annotations

import errno
import stat as mode_bits
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from volgraph.graph import ROOT_GFID

from .brick import Brick
from .places import where
from .sidecar import SidecarMetadata

SAMPLE = 16
"""The number of objects sampled to decide whether the brick is a copy."""


def recognise_copy(brick: Brick, sidecar: SidecarMetadata) -> None:
    """If the brick is a copy, record each object's new inode number. Must precede any other use of the sidecar."""
    if not _is_copy(brick, sidecar):
        return
    with sidecar.numbered_anew():
        waiting = deque([ROOT_GFID])
        while waiting:
            parent = waiting.popleft()
            for name, kind, gfid in sidecar.earlier_in(parent):
                with _skipping_missing():
                    fd = brick.directory(parent)
                    st = brick.disk.stat(name, dir_fd=fd, follow_symlinks=False)
                    if mode_bits.S_IFMT(st.st_mode) == kind:
                        sidecar.record(gfid, where(fd, name), st, (parent, name))
                        brick.find_and_repair(parent, fd, name)  # replaces a copied handle with a link
                        if kind == mode_bits.S_IFDIR:
                            waiting.append(gfid)
    brick.owner.swept = False  # the sweep finds the remaining objects through their handles


@contextmanager
def _skipping_missing() -> Iterator[None]:
    """Skip objects that no longer exist or that this user cannot access."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ESTALE, errno.ENOTDIR, errno.EACCES):
            raise


def _is_copy(brick: Brick, sidecar: SidecarMetadata) -> bool:
    """Return whether most sampled objects have a different inode number than the sidecar records.

    A handle is a hard link to its file, so regardless of renames its inode number differs from the record only in a
    copy. If there are no handles, the entries of the root are compared instead.
    """
    moved = []
    for gfid, number in sidecar.numbers_of_files(SAMPLE):
        with _skipping_missing():
            handle = brick.handles.stat(gfid)
            if handle is not None:
                moved.append(handle.st_ino != number)
    if not moved:
        for name, number in sidecar.numbers_in_root(SAMPLE):
            with _skipping_missing():
                st = brick.disk.stat(name, dir_fd=brick.root_fd, follow_symlinks=False)
                moved.append(st.st_ino != number)
    return sum(moved) * 2 > len(moved)

"""Detection of a brick directory whose contents were deleted in place, for example with `rm -rf` to free space.

The root keeps its xattrs, including the id by which a mirror recognizes the replica. The mirror would treat it as a
complete replica from which all files were deleted, and with only this replica online would show an empty volume. The
brick therefore removes the mirror's xattrs from the root. It then looks like any new disk, and stays inactive until the
operator accepts it.
"""

from __future__ import annotations

import errno

from volgraph.graph import ROOT_GFID
from volgraph.graph.disk import Disk

from ..heal_index import AFR_PREFIX, ID_SUFFIX
from ..name_rules import RESERVED_IN_ROOT
from .metadata import InodeMetadata
from .places import itself


def forget_mirrors_if_emptied(disk: Disk, root_fd: int) -> bool:
    """Remove the afr xattrs from the root of an emptied replica. Call this before `.glusterfs` is created.

    Return True if `.glusterfs` is missing although the directory was a replica of a mirror. The ids are removed last,
    so the next start resumes an interrupted run.
    """
    try:
        disk.stat(RESERVED_IN_ROOT, dir_fd=root_fd, follow_symlinks=False)
        return False
    except FileNotFoundError:
        pass
    metadata, root = InodeMetadata(disk), itself(root_fd)
    try:
        keys = [key for key in metadata.keys(ROOT_GFID, root) if key.startswith(AFR_PREFIX)]
        if not any(key.endswith(ID_SUFFIX) for key in keys):
            return False
        for key in sorted(keys, key=lambda key: key.endswith(ID_SUFFIX)):
            metadata.remove(ROOT_GFID, root, key)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EACCES, errno.EROFS):
            raise
        return False  # opening the brick with these xattrs will fail and report the reason
    return True

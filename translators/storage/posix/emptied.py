"""A brick directory whose contents were removed in place, such as by `rm -rf` or to make room.

Its root keeps its extended attributes, and so the id by which a mirror knows the copy. A mirror would take it for a
whole copy in which all files were removed, and alone it would show an empty volume. So the brick removes what mirrors
have written on the root. It is then like any new disk: it takes no part until a person accepts it.
"""

from __future__ import annotations

import errno

from volgraph.graph import ROOT_GFID
from volgraph.graph.disk import Disk

from ..heal_index import AFR_PREFIX, ID_SUFFIX
from ..name_rules import RESERVED_IN_ROOT
from .metadata import InodeMetadata
from .places import itself

"""The attributes by which a mirror knows its copies end so."""


def forget_mirrors_if_emptied(disk: Disk, root_fd: int) -> bool:
    """To be called before `.glusterfs` is made. True if it is missing, although the directory was a copy in a mirror.
    The ids go last: if this is broken off, the next start goes on."""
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
        return False  # the brick cannot be opened with these attributes, and says so
    return True

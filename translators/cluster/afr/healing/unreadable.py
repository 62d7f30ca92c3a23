"""Replicas of a file that cannot be read to the end, such as after a bad sector or a failed authentication.

Such a replica is blamed, and rewritten from one that can be read completely. EBADMSG and EUCLEAN count from any child,
EIO only from a local disk.
"""

from __future__ import annotations

import errno

from volgraph.graph import children_first
from volgraph.graph.errors import DAMAGED

from ..replica_set import ReplicaSet
from .comparing import checksums
from .healing import Healing

CANNOT_READ = frozenset((errno.EIO, *DAMAGED))


async def unreadable_copies(healing: Healing, error: OSError) -> frozenset[int]:
    """Return the copies that cannot be read to the end, after a comparison failed with `error`.

    That error is raised again if no copy is at fault, or all are.
    """
    found = set[int]()
    for child, copy in sorted(healing.copies.items()) if error.errno in CANNOT_READ else ():
        try:
            await checksums(healing.afr, healing.call, {child: copy.iatt})
        except OSError as refusal:
            if refusal.errno not in DAMAGED and (refusal.errno != errno.EIO or not is_disk(healing, child)):
                raise
            found.add(child)
    if not found or found == healing.copies.keys():
        raise error
    return frozenset(found)


def is_disk(healing: Healing, child: int) -> bool:
    """Return whether a child is a local disk, so that EIO means a read error.

    An inner or remote afr also returns EIO for a file in split-brain, whose versions must not be overwritten.
    """
    return not any(node.remote or isinstance(node, ReplicaSet) for node in children_first(healing.afr.children[child]))

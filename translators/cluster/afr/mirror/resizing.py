"""The standings through which a replica of a strict mirror is added or removed. Nothing here does I/O.

    ABSENT -> JOINING -> MEMBER -> LEAVING -> ABSENT

Each root has three *lists*: the pending keys of the replicas (`members`), the UUIDs of their disks (`identity`), and
the UUIDs of former disks (`predecessors`). They give each replica a standing on that root. A command changes one root
at a time, so the roots may disagree. `strict.reconfigure` has the commands.

No client ever uses a replica that the spec of another omits:

- A brick is used only if the spec has every replica that is not `ABSENT` there, and is a `MEMBER` itself (rule 44).
- Between its two steps, a command waits until all connected clients have registered the new `fingerprint` (rule 45).
"""

import hashlib
from collections.abc import Iterable
from enum import Enum, auto

from .superblock import NO_ID, Superblock

FINGERPRINT_PREFIX = "volgraph-members-1."


class Standing(Enum):
    """What one root records about a replica."""

    ABSENT = auto()
    """Neither its key nor a disk is listed."""
    JOINING = auto()
    """Its key is listed, but no disk yet."""
    MEMBER = auto()
    """Its disk is listed, and is no predecessor."""
    LEAVING = auto()
    """Its disk is still listed, and also among the predecessors."""


def standing(root: Superblock, replica: int, key: str) -> Standing:
    """Return the standing of a replica with this pending key. The root's identity must be in spec order."""
    disk = NO_ID if root.identity is None else root.identity.at(replica)
    if disk != NO_ID:
        return Standing.LEAVING if disk in root.predecessors else Standing.MEMBER
    return Standing.JOINING if key in root.members else Standing.ABSENT


def is_outside(standings: Iterable[Standing]) -> bool:
    """Return whether no root expects a replica to have the volume's files, so that it is not blamed (rule 44)."""
    return {Standing.ABSENT, Standing.LEAVING}.issuperset(standings)


def is_unfinished(standings: Iterable[Standing]) -> bool:
    """Return whether a replica is between the two steps on some root, or the roots disagree about it."""
    found = set(standings)
    is_finished = found <= {Standing.ABSENT} or found <= {Standing.MEMBER}
    return not is_finished


def is_leaving_any(root: Superblock) -> bool:
    """Return whether a replica is `LEAVING`, so that the positions of the others are about to change."""
    return root.identity is not None and not set(root.identity.everyone).isdisjoint(root.predecessors)


def fingerprint(root: Superblock) -> str:
    """Return the name under which a client registers that it has applied a root's lists, whatever its spec's order."""
    disks = sorted(set(root.identity.everyone if root.identity else ()) - {NO_ID})
    lists = ascii((root.members, disks, root.predecessors))
    return FINGERPRINT_PREFIX + hashlib.blake2b(lists.encode(), digest_size=16).hexdigest()

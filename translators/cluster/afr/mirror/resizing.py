"""The states through which a replica of a strict mirror is added or removed. Nothing here does I/O.

    ABSENT -> JOINING -> MEMBER -> LEAVING -> ABSENT

A spec is served only if it lists every replica that is not `ABSENT`, and only a `MEMBER` is admitted. Between the two
steps in each direction, the command waits until all connected clients have registered the new `fingerprint`. So no
client ever uses a replica that the spec of another omits.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from enum import Enum, auto

from .superblock import NO_ID, Superblock

FINGERPRINT_PREFIX = "volgraph-members-1."


class Standing(Enum):
    """What one root records about a replica."""

    ABSENT = auto()
    JOINING = auto()
    """The member list has its key, but no disk is known yet."""
    MEMBER = auto()
    LEAVING = auto()
    """Its disk is still listed, and also among the predecessors."""


def standing(root: Superblock, replica: int, key: str) -> Standing:
    """Return the standing of a replica with this pending key. The root's identity must be in spec order."""
    disk = NO_ID if root.identity is None else root.identity.at(replica)
    if disk == NO_ID:
        return Standing.JOINING if key in root.members else Standing.ABSENT
    return Standing.LEAVING if disk in root.predecessors else Standing.MEMBER


def is_outside(standings: Iterable[Standing]) -> bool:
    """Return whether no root expects a replica to have the volume's files, so that it misses no change."""
    return {Standing.ABSENT, Standing.LEAVING}.issuperset(standings)


def is_unfinished(standings: Iterable[Standing]) -> bool:
    return set(standings) not in (set(), {Standing.ABSENT}, {Standing.MEMBER})


def is_leaving_any(root: Superblock) -> bool:
    """Return whether a replica is `LEAVING`, so that the positions of the others are about to change."""
    return root.identity is not None and not set(root.identity.everyone).isdisjoint(root.predecessors)


def fingerprint(root: Superblock) -> str:
    """Return the name under which a client registers that it has applied a root's lists, whatever its spec's order."""
    disks = sorted(set(root.identity.everyone if root.identity else ()) - {NO_ID})
    lists = ascii((root.members, disks, root.predecessors))
    return FINGERPRINT_PREFIX + hashlib.blake2b(lists.encode(), digest_size=16).hexdigest()

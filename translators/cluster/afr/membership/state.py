"""Why a replica that is connected may not be used."""

from __future__ import annotations

from enum import StrEnum

from volgraph.graph._attrs import frozen


class Reject(StrEnum):
    """Why a replica is rejected. The value is the code of its `Problem`."""

    BLANK = "blank"
    """It has no UUID: a new disk, or the mount point of a missing one."""
    FOREIGN = "foreign"
    """Its UUIDs do not match those of the other replicas."""
    OTHER_MIRROR = "other-mirror"
    """It shares no UUID with the replicas that this client has used."""
    MISPLACED = "misplaced"
    """It has the disk of `peer`."""
    CLONE = "clone"
    """It has the same UUID as `peer`."""
    SAME_BRICK = "same-brick"
    """It reaches the same brick as `peer`."""
    REMOVED = "removed"
    """The operator has removed this disk from the mirror."""
    SUPERSEDED = "superseded"
    """Another disk has been accepted in its place."""
    AMBIGUOUS = "ambiguous"
    """Two disks were this replica in turn, and nothing shows which came later."""
    ROLLED_BACK = "rolled-back"
    """It is in an earlier state than another replica has seen, as after a restore."""
    INCOMPLETE = "incomplete"
    """It has a resync marker, and no complete replica is present."""
    UNREADABLE = "unreadable"
    """The probe failed."""
    UNWRITABLE = "unwritable"
    """Its UUID could not be stored."""
    BUG = "bug"
    """A translator raised an exception that is not an `OSError`."""


FAULTS = frozenset((Reject.UNREADABLE, Reject.UNWRITABLE, Reject.BUG))
"""The reasons that come from failed I/O and not from admission. They last until a probe succeeds."""


@frozen
class Rejection:
    reason: Reject
    peer: int | None = None
    """The other replica involved, if any."""
    error: str = ""
    """For one of the `FAULTS`, the text of the error."""

"""What a node reports about itself, as data: problems and their remedies.

A `Problem` is created where its cause is known. Code acts on its `code` and `impact`; only people read its `message`.
"""

from __future__ import annotations

from enum import StrEnum

from ._attrs import frozen

SPEC = "{spec}"
"""The placeholder for the volume's spec in a `Remedy`. It is replaced with the name by which the user opened it."""


class Impact(StrEnum):
    """What a problem means for the node that it concerns."""

    NOTICE = "notice"
    """Nothing is at risk, but the operator should know."""
    DEGRADED = "degraded"
    """The node works, with less redundancy or fewer abilities than it should have."""
    QUARANTINED = "quarantined"
    """The node is up, but its parent does not use it."""
    OFFLINE = "offline"
    """The node is down, and this is the reason."""


class Code(StrEnum):
    """The problem codes that code outside the reporting translator acts on. A translator may report others."""

    UNMOUNTED = "unmounted"
    """The disk of a brick is not mounted."""
    BLANK = "blank"
    """The directory of a brick is empty or unknown: a new disk, or the mount point of a missing one."""
    REPLACED = "replaced"
    """Another disk is where the brick was."""
    EJECTED = "ejected"
    READ_ONLY = "read-only"
    FULL = "full"
    SUSPECT = "suspect"
    """The brick's machine went down while the brick was in use."""
    UNREACHABLE = "unreachable"
    """A server does not accept connections or does not reply."""
    FORGOTTEN = "forgotten"
    """The operator has removed the member, and the spec still names it."""
    UNKNOWN = "unknown"
    """The node gave a reason as text only, as older peers and plugins without `diagnose` do."""


@frozen
class Remedy:
    """One thing that the operator can do about a problem."""

    purpose: str
    """What to do, or what the command does and when to run it: `only if b is lost for good`."""
    argv: tuple[str, ...] = ()
    """The command, unquoted, or nothing if there is none: `("volgraph", "heal", "--accept", "b", SPEC)`."""
    host: str = ""
    """The host to run it on, if not the one that reports the problem."""


@frozen
class Problem:
    """A fact about a node that needs the operator's attention."""

    code: str
    """A stable identifier: a `Code`, or another lower-case name with hyphens."""
    node: str
    """The name of the node that it concerns. A cluster may report a problem of one of its children."""
    message: str
    """The fact, in one line and without hints: `/mnt/b is not mounted`."""
    remedies: tuple[Remedy, ...] = ()
    """The safest comes first."""
    impact: Impact = Impact.DEGRADED

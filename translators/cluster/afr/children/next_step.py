"""Operator hints for rejected replicas. No hint may lead to abandoning the replica that has the files."""

from __future__ import annotations

from volgraph.graph import Translator, children_first

from .identities import ANOTHER_MIRROR, FORGOTTEN, MISPLACED, REPLACED, SAME_COPY, SAME_DISK, STRANGERS, TWIN, UNKNOWN

BUG = "there is a bug: "
"""In a rejection reason, the prefix of the description of a translator bug."""


def swap(child: Translator, why: str) -> str:
    """Return a hint to swap two disks if the child has another child's disk, else "".

    A remote brick's directory is set in its server's spec.
    """
    if not why.startswith(MISPLACED):
        return ""
    both = f"{child.name} and {why.removeprefix(MISPLACED)}"
    if any(node.remote for node in children_first(child)):
        return f"swap the directories of {both} at their servers or their remote-host and remote-port in the spec"
    return f"put each disk in the place of the other or swap the directories of {both} in the spec"


def next_step(child: Translator, why: str, can_be_filled: bool = True) -> str:
    """Return the next step for the rejection reason `why`, as given by `admit`.

    Like the reason, the result contains no comma. `can_be_filled` means that another replica is online.
    """
    name = child.name
    if BUG in why:
        return "correct that code and start the program again; the disk needs nothing"
    if why.startswith(STRANGERS):
        return "is the right disk mounted for each copy? status tells how many files each has"
    if why == ANOTHER_MIRROR:
        return "mount the right disk; if this one is meant: start the program again"
    if why == FORGOTTEN:
        return f"heal --accept {name} joins them and lists what differs"
    if why == REPLACED and not can_be_filled:
        return "put that disk here"
    if why == REPLACED:
        return f"put that disk back or bring this one up to date: heal --accept {name}"
    if why == SAME_COPY:
        return "status tells how many files each has; take the older disk away"
    if why.startswith(SAME_DISK):
        return "correct the host or port or directory of one of them in the spec"
    if why.startswith(TWIN):
        return f"if both lead to one disk: correct the spec; if it is a clone: heal --accept {name}"
    if why == UNKNOWN and not can_be_filled:
        return "mount its disk or bring another copy back"
    if why == UNKNOWN:  # usually the disk is just not mounted
        return f"mount its disk; only if it was replaced: heal --accept {name}"
    return swap(child, why) or f"if it is to be filled: heal --accept {name}"

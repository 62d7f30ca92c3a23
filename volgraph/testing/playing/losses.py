"""What a power loss is allowed to do without violating a guarantee.

It may undo an operation that was acknowledged but not fsynced, once fewer than a quorum of the bricks that applied the
operation have kept their power. It may cause split-brain if it hits the last replica that was known to be good.

The fault plan determines which bricks applied an operation. A brick does not count if it was affected by a fault at the
time, or might not have been healed yet.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence

import attrs

from ..sweeping.invariants import Majority
from .tree import AFR, BRICK, Tree
from .workload import UNDONE_BY, Fault, Go

HEALED_SECONDS = 20.0
"""The time after the last fault by which every brick has reconnected and been healed."""
SILENT_SECONDS = 60.0
"""The timeout of a silent connection. Until it expires, the brick misses changes."""


@attrs.frozen
class Trouble:
    """An interval from `start` to `end` during which the brick may miss changes."""

    brick: str
    start: float
    end: float


def holds(tree: Tree, bricks: Collection[str]) -> bool:
    """Return whether these bricks are enough to hold everything that the tree guarantees to keep.

    An afr without a quorum needs all its children. It stays available with any one of them, so the others may lack the
    change.
    """
    if tree.type == BRICK:
        return tree.name in bricks
    held = [number for number, child in enumerate(tree.children) if holds(child, bricks)]
    if tree.type == AFR and tree.quorum == "auto":
        return Majority(len(tree.children))(held)
    return len(held) == len(tree.children) and (tree.namespace is None or holds(tree.namespace, bricks))


def troubles(faults: Iterable[Fault]) -> list[Trouble]:
    """Return the intervals in which each brick may miss changes.

    A heal waits for all bricks, so one brick's interval lasts until all of them have recovered.
    """
    found: list[Trouble] = []
    ordered = sorted(faults, key=lambda fault: fault.when)
    for fault in ordered:
        if fault.what in UNDONE_BY:
            found.append(Trouble(fault.brick, fault.when, undone_at(fault, ordered)))
        elif fault.what in (Go.CUT, Go.BLACK_HOLE):
            silent = SILENT_SECONDS if fault.what is Go.BLACK_HOLE else 0.0
            found.append(Trouble(fault.brick, fault.when, fault.when + silent))
        elif fault.what in (Go.FREEZE, Go.LATE_REPLIES):
            found.append(Trouble(fault.brick, fault.when, fault.when + 2 * fault.seconds))
    healed = [attrs.evolve(trouble, end=trouble.end + HEALED_SECONDS) for trouble in found]
    return [attrs.evolve(trouble, end=_all_well(trouble, healed)) for trouble in healed]


def undone_at(fault: Fault, faults: Iterable[Fault]) -> float:
    """Return the time at which the fault is undone, or infinity if it never is."""
    undone = (each.when for each in faults if each.what is UNDONE_BY[fault.what] and same(fault, each))
    return min((when for when in undone if when >= fault.when), default=math.inf)


def same(fault: Fault, undo: Fault) -> bool:
    return fault.brick == undo.brick and (fault.what is not Go.PARTITION or fault.client == undo.client)


def _all_well(trouble: Trouble, others: Sequence[Trouble]) -> float:
    end = trouble.end
    while True:
        later = max((each.end for each in others if each.start <= end), default=end)
        if later <= end:
            return end
        end = later


@attrs.define
class Losses:
    """The power losses of one fault plan on one tree."""

    tree: Tree
    faults: Sequence[Fault]
    troubles: list[Trouble] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        servers = self.tree.servers()
        self.troubles = [
            attrs.evolve(trouble, brick=brick)
            for trouble in troubles(self.faults)
            for brick in servers[trouble.brick].bricks()  # a fault of a served node affects all bricks below it
        ]

    def undo_from(self, called: float, returned: float, synced: float) -> float:
        """Return the time from which an acknowledged operation may be undone, or infinity if it never may.

        `synced` is when an fsync that covers the operation was acknowledged. A later power loss undoes nothing.
        """
        whole = set(self.tree.bricks())
        whole -= {trouble.brick for trouble in self.troubles if trouble.start <= returned and called <= trouble.end}
        for fault in sorted(self.faults, key=lambda fault: fault.when):
            if fault.loses_power and called <= fault.when < synced:
                whole.discard(fault.brick)
                if not holds(self.tree, whole):
                    return fault.when
        return math.inf

    def may_split(self, mirror: Tree) -> bool:
        """Return whether the replicas of this afr over bricks may end up in split-brain.

        That is allowed only if one replica lost power while all the others may have been missing changes, since it may
        have been the only unblamed one.
        """
        copies = {child.name for child in mirror.children}
        return any(
            copies - {fault.brick} <= {each.brick for each in self.troubles if each.start <= fault.when <= each.end}
            for fault in self.faults
            if fault.loses_power and fault.brick in copies
        )

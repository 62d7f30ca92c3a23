"""What a loss of power may do without breaking a promise.

It may undo an operation that was acked but not fsynced, once fewer than a quorum of the bricks that took the operation
have kept their power. It may leave split-brain where it took the last copy that was surely
good.

The plan tells which bricks took an operation. A brick does not count if it was in trouble at the time, or perhaps not
healed yet.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence

import attrs

from ..sweeping.invariants import Majority
from .tree import AFR, BRICK, Tree
from .workload import UNDONE_BY, Fault, Go

HEALED_SECONDS = 20.0
"""So long after the last trouble every brick is connected and healed again."""
SILENT_SECONDS = 60.0
"""A silent connection is given up after this time. Until then its brick misses changes."""


@attrs.frozen
class Trouble:
    """From `start` to `end` the brick may miss changes."""

    brick: str
    start: float
    end: float


def holds(tree: Tree, bricks: Collection[str]) -> bool:
    """Do these bricks hold all that the tree promises to keep? An afr without a quorum needs all its children: it goes
    on with any of them, so that the others may lack the change."""
    if tree.type == BRICK:
        return tree.name in bricks
    held = [number for number, child in enumerate(tree.children) if holds(child, bricks)]
    if tree.type == AFR and tree.quorum == "auto":
        return Majority(len(tree.children))(held)
    return len(held) == len(tree.children) and (tree.namespace is None or holds(tree.namespace, bricks))


def troubles(faults: Iterable[Fault]) -> list[Trouble]:
    """When each brick may miss changes. A heal waits for all bricks, so the trouble of one lasts until all are well."""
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
    """When the fault is mended; infinite if never."""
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
    """The losses of power of one plan, over one tree."""

    tree: Tree
    faults: Sequence[Fault]
    troubles: list[Trouble] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        servers = self.tree.servers()
        self.troubles = [
            attrs.evolve(trouble, brick=brick)
            for trouble in troubles(self.faults)
            for brick in servers[trouble.brick].bricks()  # the trouble of a served node affects all bricks below it
        ]

    def undo_from(self, called: float, returned: float, synced: float) -> float:
        """From when on an acked operation may be undone. `synced` is when an fsync that covers it was acked: a later
        loss of power undoes nothing. Infinite: never."""
        whole = set(self.tree.bricks())
        whole -= {trouble.brick for trouble in self.troubles if trouble.start <= returned and called <= trouble.end}
        for fault in sorted(self.faults, key=lambda fault: fault.when):
            if fault.loses_power and called <= fault.when < synced:
                whole.discard(fault.brick)
                if not holds(self.tree, whole):
                    return fault.when
        return math.inf

    def may_split(self, mirror: Tree) -> bool:
        """May the copies of this afr of bricks blame each other, with none known to be good? Only where one lost its
        power while every other was in trouble: it may have been the only copy without blame."""
        copies = {child.name for child in mirror.children}
        return any(
            copies - {fault.brick} <= {each.brick for each in self.troubles if each.start <= fault.when <= each.end}
            for fault in self.faults
            if fault.loses_power and fault.brick in copies
        )

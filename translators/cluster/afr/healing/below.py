"""Healing from above what is in split-brain in an afr below.

The copies below one child, the *torn* child, blame each other, and another child has missed nothing. Then all copies
below the torn child will be overwritten, so it does not matter which of them counts until then. The steps, in their
order:

1. The good child blames the torn child as a whole, on record.
2. One copy of the torn child is taken for good, and its siblings are healed from it.
3. The torn child is now like any child that missed something, and is healed as such.

If the healer is killed between two steps, the torn child is known to be bad.

Nothing is done in three cases:

- A copy below the torn child blames the other child, too. Then no child is known to be right.
- A copy below the torn child is away. It may blame the other child.
- The split-brain is about the names of a directory. A name that only one copy has may be the last one of a file that no
  other child has.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from volgraph.graph import Gfid
from volgraph.graph.graph import own_nodes
from volgraph.graph.lazy_attrs import define, field

from ..changelog import Kind, Record, packed
from ..reads.inspecting import ABSENT, copies_of, look
from ..replica_set import ReplicaSet
from ..verdict import conflict, contents_of, direction
from .healing import Healing
from .notes import keep_keys_from_above

HEALED_FROM_ABOVE = (Kind.METADATA, Kind.DATA)
"""In this order: a file whose attributes are in split-brain cannot be written."""


@define
class Torn:
    """The children below which copies are in split-brain."""

    nodes: dict[Kind, dict[int, list[ReplicaSet]]] = field(factory=lambda: defaultdict(dict))
    """By kind of change and by child: the afrs whose copies are in split-brain."""
    records: list[Record] = field(factory=list)
    """What the copies below these children say of all children."""

    @property
    def children(self) -> set[int]:
        return {child for nodes in self.nodes.values() for child in nodes}


async def overrule(healing: Healing) -> None:
    """Heal what is in split-brain below one child from a child that has missed nothing."""
    if not healing.afr.afrs_below:
        return
    torn, good = await _find_torn(healing)
    for kind in [kind for kind in HEALED_FROM_ABOVE if torn.nodes[kind]] if good else ():
        async with healing.holding(kind):
            await healing.inspect()
            torn, good = await _find_torn(healing)
            if good and torn.nodes[kind]:
                await healing.blame(kind, good, sorted(torn.nodes[kind]))
                for node in [each for nodes in torn.nodes[kind].values() for each in nodes]:
                    await _take_one_copy(node, healing.gfid, kind)
        await healing.inspect()


def _afrs_by_child(afr: ReplicaSet) -> list[tuple[int, ReplicaSet]]:
    """All afrs below each child, with the index of that child; the lowest first."""
    nodes = [(child, node) for child, top in enumerate(afr.children) for node in own_nodes(top)]
    return [(child, node) for child, node in nodes if isinstance(node, ReplicaSet)]


async def _find_torn(healing: Healing) -> tuple[Torn, frozenset[int]]:
    """What is in split-brain below, and the children that are right, as no copy blames them."""
    afr, torn = healing.afr, Torn()
    if len(healing.copies) < len(afr.children) or conflict([copy.iatt for copy in healing.copies.values()]):
        return torn, frozenset()
    kinds = contents_of(next(iter(healing.copies.values())).iatt)
    records: dict[int, list[Record]] = defaultdict(list)
    unsure: set[int] = set()  # a copy below has not answered, or lacks what others have
    for child, node in _afrs_by_child(afr):
        outcomes = await look(node, healing.call, healing.loc, afr.copies.keys.asked)
        copies = copies_of(node.copies.keys, outcomes)
        if len(node.children) not in (len(copies), sum(each.errno in ABSENT for each in outcomes.values())):
            unsure.add(child)
        records[child] += [
            Record.read(afr.copies.keys, each.value.xdata) for each in outcomes.values() if each.value is not None
        ]
        for kind in kinds if copies else ():
            if direction(node.suspects.as_if_blamed(copies, kind), kind, node.copies.quorum.majority).split:
                torn.nodes[kind].setdefault(child, []).append(node)
    torn.records = [record for child in torn.children for record in records[child]]
    good = _right(healing, torn, kinds)
    for nodes in torn.nodes.values():
        for child in unsure & nodes.keys():
            del nodes[child]  # the child may turn out to be right
    return torn, good


def _right(healing: Healing, torn: Torn, kinds: Sequence[Kind]) -> frozenset[int]:
    """The children that no copy blames, neither here nor below a torn child."""
    afr = healing.afr
    good = frozenset(healing.copies) - torn.children
    for kind in kinds:
        good &= direction(afr.suspects.as_if_blamed(healing.copies, kind), kind, afr.copies.quorum.majority).sources
    return frozenset(child for child in good if not any(record.blames(child, kinds) for record in torn.records))


async def _take_one_copy(node: ReplicaSet, gfid: Gfid, kind: Kind) -> None:
    """End the split-brain in an afr below: take its first copy above suspicion for good, and heal the others from
    it."""
    healing = Healing(node, gfid, node.copies.own_call())
    await healing.inspect()
    async with healing.holding(kind):
        await healing.inspect()
        healing.require_all()
        copies = healing.copies
        if direction(node.suspects.as_if_blamed(copies, kind), kind, node.copies.quorum.majority).split:
            taken = min(node.suspects.prefer_trusted(copies))
            if kind is Kind.METADATA:
                await keep_keys_from_above(healing, taken)
            await healing.blame(kind, [taken], copies.keys() - {taken})
            for witness, copy in sorted(copies.items()):
                blame = copy.record.pending[taken][kind]
                if blame:
                    await healing.add(witness, healing.loc, {node.copies.keys.pending[taken]: packed(kind, -blame)})
    await node.heal(gfid)

"""Nested split-brain: healing a split-brain in an inner afr from the afr above it.

The replicas below one child, the *torn* child, blame each other, while another child has missed nothing. All replicas
below the torn child will be overwritten, so it does not matter which of them wins in the meantime. The steps are:

1. The good child blames the torn child as a whole.
2. One replica of the torn child is declared good, and its siblings are healed from it.
3. The torn child is healed like any other stale child.

If the healer is killed between two steps, the torn child is known to be stale.

Nothing is done in three cases:

- A replica below the torn child also blames the other child. Then no child is known to be good.
- A replica below the torn child is offline. It may blame the other child.
- The split-brain concerns directory entries. An entry that only one replica has may be the last link to a file that no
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
"""Metadata comes first, because a file in metadata split-brain cannot be written."""


@define
class Torn:
    """The children that have a split-brain below them."""

    nodes: dict[Kind, dict[int, list[ReplicaSet]]] = field(factory=lambda: defaultdict(dict))
    """The inner afrs that are in split-brain, by kind of change and by child."""
    records: list[Record] = field(factory=list)
    """The outer afr's changelog counters, as stored on each replica below these children."""

    @property
    def children(self) -> set[int]:
        return {child for nodes in self.nodes.values() for child in nodes}


async def overrule(healing: Healing) -> None:
    """Heal a split-brain below one child, provided that another child has missed nothing."""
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
    """Return every afr below each child, lowest first, paired with the index of that child."""
    nodes = [(child, node) for child, top in enumerate(afr.children) for node in own_nodes(top)]
    return [(child, node) for child, node in nodes if isinstance(node, ReplicaSet)]


async def _find_torn(healing: Healing) -> tuple[Torn, frozenset[int]]:
    """Return the nested split-brains, and the children that no replica blames."""
    afr, torn = healing.afr, Torn()
    if len(healing.copies) < len(afr.children) or conflict([copy.iatt for copy in healing.copies.values()]):
        return torn, frozenset()
    kinds = contents_of(next(iter(healing.copies.values())).iatt)
    records: dict[int, list[Record]] = defaultdict(list)
    unsure: set[int] = set()  # a replica below did not reply, or lacks the object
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
            del nodes[child]  # the child may turn out to be the good one
    return torn, good


def _right(healing: Healing, torn: Torn, kinds: Sequence[Kind]) -> frozenset[int]:
    """Return the children that are blamed neither at this level nor by a replica below a torn child."""
    afr = healing.afr
    good = frozenset(healing.copies) - torn.children
    for kind in kinds:
        good &= direction(afr.suspects.as_if_blamed(healing.copies, kind), kind, afr.copies.quorum.majority).sources
    return frozenset(child for child in good if not any(record.blames(child, kinds) for record in torn.records))


async def _take_one_copy(node: ReplicaSet, gfid: Gfid, kind: Kind) -> None:
    """Resolve an inner afr's split-brain in favor of its first replica, preferring one that is not unclean."""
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

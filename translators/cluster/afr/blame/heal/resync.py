"""The full heal after a power loss, and the heal of a split-brain in an inner afr.

A power loss leaves children suspect (see `SuspectReplicas`):

1. If some children are suspect, they are rebuilt: everything is copied to them.
2. If all are suspect, each has kept only part of what was not fsynced, and may have lost counters. Copies may then
   differ without any counter, so the last change is in doubt. Such objects are first flagged as dirty, and then healed
   like any in-doubt change.

Once nothing remains to heal, the suspect children are marked as trusted again.
"""

import errno
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import combinations
from typing import Any

from attrs import define, field

from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Answers,
    Gfid,
    Iatt,
    Loc,
    LookedUp,
    Translator,
    fail,
)
from volgraph.graph.graph import own_nodes
from volgraph.graph.logs import get_logger
from volgraph.graph.xdata import ENCODED_KEY, SUSPECT_KEY
from volgraph.translators.cluster.afr.mirror.changelog import Changelog, Kind, about, clear, flag, only
from volgraph.translators.cluster.afr.mirror.heal.attributes import (
    ALL_ATTRIBUTES,
    CopyAttributes,
    have_same_access,
)
from volgraph.translators.cluster.afr.mirror.heal.compare import device, own_xattrs
from volgraph.translators.cluster.afr.mirror.heal.decisions import HealStep
from volgraph.translators.cluster.afr.mirror.listing import list_directory
from volgraph.translators.cluster.afr.mirror.membership.resync import trust_rebuilt
from volgraph.translators.cluster.afr.mirror.query import copies_of, query
from volgraph.translators.cluster.afr.mirror.quorum import Copy, conflict, contents_of
from volgraph.translators.cluster.afr.mirror.replicas import UNRECONCILED

from ..inspection import look, visit_objects
from ..rules import direction
from ..state import BlameMirror, follows_blame_rules
from .compare import compare_bytes, keep_keys_from_above, targets, without_dirty_flags
from .context import HealContext

log = get_logger("afr")


async def before_full_heal(afr: BlameMirror) -> None:
    """Prepare the full heal of suspect children, if all children are online.

    If some are suspect, they will be rebuilt. If all are, the objects that differ are flagged as dirty. Raises the
    error of a child that cannot be queried.
    """
    suspects, replicas = afr.suspects, afr.replicas
    roots = await query(afr, replicas.own_call(), ROOT_LOC, suspects.children & replicas.up)
    for child, root in roots.partition().found.items():  # another client may have healed it; the others stay suspect
        suspects.learn(child, bool((root.xdata or {}).get(SUSPECT_KEY)))
    if not replicas.all_online:
        return
    if len(suspects.children) == len(replicas.children):
        await flag_differing_objects(afr)
    else:
        suspects.rebuilding |= suspects.children


async def after_full_heal(afr: BlameMirror) -> None:
    """Tell the suspect children that they are trusted again, if all children are online.

    Call this once nothing remains to heal.
    """
    suspects, replicas = afr.suspects, afr.replicas
    if not replicas.all_online:
        return
    all_suspect = len(suspects.children) == len(replicas.children)
    suspects.rebuilt |= suspects.children if all_suspect else suspects.children & suspects.rebuilding
    await trust_rebuilt(afr)


# --- all replicas are suspect -----------------------------------------------------------------------------------------


async def flag_differing_objects(afr: BlameMirror) -> None:
    """Flag every object whose good copies differ as dirty, since its last change is in doubt.

    Raises EBUSY if an inner afr must be healed first. Errors of children propagate.
    """
    await _heal_below(afr)
    await _flag_if_different(afr, ROOT_GFID)
    await visit_objects(afr.children, afr.replicas.own_call(), lambda iatt: _flag_if_different(afr, iatt.gfid))


async def _heal_below(afr: BlameMirror) -> None:
    """Heal the inner afrs first. Until then, such an afr may show a different replica from one call to the next."""
    for node in afr.afrs_below:
        if not (await node.heal(full=True)).clean:
            raise fail(errno.EBUSY, f"{node.name} is not healed yet")
    for child in afr.children:  # an afr behind a server heals itself
        if ((await child.lookup(afr.replicas.own_call(), ROOT_LOC)).xdata or {}).get(SUSPECT_KEY) == UNRECONCILED:
            raise fail(errno.EBUSY, f"{child.name} is not healed yet")


async def _flag_if_different(afr: BlameMirror, gfid: Gfid) -> None:
    """Compare the good copies of one object, and flag it as dirty if they differ.

    A missing copy is noticed when its parent is compared.
    """
    asking = afr.replicas.own_call().with_xdata({**afr.replicas.keys.asked, **ALL_ATTRIBUTES})
    found = (await query(afr, asking, Loc(gfid), range(len(afr.children)))).definite()
    copies = copies_of(afr.replicas.keys, found)
    if not copies:
        return
    different = await _differing_kinds(afr, gfid, found, copies)
    marked = {kind for kind in different if any(any(about(copy.record.dirty, kind)) for copy in copies.values())}
    await _mark_outcome_unknown(afr, _nodes(afr, copies), gfid, different - marked)


async def _differing_kinds(
    afr: BlameMirror, gfid: Gfid, found: Mapping[int, LookedUp], copies: Mapping[int, Copy]
) -> set[Kind]:
    """Return the kinds of change in which the unblamed copies differ."""

    def good(kind: Kind) -> list[int]:
        return sorted(direction(copies, kind, afr.replicas.quorum.majority).sources)

    first = next(iter(copies.values())).iatt
    different: set[Kind] = set()
    if any(_attributes_differ(afr, found[one], found[two]) for one, two in combinations(good(Kind.METADATA), 2)):
        different.add(Kind.METADATA)
    if conflict([copy.iatt for copy in copies.values()]):
        pass  # they are different objects, so their contents cannot be compared
    elif first.is_dir:
        listings = [
            await list_directory(child, afr.replicas.own_call(), gfid) for child in _nodes(afr, good(Kind.ENTRY))
        ]
        names = [{name: (iatt.gfid, iatt.kind) for name, iatt in listing} for listing in listings]
        if _differ(names):
            different.add(Kind.ENTRY)
    elif first.is_file:
        is_encoded = any(ENCODED_KEY in (reply.xdata or {}) for reply in found.values())
        if await _bytes_differ(afr, {child: copies[child].iatt for child in good(Kind.DATA)}, is_encoded):
            different.add(Kind.DATA)
    elif first.is_symlink and len(set(await targets(afr.replicas.own_call(), _nodes(afr, copies), gfid))) > 1:
        different.add(Kind.METADATA)
    return different


def _nodes(afr: BlameMirror, children: Iterable[int]) -> list[Translator]:
    return [afr.children[child] for child in sorted(children)]


def _differ(things: Sequence[object]) -> bool:
    return any(thing != things[0] for thing in things)


def _attributes_differ(afr: BlameMirror, *replies: LookedUp) -> bool:
    """Return whether replicated attributes differ. Times are excluded, since each brick sets its own."""
    keys, copies = afr.replicas.keys, [CopyAttributes(each.iatt, each.xdata or {}) for each in replies]
    peers = [each.xattrs for each in copies]
    rest = [(device(each.iatt), without_dirty_flags(own_xattrs(keys, each.xattrs, *peers))) for each in copies]
    return _differ(rest) or not have_same_access(*copies)


async def _bytes_differ(afr: BlameMirror, iatts: Mapping[int, Iatt], is_encoded: bool) -> bool:
    try:
        return len(iatts) > 1 and not (await compare_bytes(afr, afr.replicas.own_call(), iatts)).alike
    except OSError as error:
        if error.errno != errno.EBADMSG or not is_encoded:
            raise
        return True  # the power loss has torn a block


async def _mark_outcome_unknown(
    afr: BlameMirror, holders: Sequence[Translator], gfid: Gfid, kinds: Collection[Kind]
) -> None:
    for kind in kinds:
        answers = Answers[Any]()
        flag(afr.replicas.keys.dirty, kind).send(answers, holders, afr.replicas.own_call(), Loc(gfid))
        for outcome in await answers.all():
            if outcome.error is not None:
                raise outcome.error
        afr.replicas.invalidate(gfid)


# --- nested split-brain -----------------------------------------------------------------------------------------------
# Nested split-brain: healing a split-brain in an inner afr from the afr above it.
#
# The replicas below one child, the *torn* child, blame each other, while another child has missed nothing. All replicas
# below the torn child will be overwritten, so it does not matter which of them wins in the meantime. The steps are:
#
# 1. The good child blames the torn child as a whole.
# 2. One replica of the torn child is declared good, and its siblings are healed from it.
# 3. The torn child is healed like any other stale child.
#
# If the healer is killed between two steps, the torn child is known to be stale.
#
# Nothing is done in three cases:
#
# - A replica below the torn child also blames the other child. Then no child is known to be good.
# - A replica below the torn child is offline. It may blame the other child.
# - The split-brain concerns directory entries. An entry that only one replica has may be the last link to a file that
#   no other child has.

HEALED_FROM_ABOVE = (Kind.METADATA, Kind.DATA)
"""Metadata comes first, because a file in metadata split-brain cannot be written."""


@define
class NestedSplitBrain:
    """The children that have a split-brain below them."""

    nodes: dict[Kind, dict[int, list[BlameMirror]]] = field(factory=lambda: defaultdict(dict))
    """The inner afrs that are in split-brain, by kind of change and by child."""
    records: list[Changelog] = field(factory=list)
    """The outer afr's changelog counters, as stored on each replica below these children."""

    @property
    def children(self) -> set[int]:
        return {child for nodes in self.nodes.values() for child in nodes}


async def heal_nested_split_brain(healing: HealContext) -> None:
    """Heal a split-brain below one child, provided that another child has missed nothing."""
    if not healing.afr.afrs_below:
        return
    torn, good = await _find_nested_split_brains(healing)
    if not good:
        return
    for kind in [kind for kind in HEALED_FROM_ABOVE if torn.nodes[kind]]:
        async with healing.holding(kind):
            await healing.inspect()
            torn, good = await _find_nested_split_brains(healing)
            if good and torn.nodes[kind]:
                healing.rules[kind] = f"the replicas below {healing.names(sorted(torn.nodes[kind]))} are in conflict"
                await healing.blame(kind, good, sorted(torn.nodes[kind]))
                for node in [each for nodes in torn.nodes[kind].values() for each in nodes]:
                    await _take_one_copy(node, healing.gfid, kind)
        await healing.inspect()


def _afrs_by_child(afr: BlameMirror) -> list[tuple[int, BlameMirror]]:
    """Return each afr below that can have a split-brain, lowest first, paired with the index of its child."""
    nodes = [(child, node) for child, top in enumerate(afr.children) for node in own_nodes(top)]
    return [(child, node) for child, node in nodes if follows_blame_rules(node)]


async def _find_nested_split_brains(healing: HealContext) -> tuple[NestedSplitBrain, frozenset[int]]:
    """Return the nested split-brains, and the children that no replica blames."""
    afr, torn = healing.afr, NestedSplitBrain()
    if len(healing.copies) < len(afr.children) or conflict([copy.iatt for copy in healing.copies.values()]):
        return torn, frozenset()
    kinds = contents_of(next(iter(healing.copies.values())).iatt)
    records: dict[int, list[Changelog]] = defaultdict(list)
    unsure: set[int] = set()  # a replica below did not reply, or lacks the object
    for child, node in _afrs_by_child(afr):
        found, absent, _ = (await look(node, healing.call, healing.loc, afr.replicas.keys.asked)).partition()
        copies = copies_of(node.replicas.keys, found)
        if len(node.children) not in (len(found), len(absent)):
            unsure.add(child)
        records[child] += [copy.record for copy in copies_of(afr.replicas.keys, found).values()]
        for kind in kinds:
            if copies and _is_split(node, copies, kind):
                torn.nodes[kind].setdefault(child, []).append(node)
    torn.records = [record for child in torn.children for record in records[child]]
    good = _unblamed_children(healing, torn, kinds)
    for nodes in torn.nodes.values():
        for child in unsure & nodes.keys():
            del nodes[child]  # the child may turn out to be the good one
    return torn, good


def _is_split(afr: BlameMirror, copies: Mapping[int, Copy], kind: Kind) -> bool:
    return direction(afr.suspects.as_if_blamed(copies, kind), kind, afr.replicas.quorum.majority).split


def _unblamed_children(healing: HealContext, torn: NestedSplitBrain, kinds: Sequence[Kind]) -> frozenset[int]:
    """Return the children that are blamed neither at this level nor by a replica below a torn child."""
    afr = healing.afr
    good = frozenset(healing.copies) - torn.children
    for kind in kinds:
        good &= direction(afr.suspects.as_if_blamed(healing.copies, kind), kind, afr.replicas.quorum.majority).sources
    return frozenset(child for child in good if not any(record.blames(child, kinds) for record in torn.records))


async def _take_one_copy(node: BlameMirror, gfid: Gfid, kind: Kind) -> None:
    """Resolve an inner afr's split-brain in favor of its first replica, preferring one that is not suspect."""
    healing = HealContext(node, gfid, node.replicas.own_call())
    async with healing.locked(kind):
        copies = healing.copies
        if _is_split(node, copies, kind):
            taken = min(node.suspects.prefer_trusted(copies))
            if kind is Kind.METADATA:
                await keep_keys_from_above(healing, taken)
            rule = "the copies are in conflict, and the mirror above will overwrite them all"
            healing.log(HealStep.MARK_STALE, copies.keys() - {taken}, [taken], rule)
            await healing.blame(kind, [taken], copies.keys() - {taken})
            for witness, copy in sorted(copies.items()):
                observed = {healing.keys.pending[taken]: only(copy.record.pending[taken], kind)}
                await healing.store(clear(observed), [witness])
    await node.heal(gfid)

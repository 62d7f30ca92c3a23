"""The heal of one object: its data, metadata and entries, each under a separate lock."""

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

from volgraph.graph import Gfid, copies_below
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.status.text import prose_list
from volgraph.translators.cluster.afr.mirror.changelog import Kind, clear, only
from volgraph.translators.cluster.afr.mirror.quorum import contents_of, lacking
from volgraph.translators.cluster.afr.mirror.replicas import QUICK_BYTES_MAX
from volgraph.translators.cluster.afr.mirror.scan import TreeSearch

from ..state import BlameMirror
from .context import Damaged, HealContext, HealDeferred
from .data import heal_data, heal_metadata
from .databases import check_file_merge
from .entry import heal_entries, note_damage
from .exposure import WouldExpose
from .pending import is_local
from .replica_count import agree_on_arbiters
from .resync import heal_nested_split_brain
from .run import Result, Run
from .sources import contents_seem_alike, mark_verified, may_hide_an_edit, seem_alike, was_changed_by_others

HEALERS = {Kind.DATA: heal_data, Kind.METADATA: heal_metadata, Kind.ENTRY: heal_entries}


async def heal_object(healing: HealContext, found: Callable[[Gfid], None]) -> Result:
    """Heal one object (see `_heal`). If a replica reports it as damaged, journal that and finally raise Damaged."""
    try:
        try:
            result = await _heal(healing, found)
        except WouldExpose:  # report or resolve the conflict of permissions first
            healing.request_comparison(healing.gfid)
            async with healing.locked(Kind.METADATA, settle=True):
                if Kind.METADATA not in healing.run.request.kinds or not await heal_metadata(healing, found):
                    raise
            await healing.reload()
            result = await _heal(healing, found)
    except Damaged:
        await note_damage(healing)
        raise
    if healing.compares:
        healing.afr.replicas.uncompared.discard(healing.gfid)
        await mark_verified(healing)
    if healing.damaged and healing.found:
        await note_damage(healing)
    if (healing.damaged and healing.found) or healing.damaged_names:
        raise healing.damage()
    return result


async def _heal(healing: HealContext, found: Callable[[Gfid], None]) -> Result:
    """Heal every kind of change of one object.

    `found` is called with each other object that needs healing as a result. Raises HealDeferred or SplitBrain if the
    object stays unhealed. The steps, in order:

    1. Resolve split-brains in inner afrs, if a child at this level has missed nothing.
    2. Heal each kind of change that applies to the object, if it has counters or a comparison finds a difference.
    3. Clear the counters of all other kinds.
    4. If the copies were compared or an edit was propagated, store a new baseline.
    """
    await healing.inspect()
    if not healing.copies:
        return Result.GONE
    await heal_nested_split_brain(healing)
    if was_changed_by_others(healing) or may_hide_an_edit(healing) or _is_due_for_verification(healing):
        healing.request_comparison(healing.gfid)
    if not _may_need_heal(healing):
        return Result.NOTHING
    healing.require_all()
    kinds = contents_of(next(iter(healing.copies.values())).iatt)
    healed = await _heal_kinds(healing, kinds, found)
    for kind in Kind:
        if kind not in kinds and not (kind is Kind.DATA and Kind.ENTRY in kinds):  # missed entries also count as data
            await clear_counters(healing, kind)
    healing.select_kind(None)
    _defer_if_offline_sinks(healing, healed)
    if healed and Kind.DATA in kinds and (healing.compares or healing.propagates_edit):
        await _store_baselines(healing)
    return Result.HEALED if healed else Result.NOTHING


def _may_need_heal(healing: HealContext) -> bool:
    has_counters = any(copy.record.marked for copy in healing.copies.values())
    return has_counters or bool(healing.afr.suspects.rebuilding) or healing.compares or healing.run.request.resolving


async def _heal_kinds(healing: HealContext, kinds: Collection[Kind], found: Callable[[Gfid], None]) -> bool:
    """Heal those of the object's `kinds` of change that were requested. Return whether any needed it."""
    request, edits, is_file = healing.run.request, healing.run.findings.edits, Kind.DATA in kinds
    if request.is_scrub and edits.counting and is_file:
        edits.compared += 1
    has_uncompared_sources = healing.compares and is_file and len(healing.copies) > 2 and healing.marked(Kind.DATA)
    healed = [await _heal_kind(healing, kind, found) for kind in kinds if kind in request.kinds]
    if has_uncompared_sources:
        await _compare_after_heal(healing, found)
    return any(healed)


async def _heal_kind(healing: HealContext, kind: Kind, found: Callable[[Gfid], None]) -> bool:
    """Heal one kind of change under its lock. Return whether there was anything to heal."""
    healing.select_kind(kind)
    compares = healing.compares or (healing.run.request.resolving and kind is Kind.METADATA)
    if not healing.marked(kind) and (not compares or await seem_alike(healing, kind)):
        return False
    async with healing.locked(kind, settle=True):
        if not compares and not healing.marked(kind):
            return False  # the dirty flag was that of a live client, which has released its lock for this heal
        if kind is Kind.DATA:
            await agree_on_arbiters(healing)
            await check_file_merge(healing, found)
        return await HEALERS[kind](healing, found)


def _defer_if_offline_sinks(healing: HealContext, healed: bool) -> None:
    """Raise HealDeferred if an offline replica is blamed. What was `healed` on the others counts as progress."""
    offline = [child for child in healing.nonmembers if child not in healing.damaged]
    if any(any(copy.record.pending[child]) for copy in healing.copies.values() for child in offline):
        healing.progress = healing.progress or healed
        raise HealDeferred(f"{healing.names(offline)} must be online first")


def _is_due_for_verification(healing: HealContext) -> bool:
    """An unverified file is compared by a full run or on request, but not by a heal that a caller's fop waits for."""
    has_time = healing.run.request.is_requested or healing.run.results.heal_progress is not None
    return has_time and not healing.nonmembers and any(any(copy.record.unverified) for copy in healing.found.values())


async def _compare_after_heal(healing: HealContext, found: Callable[[Gfid], None]) -> None:
    """Compare a file after it was healed by its counters alone, since two unblamed copies may still differ."""
    healing.select_kind(Kind.DATA)
    await healing.refresh()
    if not healing.marked(Kind.DATA) and not await seem_alike(healing, Kind.DATA):
        async with healing.locked(Kind.DATA, settle=True):
            await heal_data(healing, found)


async def _store_baselines(healing: HealContext) -> None:
    """Compare the copies of a healed file, and store a baseline if they are equal.

    A large file waits for the next heal that compares it, unless an edit of it was propagated.
    """
    healing.select_kind(Kind.DATA)
    with suppress(HealDeferred), best_effort(log):  # the baseline is optional
        await healing.refresh()
        if healing.propagates_edit or healing.size <= QUICK_BYTES_MAX:
            await contents_seem_alike(healing)


async def clear_counters(healing: HealContext, kind: Kind) -> None:
    """Clear all counters of a kind of change that needs no heal.

    They remain, for example, if a client tried to create an entry in a regular file, and died or lost a child before it
    got the error.
    """
    keys = healing.afr.replicas.keys
    if not any(counters[kind] for copy in healing.copies.values() for counters in copy.record.marks(keys).values()):
        return
    async with healing.holding(kind):
        await healing.inspect()
        for witness, copy in sorted(healing.copies.items()):
            observed = {key: only(counters, kind) for key, counters in copy.record.marks(keys).items()}
            await healing.store(clear(observed), [witness])


# --- files moved out of their bricks ----------------------------------------------------------------------------------
# Cleanup after files that were moved, out of band, out of the only bricks that had them.
#
# Their counters say that other replicas lack them, but no directory entry refers to them, so their heal would stay
# pending forever.

log = get_logger("afr")


async def forget_moved_out_files(afr: BlameMirror, run: Run, gfids: Iterable[Gfid]) -> list[Gfid]:
    """Clear the counters of those `gfids` that have left their bricks, and return them.

    If one is moved back later, it is treated like any file that only one replica has.
    """
    if not is_local(afr) or len(copies_below(afr)) != len(afr.replicas.up):
        return []
    searches = [TreeSearch(child, afr.replicas.own_call()) for child in afr.children]
    left, missed = list[Gfid](), list[Collection[int]]()
    for gfid in sorted(gfids):
        healing = HealContext(afr, gfid, afr.replicas.own_call(), run, some_copies=True)
        with suppress(HealDeferred), best_effort(log):
            await healing.inspect()
            copies = healing.copies
            if not 0 < len(copies) < len(searches) or any(copy.iatt.is_dir for copy in copies.values()):
                continue
            if not lacking(copies).isdisjoint(copies):
                continue  # the walk may miss a file being moved, and a stale copy would then count as good
            if not any([await searches[child].find(gfid) for child in copies]):
                for kind in Kind:
                    await clear_counters(healing, kind)
                left.append(gfid)
                if lacking(copies):
                    missed.append(copies.keys())
    if missed:
        where = prose_list(map(afr.replicas.name_of, sorted(set[int]().union(*missed))))
        what = f"files that were moved out of {where} before they were replicated: {len(missed)}"
        log.warning("%s: %s\nhint: to keep them, copy them into the volume", afr.name, what)
    return left

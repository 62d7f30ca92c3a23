"""Enforcement of the per-file replica count that `option replicate` sets.

The replicas beyond that count are the file's arbiters: they are meant to hold none of its data.

A file gains copies as soon as it is renamed to a name that requires them. All files are checked by a heal that the
operator requests, if the option or the children have changed since the last one, or if it is a scrub:

1. Everything that is pending is healed.
2. Arbiters that should hold data are blamed for it, and healed.
3. Surplus copies are emptied last, while every child is online and no copy is stale. Their contents are first compared
   with those of the copies that stay.

If step 1 fails, the heal drops the unfinished copies that the option does not require, and retries once.
"""

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress

from attrs import define

from volgraph.graph import ROOT_GFID, Fd, Gfid, Loc, Translator
from volgraph.graph.healing import HealItem, HealReport, NamedPath
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.status.text import prose_list
from volgraph.translators.cluster.afr.mirror.changelog import Changelog, Kind, Update
from volgraph.translators.cluster.afr.mirror.heal.decisions import HealStep
from volgraph.translators.cluster.afr.mirror.heal.history import configured_rules, has_configured_copies
from volgraph.translators.cluster.afr.mirror.heal.service import OnHealed
from volgraph.translators.cluster.afr.mirror.listing import HIDDEN
from volgraph.translators.cluster.afr.mirror.query import DEFINITE, copies_of, query
from volgraph.translators.cluster.afr.mirror.quorum import file_arbiters, unblamed
from volgraph.translators.cluster.afr.mirror.report import replica_errors
from volgraph.translators.cluster.afr.mirror.scan import walk

from ..state import BlameMirror
from .context import HealContext, HealDeferred
from .run import reason_for
from .sources import contents_seem_alike

log = get_logger("afr")

# --- agreeing on the arbiters -----------------------------------------------------------------------------------------
# Every copy must record the same set of arbiters. Copies may disagree if a replica was offline when the set changed, or
# if a process died while changing it.


async def agree_on_arbiters(healing: HealContext) -> None:
    """Make all copies agree on the arbiters. Call this under the file's lock, before its data is healed.

    The sources decide; if there are none, the arbiters that have missed nothing do. If those disagree about a replica,
    a change was interrupted, and that replica is to hold the data.
    """
    if not any(copy.record.file_arbiters for copy in healing.found.values()):
        return
    deciding = healing.direction(Kind.DATA).sources or healing.file_arbiters & unblamed(healing.found, (Kind.DATA,))
    recorded = [healing.found[child].record.file_arbiters for child in deciding]
    if recorded:
        await record_arbiters(healing, frozenset.intersection(*recorded))


async def record_arbiters(healing: HealContext, arbiters_wanted: frozenset[int]) -> None:
    """Record on all copies that exactly the replicas in `arbiters_wanted` are arbiters.

    A former arbiter is blamed for the data, so that the heal copies it. Anything written there out of band in the
    meantime is saved as a conflict copy. An offline replica learns of the change when it is healed.
    """
    keys, changed, offline = healing.keys, False, sorted({*healing.nonmembers, *healing.afr.replicas.left_out})
    for witness, copy in sorted(healing.found.items()):
        if (recorded := copy.record.file_arbiters) != arbiters_wanted:
            unaware = [child for child in offline if not any(copy.record.pending[child])]
            arbiters = keys.promote_arbiters(recorded - arbiters_wanted, blamed=True) | Update(
                keys.arbiter_markers(arbiters_wanted - recorded)
            )
            await healing.store(keys.blame(unaware, [Kind.DATA]) | arbiters, [witness])
            changed = True
    if changed:
        await healing.refresh()
        healing.afr.replicas.invalidate(healing.gfid)


async def arbiter_xattrs(healing: HealContext, gfid: Gfid, holders: Collection[int]) -> Mapping[str, bytes]:
    """Return the xattrs that give a new copy of a file the arbiters on which all `holders` agree.

    Without them, a client would write data to every replica until the file is healed, and it would stay there.
    `healing` is that of the parent directory.
    """
    keys = healing.afr.replicas.keys
    if healing.afr.wanted_copies.everywhere:
        return {}
    outcomes = await query(healing.afr, healing.call.with_xdata(keys.asked), Loc(gfid), holders)
    recorded = [copy.record.file_arbiters for copy in copies_of(keys, outcomes.definite(DEFINITE)).values()]
    return keys.arbiter_markers(frozenset.intersection(*recorded) - keys.arbiters) if recorded else {}


async def only_arbiters_have(healing: HealContext, gfid: Gfid) -> bool:
    """Return whether only arbiters have this file, which means that its creation or removal failed midway.

    Return False if the data may be on a disk that is offline or was replaced. `healing` is that of the parent
    directory.
    """
    replicas = healing.afr.replicas
    if healing.nonmembers or replicas.left_out or replicas.resyncing or healing.afr.suspects.children:
        return False
    asking = healing.call.with_xdata(dict(replicas.keys.asked))
    having = copies_of(replicas.keys, (await query(healing.afr, asking, Loc(gfid), healing.members)).definite())
    return having.keys() <= file_arbiters(having)


# --- adding and removing copies ---------------------------------------------------------------------------------------

CHANGING = ("changing",)


@define
class FileReplicas:
    """The actual arbiters of a file, and the number of replicas that should hold its data."""

    file_arbiters: frozenset[int]
    wanted: int
    names_left: int
    """The number of its hard links that have not been seen yet."""

    def lacks_copies(self, order: Sequence[int]) -> bool:
        return not self.file_arbiters.isdisjoint(order[: self.wanted])

    def has_surplus(self, order: Sequence[int]) -> bool:
        return not self.names_left and not self.file_arbiters.issuperset(order[self.wanted :])


class ReplicaCounts:
    """Tracks whether all files have the configured replica count."""

    def __init__(self, afr: BlameMirror) -> None:
        self._afr = afr

    async def settled(self) -> None:
        """Record that every file has the configured replica count."""
        await self._store(configured_rules(self._afr))

    async def unsettled(self) -> None:
        """Invalidate that record before the first file changes. It would be wrong if the option were reverted."""
        await self._store(CHANGING)

    async def _store(self, rules: tuple[str, ...]) -> None:
        for root in self._afr.replicas.online_roots():
            await root.store(replica_rules=rules)

    async def wrong(self) -> Mapping[Gfid, FileReplicas]:
        """Return the files with too many or too few copies.

        A file with several names gets the highest count that any of them requires.
        """
        found = dict[Gfid, FileReplicas]()
        async for gfid, file in self._files():
            known = found.setdefault(gfid, file)
            known.wanted, known.names_left = max(known.wanted, file.wanted), known.names_left - 1
            if not known.names_left and self._fits(known):
                del found[gfid]
        return found

    def _fits(self, file: FileReplicas) -> bool:
        return file.file_arbiters == frozenset(self._afr.replicas.order[file.wanted :])

    async def _files(self) -> AsyncIterator[tuple[Gfid, FileReplicas]]:
        """Yield each file on the first online child once per name, with the count that this name requires."""
        replicas = self._afr.replicas
        async for directory in walk([replicas.first_up()], replicas.own_call().with_xdata(replicas.keys.asked)):
            directory.entries = [entry for entry in directory.entries if not entry.name.startswith(HIDDEN)]
            for entry in directory.entries:
                if (iatt := entry.iatt) is not None and iatt.is_file:
                    arbiters = Changelog.read(replicas.keys, entry.xdata).file_arbiters
                    yield iatt.gfid, FileReplicas(arbiters, self._afr.wanted_copies.of(entry.name), iatt.nlink)


async def want_copies(afr: BlameMirror, gfid: Gfid, number: int) -> bool:
    """Turn the arbiters among the first `number` replicas of a file into sinks for its data.

    Return whether there were any. Raises HealDeferred if too few children are online.
    """
    healing = HealContext(afr, gfid, afr.replicas.own_call(), some_copies=True)
    kept = afr.replicas.order[:number]
    await healing.inspect()
    if healing.file_arbiters.isdisjoint(kept):
        return False
    async with healing.holding(Kind.DATA, waits=True):
        await healing.inspect()
        if not afr.replicas.quorum.met(healing.found):
            raise HealDeferred(f"{healing.names(healing.nonmembers)} must be online first")
        await record_arbiters(healing, healing.file_arbiters.difference(kept))
    return True


async def drop_unfinished(afr: BlameMirror, gfid: Gfid, number: int) -> bool:
    """Drop the unfinished copies of a file beyond the first `number` replicas. Return whether there were any.

    Otherwise every heal would try to fill a full disk with data that the pattern does not require.
    """
    healing, kept = HealContext(afr, gfid, afr.replicas.own_call()), afr.replicas.order[:number]
    async with healing.locked(Kind.DATA, waits=True):
        judged = healing.direction(Kind.DATA)
        unwanted = frozenset(child for child in judged.sinks if child not in kept and not healing.has_version(child))
        if not unwanted or healing.nonmembers or not judged.sources.issuperset(kept):
            return False
        healing.log(HealStep.DROP_DATA, unwanted, kept, f"option replicate sets its replica count to {number}")
        await record_arbiters(healing, healing.file_arbiters | unwanted)
        await healing.on_each(unwanted, Translator.ftruncate, healing.call, Fd(gfid, os.O_RDWR), 0)
    return True


async def remove_surplus(afr: BlameMirror, gfid: Gfid, number: int) -> frozenset[int]:
    """Turn the replicas of a file beyond the first `number` into arbiters, and return those that held data.

    Raises HealDeferred if a child is offline, or if a copy that is to stay is not known to be good.
    """
    healing, kept = HealContext(afr, gfid, afr.replicas.own_call()), afr.replicas.order[:number]
    healing.select_kind(Kind.DATA)
    await healing.refresh()
    if afr.suspects.children or not await contents_seem_alike(healing):
        raise HealDeferred("its copies differ, or a replica was shut down uncleanly; run volgraph scrub first")
    async with healing.locked(Kind.DATA, waits=True):
        offline = [*healing.nonmembers, *sorted(afr.replicas.left_out)]
        if offline:
            raise HealDeferred(f"a surplus copy is kept until {healing.names(offline)} is online")
        surplus = frozenset(child for child in healing.copies if child not in kept)
        if healing.marked(Kind.DATA) or len(healing.copies) - len(surplus) < number:
            raise HealDeferred("the remaining copies must be healed first")
        healing.log(HealStep.DROP_DATA, surplus, kept, f"option replicate sets its replica count to {number}")
        await record_arbiters(healing, healing.file_arbiters | surplus)
        emptied = await healing.on_each(surplus, Translator.ftruncate, healing.call, Fd(gfid, os.O_RDWR), 0)
        for outcome in emptied.values():
            if outcome.error is not None:
                raise outcome.error
    return surplus


# --- all files of the volume ------------------------------------------------------------------------------------------


async def drop_unwanted_copies(afr: BlameMirror, failed: Sequence[HealItem], compares: bool) -> bool:
    """Drop the unfinished copies of `failed` files that a lowered replica count no longer requires.

    Called after a heal has failed for those files. Return whether any copy was dropped.
    """
    counts, any_dropped = ReplicaCounts(afr), False
    with best_effort(log):  # the report already shows the error
        if afr.wanted_copies.everywhere or (await has_configured_copies(afr) and not compares):
            return False
        wrong = await counts.wrong()
        for item in failed:
            if (file := wrong.get(item.gfid)) is not None and file.has_surplus(afr.replicas.order):
                with suppress(HealDeferred):
                    any_dropped |= await drop_unfinished(afr, item.gfid, file.wanted)
    return any_dropped


async def apply_replica_counts(
    afr: BlameMirror,
    report: HealReport,
    compares: bool,
    on_healed: OnHealed,
    heal: Callable[[], Awaitable[HealReport]],
) -> None:
    """After a clean heal, give each file its configured replica count and add the results to `report`.

    Unless `compares` is set, this is done only if the configuration has changed. `heal` fills the new copies.
    """
    counts = ReplicaCounts(afr)
    if await has_configured_copies(afr) and (afr.wanted_copies.everywhere or not compares):
        return
    wrong = await counts.wrong()
    missing = [gfid for gfid, file in wrong.items() if file.lacks_copies(afr.replicas.order)]
    if wrong:
        await counts.unsettled()
    for gfid in missing:
        try:
            await want_copies(afr, gfid, wrong[gfid].wanted)
        except HealDeferred as error:
            report.pending.append(HealItem(gfid, reason=str(error)))
    if missing:
        report.add(await heal())
    if report.clean:
        surplus = {gfid: file.wanted for gfid, file in wrong.items() if file.has_surplus(afr.replicas.order)}
        await _remove_all_surplus(afr, report, surplus, on_healed)
    if report.clean:
        await counts.settled()


async def _remove_all_surplus(
    afr: BlameMirror, report: HealReport, surplus: Mapping[Gfid, int], on_healed: OnHealed
) -> None:
    """Remove surplus copies. `surplus` maps each file to the number of copies to keep."""
    offline = [child.name for number, child in enumerate(afr.children) if number not in afr.replicas.up]
    if surplus and offline:
        why = f"surplus copies are kept until {prose_list(offline)} is online"
        report.pending.append(HealItem(ROOT_GFID, reason=why, path=NamedPath(b"/")))
        return
    for gfid, number in surplus.items():
        item = HealItem(gfid)
        try:
            removed = await remove_surplus(afr, gfid, number)
        except (HealDeferred, OSError) as error:
            item.reason, item.errors = reason_for(error), replica_errors(error)
            (report.pending if isinstance(error, HealDeferred) else report.failed).append(item)
            continue
        if removed:  # otherwise the replicas merely disagreed about the arbiters
            item.reason = f"copy removed from {prose_list(map(afr.replicas.name_of, sorted(removed)))}"
            report.healed.append(item)
            on_healed(item)

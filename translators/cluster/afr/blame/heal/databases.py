"""Healing after replicas were used separately: a diverged database is one conflict, and other merges are reported.

The heal of the directory owns the conflict (see `reconcile.databases`). The heals of its files wait for it.
"""

from collections.abc import Callable, Collection, Mapping
from itertools import permutations

from volgraph.graph import Gfid, Iatt, Loc, ObjectsChanged
from volgraph.graph.logs import get_logger, ignoring
from volgraph.translators.cluster.afr.mirror.changelog import CONTENTS, Kind, about, clear
from volgraph.translators.cluster.afr.mirror.heal.decisions import HealStep
from volgraph.translators.cluster.afr.mirror.policy import Undecided
from volgraph.translators.cluster.afr.mirror.query import DEFINITE
from volgraph.translators.cluster.afr.mirror.quorum import lacking
from volgraph.translators.cluster.afr.mirror.scan import MISSED, path_of_directory
from volgraph.translators.common.cluster import DATABASE_LOGS
from volgraph.translators.common.missed_changes import LACKED, NOTHING

from ..journal import merged_journal
from ..reconcile.databases import DIVERGED, DivergedDatabase, diverged_database, files_without_gfid, may_diverge
from .conflict_copies import CANNOT_BE_KEPT, give_own_gfid, has_more_blocks, save_database_as_conflict
from .context import HealBlocked, HealContext
from .renames import was_used_alone

log = get_logger("afr")

# --- files and directories of replicas that were used separately ------------------------------------------------------


async def _was_any_used_alone(healing: HealContext, sinks: Collection[int]) -> bool:
    """Return whether one of the sinks has changes of its own, anywhere in the volume."""
    if not may_diverge(healing.afr) or not any([await was_used_alone(healing, sink) for sink in sorted(sinks)]):
        return False
    for child in sorted(healing.copies):  # cache the answers before this run empties an index
        await was_used_alone(healing, child)
    return True


async def _merged_places(healing: HealContext, sinks: Collection[int]) -> list[tuple[Gfid, bytes]]:
    """Return a file's locations if a complete copy would be overwritten on a replica that has changes of its own."""
    created = healing.run.findings.empty_files.get(healing.gfid, ())
    complete = [sink for sink in sinks if sink not in created and not any(healing.copies[sink].record.incomplete)]
    return await _places(healing, healing.copies) if await _was_any_used_alone(healing, complete) else []


async def _places(healing: HealContext, children: Collection[int]) -> list[tuple[Gfid, bytes]]:
    places = dict[tuple[Gfid, bytes], None]()
    for child in sorted(children):
        with ignoring(log, *DEFINITE):  # it has no name there
            place = await healing.place_on(child)
            places[place.parent, place.name] = None
    return list(places)


async def _directory_in_conflict(healing: HealContext, places: Collection[tuple[Gfid, bytes]]) -> Gfid | None:
    """Return the directory of a diverged database that the file belongs to, or None."""
    has_other_names = any(copy.iatt.nlink > 1 for copy in healing.copies.values())  # also during the heal of a rename
    logs = await _journaled_logs(healing) if places and has_other_names else []
    for parent, name in [*places, *logs]:
        database = await diverged_database(healing.afr, parent, name)
        if database is not None and healing.gfid in database.gfids:
            return parent
    return None


async def needs_own_heal(healing: HealContext, sinks: Collection[int]) -> bool:
    """Return whether a file must leave its batch, for `check_file_merge` to block it or to report a merge."""
    places = await _merged_places(healing, sinks)
    if await _directory_in_conflict(healing, places) is not None:
        return True
    findings, everyone = healing.run.findings, healing.copies.keys()
    for parent, _ in places:
        receivers = findings.receivers.setdefault(parent, set())
        was_merged = receivers >= everyone
        receivers.update(sinks)
        if receivers >= everyone and not was_merged:
            return True
    return False


async def check_file_merge(healing: HealContext, found: Callable[[Gfid], None]) -> None:
    """Before the data heal of a file, raise HealBlocked if it belongs to a diverged database on any replica."""
    places = await _merged_places(healing, lacking(healing.found) & healing.copies.keys())
    await _block_if_diverged(healing, places, found)
    if places and not (direction := healing.direction(Kind.DATA)).split:
        for parent, _ in places:
            await report_merge(healing, parent, direction.sinks)


async def check_edited_file(healing: HealContext, edited: Collection[int], found: Callable[[Gfid], None]) -> None:
    """Before out-of-band edits are saved and overwritten, raise HealBlocked if the file is a diverged database.

    An edited log is saved alone. Its database may already have been healed, so the two are no version to offer.
    """
    if may_diverge(healing.afr):
        places = [place for place in await _places(healing, edited) if not place[1].endswith(DATABASE_LOGS)]
        for parent, name in places:
            if await files_without_gfid(healing.afr, parent, name) and _request_heal(healing, parent, found):
                raise HealBlocked("a log was created beside it out of band; its directory must be healed first")
        await _block_if_diverged(healing, places, found)


async def _block_if_diverged(
    healing: HealContext, places: Collection[tuple[Gfid, bytes]], found: Callable[[Gfid], None]
) -> None:
    if (directory := await _directory_in_conflict(healing, places)) is not None:
        _request_heal(healing, directory, found)
        raise HealBlocked(f"{DIVERGED}; that conflict must be resolved first")


def _request_heal(healing: HealContext, directory: Gfid, found: Callable[[Gfid], None]) -> bool:
    """Have this run compare and heal a directory. Return False if that was requested before."""
    if directory in healing.run.findings.to_compare:
        return False
    healing.request_comparison(directory)
    found(directory)
    healing.progress = True
    return True


async def _journaled_logs(healing: HealContext) -> list[tuple[Gfid, bytes]]:
    """Return the directory and name of each log whose creation or removal a replica has missed."""
    afr, findings = healing.afr, healing.run.findings
    if findings.journaled_logs is None:
        findings.journaled_logs = [
            (gfid, name)
            for gfid in sorted(await afr.healer.marked([MISSED]) or ())
            for name in await merged_journal(afr, healing.call, gfid)
            if name.endswith(DATABASE_LOGS)
        ]
    return findings.journaled_logs


async def report_merge(healing: HealContext, directory: Gfid, sinks: Collection[int]) -> None:
    """Note that the sinks receive changes in a directory. Once every replica has, remark on the merge."""
    if not await _was_any_used_alone(healing, sinks):
        return
    findings = healing.run.findings
    receivers = findings.receivers.setdefault(directory, set())
    receivers.update(sinks)
    if not receivers.issuperset(healing.members) or directory in findings.reported_merges:
        return
    findings.reported_merges.add(directory)
    if directory not in healing.run.results.remarks:  # otherwise a more specific one describes the merge
        text = f"merged changes that were made separately on {healing.names(healing.members)}"
        if directory == healing.gfid:  # the report already has its path
            healing.run.results.remarks[directory] = [text]
        else:
            healing.remark(await path_of_directory(healing.afr, directory) or b"its directory", text)


# --- the conflict, in a directory that the heal has locked ------------------------------------------------------------


async def record_conflict(healing: HealContext, database: DivergedDatabase) -> None:
    """Put the directory and the files in split-brain, so that `status` finds them and open fds fail too."""
    for witness, other in permutations(healing.members, 2):
        await healing.blame(Kind.ENTRY, [witness], [other], {database.name: LACKED})
    healing.afr.replicas.invalidate(healing.gfid)
    for gfid in sorted(database.gfids):
        file = HealContext(healing.afr, gfid, healing.afr.replicas.own_call(), healing.run)
        await file.inspect()
        for witness, other in permutations(sorted(file.copies), 2):
            await file.blame(Kind.DATA, [witness], [other], {CONTENTS: NOTHING})
        healing.afr.replicas.invalidate(gfid)
        healing.afr.files.in_conflict(gfid)


async def choose_version(healing: HealContext, database: DivergedDatabase) -> int:
    """Return the replica whose files the policy keeps. Raises Undecided."""
    if not healing.policy.decides or healing.run.request.name not in (b"", *database.files):
        raise Undecided
    if database.without_gfid:
        raise Undecided("the whole directory must be healed first")
    copies = [(child, copy) for each in database.files.values() for child, copy in each.items()]
    whole = set(healing.members) - {child for child, copy in copies if any(copy.record.incomplete)}
    named = [child for child in whole if healing.name(child) == healing.policy.source]  # it may have removed them
    winner = named[0] if named else _choose_by_rule(healing, database, whole & database.files[database.name].keys())
    for child, copy in copies:
        if child != winner and not healing.policy.discard and await has_more_blocks(healing, child, copy.iatt.gfid):
            raise Undecided(CANNOT_BE_KEPT)
    return winner


def _choose_by_rule(healing: HealContext, database: DivergedDatabase, candidates: Collection[int]) -> int:
    """Apply the policy to each candidate's largest or newest file."""
    if not candidates:
        raise Undecided("no replica has a complete version")

    def rank(iatt: Iatt) -> int:
        return iatt.size if healing.policy.rule == "largest" else iatt.mtime_ns

    versions = {child: max(database.version_on(child).values(), key=rank) for child in sorted(candidates)}
    return min(healing.chosen(versions, [frozenset([child]) for child in versions]))


async def keep_version(healing: HealContext, database: DivergedDatabase, winner: int) -> dict[bytes, dict[int, Iatt]]:
    """Make the other replicas stale for all files of a database. Return the objects now at each name involved.

    The losing versions are saved first, and their logs are removed last. So a heal that is killed leaves either the
    conflict, or an ordinary heal from the winner.
    """
    afr, rule = healing.afr, f"{DIVERGED}; {healing.policy_rule}"
    losers = [child for child in healing.members if child != winner]
    entries = {name: dict[int, Iatt]() for name in database.files}
    for child in () if healing.policy.discard else losers:
        saved = await save_database_as_conflict(healing, child, database.name, database.version_on(child), winner, rule)
        entries |= {name: {child: iatt} for name, iatt in saved.items()}
    for name, copies in database.files.items():
        if winner in copies:
            entries[name] = await _make_source(
                healing, name, {child: copy.iatt for child, copy in copies.items()}, winner
            )
    for name, copies in database.files.items():
        place = Loc(parent=healing.gfid, name=name)
        for child in sorted(copies.keys() - entries[name].keys()):
            afr.heal_log.record(HealStep.REMOVE, place, [child], [winner], rule)
            await healing.child(child).unlink(healing.call, place)
    for gfid in sorted(database.gfids):
        afr.files.decided(gfid, frozenset([winner]))
        afr.replicas.invalidate(gfid)
    afr.rise(ObjectsChanged(afr, tuple((healing.gfid, name) for name in entries)))
    return entries


async def _make_source(healing: HealContext, name: bytes, objects: Mapping[int, Iatt], winner: int) -> dict[int, Iatt]:
    """Leave only the winner's file at a name unblamed. Return the copies of that file which are at the name."""
    iatt, losers = objects[winner], [child for child in healing.members if child != winner]
    same = {child: each for child, each in objects.items() if each.gfid == iatt.gfid}
    if await healing.any_has(set(losers) - same.keys(), iatt.gfid):  # a loser has renamed it, and keeps that file
        iatt = await give_own_gfid(healing, winner, name, iatt, healing.afr.seams.new_gfid())
        same = {winner: iatt}
    file = HealContext(healing.afr, iatt.gfid, healing.call, healing.run)
    await file.inspect()
    await file.blame(Kind.DATA, [winner], losers, {CONTENTS: NOTHING})
    await file.journal_heal_targets(iatt.gfid, [winner], losers)
    for child in sorted(file.copies.keys() - {winner}):
        blame = about(file.copies[child].record.pending[winner], Kind.DATA)
        await file.store(clear({file.keys.pending[winner]: blame}), [child])
    return same

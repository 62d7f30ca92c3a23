"""Special cases of healing renames and removals.

- A file that was renamed out of band on an offline replica is not overwritten, but becomes a separate file.
- Directories that wait for each other in a rename cycle are placed by one leader replica.
- Counters for missed moves, and the journals of removed directories, are cleared only when no replica needs them.
- An object that was renamed and then replaced at its old name loses nothing to changes meant for that name.
"""

import errno
from collections.abc import Awaitable, Callable, Collection, Iterable
from itertools import batched

import attrs

from volgraph.graph import (
    NULL_GFID,
    ROOT_GFID,
    ROOT_LOC,
    Call,
    Gfid,
    Iatt,
    Loc,
    Translator,
    children_first,
)
from volgraph.graph.errors import ABSENT
from volgraph.graph.logs import best_effort, get_logger, ignoring, log_ignored
from volgraph.translators.cluster.afr.mirror.changelog import Changelog, Journal, Kind, Update, clear
from volgraph.translators.cluster.afr.mirror.journal import read_journal
from volgraph.translators.cluster.afr.mirror.listing import PARKED_PREFIX
from volgraph.translators.cluster.afr.mirror.lock_types import InodeLock
from volgraph.translators.cluster.afr.mirror.locks.held import held
from volgraph.translators.cluster.afr.mirror.query import DEFINITE, copies_of, query
from volgraph.translators.cluster.afr.mirror.scan import MISSED, index_of, is_at, path_on, walk
from volgraph.translators.common.missed_changes import LACKED, NOTHING

from ..inspection import look, lookup_move_counters, moved_copies
from ..journal import LONG, blame_contents, forget, merged_journal, missed_nothing_at, pre_images_at
from ..state import BlameMirror
from .context import HealBlocked, HealContext
from .run import Result, Run

log = get_logger("afr")

# --- out-of-band renames ----------------------------------------------------------------------------------------------
# A file that was renamed out of band on an offline replica, and since written through the volume, is two files now:
# `mv x x.old` is a common way to make a backup. But both have the same gfid, and no counter shows the rename. So before
# overwriting an old version on a local disk, the heal checks that it still has the name that the file has on a source.
# If not, the directory is healed first, which gives one of the two a new gfid.


async def find_missing_name(healing: HealContext, source: int, sinks: Collection[int]) -> Loc | None:
    """Return the file's location on the source if a sink has its old contents under another name, or else None.

    The result is also None if the name is not found quickly (see `GfidLocator.find_bounded`).
    """
    old = [healing.child(sink) for sink in sorted(sinks) if healing.copies[sink].iatt.size]
    local = list(filter(_is_local, old))
    if not local or healing.copies[source].iatt.nlink > 1:
        return None
    with ignoring(log, *DEFINITE):
        place = await healing.run.renames.locator.find_bounded(healing.child(source), healing.call, healing.gfid)
        for child in local:
            if place is not None and not await is_at(child, healing.call, place, healing.gfid):
                return place
    return None


async def require_same_name(
    healing: HealContext, source: int, sinks: Collection[int], found: Callable[[Gfid], None]
) -> None:
    """Raise HealBlocked if a sink has the file under another name, until its directories have been compared.

    A partial copy is not a version worth keeping. It is completed first, and the directory is healed afterwards.
    """
    if (place := await find_missing_name(healing, source, sinks)) is None:
        return
    results, renamed = healing.run.results, healing.run.renames.renamed
    directories = await _diverging_ancestors(healing, source, sinks, place.parent)
    is_first_attempt = healing.gfid not in renamed
    if is_first_attempt:
        renamed.add(healing.gfid)
        for directory in directories:
            healing.request_comparison(directory)
            found(directory)
    has_failed = any(each in results.stuck and results.result_of(each) is not Result.SPLIT for each in directories)
    if (is_first_attempt or has_failed) and any(map(healing.has_version, sinks)):
        healing.progress |= is_first_attempt
        raise HealBlocked("a replica has it under another name; its directory must be healed first")


async def _diverging_ancestors(
    healing: HealContext, source: int, sinks: Collection[int], directory: Gfid
) -> list[Gfid]:
    """Return the directories down to `directory`, from the deepest that all sinks have at the same location.

    The others may have been moved away out of band, and no counter leads to them.
    """
    ancestors, call = [directory], healing.call
    while ancestors[0] != ROOT_GFID:
        place = await healing.run.renames.locator.find_bounded(healing.child(source), call, ancestors[0])
        if place is None or all(
            [await is_at(healing.child(sink), call, place, ancestors[0]) for sink in sorted(sinks)]
        ):
            break
        ancestors.insert(0, place.parent)
    return ancestors


async def was_renamed_out_of_band(healing: HealContext, child: int, gfid: Gfid) -> bool:
    """Return whether a file that the volume moved while the child was offline was also renamed there out of band.

    Its name there is then in no journal, so nothing would remove it, and both names would stay one file forever. Return
    False in case of doubt.
    """
    afr, node, call = healing.afr, healing.child(child), healing.call
    if healing.nonmembers or afr.suspects.children or afr.afrs_below:
        return False
    if not _is_local(node) and not await was_used_alone(healing, child):
        return False
    place = await healing.run.renames.locator.find_bounded(node, call, gfid)
    if place is None or place.name.startswith(PARKED_PREFIX) or not await is_at(node, call, place, gfid):
        return False
    others = [other for other in healing.members if other != child]
    if any([await is_at(healing.child(other), call, place, gfid) for other in others]):
        return False
    copies = copies_of(afr.replicas.keys, (await look(afr, call, Loc(place.parent))).definite(DEFINITE))
    if len(copies) < len(healing.members) or any(any(copy.record.dirty) for copy in copies.values()):
        return False
    if any(copy.record.pending[child][Kind.ENTRY] for copy in copies.values()):
        return bool(await missed_nothing_at(afr, call, place.parent, place.name, [child]))
    return (await pre_images_at(afr, call, place.parent, place.name)).get(child, LACKED) == LACKED


async def was_used_alone(healing: HealContext, child: int) -> bool:
    """Return whether this replica has changes that another lacks. That is rare, and justifies a tree search."""
    afr, known = healing.afr, healing.run.renames.used_alone
    if afr.replicas.quorum.rules_out_divergence or not afr.has_only_our_bricks:
        return False
    if child not in known:
        known[child] = bool(await index_of(healing.child(child), healing.call, [MISSED]))
    return known[child]


def _is_local(child: Translator) -> bool:
    return not any(node.remote for node in children_first(child))


# --- rename cycles ----------------------------------------------------------------------------------------------------
# Tie-break for rename cycles, in which directories wait for each other to be healed.
#
# The change journal records what the volume changed at each name. If two replicas were used separately, their journals
# may contradict each other: both moved the same object away, or each moved one of two directories into the other. The
# object is then misplaced on every replica, and no pass can make progress.
#
# One replica, the leader, then decides where these objects belong. All directories use the same ranking of leaders, so
# that none ends up inside itself. Nothing is removed, and whatever is in the way is saved as a conflict copy.


async def forget_relocated(afr: BlameMirror, run: Run) -> None:
    """Forget the misplaced objects that have since been moved, for example by another heal."""
    for (child, gfid), place in list(run.renames.misplaced.items()):
        with best_effort(log):  # the location is checked again before it is used
            if not await is_at(afr.children[child], afr.replicas.own_call(), place, gfid):
                del run.renames.misplaced[child, gfid]


async def all_ancestors(afr: BlameMirror, run: Run, objects: Iterable[tuple[int, Gfid]]) -> set[Gfid]:
    """Return all ancestor directories of the given (child, gfid) pairs."""
    return {ancestor for child, gfid in objects for ancestor in await ancestors_on(afr, run, child, gfid)}


async def ancestors_on(afr: BlameMirror, run: Run, child: int, gfid: Gfid) -> list[Gfid]:
    """Return the ancestors of an object on one child, starting with its parent."""
    call, ancestors = afr.replicas.own_call(), list[Gfid]()
    with best_effort(log):  # the child lacks it, or the next heal retries
        while gfid != ROOT_GFID:
            gfid = (await run.renames.locator.find(afr.children[child], call, gfid)).parent
            ancestors.append(gfid)
    return ancestors


async def is_below(afr: BlameMirror, run: Run, gfid: Gfid, names: Collection[tuple[Gfid, bytes]]) -> bool:
    """Return whether any replica has the object at or below one of these (directory, name) pairs, or may have."""
    for child in sorted(afr.replicas.up):
        here = gfid
        try:
            while here != ROOT_GFID:
                place = await run.renames.locator.find(afr.children[child], afr.replicas.own_call(), here)
                if (place.parent, place.name) in names:
                    return True
                here = place.parent
        except OSError as error:
            if error.errno not in ABSENT:
                log_ignored(log, error)
                return True
    return False


async def choose_leaders(afr: BlameMirror, run: Run, gfids: Collection[Gfid]) -> bool:
    """Choose the replica that decides the location of each object.

    Return False if there was none left to choose, which means that the earlier choices did not help.
    """
    copies = {gfid: await _copies_of(afr, gfid) for gfid in sorted(gfids) if gfid not in run.renames.leaders}
    copies = {gfid: having for gfid, having in copies.items() if having}
    directories = {gfid: having for gfid, having in copies.items() if next(iter(having.values())).is_dir}
    if directories and not run.renames.ranks:
        run.renames.ranks = _ranked(afr, run, directories)
    for gfid, having in copies.items():
        ranks = run.renames.ranks if gfid in directories else _ranked(afr, run, {gfid: having})
        if gfid not in directories:  # a file that was moved out of a brick is still found by its gfid
            having = {child: having[child] for child in having if await _has_name(afr, run, child, gfid)} or having
        leader = run.renames.leaders[gfid] = next(child for child in ranks if child in having)
        run.renames.misplaced.pop((leader, gfid), None)
    return bool(copies)


async def _has_name(afr: BlameMirror, run: Run, child: int, gfid: Gfid) -> bool:
    if (child, gfid) in run.renames.misplaced:
        return True
    with ignoring(log, *DEFINITE):
        await run.renames.locator.find(afr.children[child], afr.replicas.own_call(), gfid)
        return True
    return False


async def _copies_of(afr: BlameMirror, gfid: Gfid) -> dict[int, Iatt]:
    found = (await look(afr, afr.replicas.own_call(), Loc(gfid))).definite(DEFINITE)
    return {child: reply.iatt for child, reply in found.items()}


def _ranked(afr: BlameMirror, run: Run, objects: dict[Gfid, dict[int, Iatt]]) -> list[int]:
    """Rank all children: first the one that the policy names, then complete ones, then by latest ctime of `objects`.

    Parked objects do not count, because the heal's own rename was their latest change.
    """

    def merit(child: int) -> tuple[bool, bool, int]:
        shown = [
            gfid
            for gfid in objects
            if not run.renames.misplaced.get((child, gfid), Loc()).name.startswith(PARKED_PREFIX)
        ]
        latest = max((objects[gfid][child].ctime_ns for gfid in shown if child in objects[gfid]), default=-1)
        is_complete = child not in afr.replicas.resyncing and child not in afr.suspects.children
        return run.request.policy.source == afr.children[child].name, is_complete, latest

    return sorted(range(len(afr.children)), key=merit, reverse=True)


# --- counters for missed moves ----------------------------------------------------------------------------------------
# The counters that blame a replica for a missed move between directories are on the moved object, and nothing records
# which directories were involved. So they stay until every other object with counters is healed, which includes both
# directories.


def has_move_counters(healing: HealContext) -> bool:
    """Return whether any copy blames a replica for a missed move of this object."""
    return any(Changelog.of_moves(healing.afr.replicas.keys, xattrs).marked for xattrs in healing.xattrs.values())


async def clear_move_counters(
    afr: BlameMirror, call: Call, gfids: Collection[Gfid], heal_the_rest: Callable[[], Awaitable[bool]]
) -> None:
    """Clear the move counters of these objects, provided that `heal_the_rest` leaves nothing unhealed.

    It is called after the counters have been read, so that newer blame stays. Only one healer does this at a time,
    since two would subtract the same values twice.
    """
    everywhere, domain = range(len(afr.children)), f"{afr.stored_name}:moves"
    try:
        async with held(afr, everywhere, call, InodeLock.for_metadata(ROOT_LOC), domain, wait=False):
            marks = {gfid: await _move_counters_of(afr, call, gfid) for gfid in sorted(gfids)}
            if await heal_the_rest():
                for gfid, records in marks.items():
                    for child, record in records.items():
                        await _subtract(afr, call, gfid, child, record)
    except OSError as error:
        if error.errno != errno.EAGAIN:
            raise


async def _move_counters_of(afr: BlameMirror, call: Call, gfid: Gfid) -> dict[int, Changelog]:
    """Return the move counters of an object on each child that has any."""
    found = (await lookup_move_counters(afr, call, gfid)).definite()
    return {child: copy.record for child, copy in moved_copies(afr.replicas.keys, found).items() if copy.record.marked}


async def _subtract(afr: BlameMirror, call: Call, gfid: Gfid, child: int, record: Changelog) -> None:
    update = clear(dict(zip(afr.replicas.keys.moved, record.pending, strict=True)))
    try:
        await update.store(afr.children[child], call, Loc(gfid))
    except OSError as error:
        if error.errno not in ABSENT:  # otherwise the object is gone, along with its counters
            raise


# --- journals of removed directories ----------------------------------------------------------------------------------
# Cleanup of the change journals of directories that the volume has removed and no replica has any more.
#
# A directory's journal outlives it, so that a returning replica loses exactly the entries whose removal it missed, and
# then the directory. A replacement disk never had the directory. If the journal stayed in that case, and an older disk
# later brought the directory back, the files in it would be removed again while those next to it would not.


async def forget_removed_directories(healing: HealContext, names: Journal, copies: Collection[int]) -> None:
    """Delete the journals of the removed directories that `names` refers to.

    `names` is the journal of what these `copies` missed in a directory whose entries are now healed.
    """
    todo = _directories(names, copies)
    while todo:
        gfid, child = todo.pop()
        if await _is_anywhere(healing, gfid):
            continue
        missed = await merged_journal(healing.afr, healing.call, gfid)
        todo += _directories(missed, [child])
        if any(child in parts for parts in missed.values()):
            await forget(healing.afr, healing.call, gfid, [child], copies)


async def has_removed(healing: HealContext, child: int, gfid: Gfid) -> bool:
    """Return whether the volume emptied and removed a directory on this replica while another was offline."""
    return not await healing.has(child, gfid) and bool(await read_journal(healing.child(child), healing.call, gfid))


async def forget_tree(healing: HealContext, gfid: Gfid, holders: Collection[int]) -> None:
    """Delete the journal entries about the `holders` for a directory and its former subdirectories.

    The deepest come first, so that the next heal still finds the rest if this one is killed.
    """
    others = set(healing.members).difference(holders)
    found = {gfid: None}
    todo = [gfid]
    while todo:
        missed = await merged_journal(healing.afr, healing.call, todo.pop())
        below = [each for each, _ in _directories(missed, holders) if each not in found]
        below = [each for each in dict.fromkeys(below) if not await healing.any_has(others, each)]
        found |= dict.fromkeys(below)
        todo += below
    for each in reversed(found):
        await forget(healing.afr, healing.call, each, sorted(holders), healing.members)


def _directories(names: Journal, copies: Collection[int]) -> list[tuple[Gfid, int]]:
    """Return the directories among the pre-images, each with the replica that missed the change."""
    return [
        (pre_image.gfid, child)
        for name, parts in names.items()
        for child, pre_image in parts.items()
        if name and pre_image.is_directory and child in copies
    ]


async def _is_anywhere(healing: HealContext, gfid: Gfid) -> bool:
    found, _, unknown = (await query(healing.afr, healing.call, Loc(gfid), healing.members)).partition()
    return bool(found or unknown)


# --- archives: renamed and replaced objects ---------------------------------------------------------------------------
# Protection of archives: objects that were renamed on one replica and replaced at their old name.
#
# Meanwhile another replica was used alone and still had the object at the old name. Changes made there were meant for
# that name, but a heal applies them to the renamed object. They must not destroy anything in it: what they overwrite or
# replace is saved as a conflict copy, and what they remove is kept.


async def protect_archive(healing: HealContext, child: int, old: Iatt, others: Collection[int]) -> None:
    """Protect the tree `old`, which `child` has at a name where the `others` have a different object.

    The others may have renamed `old` rather than removed it.
    """
    if not await was_used_alone(healing, child):
        return
    if old.is_file:
        await _protect_data(healing, child, old.gfid, others)
    elif old.is_dir:
        async for directory in walk([healing.child(child)], healing.call, old.gfid):
            for other in sorted(others):
                await _protect_entries(healing, child, directory.gfid, other, old.gfid)
            for iatt in directory.objects:
                if iatt.is_file:
                    await _protect_data(healing, child, iatt.gfid, others)


async def protect_if_archived(healing: HealContext) -> bool:
    """Protect an archived directory that is healed before the directory it was moved out of.

    Return whether its change journal was modified.
    """
    changed = False
    for child, copy in sorted(healing.copies.items()):
        for other in healing.members:
            is_blamed = copy.record.pending[other][Kind.ENTRY]
            if is_blamed and await was_used_alone(healing, other):
                path = await _path_on(healing, child, healing.gfid)
                if top := await _archived(healing, other, child, path):
                    changed = await _protect_entries(healing, child, healing.gfid, other, top) or changed
    return changed


async def protect_archived_file(healing: HealContext, source: int, sinks: Collection[int]) -> None:
    """Protect an archived file that is healed before the directory that the archive was moved out of."""
    if archived := await sinks_with_archive(healing, source, sinks):
        await _protect_data(healing, source, healing.gfid, archived)
        await healing.reload()


async def sinks_with_archive(healing: HealContext, source: int, sinks: Collection[int]) -> list[int]:
    """Return the sinks that have moved this file or an ancestor, and put something else at the old name."""
    alone = [sink for sink in sorted(sinks) if healing.has_version(sink) and await was_used_alone(healing, sink)]
    locator = healing.run.renames.locator
    with ignoring(log, *DEFINITE):
        if alone and (place := await locator.find_bounded(healing.child(source), healing.call, healing.gfid)):
            path = await _path_on(healing, source, place.parent) + b"/" + place.name
            return [sink for sink in alone if await _archived(healing, sink, source, path)]
    return []


async def _archived(healing: HealContext, other: int, child: int, path: bytes) -> Gfid | None:
    """Return the object along a path on `child` that was replaced on `other`, or None."""
    call, parent = healing.call, ROOT_GFID
    with ignoring(log, *DEFINITE):
        for name in filter(None, path.split(b"/")):
            place = Loc(parent=parent, name=name)
            own, others = [(await healing.child(each).lookup(call, place)).iatt.gfid for each in (child, other)]
            if own != others:
                pre_image = (await pre_images_at(healing.afr, call, parent, name)).get(child, LACKED)
                return own if pre_image.gfid == own else None
            parent = own
    return None


async def _protect_data(healing: HealContext, child: int, gfid: Gfid, others: Collection[int]) -> None:
    afr = healing.afr
    copies = copies_of(afr.replicas.keys, (await look(afr, healing.call, Loc(gfid))).definite(DEFINITE))
    if child not in copies:
        return
    for other in sorted(copies.keys() & others):
        if copies[child].record.pending[other][Kind.DATA] and not any(copies[other].record.incomplete):
            await blame_contents(afr, healing.call, gfid, other, [child], [Kind.DATA])


async def _protect_entries(healing: HealContext, child: int, directory: Gfid, other: int, archive: Gfid) -> bool:
    """Drop the removals of files from the change journal of `directory` on `child`, if `other` has it inside `archive`.

    This includes removals further down. The files on `other` then count as created out of band. Removed directories
    stay journaled, or they would be merged with their replacements. Return whether the journal was modified.
    """
    afr, call, tag = healing.afr, healing.call, healing.keys.tag(other)
    entries = [each for each in await read_journal(healing.child(child), call, directory) if each.copy == tag]
    if not any(each.name for each in entries) or afr.below_a_unify:
        return False
    if not (path := await _path_inside(healing, other, directory, archive)):
        return False
    moved = f"{healing.name(other)} moved it to {path.decode(errors='replace')}"
    remark = f"{moved}, so the changes made on {healing.name(child)} were applied there"
    healing.remark(await _path_on(healing, child, directory), remark)  # new entries are merged into the archive
    pre_images = [each.pre_image for each in entries if each.name and each.pre_image.gfid != NULL_GFID]
    gone = [each for each in pre_images if not await healing.has(child, each.gfid)]
    for each in gone:
        await forget_tree(healing, each.gfid, [other])
    files = {each.gfid for each in gone if not each.is_directory}
    if files:
        entries = [attrs.evolve(each, pre_image=NOTHING) if each.pre_image.gfid in files else each for each in entries]
        await forget(afr, call, directory, [other], [child])
        for batch in batched(entries, LONG):
            update = healing.keys.blame([other], ()) | Update(entries=batch)
            await healing.store(update, [child], directory)
    return bool(gone)


async def _path_inside(healing: HealContext, child: int, directory: Gfid, ancestor: Gfid) -> bytes:
    """Return the path of a directory on one replica if it is at or below `ancestor` there, and `b""` otherwise."""
    top, path = [await _path_on(healing, child, each) for each in (ancestor, directory)]
    return path if top and (path + b"/").startswith(top + b"/") else b""


async def _path_on(healing: HealContext, child: int, directory: Gfid) -> bytes:
    return await path_on(healing.child(child), healing.call, directory)

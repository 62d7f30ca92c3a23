"""The heal backlog that `status` reports: pending objects, split-brains and damaged paths.

Objects are counted, not listed, so `status` is fast even with a million pending.
"""

import posixpath
from collections import Counter
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from itertools import islice

from volgraph.graph import ROOT_LOC, Call, Gfid, Loc, children_first, host
from volgraph.graph.errors import ABSENT, DAMAGED
from volgraph.graph.healing import Backlog
from volgraph.graph.logs import get_logger, ignoring, log_ignored
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.mirror.heal.decisions import skip_any_error
from volgraph.translators.cluster.afr.mirror.heal.service import BLOCK_BYTES, WaitingCache
from volgraph.translators.cluster.afr.mirror.listing import entries_of
from volgraph.translators.cluster.afr.mirror.query import LOOKED_AT_MAX, UNAVAILABLE, copies_of, copies_with_counters
from volgraph.translators.cluster.afr.mirror.quorum import Copy, conflict, contents_of, file_arbiters, lacking
from volgraph.translators.cluster.afr.mirror.scan import path_of_directory, walk
from volgraph.translators.common.missed_changes import LACKED
from volgraph.translators.storage.changelog import COUNT_KEY, COUNT_VALUE

from ..inspection import look
from ..journal import DIRECTORIES_MAX, NAMES_MAX, first_journal_page, merged_journal, names_to_remove
from ..read.lookup import has_abandoned_change
from ..rules import direction
from ..state import BlameMirror

log = get_logger("afr")

# --- replicas that are stale only in damaged objects ------------------------------------------------------------------
# Detection of replicas that are stale only in objects which their file system reports as damaged.
#
# The other replicas blame such a replica until its disk is repaired, and a blamed replica may not serve alone because
# it may hold old versions. But a damaged object cannot be read at all, so one damaged file must not keep the whole
# replica from serving.

DAMAGE_CHECKS_MAX = 100
"""If a replica has missed more objects than this, they are not checked individually."""


async def lacks_only_damaged(afr: BlameMirror, child: int) -> bool:
    """Return whether everything that a replica is blamed for is damaged on it.

    No reader can then mistake those objects for current versions, and the rest of the replica is up to date.
    """
    call, absent, damaged, out_of_reach = afr.replicas.own_call(), set[Gfid](), set[Gfid](), set[Gfid]()
    roots = await look(afr, call, ROOT_LOC, {COUNT_KEY: COUNT_VALUE})
    if any((root.reply.xdata or {}).get(COUNT_KEY, DAMAGE_CHECKS_MAX) > DAMAGE_CHECKS_MAX for root in roots.values()):
        return False
    marked = await afr.healer.marked()
    if marked is None:
        return False
    for gfid in sorted(marked):
        outcomes = await look(afr, call, Loc(gfid))
        replies, _, unknown = outcomes.partition()
        if unknown.keys() - {child}:
            return False
        copies = copies_of(afr.replicas.keys, replies).values()
        if child not in outcomes or not any(any(copy.record.pending[child]) for copy in copies):
            continue
        if outcomes[child].errno in ABSENT:
            absent.add(gfid)
        elif outcomes[child].errno in DAMAGED:
            damaged.add(gfid)
        else:
            if any(copy.record.pending[child][Kind.METADATA] or not copy.iatt.is_dir for copy in copies):
                return False
            if not await _can_list(afr, gfid, child):
                damaged.add(gfid)
                continue
            found = await _damaged_in(afr, gfid, child)
            if not found:
                return False
            out_of_reach |= found
    return absent <= out_of_reach | await _below_damaged(afr, call, child, damaged, absent)


async def _below_damaged(afr: BlameMirror, call: Call, child: int, damaged: set[Gfid], absent: set[Gfid]) -> set[Gfid]:
    """Return what other replicas have in the child's `damaged` directories, and in `absent` ones below those."""
    others, found = [other for other in afr.replicas.children_up() if afr.replicas.index[other] != child], set[Gfid]()
    for gfid in sorted(damaged):
        async for directory in walk(others, call, gfid, skips=skip_any_error):
            found |= {iatt.gfid for iatt in directory.objects}
            directory.entries = [each for each in directory.entries if each.iatt and each.iatt.gfid in absent]
    return found


async def _can_list(afr: BlameMirror, directory: Gfid, child: int) -> bool:
    try:
        await entries_of(afr.children[child], afr.replicas.own_call(), directory)
    except OSError as error:
        log_ignored(log, error)
        return error.errno not in DAMAGED
    return True


async def _damaged_in(afr: BlameMirror, directory: Gfid, child: int) -> set[Gfid]:
    """Return the directory and the other replicas' objects at the journaled names that are damaged on `child`.

    Return an empty set if the child has missed other names too.
    """
    call, found, others = afr.replicas.own_call(), {directory}, list[Gfid | None]()
    names = [name for name, copies in (await merged_journal(afr, call, directory)).items() if child in copies]
    if not 0 < len(names) <= DAMAGE_CHECKS_MAX:
        return set()
    for name in names:
        outcomes = await look(afr, call, Loc(parent=directory, name=name))
        if (here := outcomes.pop(child, None)) is None:
            return set()  # it has gone offline
        gfids = {outcome.value.iatt.gfid for outcome in outcomes.values() if outcome.value is not None}
        by_gfid = [await look(afr, call, Loc(gfid)) for gfid in gfids]
        errors = [here.errno, *(each[child].errno for each in by_gfid if child in each)]
        if DAMAGED.isdisjoint(errors):  # it may hold an object that could not move to a damaged name
            others.append(here.value.iatt.gfid if here.value is not None and not gfids else None)
        else:
            found |= gfids
    return found if found.issuperset(others) else set()


async def damaged_names(afr: BlameMirror, directories: Sequence[Gfid]) -> dict[str, tuple[str, ...]]:
    """Return the damaged paths of each replica, as far as they are journaled and cheap to find."""
    call, found = afr.replicas.own_call(), dict[str, tuple[str, ...]]()
    for directory in directories[:DIRECTORIES_MAX]:
        missed = await first_journal_page(afr, call, directory)
        for name, copies in islice(missed.items(), NAMES_MAX):
            await checkpoint()
            outcomes = await look(afr, call, Loc(parent=directory, name=name))
            for child in sorted(copies):
                if child in outcomes and outcomes[child].errno in DAMAGED:
                    copy, path = (
                        afr.replicas.name_of(child),
                        posixpath.join(await path_of_directory(afr, directory), name),
                    )
                    found[copy] = (*found.get(copy, ()), host.fsdecode(path))
    return found


# --- backlog statistics -----------------------------------------------------------------------------------------------

type CopiesCache = WaitingCache[Mapping[int, Copy]]

LOCKED_MAX = 32
"""Maximum number of objects on servers that are locked briefly to check for dirty flags of dead clients."""


def is_local(afr: BlameMirror) -> bool:
    """Return whether no replica is remote. On a server, a dirty flag may belong to another, live client."""
    return not any(node.remote for node in children_first(afr))


def is_conflict(afr: BlameMirror, copies: Mapping[int, Copy]) -> bool:
    """Return whether every copy is blamed for data or for metadata.

    Differing entries are merged, so entry counters never make a split-brain. A file of which only a part is available
    waits for the other replicas.
    """
    partial = file_arbiters(copies) or any(any(copy.record.incomplete) for copy in copies.values())
    if partial and len(copies) < len(afr.replicas.keys.pending):
        return False
    kinds = set(contents_of(next(iter(copies.values())).iatt)) - {Kind.ENTRY}
    return any(direction(copies, kind, afr.replicas.quorum.majority).split for kind in kinds)


async def _has_name_in_conflict(afr: BlameMirror, gfid: Gfid, copies: Mapping[int, Copy], blamed: set[int]) -> bool:
    """Return whether the copies of a directory have different objects at a name that the volume has not changed.

    No heal resolves that by itself.
    """
    if not copies.keys() <= blamed or not next(iter(copies.values())).iatt.is_dir:
        return False
    call = afr.replicas.own_call()
    with ignoring(log, *UNAVAILABLE):
        for name, parts in islice((await first_journal_page(afr, call, gfid)).items(), NAMES_MAX):
            if name and len(parts) > 1 and all(pre_image == LACKED for pre_image in parts.values()):
                found = (await look(afr, call, Loc(parent=gfid, name=name))).definite(UNAVAILABLE)
                if conflict([reply.iatt for reply in found.values()]):
                    return True
    return False


async def _inspect(
    afr: BlameMirror, sample: Sequence[Gfid], cache: CopiesCache
) -> AsyncIterator[tuple[Gfid, Mapping[int, Copy]]]:
    """Like `copies_with_counters`, but look an object up only once while it waits for an offline replica."""
    waiting = await cache.refresh(afr.healer, sample)
    known = {gfid: copies for gfid, copies in waiting.items() if copies is not None}
    async for gfid, copies in copies_with_counters(afr, [gfid for gfid in sample if gfid not in known]):
        if gfid in waiting and lacking(copies).isdisjoint(afr.replicas.up):
            waiting[gfid] = copies
        yield gfid, copies
    for item in known.items():
        yield item


async def count(
    afr: BlameMirror, candidates: Collection[Gfid], unmarked: Mapping[Gfid, Collection[int]], cache: CopiesCache
) -> Backlog:
    """Compute the backlog from the `candidates`, the objects that may have changelog counters.

    `unmarked` gives, by directory, the replicas that lack something in it although it may have no counters.
    """
    sample = sorted(candidates)[:LOOKED_AT_MAX]
    marked, conflicts, unfinished, missed, lacks = 0, 0, list[Gfid](), Counter[str](), Counter[str]()
    directories, unmarked = list[Gfid](), {gfid: unmarked[gfid] for gfid in unmarked if gfid in candidates}
    to_lock: dict[Gfid, Collection[Copy]] = {}
    async for gfid, copies in _inspect(afr, sample, cache):
        unmarked.pop(gfid, None)
        blamed = lacking(copies)
        if not blamed and afr.protocol.transactions.is_open(gfid):
            continue  # a caller is changing it now
        marked += 1
        if is_conflict(afr, copies) or await _has_name_in_conflict(afr, gfid, copies, blamed):
            conflicts += 1
        elif blamed:
            if next(iter(copies.values())).iatt.is_dir and blamed & afr.replicas.up:
                directories.append(gfid)
            missed.update(map(afr.replicas.name_of, blamed))
            lacks.update({afr.replicas.name_of(child): _bytes_to_heal(copies, child, blamed) for child in blamed})
        else:
            unfinished.append(gfid)
            if len(to_lock) < LOCKED_MAX:
                to_lock[gfid] = copies.values()
    if is_local(afr):  # otherwise another client may be changing it
        left = await _count_still_dirty(afr, unfinished)
        marked += left - len(unfinished)
    else:
        left = sum([await has_abandoned_change(afr, gfid, copies) for gfid, copies in to_lock.items()])
        left = left and left * len(unfinished) // len(to_lock)
    scale = len(candidates) / max(1, len(sample))

    def scaled(number: int) -> int:
        return round(number * scale)

    all_missed = Counter({name: scaled(number) for name, number in missed.items()})
    all_missed.update(afr.replicas.name_of(child) for children in unmarked.values() for child in children)
    return Backlog(
        scaled(marked) + len(unmarked),
        scaled(conflicts),
        scaled(left),
        dict(all_missed),
        {name: scaled(size) for name, size in lacks.items()},
        await names_to_remove(afr, directories),
        await damaged_names(afr, directories),
    )


async def _count_still_dirty(afr: BlameMirror, gfids: Sequence[Gfid]) -> int:
    """Check dirty objects again: a change that was in progress the first time and has since ended leaves no flag."""
    dirty = 0
    async for gfid, copies in copies_with_counters(afr, gfids):
        dirty += not lacking(copies) and not afr.protocol.transactions.is_open(gfid)
    return dirty


def _bytes_to_heal(copies: Mapping[int, Copy], child: int, blamed: Collection[int]) -> int:
    """Return the disk space, in bytes, that healing this copy will take."""
    if child in file_arbiters(copies):
        return 0
    needed = max(
        (copy.iatt.blocks for good, copy in copies.items() if good not in blamed and copy.iatt.is_file), default=0
    )
    here = copies[child].iatt.blocks if child in copies else 0
    return max(0, needed - here) * BLOCK_BYTES

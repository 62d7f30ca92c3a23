"""Comparison of a large directory while clients keep changing it.

A *survey* lists the whole directory on every replica without the clients' lock, so it also finds what was changed out
of band. Only the names that differ are then looked up and healed under the lock.

A name that was equal during the survey is still equal afterwards, because:

- a change that a replica misses increments a pending counter, and an interrupted one leaves a dirty flag;
- only healers clear those or change single replicas, and they stay locked out;
- a replica loses that lock only by going offline, which starts a new membership epoch.

So a survey counts only if the counters and the epoch are unchanged, and nothing is dirty. Otherwise the directory is
compared again under the lock, so writers cannot starve its heal.
"""

import errno
from collections.abc import Awaitable, Callable, Mapping

from volgraph.graph import Entry, Fd, Gfid, Loc, LookedUp, Outcome, Translator
from volgraph.graph.errors import DAMAGED
from volgraph.graph.features import LISTING_BYTES
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.walk import directory_path
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.mirror.listing import COPYING, PARKED_PREFIX, entries_of
from volgraph.translators.cluster.afr.mirror.quorum import conflict
from volgraph.translators.common.cluster import DATABASE_LOGS, database_of, is_conflict_copy

from ..reconcile.queries import directory_state
from .context import HealContext, HealDeferred, MembershipChanged

LOCKED_ENTRIES = 1000
"""A directory with fewer entries is compared under the lock."""
LOOKUP_COST = 8
"""The number of entries that can be listed in the time of one lookup."""
EARLY_NAMES_MAX = 1000
"""More journaled names are healed only after the survey, when their files can be created in batches."""
LOCAL_PAGE_BYTES = 8 << 10
"""A local brick may never suspend, so the clients in this process run only between pages."""

type Listings = Mapping[int, list[Entry]]
"""By child, the entries that a heal has to judge. A child without an item has yet to be listed."""
type Names = dict[bytes, dict[int, int]]
"""Names to heal. Each has, by child, the file type of an entry that a listing could not judge."""
type Repair = Callable[[Listings], Awaitable[None]]
"""Heals some entries without clearing any blame."""


async def entries_to_heal(healing: HealContext, repair: Repair) -> Listings:
    """Return the entries that may differ in a locked directory. If it is large, clients may change it meanwhile."""
    epoch, failed = healing.afr.replicas.epoch, healing.afr.protocol.failed_surveys
    if healing.gfid in failed or not await _may_survey(healing):
        failed.discard(healing.gfid)
        return {}
    first, limit = healing.members[0], LOCKED_ENTRIES + LOOKUP_COST * len(await healing.journal())
    try:
        entries = await entries_of(healing.child(first), healing.call, healing.gfid, attributes=True, limit=limit)
    except OSError as error:
        if error.errno not in DAMAGED:
            raise
        return {}
    if len(entries) < limit:
        return {first: entries}
    try:
        await _repair_journaled(healing, repair)
        return await _survey(healing, epoch)
    except OSError, HealDeferred:
        failed.add(healing.gfid)
        healing.progress = True  # so that another pass follows
        raise


async def _repair_journaled(healing: HealContext, repair: Repair) -> None:
    """Heal the journaled names. A client that used one would wait for the survey, or void it with another miss."""
    journal = await healing.journal()
    if len(journal) > EARLY_NAMES_MAX:
        return
    # A diverged database is recognized by its logs.
    logs: Names = {database_of(name) + suffix: {} for name in journal for suffix in DATABASE_LOGS}
    if listings := await _look_up(healing, logs):
        await repair(listings)
        await healing.refresh()


async def _survey(healing: HealContext, epoch: int) -> Listings:
    """Compare the directory without the clients' lock. Return the differing entries, or nothing if that is void."""
    before = _pending_counts(healing)
    async with healing.allowing_changes():
        names = await _differing_names(healing)
        if path := await directory_path(healing.afr, healing.gfid):  # the report need not list the directory again
            healing.run.findings.paths[healing.gfid] = path
    await healing.reload(Kind.ENTRY)
    if epoch != healing.afr.replicas.epoch:
        raise MembershipChanged("a replica went online or offline during the heal")
    if names is None or _pending_counts(healing) != before or not await _may_survey(healing):
        return {}
    return await _look_up(healing, names)


async def _may_survey(healing: HealContext) -> bool:
    """Return whether the only known fault is that some replicas have missed journaled changes."""
    afr = healing.afr
    if healing.compares or healing.run.request.resolving or healing.nonmembers or not afr.has_only_our_bricks:
        return False
    if afr.suspects.children or afr.replicas.resyncing or afr.choice.shared or afr.optimistic_change_log:
        return False
    directory = directory_state(afr, healing.gfid, healing.found, healing.members)
    sinks = directory.members - directory.sources
    if not sinks or directory.in_doubt or directory.dirty:
        return False
    return sinks <= {child for missed in (await healing.journal()).values() for child in missed}


def _pending_counts(healing: HealContext) -> list[int]:
    members = healing.members
    return [healing.found[witness].record.pending[child][Kind.ENTRY] for witness in members for child in members]


async def _differing_names(healing: HealContext) -> Names | None:
    """Return the names that may need a heal, or None if there are too many or an unfinished heal has left one."""
    names: Names = {}
    equal = await _objects_on(healing, healing.members[0], names)
    for child in healing.members[1:]:
        for name, _ in equal.items() ^ (await _objects_on(healing, child, names)).items():
            names.setdefault(name, {})
            equal.pop(name, None)
    if any(name.startswith((PARKED_PREFIX, COPYING)) for name in names):
        return None

    async def drop_if_equal(name: bytes) -> None:  # clients have changed it between two listings
        await checkpoint()
        outcomes = (await _lookups(healing, name)).values()
        is_absent = all(each.errno == errno.ENOENT for each in outcomes)
        if is_absent or (all(each.ok for each in outcomes) and not conflict([each.reply.iatt for each in outcomes])):
            del names[name]

    await run_concurrently(drop_if_equal, sorted(name for name in names if not _is_always_judged(name)))
    healing.run.findings.names |= {gfid: (healing.gfid, name) for name, (gfid, _) in equal.items()}
    return names if LOOKUP_COST * len(names) <= len(equal) else None


async def _objects_on(healing: HealContext, child: int, names: Names) -> dict[bytes, tuple[Gfid, int]]:
    """Return the gfid and type of a child's entries. Those that a listing cannot judge are added to `names` instead."""
    node, fd, offset, objects = healing.child(child), Fd(healing.gfid, is_dir=True), 0, {}
    page_bytes = LISTING_BYTES if healing.afr.servers else LOCAL_PAGE_BYTES
    await node.opendir(healing.call, healing.loc, fd)
    try:
        while True:
            await checkpoint()
            await healing.run.pace.rest(healing.afr)
            page = await node.readdirp(healing.call, fd, page_bytes, offset)
            for entry in page.entries:
                if entry.iatt is None or _is_always_judged(entry.name):
                    names.setdefault(entry.name, {})[child] = entry.kind
                else:
                    objects[entry.name] = entry.iatt.gfid, entry.iatt.kind
            if page.end or not page.entries:
                return objects
            offset = page.entries[-1].offset
    finally:
        node.release(fd)


def _is_always_judged(name: bytes) -> bool:
    """Return whether a heal may act on this name even if all replicas have the same object there."""
    return name.startswith((PARKED_PREFIX, COPYING)) or name.endswith(DATABASE_LOGS) or is_conflict_copy(name)


async def _lookups(healing: HealContext, name: bytes) -> dict[int, Outcome[LookedUp]]:
    return await healing.on_each(healing.members, Translator.lookup, healing.call, Loc(parent=healing.gfid, name=name))


async def _look_up(healing: HealContext, names: Names) -> Listings:
    """Return the entries at these names, and at the journaled and misplaced ones; nothing if an answer is unknown."""
    misplaced = [place.name for place in healing.misplaced.values() if place.parent == healing.gfid]
    replies = dict[bytes, dict[int, Outcome[LookedUp]]]()

    async def ask(name: bytes) -> None:
        await checkpoint()
        replies[name] = await _lookups(healing, name)

    await run_concurrently(ask, sorted({*names, *misplaced, *await healing.journal()} - {b""}))
    listings = {child: list[Entry]() for child in healing.members}
    for name in sorted(replies):
        for child, outcome in replies[name].items():
            if outcome.ok:
                listings[child].append(Entry(name, 0, iatt=outcome.reply.iatt))
            elif outcome.errno == errno.ENODATA and child in names.get(name, ()):
                listings[child].append(Entry(name, 0, names[name][child]))
            elif outcome.errno != errno.ENOENT:
                return {}
    return listings

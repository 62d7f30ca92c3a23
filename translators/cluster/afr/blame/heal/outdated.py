"""Replicas that have missed changes, in a mirror whose quorums need not overlap.

Only the other replicas record what such a replica lacks, so on its own it would look complete. The resync marker on its
root therefore keeps it from serving alone until it is healed.
"""

from collections.abc import Collection, Mapping
from contextlib import aclosing, suppress

from volgraph.graph import Gfid, Loc, children_first
from volgraph.graph.errors import ReplicasDiffer
from volgraph.graph.healing import HealReport
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.mirror.query import (
    DEFINITE,
    LOOKED_AT_MAX,
    copies_of,
    copies_with_counters,
    nothing_is_pending,
)
from volgraph.translators.cluster.afr.mirror.quorum import lacking
from volgraph.translators.cluster.afr.mirror.superblock import ResyncMarker
from volgraph.translators.common.missed_changes import (
    LACKED,
)

from ..inspection import look
from ..journal import first_journal_page
from ..read.lookup import disagree, lookup
from ..rules import direction
from ..state import BlameMirror
from .pending import is_conflict, lacks_only_damaged

log = get_logger("afr")

# --- detection of outdated local replicas -----------------------------------------------------------------------------
# If the other replicas went offline before a returning replica is healed, a newly started client would take it for
# complete, read stale files and see removed ones. It therefore gets the resync marker. This is unnecessary if any two
# quorums overlap. Remote replicas get no marker, because GlusterFS's healer would not clear it.
#
# The client that made the changes already knows which replica is outdated (see `OutdatedReplicas`). Other clients see
# at startup that one of two replicas blames the other. If they blame each other, the objects with pending counters show
# which one is outdated. Split-brain does not count: no heal resolves it, and it must not make the other files
# unavailable.


def find_outdated(afr: BlameMirror) -> Mapping[int, frozenset[int]]:
    """Return the online replicas that are outdated, each with the replicas that have its missed changes."""
    if not _uses_markers(afr):
        return {}
    up, members = afr.replicas.up, afr.replicas.members
    found = {child: newer & up for child, newer in afr.outdated.being_healed()}
    if len(afr.replicas.names) == len(up) == 2:
        one, other = sorted(up)
        if members[one].blames_peers != members[other].blames_peers:
            outdated, current = (other, one) if members[one].blames_peers else (one, other)
            found.setdefault(outdated, frozenset([current]))
    return found


def may_both_be_outdated(afr: BlameMirror) -> bool:
    """Return whether both replicas of a pair are online and may both be outdated."""
    return len(afr.replicas.names) == len(afr.replicas.up) == 2 and _all_blame_peers(afr) and _uses_markers(afr)


def may_blame_unseen_copy(afr: BlameMirror) -> bool:
    """Return whether one replica of a pair is online with pending heals and this client never saw the other."""
    replicas = afr.replicas
    is_alone = len(replicas.names) == 2 and len(replicas.up) == 1 and not any(replicas.departures)
    return is_alone and _all_blame_peers(afr) and _uses_markers(afr)


async def remember_blamed_copy(afr: BlameMirror) -> None:
    """Treat the offline replica as outdated if it missed changes of an earlier client.

    A client that has read the newer files must not get the older ones when the disks are swapped.
    """
    online = frozenset(afr.replicas.up)
    try:
        marked = sorted(await afr.healer.marked() or ())[:LOOKED_AT_MAX]
        async with aclosing(copies_with_counters(afr, marked)) as found:
            async for _, copies in found:
                if offline := lacking(copies) - afr.replicas.up - copies.keys():
                    afr.outdated.missed(offline, frozenset(copies))
                    return
    except OSError as error:  # the index is not empty, so the offline replica has probably missed something
        log_ignored(log, error)
        afr.outdated.missed(set(range(len(afr.children))) - online, online)


def _all_blame_peers(afr: BlameMirror) -> bool:
    return all(afr.replicas.members[child].blames_peers for child in afr.replicas.up)


def _uses_markers(afr: BlameMirror) -> bool:
    return not (afr.replicas.quorum.overlaps or any(node.remote for node in children_first(afr)))


async def outdated_ignoring_conflicts(afr: BlameMirror) -> set[int]:
    """Return the replicas that lack something that a heal would give them.

    An object that exists on only one replica may be part of an entry split-brain, so its directory decides.
    """
    behind, marked = set[int](), sorted(await afr.healer.marked() or ())
    if len(marked) > LOOKED_AT_MAX:
        return set(afr.replicas.up)
    for gfid in marked:
        copies = copies_of(afr.replicas.keys, (await look(afr, afr.replicas.own_call(), Loc(gfid))).definite(DEFINITE))
        if len(copies) < 2 or is_conflict(afr, copies) or behind >= (blamed := lacking(copies)):
            continue
        are_joined = direction(copies, Kind.ENTRY, afr.replicas.quorum.majority).split
        behind |= await _outdated_in_directory(afr, gfid) if are_joined else blamed
        if behind >= afr.replicas.up:
            break
    return behind


async def _outdated_in_directory(afr: BlameMirror, directory: Gfid) -> set[int]:
    """Like `outdated_ignoring_conflicts`, for a directory in which every replica is blamed.

    Its journal is kept until its last conflict is resolved, so it also lists entries that are already healed.
    """
    call, behind = afr.replicas.own_call(), set[int]()
    for name, parts in (await first_journal_page(afr, call, directory)).items():
        missing = {child for child, pre_image in parts.items() if pre_image != LACKED}
        place = Loc(parent=directory, name=name)
        if not name or behind >= missing:
            continue
        outcomes = await look(afr, call, place)
        outcomes.definite(DEFINITE)
        if disagree(outcomes):
            with suppress(ReplicasDiffer):
                with suppress(FileNotFoundError):
                    await lookup(afr, call, place)
                behind |= missing
    return behind


class OutdatedMarkers:
    """Sets the resync marker on outdated replicas, and clears the markers that a heal has made obsolete."""

    def __init__(self, afr: BlameMirror) -> None:
        self._afr, self._members, self._markers = afr, afr.replicas.members, afr.resync_markers

    def mark_where_needed(self) -> None:
        """Start marking the replicas that are outdated. Call after the members' states have changed."""
        afr, members = self._afr, self._members
        for child, newer in find_outdated(afr).items():
            if members[child].resync is None:
                self._markers.writes.append(afr.tasks.start(self._mark_unless_only_damaged(child, newer)))
        if may_both_be_outdated(afr) and not any(member.resync for member in members):
            self._markers.writes.append(afr.tasks.start(self._mark_both_outdated()))
        if afr.self_heal_daemon and not afr.graph.options.one_shot and may_blame_unseen_copy(afr):
            afr.tasks.start_daemon(remember_blamed_copy(afr))

    async def _mark_both_outdated(self) -> None:
        try:
            behind = await outdated_ignoring_conflicts(self._afr)
        except OSError as error:  # either may be outdated
            log_ignored(log, error)
            behind = set(self._members.online)
        for child in sorted(behind):
            await self._mark_unless_only_damaged(child, frozenset(range(len(self._members))) - {child})

    async def _mark_unless_only_damaged(self, child: int, newer: frozenset[int]) -> None:
        try:
            if await lacks_only_damaged(self._afr, child):
                return
        except OSError as error:  # it may lack anything
            log_ignored(log, error)
        await self.mark_outdated(child, newer)

    async def mark_outdated(self, child: int, sources: Collection[int]) -> None:
        """Mark a replica as outdated. If it cannot store the marker, it is used as before."""
        with best_effort(log):
            marker = ResyncMarker(self._markers.names(sources), all_blamed=True, is_outdated=True)
            await self._markers.mark(self._afr.replicas, child, marker)
            if await nothing_is_pending(self._afr):  # another client healed everything meanwhile
                await self._markers.end(self._afr.replicas, [child])

    def under_way(self) -> Mapping[int, tuple[int, ResyncMarker | None]]:
        """Return each online replica's departure count and marker before a heal, for `end_if_resynced`."""
        return {child: (self._members[child].departures, self._members[child].resync) for child in self._members.online}

    async def end_if_resynced(
        self, under_way: Mapping[int, tuple[int, ResyncMarker | None]], report: HealReport, compared: bool
    ) -> None:
        """After a full heal, clear the marker of each replica that is now complete.

        `compared` means that the heal compared the whole tree, not only the indexed objects.
        """
        await self._markers.written()
        for child, (departures, marker) in under_way.items():
            is_whole = self._lacks_nothing(child, report) or await self._lacks_only_split_brain(child, report)
            if self._members[child].departures != departures or not is_whole:
                continue
            marker = self._members[child].resync if marker is not None else await self._read_outdated_marker(child)
            if marker is None or not (compared or marker.all_blamed):
                continue
            if marker.is_outdated or not report.split_brain:  # each replica records a file's split-brain itself
                await self._markers.end(self._afr.replicas, [child])

    async def _read_outdated_marker(self, child: int) -> ResyncMarker | None:
        """Read the replica's outdated marker, which another client may have set in the meantime."""
        with best_effort(log):
            marker = (await self._afr.replicas.root(child).load("resync")).resync
            return marker if marker is not None and marker.is_outdated else None
        return None

    def _lacks_nothing(self, child: int, report: HealReport) -> bool:
        """Return whether all remaining heals concern other replicas.

        Objects that this replica's own disk reports as damaged are ignored. No client can read them there, and
        mistake them for the right version.
        """
        name = self._afr.replicas.name_of(child)
        left = [item for item in (*report.pending, *report.failed) if name not in item.damaged]
        return all(item.blamed and name not in item.blamed for item in left)

    async def _lacks_only_split_brain(self, child: int, report: HealReport) -> bool:
        """Return whether an outdated replica lacks only entries that are in split-brain."""
        only_conflicts = bool(report.split_brain) and not report.failed
        may_be = only_conflicts and self._members[child].marked_outdated and len(self._members.online) == 2
        return may_be and child not in await outdated_ignoring_conflicts(self._afr)


# --- polling for heals by other clients -------------------------------------------------------------------------------
# Until this client knows that an outdated replica was healed, it does not use that replica alone. If the newer replica
# went offline, calls would fail and locks would be lost even though a complete replica is available. So the replicas
# are polled every second until none has changelog counters set.

POLL_SECONDS = 1.0


async def watch(afr: BlameMirror) -> None:
    """Poll until no outdated replica can currently be healed. Call when a replica comes back online."""
    if afr.outdated.is_watched:
        return
    afr.outdated.is_watched = True
    while afr.outdated.being_healed():
        await afr.seams.clock.sleep(POLL_SECONDS)
        behind = afr.outdated.being_healed()
        # The counters of a change in flight may not be on disk yet.
        if not afr.protocol.in_flight and not afr.eager_locks.any_open and await nothing_is_pending(afr):
            afr.outdated.healed(behind, HealReport())
            with best_effort(log):
                await afr.resync_markers.clear_outdated()
    afr.outdated.is_watched = False

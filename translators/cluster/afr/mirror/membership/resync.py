"""The records that keep an incomplete replica from serving alone: the resync marker, and the suspect flag."""

import errno
from collections.abc import Awaitable, Collection, Mapping, Sequence

from volgraph.graph import ROOT_LOC, Acknowledged, Call, ChildChanged, Translator, fail, host
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.graph.xdata import SUSPECT_KEY
from volgraph.translators.common.cluster import synced
from volgraph.translators.storage.strict.marks import pack_disks

from ..replica_set import ReplicaSet
from ..replicas import Bricks
from ..superblock import ResyncMarker

log = get_logger("afr")


# --- resync marker ----------------------------------------------------------------------------------------------------
# After the operator accepts a new, emptied or restored disk, it lacks entries and has empty or partial files until it
# is resynced. Only the other replicas blame it for this, so without them it would look like a complete replica whose
# files had been removed. Its own root is therefore marked (`Superblock.resync`). A marked replica serves only
# alongside a complete one.
#
# 1. The marker is set and synced before the first entry is created on the replica.
# 2. It is removed once a heal leaves nothing to do on the replica.
#
# A root without the marker is complete. The marker is separate from the changelog counters, in which no replica blames
# itself.
#
# Two other cases use the marker. If quorums need not overlap, a replica that returns outdated is marked until it is
# healed. A rolled-back disk is marked as soon as a client detects it, since only the other replicas show that it is
# old.


class ResyncMarkers:
    """Sets and clears the resync markers, and keeps `Member.resync` in step."""

    def __init__(self, afr: ReplicaSet) -> None:
        self._afr, self._members = afr, afr.replicas.members
        self.writes: list[Awaitable[None]] = []
        """Marker writes that may be in flight. A heal awaits them, or it could finish first and leave a marker set."""
        self._being_marked: set[int] = set()

    async def begin(self, bricks: Bricks, child: int, sources: Collection[int], all_blamed: bool) -> None:
        """Durably mark a replica before its resync starts."""
        await self.written()
        known = self._members[child].resync
        began = known.began_ns if known is not None and not known.is_outdated else await self._afr.clocks.time_on(child)
        await self.mark(bricks, child, ResyncMarker(self.names(sources), began, all_blamed))

    def mark_rolled_back(self, child: int, sources: Sequence[int]) -> None:
        """Mark a rolled-back replica in the background."""
        if sources and self._members[child].resync is None and child not in self._being_marked:
            self._being_marked.add(child)
            self.writes.append(self._afr.tasks.start(self._mark_rolled_back(child, sources)))

    async def _mark_rolled_back(self, child: int, sources: Sequence[int]) -> None:
        """Set the marker on a rolled-back replica, unless it has one: another client may have just accepted it.

        A replica that cannot store the marker is rejected only while the others are present.
        """
        try:
            with best_effort(log):
                root = (await self._afr.children[child].lookup(self._afr.replicas.own_call(), ROOT_LOC)).iatt
                marker = ResyncMarker(self.names(sources), max(0, root.ctime_ns), all_blamed=True, is_outdated=True)
                await self.mark(self._afr.replicas, child, marker, host.XATTR_CREATE)
        finally:
            self._being_marked.discard(child)

    def names(self, children: Collection[int]) -> tuple[str, ...]:
        return tuple(map(self._afr.replicas.name_of, sorted(children)))

    async def mark(self, bricks: Bricks, child: int, marker: ResyncMarker, flags: int = 0) -> None:
        afr = self._afr
        stored = marker.renamed(afr.replicas.names, afr.stored_replica_names) if afr.adopted_name else marker
        await bricks.root(child).store(resync=stored, flags=flags, sync=True)
        self._record(child, marker)

    def _record(self, child: int, marker: ResyncMarker | None) -> None:
        self._members[child].resync = marker
        self._members.refresh()
        self._afr.graph.node_changed()  # a strict mirror may have lost or regained its majority

    async def written(self) -> None:
        while self.writes:
            await self.writes.pop()

    async def clear_outdated(self) -> None:
        """Clear the markers of outdated replicas. Call when another client has healed everything that was pending."""
        outdated = [child for child in sorted(self._members.online) if self._members[child].marked_outdated]
        await self.end(self._afr.replicas, outdated)

    async def end(self, bricks: Bricks, children: Sequence[int]) -> None:
        """Sync each replica and then remove its marker. If a power loss restores it, a heal removes it again."""
        for child in children:
            await synced(bricks.node(child))
            try:
                await bricks.root(child).erase("resync")
            except OSError as error:
                if error.errno != errno.ENODATA:  # ENODATA: another client healed the replica first
                    raise
            self._record(child, None)


# --- suspect flag -----------------------------------------------------------------------------------------------------
# See `SuspectReplicas`.

TRUSTED = b"0"
"""The value of `SUSPECT_KEY` that clears the suspect state when it is set on a brick's root."""


async def trust_rebuilt(afr: ReplicaSet) -> None:
    """Clear the suspect state of the children that a heal has rebuilt.

    If the suspect children form a quorum by themselves, only an afr above can know what they have lost, so this is left
    to that afr.
    """
    suspects, replicas = afr.suspects, afr.replicas
    if suspects.decisive and afr.below_another:
        return
    if suspects.decisive and suspects.rebuilt and afr.is_inner:
        await suspects.report_to_mirror_above(replicas, replicas.up)
    for child in sorted(suspects.rebuilt):
        try:
            if child in suspects.rebuilt:  # it may have restarted, or absorbed marks, while another was trusted
                await _trust(afr, child)
        except OSError as error:
            log.warning("%s: cannot clear the unclean state of %s: %s", afr.name, replicas.children[child].name, error)


async def report_data_loss(afr: ReplicaSet) -> None:
    """Make this afr suspect to an afr above, before it settles for a copy that may lack acknowledged writes."""
    if afr.is_inner:
        await afr.suspects.report_to_mirror_above(afr.replicas, afr.replicas.up)
        afr.rise(ChildChanged(afr))


async def trusted_from_above(afr: ReplicaSet, call: Call, values: Mapping[str, bytes]) -> Acknowledged:
    """Handle the notice from an afr above that it has healed this one and trusts it again.

    That afr has seen only the clean replicas, so the suspect ones are rebuilt from those before any is trusted.
    Raises EPERM unless this is an internal call, EINVAL for any other value, and EIO if something could not be healed.
    """
    if not call.internal:
        raise fail(errno.EPERM, SUSPECT_KEY)
    if dict(values) != {SUSPECT_KEY: TRUSTED}:
        raise fail(errno.EINVAL, SUSPECT_KEY)
    suspects = afr.suspects
    if not suspects.children <= suspects.rebuilt:
        await afr.heal(full=True)
    if not suspects.children <= suspects.rebuilt:
        raise fail(errno.EIO, f"{afr.name}: the heal after the unclean shutdown is not complete")
    for child in sorted(suspects.children):
        await _trust(afr, child)
    for outcome in await afr.fencing.fan_out(Translator.removexattr, call, ROOT_LOC, suspects.key):
        if outcome.error is not None and outcome.errno != errno.ENODATA:
            raise outcome.error
    return Acknowledged()


async def _trust(afr: ReplicaSet, child: int) -> None:
    """Rule 67: trust a brick, unless it has absorbed marks since this client last probed it."""
    member = afr.replicas.members[child]
    awaited, connection = member.awaited, member.disconnections
    with ignoring(log, errno.EAGAIN):
        await afr.children[child].setxattr(
            afr.replicas.own_call(), ROOT_LOC, {SUSPECT_KEY: TRUSTED + pack_disks(awaited)}
        )
        if (awaited, connection) == (member.awaited, member.disconnections):
            afr.suspects.learn(child, False, awaited)

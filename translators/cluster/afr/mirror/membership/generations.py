"""Generation numbers, which detect replicas that have been rolled back.

A disk that was restored from a backup, reverted to a snapshot or replaced by an old clone has valid UUIDs and a
consistent changelog. Only its generation number, a counter on its root, shows that it is old.

Each replica advances its generation periodically while there are changes, once more when the client exits, and when an
offline replica returns (see `came_up`):

1. The number on the replica's own root is incremented and the time of use is stored with it. Both are synced.
2. The other replicas record the new number on their roots.

Each number is stored under the position of its replica in the member list. When a replica is removed, later ones move
up one position and keep their numbers.

A replica that reports 41 where another has recorded 57 has been rolled back. A replica's number does not advance while
all others are offline, because nobody could record it and a restored disk would catch up. One that catches up alongside
a third replica is detected by its solo runs (see `superblock`).

The generation advances after the changes it covers. Otherwise a backup taken in between would have the new number
without the changes, and would go undetected.

In a strict mirror, the bricks' marks cover the changes since the last generation (see `storage.strict.marks`). Each
generation also has a tag, which tells the volume's own history from that of a separately used copy (rule 68).

No clock or lock is needed, because every recorded number was true and numbers only grow. Some clients write without
advancing the generation: GlusterFS clients and killed processes. The next client that writes advances
it for them. GlusterFS bricks have no generation numbers.
"""

import errno
import math
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from volgraph.graph import ROOT_LOC, Call, XattropKind, Xdata, children_first, fail
from volgraph.graph.logs import best_effort, get_logger, ignoring, log_ignored
from volgraph.graph.xdata import RELEASE_KEY, SEAL_KEY
from volgraph.translators.common.cluster import INTERNAL_PID, synced

from ..journal import Support, journal_support
from ..locks.held import HeldLocks, held_by_command
from ..members import Member, Sighting
from ..options import no_journal_warning
from ..replica_set import ReplicaSet
from ..resizing import is_leaving_any
from ..superblock import NO_ID, GenerationTags, Identity, Root, Superblock, extend_solo_runs, in_solo_run

log = get_logger("afr")

FIRST_SECONDS = 2.0
"""The minimum delay from a change to the next generation. A shorter-lived client advances only once, at exit."""
BACK_SECONDS = 1.0
"""The delay from a replica's return to the next generation, since others may be returning too."""
PAUSE_SECONDS = 600.0
"""The minimum interval between two generations triggered by changes."""
STRICT_PAUSE_SECONDS = 60.0
"""The same in a strict mirror, whose bricks keep their marks until the next generation."""


def proves_rollback(witness: int, theirs: Sighting, child: int, own: Sighting) -> bool:
    """Return whether the witness has recorded a generation that the child has not reached, or has reached again.

    A replica of another volume is not a valid witness, nor is one that the child knows was replaced or removed. But the
    child need not know the witness, since its backup may date from the witness's predecessor.
    """
    recorded, disk = theirs.generations[child], theirs.identity.own
    is_reissued = in_solo_run(own.superblock.solo_runs, disk, recorded) or _confirms(own, theirs) is False
    if recorded <= own.generations[child] and not is_reissued:
        return False
    are_placed = theirs.identity.fits(witness) and own.identity.fits(child)
    if not are_placed or theirs.identity.at(child) != own.identity.own:
        return False
    listed = own.identity.at(witness)
    return listed == disk or (listed != NO_ID and not own.superblock.has_retired(disk))


def _confirms(own: Sighting, witness: Sighting) -> bool | None:
    """Return whether a disk has passed through the state in which the witness last saw it, or None if unknown."""
    return own.superblock.tags.confirm(own.identity.own, witness.superblock.tags)


class Passed(NamedTuple):
    """A replica's new generation, and its tags from before."""

    number: int
    tags: GenerationTags


class Monitor(Protocol):
    """The interface of `MembershipMonitor` that `Generations` uses."""

    @property
    def checking(self) -> bool: ...
    def probe(self, child: int) -> None: ...
    def members_on(self, child: int) -> list[int]: ...
    def positions_on(self, child: int) -> Sequence[int]: ...
    async def read_member_lists(self, xdata: Xdata | None = None) -> None: ...
    async def write_member_lists(self) -> None: ...


class Generations:
    """Advances the replicas' generation numbers, and maintains `Member.seen`, `former` and `rolled_back`."""

    def __init__(self, afr: ReplicaSet, monitor: Monitor) -> None:
        self._afr, self._members, self._monitor = afr, afr.replicas.members, monitor
        self.replies = 0
        """The number of probe replies so far, which orders probes and replies."""
        self._due = False
        """Whether an advance is scheduled."""
        self._not_before = -math.inf
        """When the minimum interval after the last advance ends."""
        self._closing = False
        self._advances = 0
        self._supported: dict[int, bool] = {}
        """Whether each child supports generation numbers."""

    # --- rollback detection ------------------------------------------------------------------------------------------

    @property
    def _sightings(self) -> dict[int, Sighting]:
        return {member.index: member.seen for member in self._members if member.seen is not None}

    def learn(self, member: Member, root: Superblock, sent_at: int) -> set[int]:
        """Record the reply to a probe that was sent after `sent_at` replies. Return the children to probe again.

        If another replica has recorded a higher generation for the child:

        - If that was known when the probe was sent, the child has been rolled back.
        - If it became known later, the child may have advanced after replying. It is probed again and judged by the new
          reply.
        """
        self.replies += 1
        child = member.index
        self._keep_former(member, root.identity)
        if root.identity is None:
            member.seen, member.rolled_back = None, False
            return set()
        numbers = tuple(root.generations.get(position, 0) for position in self._monitor.positions_on(child))
        seen = member.seen = Sighting(root.identity, numbers, root, self.replies)
        again = {other for other, its in self._sightings.items() if proves_rollback(child, seen, other, its)}
        again = {other for other in again - self._members.rolled_back if self._proofs(other)}
        again |= {other for other in self._members.rolled_back - {child} if not self._proofs(other)}
        proofs = [each.sequence for _, each in self._proofs(child)]
        if not proofs:
            member.rolled_back = False
        elif min(proofs) <= sent_at:
            member.rolled_back = True
        elif not member.rolled_back:
            again.add(child)
        return again

    def _keep_former(self, member: Member, identity: Identity | None) -> None:
        """Keep a disk's last reply if its child now has another disk or none. It counts until the disk returns.

        Only a disk that a peer lists is kept, so that a foreign one cannot displace it.
        """
        own, last = None if identity is None else identity.own, member.seen
        if member.former is not None and member.former.identity.own == own:
            member.former = None
        elif last is not None and last.identity.own != own:
            peers = [each for other, each in self._sightings.items() if other != member.index]
            if any(peer.identity.at(member.index) == last.identity.own for peer in peers):
                member.former = last

    def discard_former(self, child: int) -> Collection[int]:
        """Discard a child's former disk, which the operator has declared lost. Return the children to probe again."""
        former, self._members[child].former = self._members[child].former, None
        return sorted(self._members.rolled_back) if former else ()

    def _claims(self, child: int) -> list[tuple[int, Sighting]]:
        """Return the (replica, reply) pairs that record a generation which this child lacks."""
        own = self._members[child].seen
        replies = [(member.index, each) for member in self._members for each in (member.seen, member.former) if each]
        replies = [(witness, each) for witness, each in replies if each is not own]
        return [(witness, each) for witness, each in replies if own and proves_rollback(witness, each, child, own)]

    def _proofs(self, child: int) -> list[tuple[int, Sighting]]:
        """Rule 68: return the `_claims`, except those of a disk that has forked from this one and is outvoted."""
        return [(witness, each) for witness, each in self._claims(child) if not self._is_outvoted(witness, child)]

    def _is_outvoted(self, witness: int, child: int) -> bool:
        against = {other for other, _ in self._claims(witness)}
        is_decided = self._afr.replicas.quorum.met(against) or self._members[witness].marked_outdated
        return self._afr.mode.is_strict and child in against and is_decided

    def has_forked(self, child: int) -> bool:
        """Return whether a child and one of its witnesses each have a generation that the other lacks."""
        witnesses = self.witnesses(child) if self._afr.mode.is_strict else ()
        return any(other == child for witness in witnesses for other, _ in self._claims(witness))

    def is_conclusive(self, child: int) -> bool:
        """Rule 68: return whether a child was rolled back, and not just its witnesses used in a copy of the volume."""
        members, quorum, own = self._members, self._afr.replicas.quorum, self._members[child].seen
        accused = members.where(lambda member: self._proofs(member.index))
        if own is None or not self._afr.mode.is_strict or members[child].marked_outdated:
            return True
        if quorum.met(members.online - accused):
            return True
        if quorum.met(accused) or not all(member.heard for member in members):  # a late one may be accused too
            return False
        has_no_history = not own.generations[child]
        return any(has_no_history or _confirms(each, own) for _, each in self._proofs(child))

    @property
    def undecided(self) -> frozenset[int]:
        """The replicas that seem rolled back, unless their witnesses are from a copy of the volume."""
        return frozenset(child for child in self._members.rolled_back if not self.is_conclusive(child))

    def witnesses(self, child: int) -> list[int]:
        """Return the replicas, online or not, that recorded a generation which this one has lost."""
        return sorted({witness for witness, _ in self._proofs(child)})

    def own_number(self, child: int) -> int:
        seen = self._members[child].seen
        return 0 if seen is None else seen.generations[child]

    def recorded(self, child: int) -> int:
        """Return the highest generation that other replicas have recorded for this one."""
        return max((each.generations[child] for other, each in self._sightings.items() if other != child), default=0)

    def for_accepted(self, child: int, keeps_id: bool) -> dict[int, int]:
        """Return the generation numbers, by replica, to store on the root of a child that is being accepted.

        Its own number must not be lower than any recorded for it. The others' numbers come from their own roots,
        because the child may hold higher ones from before it was removed.

        With `keeps_id`, the numbers it has recorded for the others are not raised. They passed their latest generations
        without it, so they would appear rolled back if it recorded those.
        """
        numbers = {other: each.generations[other] for other, each in self._sightings.items()}
        if keeps_id:
            own = self._members[child].seen
            numbers = {other: min(number, own.generations[other] if own else 0) for other, number in numbers.items()}
        return numbers | {child: max(self.own_number(child), self.recorded(child))}

    # --- advancing ---------------------------------------------------------------------------------------------------

    def changed(self) -> None:
        """Schedule an advance after a change, without waiting for it.

        After an idle period the advance is prompt, because until it happens a backup from any time in that period would
        pass for the current disk.
        """
        if self._due or not self._monitor.checking:
            return
        now = self._afr.seams.clock.monotonic()
        seconds = max(FIRST_SECONDS, self._not_before - now)
        self._not_before = now + seconds + (STRICT_PAUSE_SECONDS if self._afr.mode.is_strict else PAUSE_SECONDS)
        self._schedule_advance(seconds)

    def came_up(self) -> None:
        """Schedule an advance if an offline replica has returned and another one is online to record it.

        An operator who upgrades a server takes a snapshot first and may roll back minutes later. Without an advance in
        between, the snapshot would pass for the current disk.
        """
        online = [self._members[child] for child in self._members.online]
        if len(online) > 1 and any(member.generation_due for member in online) and self._monitor.checking:
            for member in online:
                member.generation_due = False
            self._schedule_advance(BACK_SECONDS)

    def close(self) -> None:
        """Start any pending advance now. The graph waits for it before it stops."""
        self._closing = True
        if self._due:
            self._afr.tasks.start(self._advance_once())

    def _schedule_advance(self, seconds: float) -> None:
        self._due = True
        if self._closing:
            self._afr.tasks.start(self._advance_once())
        else:
            self._afr.tasks.start_daemon(self._advance_later(seconds))

    async def _advance_later(self, seconds: float) -> None:
        await self._afr.seams.clock.sleep(seconds)
        with ignoring(log, errno.ENOTCONN):  # an asyncio application has cancelled all its tasks
            await self._afr.tasks.start(self._advance_once())
        for child in sorted(self._members.online):  # an old disk may have been swapped in while this client runs
            self._monitor.probe(child)

    async def _advance_once(self) -> None:
        """Rule 48: advance the generation once, but never beside the end of a removal.

        The end of a removal moves the numbers, and one at the wrong position looks rolled back. So while a replica of a
        strict mirror is leaving, they are stored only under the lock of that command.
        """
        self._due = False
        if not self._is_removing:
            await self._advance(None)
        if self._is_removing:
            try:
                async with held_by_command(self._afr, self._afr.replicas.up, wait=False) as locks:
                    await self._advance(locks)
            except OSError as error:
                log_ignored(log, error)
                if not self._closing and not self._due:
                    self._schedule_advance(FIRST_SECONDS)

    @property
    def _is_removing(self) -> bool:
        roots = (self._members[child].superblock for child in self._members.online)
        return self._afr.mode.is_strict and any(map(is_leaving_any, filter(None, roots)))

    def _root_to_change(self, child: int, locks: HeldLocks | None) -> Root:
        """Return a root for one write of a number. Raise EBUSY if that needs `locks`."""
        if locks is None and self._is_removing:
            raise fail(errno.EBUSY, "a replica is being removed")
        return (locks or self._afr.replicas).root(child, Call(pid=INTERNAL_PID))

    async def _advance(self, locks: HeldLocks | None) -> None:
        """Every recorded number remains true if the process is killed partway."""
        afr, passed = self._afr, dict[int, Passed]()
        self._advances += 1
        token = afr.replicas.owner_salt + self._advances.to_bytes(8)
        connections = {
            member.index: member.disconnections for member in self._members if member.index in afr.replicas.up
        }
        await self._monitor.read_member_lists({SEAL_KEY: token} if afr.mode.is_strict else None)
        await self._monitor.write_member_lists()
        up = sorted(afr.replicas.up)
        children = [child for child in up if await self._supports_generations(child)]
        is_alone = len(up) == 1 and len(self._monitor.members_on(up[0])) > 1
        step = 0 if is_alone else 1
        advancing = {child: afr.tasks.start(self._next(child, step, up, connections, locks)) for child in children}
        for child, number in advancing.items():
            with best_effort(log):  # the number may not be durable, so the others must not record it
                passed[child] = await number

        async def record(child: int) -> None:
            await self._record(child, passed, locks)
            if afr.mode.is_strict and child in passed and step:
                await self._release_marks(child, token, passed, connections)
                await self._store_tags(child, passed)

        for recording in [afr.tasks.start(record(child)) for child in children]:
            with best_effort(log):
                await recording

    async def _supports_generations(self, child: int) -> bool:
        """Return False for a GlusterFS brick, which would list its root as needing a heal forever.

        This is asked once, after the first change, which is also the time to warn of a child without a journal.
        """
        if child not in self._supported:
            support = await journal_support(self._afr.children[child], Call(pid=INTERNAL_PID))
            self._supported[child] = support is not Support.NONE
            if support is not Support.FULL:
                log.warning("%s: %s", self._afr.name, no_journal_warning(self._afr.replicas.name_of(child)))
        return self._supported[child]

    def _has_stayed(self, child: int, connections: Mapping[int, int]) -> bool:
        return self._members[child].disconnections == connections.get(child)

    async def _next(
        self, child: int, step: int, up: Collection[int], connections: Mapping[int, int], locks: HeldLocks | None
    ) -> Passed:
        """Rule 65: add `step` to a child's own generation, and return the number once it is durable.

        Only the replicas in `up` will record it. Raise ESTALE if the disk may have been restored underneath this
        client, since it must not catch up.
        """
        root = self._afr.replicas.root(child, Call(pid=INTERNAL_PID))
        position = self._monitor.positions_on(child)[child]
        before, offline = self.own_number(child), self._offline_ids(child, up)
        stored = await root.load("generations", "solo_runs", "tags", positions=[position])
        if stored.generations.get(position, 0) < before or position != self._monitor.positions_on(child)[child]:
            raise fail(errno.ESTALE)
        if not self._has_stayed(child, connections):
            raise fail(errno.ESTALE)
        root = self._root_to_change(child, locks)
        number = (await root.update_generations(XattropKind.ADD_ARRAY64, {position: step}))[position]
        if child not in self._members.resyncing:
            await root.store(last_used_ns=await self._time_on(child))
        await synced(root.node)
        if offline and step:  # after the sync, so that a power loss cannot leave a run without its number
            with best_effort(log):
                await root.store(solo_runs=extend_solo_runs(stored.solo_runs, offline, number))
        return Passed(number, stored.tags)

    async def _time_on(self, child: int) -> int:
        """Return the current time by the replica's clock. A local disk uses ours."""
        afr = self._afr
        is_remote = any(node.remote for node in children_first(afr.children[child]))
        return max(0, await afr.clocks.time_on(child) if is_remote else afr.seams.clock.time_ns())

    def _offline_ids(self, child: int, up: Collection[int]) -> list[bytes]:
        """Return the UUIDs in the child's member list whose replicas are not in `up`."""
        seen = self._members[child].seen
        return [seen.identity.at(each) for each in self._monitor.members_on(child) if each not in up] if seen else []

    async def _record(self, witness: int, passed: Mapping[int, Passed], locks: HeldLocks | None) -> None:
        """Record the other replicas' new generations on a child's root.

        If a higher number was already stored, another client was faster and its number is written back.
        """
        positions = self._monitor.positions_on(witness)
        news = {positions[child]: each.number for child, each in passed.items() if child != witness}
        while news:
            if positions != self._monitor.positions_on(witness):
                raise fail(errno.ESTALE)
            before = await self._root_to_change(witness, locks).update_generations(XattropKind.GET_AND_SET, news)
            news = {position: before[position] for position in news if before[position] > news[position]}

    async def _release_marks(
        self, child: int, token: bytes, passed: Collection[int], connections: Mapping[int, int]
    ) -> None:
        """Rule 65: release a brick's sealed marks, if it has recorded a new generation for all its peers.

        A suspect peer has the marks that it has absorbed only in memory, and needs them again if it restarts.
        """
        members = self._monitor.members_on(child)
        have_passed = members and all(each in passed and self._has_stayed(each, connections) for each in members)
        if have_passed and self._members.suspects.isdisjoint(members):
            await self._afr.children[child].lookup(Call(pid=INTERNAL_PID, xdata={RELEASE_KEY: token}), ROOT_LOC)

    async def _store_tags(self, child: int, passed: Mapping[int, Passed]) -> None:
        if (identity := self._members[child].identity) is not None:
            disks = [identity.at(each) for each in self._monitor.members_on(child)]
            numbers = {identity.at(each): passed[each].number for each in passed}
            tags = passed[child].tags.extended(disks, identity.own, numbers, self._afr.replicas.owner_salt)
            await self._afr.replicas.root(child, Call(pid=INTERNAL_PID)).store(tags=tags)

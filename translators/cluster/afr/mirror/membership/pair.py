"""`wait-for-peer`: which of two served replicas may serve without the other.

A replica may serve alone only while it has a valid *grant* (`superblock.Grant`). Without a partition, and unless the
operator forces a grant, these hold:

1. A replica with a valid grant has every acknowledged change.
2. While one replica has an exclusive grant, the other has no valid one.
3. While one has a valid `PAIRED` grant, the other can have a valid one only in the incarnation that the first names.

A client that has applied a change on one replica stores the blame, and then reads that replica's grant. Unless that is
exclusive, it revokes the peer's before it replies. A client that gives a replica a grant first clears the peer's
exclusive one, and then reads the blame. So one of two racing clients sees what the other did. Grants change under a
lock on the roots, and each step keeps the invariants, so any process may die between two steps.

`Standing` and `next_grants` decide, and `Pair` does the I/O.
"""

import errno
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager

from attrs import frozen

from volgraph.graph import ROOT_LOC, State, children_first, fail
from volgraph.graph.admin import Remote, find_all
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.graph.xdata import END_INCARNATION_KEY, SUSPECT_KEY
from volgraph.translators.common.cluster import synced
from volgraph.translators.common.incarnation import INCARNATION_BYTES, NO_INCARNATION, IncarnationSource
from volgraph.translators.storage.changelog import COUNT_KEY, COUNT_VALUE

from .. import superblock
from ..lock_types import InodeLock
from ..locks.held import HeldLocks, held
from ..members import Member
from ..replica_set import ReplicaSet
from ..superblock import NO_ID, Grant, GrantKind, Superblock
from .monitor import MembershipMonitor
from .reconfigure import probe_again, report_possible_loss

log = get_logger("afr")

BOTH = (0, 1)
POLL_SECONDS = 1.0
"""The interval at which a client checks whether two online replicas are in sync again."""
STEPS_MAX = 8
"""A limit on the steps of one update. Three suffice unless another client interferes, or a brick drops the record."""
REASONS = {
    GrantKind.PAIRED: "it is in sync with its peer",
    GrantKind.LAST: "its peer is offline or lacks changes",
    GrantKind.FORCED: "the operator has accepted it",
}


# --- decisions --------------------------------------------------------------------------------------------------------


@frozen
class Standing:
    """What one replica has reported."""

    root: Superblock
    incarnation: bytes
    """`NO_INCARNATION` if its server does not support the option. Such a replica gets no grant, and needs none."""
    blames_peer: bool = False
    suspect: bool = False

    @property
    def disk(self) -> bytes:
        return NO_ID if self.root.identity is None else self.root.identity.own

    @property
    def is_supported(self) -> bool:
        return self.incarnation != NO_INCARNATION

    @property
    def grant(self) -> Grant | None:
        """The stored grant, if it is valid."""
        grant = self.root.grant
        if grant is None or grant.disk != self.disk or not self.is_supported:
            return None
        return grant if grant.is_exclusive or grant.incarnation == self.incarnation else None

    @property
    def is_exclusive(self) -> bool:
        return self.grant is not None and self.grant.is_exclusive

    @property
    def may_serve_alone(self) -> bool:
        return self.grant is not None or not self.is_supported

    def new_grant(self, kind: GrantKind, peer_incarnation: bytes) -> Grant:
        return Grant(kind, self.disk, self.incarnation, peer_incarnation)

    def is_paired_with(self, peer: Standing) -> bool:
        return not self.is_supported or self.grant == self.new_grant(GrantKind.PAIRED, peer.incarnation)

    def has_all_of(self, peer: Standing) -> bool:
        """Return whether it provably has every change of its peer. A power loss may have dropped data or blame."""
        return self.root.resync is None and not (peer.blames_peer or peer.suspect or self.suspect)


def are_paired(pair: Sequence[Standing]) -> bool:
    return pair[0].is_paired_with(pair[1]) and pair[1].is_paired_with(pair[0])


def next_grants(pair: Sequence[Standing]) -> dict[int, Grant | None]:
    """Return the next step for two online replicas: one grant to store, or some to revoke. Read both again after it.

    1. A replica that may lack changes loses its grant, unless nothing shows that its peer is the better one.
    2. If both have all changes, they are paired. An existing grant is replaced first, an exclusive one before all.
    3. If only one has, it gets the exclusive grant.
    """
    if are_paired(pair):
        return {}
    current = [child for child in BOTH if pair[child].has_all_of(pair[1 - child])]
    doubtful = [child for child in BOTH if child not in current and pair[child].grant]
    if revoked := [child for child in doubtful if current or pair[1 - child].is_exclusive or pair[child].root.resync]:
        return dict.fromkeys(revoked)
    for child in sorted(current, key=lambda each: (not pair[each].is_exclusive, not pair[each].grant)):
        if grant := _due_grant(pair[child], pair[1 - child]):
            return {child: grant}
    return {}


def _due_grant(current: Standing, peer: Standing) -> Grant | None:
    if peer.has_all_of(current):
        return None if current.is_paired_with(peer) else current.new_grant(GrantKind.PAIRED, peer.incarnation)
    is_due = current.is_supported and not current.is_exclusive
    return current.new_grant(GrantKind.LAST, peer.incarnation) if is_due else None


# --- I/O --------------------------------------------------------------------------------------------------------------


class Pair:
    """Maintains the grants, and `Member.needs_peer`. With the option off, it only removes obsolete grants."""

    def __init__(self, afr: ReplicaSet, monitor: MembershipMonitor) -> None:
        self._afr, self._members, self._monitor = afr, afr.replicas.members, monitor
        below = [node for child in afr.children for node in children_first(child)]
        is_on = afr.wait_for_peer and afr.is_served_pair
        self._links = list(find_all(below, IncarnationSource).values()) if is_on else []
        self._remotes = list(find_all(below, Remote).values()) if is_on else []
        for link in self._links:
            link.track_incarnation()
        self.settled = True
        """False during the update that follows a change of the members."""
        self._polling = self._recording = False
        self._closed = afr.graph.options.dry_run
        self._durable: Grant | None = None
        """The exclusive grant that this client has last synced."""
        self._handled: set[Grant] = set()
        """The forced or obsolete grants that this client has acted on."""

    @property
    def is_active(self) -> bool:
        """Whether the option is on, and the mirror has exactly the two replicas of the spec."""
        if not self._links or not self._monitor.checking:
            return False
        return not self._afr.replicas.left_out and not any(map(self._monitor.is_unlisted, BOTH))

    def known(self, child: int) -> Standing:
        """Return a replica's grant according to its last probe."""
        return Standing(self._members[child].superblock or Superblock(), self._incarnation(child))

    def _incarnation(self, child: int) -> bytes:
        """A served cluster is not supported, because no heal copies a grant between its bricks."""
        return NO_INCARNATION if self._remotes[child].server_heals else self._links[child].incarnation

    async def _read(self, child: int) -> Standing:
        afr = self._afr
        request = {**superblock.request(afr.stored_name, ["identity", "resync", "grant"]), COUNT_KEY: COUNT_VALUE}
        xdata = (await afr.children[child].lookup(afr.replicas.own_call().with_xdata(request), ROOT_LOC)).xdata or {}
        root = superblock.decode(afr.stored_name, xdata)
        return Standing(root, self._incarnation(child), xdata.get(COUNT_KEY) != 0, bool(xdata.get(SUSPECT_KEY)))

    # --- events ------------------------------------------------------------------------------------------------------

    def judge_members(self) -> None:
        """Set `Member.needs_peer`. A newly forced grant also overrides what running clients know to be missing."""
        if not self.is_active:
            for member in self._members:
                member.needs_peer = False
            return
        for child in sorted(self._members.admitted):
            known = self.known(child)
            self._members[child].needs_peer = not known.may_serve_alone
            if (grant := known.grant) and grant.kind is GrantKind.FORCED and grant.incarnation == known.incarnation:
                self._members[child].reported_newer = ()
                if grant not in self._handled:
                    self._handled.add(grant)
                    self._afr.outdated.abandon(1 - child)

    def members_changed(self) -> None:
        """Start the background work that the members' states call for."""
        tasks = self._afr.tasks
        if self._closed:
            return
        if not self._links:
            self._erase_obsolete_grants()
        elif self._is_update_due and self.settled:
            self.settled = False
            tasks.start(self._update_and_settle())
        elif self._unrecorded_survivor is not None and not self._recording:
            self._recording = True
            tasks.start_daemon(self._record_survivor())

    def close(self) -> None:
        self._closed = True

    def _erase_obsolete_grants(self) -> None:
        """Without the option, an exclusive grant would outlive its reason, and count again once the option is on."""
        for member in self._members if len(self._members.online) > 1 else ():
            grant = member.superblock.grant if member.superblock else None
            if grant is not None and grant.is_exclusive and grant not in self._handled:
                self._handled.add(grant)
                self._afr.tasks.start(self._erase_obsolete(member.index, grant))

    async def _erase_obsolete(self, child: int, grant: Grant) -> None:
        with best_effort(log):  # the next change of the members retries
            async with self._held([child]) as locks:
                await self._erase(locks, child)
            self._monitor.probe(child)
        self._handled.discard(grant)

    # --- both replicas are online ------------------------------------------------------------------------------------

    @property
    def _is_update_due(self) -> bool:
        return self.is_active and self._afr.replicas.all_online and not are_paired([*map(self.known, BOTH)])

    async def _update_and_settle(self) -> None:
        try:
            await self.update()
        finally:
            self.settled = True
            self._afr.graph.node_changed()
        if self._is_update_due and not self._polling:
            self._polling = True
            self._afr.tasks.start_daemon(self._poll())

    async def _poll(self) -> None:
        while self._is_update_due:
            await self._afr.seams.clock.sleep(POLL_SECONDS)
            await self.update()
        self._polling = False

    async def update(self) -> None:
        """Adjust the grants to the blame, if both replicas are online. After an error, polling retries."""
        if not self._is_update_due or self._afr.graph.options.dry_run:
            return
        with best_effort(log):
            pair = [await self._read(child) for child in BOTH]
            if next_grants(pair):
                await self._apply_steps()
            elif all(pair[child].grant == self.known(child).grant for child in BOTH):
                return
            for child in BOTH:
                self._monitor.probe(child)
            await self._monitor.quiet()

    async def _apply_steps(self) -> None:
        async with self._locked(BOTH) as locks:
            for _ in range(STEPS_MAX):
                if not (step := next_grants([await self._read(child) for child in BOTH])):
                    break
                for child, grant in step.items():
                    if grant is None:
                        await self._revoke(locks, child)
                    else:
                        await synced(self._afr.children[1 - child])  # its last writer may have died before the sync
                        await self._store(locks, child, grant)

    # --- one replica is missing --------------------------------------------------------------------------------------

    def _refusal(self, child: int) -> OSError:
        names = self._afr.replicas.names
        return fail(errno.ENOTCONN, f"{self._afr.name}: {names[child]} may not serve without {names[1 - child]}")

    @property
    def _unrecorded_survivor(self) -> int | None:
        """The only admitted replica, if its grant would end with its incarnation."""
        if not self.is_active or len(self._members.admitted) != 1 or not self._members.online:
            return None
        (child,) = self._members.admitted
        peer, known = self._members[1 - child], self.known(child)
        is_gone = peer.rejection is not None or not peer.connected
        return child if is_gone and known.grant and not known.is_exclusive else None

    async def _record_survivor(self) -> None:
        """Record the last replica online even if nothing is written, so that it can restart alone."""
        while (child := self._unrecorded_survivor) is not None:
            with best_effort(log):
                grant = (await self._read(child)).grant
                await self._links[1 - child].reconnect()
                if grant is not None and self._unrecorded_survivor == child:
                    await self._make_exclusive(child, grant)
            await self._afr.seams.clock.sleep(POLL_SECONDS)
        self._recording = False

    async def exclude_peer(self, child: int) -> None:
        """Ensure that the peer cannot serve alone. Call after storing blame on `child`, and before replying.

        Raise ENOTCONN if the peer is unreachable and may have a grant.
        """
        link = self._links[1 - child]
        for _ in range(STEPS_MAX):
            own = await self._read(child)
            if not own.is_supported or (own.is_exclusive and own.grant == self._durable):
                return
            if own.grant is None:
                await self._revoke_peer_of(child)
                return
            if not own.is_exclusive and own.grant.peer_incarnation != link.incarnation:
                await link.reconnect()  # another client has seen the peer since this one has
            if await self._make_exclusive(child, own.grant):
                return
        raise self._refusal(child)

    async def _make_exclusive(self, child: int, grant: Grant) -> bool:
        """Make a grant exclusive and durable. Return False if it has changed.

        The peer must be connected, or the incarnation that the grant names must have been unreachable.
        """
        async with self._locked([child]) as locks:
            own = await self._read(child)
            if own.grant != grant:
                return False
            if grant.is_exclusive:
                await synced(self._afr.children[child])
            else:
                await self._end_incarnation(1 - child)
                grant = own.new_grant(GrantKind.LAST, grant.peer_incarnation)
                await self._store(locks, child, grant)
                self._monitor.probe(child)
            self._durable = grant
        return True

    async def _revoke_peer_of(self, child: int) -> None:
        """Each replica may now lack a change of the other, so neither serves alone until a heal."""
        if not self._afr.replicas.all_online:
            raise self._refusal(child)
        async with self._locked(BOTH) as locks:
            if (await self._read(1 - child)).grant is not None:
                await self._revoke(locks, 1 - child)
            else:
                await synced(self._afr.children[1 - child])

    @property
    def waiting(self) -> Member | None:
        """The replica that has the right disk, and is idle only because its peer is missing."""
        present = self._members.admitted.difference(self._afr.fencing.fenced)
        if not self.is_active or len(present) != 1 or self._members.online:
            return None
        return self._members[min(present)] if self.known(min(present)).is_supported else None

    async def force(self, child: int) -> None:
        """Let a replica that is `waiting` serve alone, on the operator's word."""
        afr = self._afr
        async with self._held([child]) as locks:
            await probe_again(afr, self._monitor, BOTH)
            if child in self._members.online:  # its peer has returned, or another operator was first
                return
            await report_possible_loss(afr, locks, [child], on=[child])
            nonce = afr.seams.random.randbytes(INCARNATION_BYTES)
            await self._store(locks, child, self.known(child).new_grant(GrantKind.FORCED, nonce))
        self._monitor.probe(child)
        await self._monitor.quiet()

    # --- changing a grant --------------------------------------------------------------------------------------------

    def _locked(self, children: Sequence[int]) -> AbstractAsyncContextManager[HeldLocks]:
        """Lock the grants of these replicas. Raise ENOTCONN unless they are online."""
        if not self._afr.replicas.up.issuperset(children):
            raise fail(errno.ENOTCONN, self._afr.name)
        return self._held(children)

    def _held(self, children: Sequence[int]) -> AbstractAsyncContextManager[HeldLocks]:
        afr, lock = self._afr, InodeLock.for_metadata(ROOT_LOC)
        return held(afr, children, afr.replicas.own_call(), lock, f"{afr.stored_name}:grant", wait=True)

    async def _store(self, locks: HeldLocks, child: int, grant: Grant) -> None:
        await locks.root(child).store(grant=grant, sync=True)
        log.info("%s: replica %s may serve alone: %s", self._afr.name, self._members[child].name, REASONS[grant.kind])

    async def _erase(self, locks: HeldLocks, child: int) -> None:
        with ignoring(log, errno.ENODATA):
            await locks.root(child).erase("grant")
        await synced(locks.node(child))

    async def _revoke(self, locks: HeldLocks, child: int) -> None:
        await self._erase(locks, child)
        await self._end_incarnation(child)
        log.info("%s: replica %s may not serve alone: it may lack changes", self._afr.name, self._members[child].name)

    async def _end_incarnation(self, child: int) -> None:
        """End a reachable replica's `PAIRED` grant, even if its disk fails, and make all clients probe it again."""
        node = self._afr.children[child]
        if node.state is State.UP and child not in self._afr.fencing.fenced and self.known(child).is_supported:
            with ignoring(log, errno.ENOTCONN):
                await node.getxattr(self._afr.replicas.own_call(), ROOT_LOC, END_INCARNATION_KEY)

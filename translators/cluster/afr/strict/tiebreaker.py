"""The tie-breaker, by which one replica of a strict pair becomes a quorum (rules P1 to P8 of `docs/design/pairs.md`).

Both replicas are always a quorum. One alone is a quorum only for a client with a *permit*: a shared lock on a root that
has the *grant*. A grant costs the *ticket* that the root names, which one host stores and can spend only once.

Unless the operator forces a grant, these hold, so any two quorums that are in use overlap:

1. At most one replica has the grant.
2. A replica has every acknowledged change if it has the grant, or names a ticket that can be spent on it.
3. A record changes only under its exclusive lock, so no grant ends while a client has a permit.
"""

import errno
import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

import attrs

from volgraph.graph import ROOT_LOC, Fd, Flock, Loc, LockCommand, LockType, ReplyFuture, Xdata
from volgraph.graph.admin import LocalDisk, Remote
from volgraph.graph.errors import ABSENT
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.runtime.tickets import OPEN, PROCESS_TICKETS, Subject, Tickets
from volgraph.graph.status import Code, Impact, Problem, Remedy
from volgraph.translators.common.cluster import synced
from volgraph.translators.storage.base import DOMAIN_PREFIX
from volgraph.translators.storage.changelog import COUNT_KEY, COUNT_VALUE
from volgraph.translators.storage.strict.mode import endpoint_of

from ..mirror import superblock
from ..mirror.assembly import Assembly
from ..mirror.lock_types import InodeLock
from ..mirror.locks.held import HeldLocks, held
from ..mirror.locks.open_fds import OpenFd
from ..mirror.members import Member, Reject
from ..mirror.query import query, unchecked_error
from ..mirror.superblock import ID_BYTES, NO_ID, Tiebreak, TiebreakKind
from ..mirror.tiebreaker import Tiebreaker
from .copying import add_placeholders
from .healer import StrictHealer
from .transaction import Holds, Transaction

log = get_logger("afr")

BOTH = frozenset((0, 1))
RECORD_DOMAIN = "volgraph-strict:tiebreak"
CUSTODY_DOMAIN = "volgraph-strict:custody"
THIRD_HOST_DOMAIN = "volgraph-strict:third-host"
"""Each client that would outlive either server holds a shared lock in this domain."""

POLL_SECONDS = 1.0
RETRY_SECONDS = 0.1
"""The interval while a grant is about to begin or end."""
GRANT_WAIT_SECONDS = 3.0
"""How long calls wait for another host to spend the ticket."""
PERMIT_SECONDS_MIN = 2.0
"""Until a change has left the other replica out, nothing on the bricks shows that the grant is needed."""
RELEASE_SECONDS_MAX = PERMIT_SECONDS_MIN + 2 * POLL_SECONDS
"""By then every other client has seen that the grant can end."""
UPDATE_SECONDS_MAX = 30.0


class Payment(Enum):
    """The result of an attempt to spend the ticket on a replica."""

    PAID = auto()
    ELSEWHERE = auto()
    """This host lacks the ticket, which another may have."""
    IMPOSSIBLE = auto()
    """The root names no ticket, or that was spent on the other replica."""


class Root(NamedTuple):
    """What one replica has reported."""

    record: Tiebreak
    blames_peer: bool
    has_custodian: bool
    has_third_host: bool

    @classmethod
    def of(cls, afr: str, xdata: Xdata) -> Root:
        locks = (bool(xdata.get(DOMAIN_PREFIX + domain)) for domain in (CUSTODY_DOMAIN, THIRD_HOST_DOMAIN))
        return cls(superblock.decode(afr, xdata).own_tiebreak, xdata.get(COUNT_KEY) != 0, *locks)


type Roots = Mapping[int, Root]


def _granted(roots: Roots) -> list[int]:
    """Return the replicas that have a grant. By rule P7, the last one prevails."""
    granted = [replica for replica, root in roots.items() if root.record.is_granted]
    return sorted(granted, key=lambda replica: roots[replica].record.rank)


def _shared_ticket(roots: Roots) -> Tiebreak | None:
    """Return the record of a ticket that both roots name."""
    is_shared = roots.keys() == BOTH and roots[0].record.ticket == roots[1].record.ticket != NO_ID
    return roots[0].record if is_shared else None


class TicketTiebreaker(Tiebreaker):
    """Sets the survivor of `Replicas.quorum`. One task does the I/O, one `_step` at a time.

    Each step starts from what the roots store, so it may fail, or its process may die, at any point. As in `Hold`,
    no reply, stored record or loss of a replica can make an assertion fail.
    """

    def __init__(self, afr: Assembly, holds: Holds, healer: StrictHealer) -> None:
        assert len(afr.children) == len(BOTH), "rule P1: only a pair has a tie-breaker"
        self._afr, self._holds, self._healer, self._members = afr, holds, healer, afr.replicas.members
        self._call, self._is_dry_run = afr.replicas.own_call(), afr.graph.options.dry_run
        self._bricks = [endpoint_of(child) for child in afr.children]
        self._host_tickets = afr.seams._tickets(all(isinstance(each, LocalDisk | Remote) for each in self._bricks))
        self._issuer = self._host_tickets
        self._custody = Custody(afr, self._lock)
        self._online = frozenset[int]()
        self._failed = frozenset[int]()
        """The replica that has failed a change since the last decision."""
        self._deadline = -math.inf
        """When calls stop waiting for a grant."""
        self._permit_changed_at = -math.inf
        self._shared_locks: set[int] = set()
        """The replicas that may have this client's shared lock. A fenced one may still grant it."""
        self._next_grant: int | None = None
        """Rule P8: the number of the only grant before which this client can have missed none."""
        self._older_fds: Collection[Fd] = ()
        """Those that were open before the predecessor of that grant had ended."""
        self._is_ending_grant = False
        """Whether the last step found the peer caught up, but could not end the grant, as while others have permits."""
        self._has_forced = False
        """Whether the operator has chosen a replica through this client."""
        self._wakeup, self._stepped = ReplyFuture[None](), ReplyFuture[None]()
        self._is_running = self._is_closed = False

    @property
    def _survivor(self) -> int | None:
        """The replica for which this client has a permit."""
        return self._afr.replicas.quorum.survivor

    @property
    def _usable(self) -> frozenset[int]:
        return frozenset(self._members.online - self._members.resyncing - self._failed)

    def _now(self) -> float:
        return self._afr.seams.clock.monotonic()

    # --- events -------------------------------------------------------------------------------------------------------

    def members_changed(self) -> None:
        """Rule P5: seek a grant as soon as a replica is missing, even while idle."""
        online = frozenset(self._members.online)
        if self._survivor is not None and self._survivor not in online:  # rule P4: it has ended with the connection
            self._set_survivor(None)
        if online != self._online and not self._is_closed:
            self._online, self.settled = online, False
            if len(online) == 1 and self._survivor is None:
                self._begin_decision()
            self._wake()
        if self._survivor is None:
            self._judge_locks()

    def _judge_locks(self) -> None:
        """Rule P8a: an fcntl lock that one replica has dropped needs a permit on the other, even if both are back."""
        locks = self._afr.application_locks
        if self._afr.fencing.deciding is None:
            locks.lose_unless_on(BOTH)
        elif lacking := locks.lacking():
            self._failed = lacking

    async def decide(self, errors: Mapping[int, OSError]) -> None:
        """Rule P5: seek a grant if exactly one disk has failed."""
        failed = frozenset(each for each, error in errors.items() if error.errno not in (errno.ENOTCONN, *ABSENT))
        if len(failed) == 1 and self._survivor is None and not self._is_closed:
            self._failed = failed
            self._begin_decision()
            self._wake()
        await self._afr.fencing.until_decided()

    async def update(self) -> None:
        clock, self._permit_changed_at = self._afr.seams.clock, -math.inf
        for _ in range(2 if self._is_running else 0):  # the first may have begun before the heal ended
            self._wake()
            await clock.within(UPDATE_SECONDS_MAX, self._stepped)
        deadline = self._now() + RELEASE_SECONDS_MAX
        while self._is_ending_grant and not self._is_closed and self._now() < deadline:
            await clock.within(UPDATE_SECONDS_MAX, self._stepped)

    def close(self) -> None:
        self._is_closed = True
        self._end_decision()
        self._stepped.resolve(None)

    def _wake(self) -> None:
        self._wakeup.resolve(None)
        if not self._is_running:
            self._is_running = True
            self._afr.tasks.start_daemon(self._run())

    def _begin_decision(self) -> None:
        assert self._survivor is None, "rule P5: a client with a permit seeks no grant"
        afr = self._afr
        if afr.fencing.deciding is None:
            afr.fencing.deciding = ReplyFuture()
            self._deadline = self._now() + (GRANT_WAIT_SECONDS if afr.may_have_other_clients else 0)

    def _end_decision(self) -> None:
        deciding, self._afr.fencing.deciding = self._afr.fencing.deciding, None
        self._failed = frozenset()
        if deciding is not None:
            if not self._is_closed:
                self._afr.update_members(better=self._survivor is not None)
            deciding.resolve(None)

    def _set_survivor(self, survivor: int | None) -> None:
        """Rule P1: change the quorum. A hold keeps the one with which it began, so none is reused."""
        assert (survivor is None) != (self._survivor is None), "rule P4: a client has at most one permit"
        self._permit_changed_at = self._now()
        self._afr.replicas.set_survivor(survivor)
        self._holds.expire_all()

    # --- the task -----------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        afr = self._afr
        while not self._is_closed:
            self._wakeup, is_steady = ReplyFuture(), False
            self._is_ending_grant = False
            with best_effort(log):
                is_steady = await self._step()
            has_news = self._wakeup.settled
            is_overdue = self._now() >= self._deadline and not has_news
            if self._survivor is not None or len(self._usable) != 1 or is_overdue:
                self._end_decision()
            if not self.settled and afr.fencing.deciding is None and not has_news:
                self.settled = True
                afr.graph.node_changed()
            if not self._is_closed:
                stepped, self._stepped = self._stepped, ReplyFuture()
                stepped.resolve(None)
                await afr.seams.clock.within(self._pause(is_steady), self._wakeup)

    def _pause(self, is_steady: bool) -> float:
        if is_steady:
            return POLL_SECONDS if self._afr.may_have_other_clients else math.inf
        # Until it sees the end of a grant that it has left, a client would lose its locks with the next (rule P8a).
        has_just_left = self._survivor is None and self._now() < self._permit_changed_at + GRANT_WAIT_SECONDS
        return RETRY_SECONDS if self._afr.fencing.deciding or has_just_left else POLL_SECONDS

    async def _step(self) -> bool:
        """Return True if nothing is left to do until a replica fails, or another client acts."""
        await self._unlock_unused()
        if self._survivor is not None:
            self._assert_locked(self._survivor)
            await self._disown_peer(self._survivor)
            if not self._may_release_permit:
                return False
        roots = await self._read(self._members.online)
        usable, granted = self._usable.intersection(roots), _granted(roots)
        if usable == BOTH and self._survivor is None:
            self._expect(min(root.record.number + (not root.record.is_granted) for root in roots.values()))
        if granted and usable == BOTH and not self._is_dry_run and await self._has_caught_up(roots):
            return await self._end_grant()
        if self._survivor is not None:
            return False
        if self._afr.monitor.generations.undecided and not self._has_forced:  # rule 68
            self._deadline = -math.inf
        elif granted:
            await self._take_permit(granted[-1])
        elif usable == BOTH:
            return await self._keep_ticket(roots)
        elif usable:
            await self._claim(min(usable), roots[min(usable)].record)
        return False

    async def _read(self, replicas: Collection[int]) -> dict[int, Root]:
        """Return the roots that reply, and have the monitor judge those whose record has changed."""
        roots, _ = await self._query(replicas)
        for replica, root in roots.items():
            if root.record != self._known(replica):
                self._afr.monitor.probe(replica)
        return roots

    async def _query(self, replicas: Collection[int]) -> tuple[dict[int, Root], dict[int, OSError]]:
        afr = self._afr
        request = {
            **superblock.request(afr.stored_name, ["identity", "tiebreak"]),
            **dict.fromkeys((DOMAIN_PREFIX + CUSTODY_DOMAIN, DOMAIN_PREFIX + THIRD_HOST_DOMAIN), 0),
            COUNT_KEY: COUNT_VALUE,
        }
        found, _, errors = (await query(afr, self._call.with_xdata(request), ROOT_LOC, replicas)).partition()
        return {replica: Root.of(afr.stored_name, reply.xdata or {}) for replica, reply in found.items()}, errors

    def _known(self, replica: int) -> Tiebreak:
        """Return the record of the last probe."""
        root = self._members[replica].superblock
        return Tiebreak() if root is None else root.own_tiebreak

    # --- the ticket ---------------------------------------------------------------------------------------------------

    async def _on_store[R](self, store: Tickets, method: Callable[..., R], *args: object) -> R:
        return await self._afr.seams.blocking.run(method, *args) if store.may_block else method(*args)

    async def _vote(self, record: Tiebreak, spends: bool = False) -> str | None:
        """Return `Tickets.vote` for the ticket that a record names. With `spends`, first spend it on that replica."""
        assert not (spends and self._is_dry_run), "rule P3: a dry run spends no ticket"
        store, ticket = self._host_tickets if record.is_durable else PROCESS_TICKETS, record.ticket.hex()
        with best_effort(log):  # a ticket that cannot be read counts as lost, which is safe
            if spends:
                return await self._on_store(store, store.spend, ticket, record.disk.hex())
            return await self._on_store(store, store.vote, ticket)
        return None

    async def _keep_ticket(self, roots: Roots) -> bool:
        """Rules P2b and P3b: spend the ticket if another client asks for that. The custodian fetches it to its host."""
        if self._is_dry_run:
            return True
        record = _shared_ticket(roots)
        is_here = record is not None and await self._vote(record) == OPEN
        wanted = [replica for replica in sorted(roots) if roots[replica].record.kind is TiebreakKind.WANTED]
        if is_here and wanted:
            await self._claim(wanted[0], roots[wanted[0]].record)
            return False
        if await self._custody.update(roots) and not is_here:
            return await self._issue_ticket()
        return True

    async def _issue_ticket(self) -> bool:
        """Rules P2 and P6: name a new ticket on both roots, and only then create it. That also ends a grant."""
        assert self._survivor is None, "rule P6: no grant ends while this client has a permit"
        assert not self._is_dry_run, "rule P2: a dry run moves no ticket"
        afr, issuer = self._afr, self._issuer
        async with self._locked(BOTH) as locks:
            roots = await self._read(BOTH)
            if roots.keys() != BOTH:
                return False
            # A ticket that both roots name shows that no replica has served alone since the last check.
            if _shared_ticket(roots) is None and not await self._has_caught_up(roots):
                return False
            granted, number = _granted(roots), max(root.record.number for root in roots.values())
            ticket = afr.seams.random.randbytes(ID_BYTES)
            record = Tiebreak(TiebreakKind.PAIRED, number, NO_ID, ticket, issuer.is_durable, issuer.holder)
            for replica in sorted(BOTH, key=granted.__contains__):  # rule P6c: the survivor is last
                await self._store(locks, replica, record)
            self._expect(number + 1)
            try:
                await self._on_store(issuer, issuer.issue, ticket.hex(), self._subject)
            except OSError as error:
                log.info("%s: its ticket is kept in memory, and lasts as long as this process: %s", afr.name, error)
                self._issuer = PROCESS_TICKETS
                self._wake()  # the file may exist, so the ticket in memory must be another
        if granted:
            log.info("%s: both replicas are in sync, so either may fail", afr.name)
        return True

    @property
    def _subject(self) -> Subject:
        disks = (identity.own.hex() for identity in self._members.identities.values() if identity)
        return Subject((*disks,), tuple(each.directory for each in self._bricks if isinstance(each, LocalDisk)))

    async def _has_caught_up(self, roots: Roots) -> bool:
        """Rule P6b: return whether every object in a heal index is complete on both replicas, in one term."""
        if self._usable != BOTH or len(_granted(roots)) > 1 or self._afr.suspects.children:
            return False
        if any(root.blames_peer for root in roots.values()):
            return False
        unhealed = await self._healer.unhealed(await self._healer.candidates(False))
        return self._usable == BOTH and not any(each.stale or each.unknown for each in unhealed)

    # --- the grant ----------------------------------------------------------------------------------------------------

    async def _claim(self, replica: int, seen: Tiebreak) -> None:
        """Rule P3: spend the ticket on a replica, and give it the grant. Without the ticket, ask its host to."""
        match payment := await self._pay(replica, seen):
            case Payment.PAID:
                await self._store_claim(replica, seen, payment)
                await self._take_permit(replica)
            case Payment.ELSEWHERE if seen.kind is not TiebreakKind.WANTED:
                await self._store_claim(replica, seen, payment)
            case Payment.IMPOSSIBLE:
                self._deadline = -math.inf

    async def _pay(self, replica: int, seen: Tiebreak) -> Payment:
        """Spend the ticket that a replica's record names. A dry run only finds out whether it could."""
        if 1 - replica in self._afr.replicas.outsiders:  # rule P3c: the only member has every change
            return Payment.PAID
        if seen.ticket == NO_ID:
            return Payment.IMPOSSIBLE
        vote = await self._vote(seen, spends=not self._is_dry_run)
        if vote == seen.disk.hex() or (self._is_dry_run and vote == OPEN):
            return Payment.PAID
        return Payment.IMPOSSIBLE if vote else Payment.ELSEWHERE

    async def _store_claim(self, replica: int, seen: Tiebreak, payment: Payment) -> None:
        if self._is_dry_run:
            return
        async with self._locked([replica]) as locks:
            root = (await self._read([replica])).get(replica)
            if root is None or root.record.is_granted or root.record.ticket != seen.ticket:  # another client was first
                return
            if payment is Payment.PAID:
                await self._store(locks, replica, Tiebreak(TiebreakKind.GRANTED, root.record.number + 1))
                log.info("%s: replica %s may serve alone", self._afr.name, self._members[replica].name)
            else:
                await self._store(locks, replica, attrs.evolve(root.record, kind=TiebreakKind.WANTED))

    async def _end_grant(self) -> bool:
        """Return False if that has to wait, as it does while any client has a permit."""
        await self._copy_removed_files()
        await self._release_permit()
        self._is_ending_grant = True
        # Rule P6a: a sole owner takes no shared lock, so the exclusive one would not wait for its own permit.
        if self._survivor is None and await self._issue_ticket():
            self._is_ending_grant = False
        return not self._is_ending_grant

    @property
    def waiting(self) -> Member | None:
        filled = self._members.online - self._members.resyncing
        if not self._members.admitted:  # rule P7: the replica that has prevailed may be lost too
            filled = {*self._members.rejected_as(Reject.OVERRULED)}
        has_quorum = self._afr.replicas.quorum.met(self._members.online)
        is_refused = len(filled) == 1 and not has_quorum and self._afr.fencing.deciding is None
        return self._members[min(filled)] if is_refused else None

    def explain_wait(self) -> Problem | None:
        if (waiting := self.waiting) is None:
            return None
        name, peer = waiting.name, self._members[1 - waiting.index].name
        risk = f"changes that only {peer} has are given up; keep {peer} off until all clients reach {name}"
        remedies = (
            Remedy(f"bring {peer} back online; clients then continue by themselves"),
            *self.ways_to_ticket(waiting.index),
            Remedy.run(f"only if you cannot wait, to let {name} serve alone ({risk})", "accept", name, "--anyway"),
        )
        fact = f"it waits for {peer}, which may have newer data"
        return Problem(Code.WAITING_FOR_PEER, name, fact, remedies, Impact.QUARANTINED)

    def ways_to_ticket(self, replica: int) -> Sequence[Remedy]:
        record = self._known(replica)
        if record.ticket == NO_ID or not record.is_durable or record.holder == self._host_tickets.holder:
            return ()
        name = self._members[replica].name
        return [Remedy(f"if {name} has missed nothing, a client of {record.holder} has the ticket: start one there")]

    async def force(self, replica: int) -> None:
        """Rule P7: give a replica the grant without the ticket."""
        afr = self._afr
        async with self._locked([replica]) as locks:
            if not (record := (await locks.root(replica).load("identity", "tiebreak")).own_tiebreak).is_granted:
                if afr.is_inner:  # only the mirror above can restore what is given up
                    await afr.suspects.report_to_mirror_above(locks, [replica])
                log.info("%s: the operator lets %s serve alone", afr.name, self._members[replica].name)
                forced = Tiebreak(TiebreakKind.FORCED, record.number + 1, forced_ns=afr.seams.clock.time_ns())
                await self._store(locks, replica, forced)
        self._has_forced = True
        await afr.monitor.quiet()
        await self.update()

    async def _disown_peer(self, survivor: int) -> None:
        """Rule P7: keep a replica that returns after a forced grant from ever serving alone on its old record."""
        peer = 1 - survivor

        def is_dangerous(record: Tiebreak) -> bool:
            return record.is_granted or (record.ticket != NO_ID and self._known(survivor).kind is TiebreakKind.FORCED)

        if self._is_dry_run or not self._belongs_here(peer) or not is_dangerous(self._known(peer)):
            return
        async with self._locked([peer]) as locks:
            roots = await self._read(BOTH)  # the survivor's reply shows that the permit has lasted
            if roots.keys() == BOTH and is_dangerous(record := roots[peer].record) and _granted(roots)[-1] == survivor:
                kind = TiebreakKind.OVERRULED if record.is_granted else TiebreakKind.PAIRED
                await self._store(locks, peer, Tiebreak(kind, record.number))

    def _belongs_here(self, replica: int) -> bool:
        own, peer = self._members[replica].identity, self._members[1 - replica].identity
        return own is not None and peer is not None and peer.at(replica) == own.own

    # --- the permit ---------------------------------------------------------------------------------------------------

    async def _take_permit(self, replica: int) -> None:
        """Rule P4: lock the record, and rely on the grant only once it is known to be durable."""
        afr, departures = self._afr, self._members[replica].departures
        if replica in self._members.resyncing:  # its record is from a backup
            return
        if self._is_dry_run:
            self._serve_alone(replica)
            return
        try:
            self._shared_locks.add(replica)
            await self._lock(replica, RECORD_DOMAIN, LockType.READ)
            root = (await self._read([replica])).get(replica)
            if root is None or not root.record.is_granted:
                return
            await afr.fencing.ask(replica, synced)
            is_next = root.record.number == self._next_grant and root.record.kind is TiebreakKind.GRANTED
            await self._lose_removed_files(replica, self._older_fds if is_next else {*afr.files.open_fds})
            # A peer that is fenced, or about to be, may have dropped this client's locks long ago.
            needs_peer = not is_next and afr.application_locks.held
            has_stayed_on_both = needs_peer and (await self._read(self._members.online)).keys() == BOTH
            if departures != self._members[replica].departures or replica not in self._members.online:
                return
            if is_next:  # rule P8a: no other client can have taken a lock that has stayed on the survivor
                afr.application_locks.lose_unless_on([replica])
            elif has_stayed_on_both:
                afr.application_locks.lose_unless_on(BOTH)
            else:
                afr.application_locks.lose_all()
            self._expect(root.record.number)
            self._serve_alone(replica)
        finally:
            if not self._is_closed:
                await self._unlock_unused()

    def _assert_locked(self, survivor: int) -> None:
        assert self._is_dry_run or survivor in self._shared_locks, "rule P4: a permit is a shared lock on the record"

    def _serve_alone(self, replica: int) -> None:
        self._assert_locked(replica)
        self._set_survivor(replica)
        self._afr.update_members(better=True)
        self._healer.wake()
        self._wake()  # for rule P7, before a brief command exits

    def _expect(self, grant: int) -> None:
        if grant != self._next_grant:
            self._next_grant, self._older_fds = grant, {*self._afr.files.open_fds}

    async def _lose_removed_files(self, replica: int, fds: Collection[Fd]) -> None:
        """Rule P8b: no heal reaches a removed file, so it may have missed a change under an earlier grant."""
        afr = self._afr

        async def check(fd: Fd) -> None:
            found, _, errors = (await query(afr, self._call, Loc(fd.gfid), [replica])).partition()
            if errors and errors[replica].errno == errno.ENOTCONN:
                raise errors[replica]
            if not found or not found[replica].iatt.nlink:
                afr.files.lose(fd, f"its file was removed, and {self._members[replica].name} may lack changes to it")

        await run_concurrently(check, [fd for fd in afr.files.open_fds if fd in fds and not fd.is_dir])

    async def _copy_removed_files(self) -> None:
        """Rule P6a: give each removed, open file a placeholder on the other replica, or it would have no quorum."""
        afr = self._afr

        async def add_placeholder(fd: Fd, slot: OpenFd, transaction: Transaction) -> None:
            await add_placeholders(await self._healer.recovery.settle(transaction, fd.gfid))
            await afr.files.reopen(fd, slot, again=True)  # that keeps it after the next sweep

        async def copy(fd: Fd) -> None:
            slot: OpenFd | None = fd.slots.get(afr)
            if slot is not None and slot.missing and not slot.lost and not fd.is_dir:
                await afr.files.reopen(fd, slot, again=True)
                if slot.missing:
                    with best_effort(log):  # one descriptor must not keep the pair from failing over
                        await self._holds.run({fd.gfid: None}, partial(add_placeholder, fd, slot))

        if self._survivor is not None:
            await run_concurrently(copy, [*afr.files.open_fds])

    @property
    def _may_release_permit(self) -> bool:
        """Rule P6a: whether both replicas are usable, and have this client's fcntl locks."""
        is_recent = self._now() < self._permit_changed_at + PERMIT_SECONDS_MIN
        return self._usable == BOTH and not is_recent and not self._afr.application_locks.unrecovered()

    async def _release_permit(self) -> None:
        if self._survivor is not None and self._may_release_permit:
            self._set_survivor(None)
        await self._unlock_unused()

    async def _unlock_unused(self) -> None:
        """Rule P4: release each shared lock that is no permit, but first end all holds that have relied on it."""
        for replica in sorted(self._shared_locks - {self._survivor}):
            with best_effort(log):  # the next step tries again
                if self._members[replica].connected:  # otherwise the lock has ended with the connection
                    await self._holds.close_relying_on(replica)
                    assert replica != self._survivor, "rule P4: the lock outlasts its permit"
                    await self._lock(replica, RECORD_DOMAIN, LockType.UNLOCK)
                self._shared_locks.remove(replica)

    # --- reports ------------------------------------------------------------------------------------------------------

    @property
    def holder(self) -> str:
        first, second = map(self._known, sorted(BOTH))
        return first.holder if first.ticket == second.ticket != NO_ID else ""

    def may_fail_over_to(self, replicas: Collection[int]) -> bool:
        return self._survivor is None and not self._members.resyncing.issuperset(replicas)

    async def investigate(self) -> Sequence[Problem]:
        afr = self._afr
        is_unused = self._is_dry_run and afr.monitor.began_new
        if self._usable != BOTH or is_unused:  # other problems say that
            return ()
        roots, errors = await self._query(BOTH)
        if self._usable != BOTH:  # this query has found a replica offline
            return ()
        if errors:
            raise unchecked_error(afr, errors)
        heal = Remedy.run("before you stop a replica", "heal")
        if granted := _granted(roots):
            survivor, peer = (self._members[each].name for each in (granted[-1], 1 - granted[-1]))
            return [Problem(Code.NO_FAILOVER, afr.name, f"replica {peer} cannot serve without {survivor} yet", (heal,))]
        record = _shared_ticket(roots)
        if record is None:
            return [Problem(Code.NO_FAILOVER, afr.name, f"{afr.name} cannot fail over: it has no ticket", (heal,))]
        if await self._vote(record) == OPEN or any(root.has_custodian for root in roots.values()):
            return ()
        if record.is_durable and record.holder != self._host_tickets.holder:  # a client there would find it
            return ()
        fact = f"{afr.name} cannot fail over: its ticket on {record.holder} is lost"
        if record.is_durable:
            return [Problem(Code.NO_FAILOVER, afr.name, fact, (heal,))]
        keep = Remedy.run("that user cannot store it in a file; set XDG_STATE_HOME, or to keep it in memory", "keep")
        return [Problem(Code.NO_FAILOVER, afr.name, fact, (keep,))]

    # --- requests -----------------------------------------------------------------------------------------------------

    async def _lock(self, replica: int, domain: str, kind: LockType) -> None:
        if not self._afr.may_have_other_clients:  # there is nobody to exclude
            return
        flock = Flock(kind, owner=self._call.lk_owner)
        await self._afr.fencing.ask(
            replica, lambda node: node.inodelk(self._call, domain, ROOT_LOC, LockCommand.SET, flock)
        )

    def _locked(self, replicas: Collection[int]) -> AbstractAsyncContextManager[HeldLocks]:
        """Lock the records exclusively. Raise EAGAIN if any client has a permit, or is changing a record."""
        afr, lock = self._afr, InodeLock(ROOT_LOC, Flock())
        return held(afr, sorted(replicas), afr.replicas.own_call(), lock, RECORD_DOMAIN, wait=False)

    async def _store(self, locks: HeldLocks, replica: int, record: Tiebreak) -> None:
        await self._afr.fencing.ask(replica, lambda _: store_record(self._afr, locks, replica, record))
        self._afr.monitor.probe(replica)


async def store_record(afr: Assembly, locks: HeldLocks, replica: int, record: Tiebreak) -> None:
    """Store and sync a record for the disk that a replica has now."""
    assert not record.is_granted or record.ticket == NO_ID, "rule P3: a grant has cost the ticket, and names none"
    identity = afr.replicas.members[replica].identity
    record = attrs.evolve(record, disk=NO_ID if identity is None else identity.own)
    await locks.root(replica).store(tiebreak=record, sync=True)


async def void_records(afr: Assembly, locks: HeldLocks, replicas: Collection[int]) -> None:
    """Take any grant and ticket from replicas that no client is using as a pair."""
    for replica in sorted(replicas):
        record = (await locks.root(replica).load("tiebreak")).tiebreak
        if record != Tiebreak():
            await store_record(afr, locks, replica, Tiebreak(number=record.number))


class Custody:
    """Rule P2b: the lock that chooses the running client whose host has the ticket. Safety does not depend on it."""

    def __init__(self, afr: Assembly, lock: Callable[[int, str, LockType], Awaitable[None]]) -> None:
        self._afr, self._lock = afr, lock
        self._held: dict[str, int] = {}
        """By domain, how often the first replica had disconnected when it granted the lock."""
        self._unanswered: set[str] = set()
        """The domains in which the outcome of the last request is unknown."""
        self._shares_host: bool | None = None

    async def update(self, roots: Roots) -> bool:
        """Take custody if it is free, or yield it. Return whether this client has it."""
        root = roots[self._first]
        if self._shares_host is None:
            self._shares_host = await self._shares_host_with_one_server()
        if not self._shares_host:
            await self._take(THIRD_HOST_DOMAIN, LockType.READ)
        if self._shares_host and root.has_third_host:  # rule P2c: the loss of this host would take two votes
            await self._release(CUSTODY_DOMAIN)
        elif not root.has_custodian or CUSTODY_DOMAIN in self._unanswered:
            await self._take(CUSTODY_DOMAIN, LockType.WRITE)
        return self._holds(CUSTODY_DOMAIN)

    @property
    def _first(self) -> int:
        return self._afr.replicas.order[0]

    def _holds(self, domain: str) -> bool:
        return self._held.get(domain) == self._afr.replicas.members[self._first].disconnections

    async def _take(self, domain: str, kind: LockType) -> None:
        if not self._holds(domain):
            disconnections = self._afr.replicas.members[self._first].disconnections
            self._unanswered.add(domain)
            with suppress(BlockingIOError):  # another client was first
                await self._lock(self._first, domain, kind)
                self._held[domain] = disconnections
            self._unanswered.remove(domain)

    async def _release(self, domain: str) -> None:
        if self._held.pop(domain, None) is not None or domain in self._unanswered:
            self._unanswered.add(domain)
            await self._lock(self._first, domain, LockType.UNLOCK)
            self._unanswered.remove(domain)

    async def _shares_host_with_one_server(self) -> bool:
        servers = [brick for brick in map(endpoint_of, self._afr.children) if isinstance(brick, Remote)]
        return len(servers) == len(BOTH) and sum([await server._is_on_this_host() for server in servers]) == 1

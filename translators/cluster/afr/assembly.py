"""Construction of afr's components, dispatch of child events to them, and the operator commands."""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import TypeVar, cast

import attrs

from volgraph.graph import (
    ChildChanged,
    ChildDown,
    ChildUp,
    Contention,
    Event,
    Fd,
    Gfid,
    ObjectsChanged,
    ParentDown,
    ReplyFuture,
    State,
    children_first,
    fail,
)
from volgraph.graph.admin import Diagnosable

from .changelog import DEFAULT_DIRTY_KEY, Field, Keys
from .heal.daemon import HealDaemon, untold
from .heal.pending import lacks_only_damaged
from .heal.throttle import Throttle
from .listing import ListingCache
from .locks.forwarded import CallerLocks
from .locks.open_fds import OpenFiles
from .locks.posix import ApplicationLocks
from .membership.clients import DegradedLocks, StaleMarkers, require_known_to_none
from .membership.fencing import Fencing
from .membership.generations import Generations
from .membership.monitor import MembershipMonitor
from .membership.outdated import (
    blame_each_other,
    left_behind,
    may_blame_unseen_copy,
    outdated_ignoring_conflicts,
    remember_blamed_copy,
    watch,
)
from .membership.reconfigure import accept, older_than, require_removable, take_out
from .reconcile.policy import Policy
from .replica_set import ReadChoice, ReplicaSet
from .replicas import Clocks, Copies, OfflineLog, OutdatedReplicas, UncleanReplicas
from .report import HealItem, HealReport
from .scan import JoinedIndices
from .status import AfrStatus
from .txn.dir_write import EntryWriter
from .txn.eager_lock import OpenTransactions
from .txn.inode_write import DataWriter

P = TypeVar("P")


@attrs.define(eq=False, repr=False)
class Assembly(ReplicaSet):
    """The lifecycle, event handling and commands of `Afr`."""

    transactions: OpenTransactions = attrs.field(init=False, repr=False)
    files: OpenFiles = attrs.field(init=False, repr=False)
    caller_locks: CallerLocks = attrs.field(init=False, repr=False)
    application_locks: ApplicationLocks = attrs.field(init=False, repr=False)
    content_changes: DataWriter = attrs.field(init=False, repr=False)
    name_changes: EntryWriter = attrs.field(init=False, repr=False)
    known: MembershipMonitor = attrs.field(init=False, repr=False)
    crawler: HealDaemon = attrs.field(init=False, repr=False)
    indices: JoinedIndices = attrs.field(init=False, repr=False)
    absences: OfflineLog = attrs.field(init=False, repr=False)
    told_behind: StaleMarkers = attrs.field(init=False, repr=False)
    doing_without: DegradedLocks = attrs.field(init=False, repr=False)

    async def start(self) -> None:
        """Create the components.

        This is deferred until start because a process may validate a spec of thousands of volumes and start only a few.
        """
        salt = self.seams.random.getrandbits(32).to_bytes(4, "big")
        copies = self.copies = Copies(self.name, self.children, self.asked_quorum, self._keys(), salt)
        self.absences = OfflineLog(copies)
        self.doing_without = DegradedLocks(self)
        self.behind = OutdatedReplicas(copies, ends_with_heal=self.self_heal_daemon, changed=self._publish_outdated)
        self.told_behind = StaleMarkers(self)
        clock = self.seams.clock
        self.laggards = Fencing(
            copies, self.laggard_timeout, clock, self.take_part, lambda child: self.known.ask(child)
        )
        self.suspects = UncleanReplicas(copies)
        self.clocks = Clocks(copies, self.suspects, clock)
        self.listing_cache = ListingCache(copies, clock)
        self.choice = ReadChoice.from_options(self)
        self.choice.set_client_salt(salt[0])
        self.transactions = OpenTransactions(self)
        self.files = OpenFiles(self)
        self.caller_locks = CallerLocks(self)
        self.application_locks = ApplicationLocks(self, self.files, self.caller_locks)
        self.content_changes = DataWriter(self, self.transactions, self.files, self.application_locks)
        self.name_changes = EntryWriter(self, self.transactions, self.content_changes.prelock_new_file)
        generation_numbers = Generations(self)
        self.changed = generation_numbers.changed
        self.known = MembershipMonitor(self, generation_numbers, self.take_part)
        self.filling = self.known.filling
        self.healer = self.crawler = HealDaemon(self)
        self.indices = JoinedIndices(self)
        if self.name in [node.name for node in children_first(self)[:-1] if isinstance(node, ReplicaSet)]:
            raise fail(errno.EINVAL, f"{self.name}: an afr below it has the same name, and would share its locks")

    def _keys(self) -> Keys:
        pending = tuple(map(Field.PENDING.key, self.pending_names or [child.name for child in self.children]))
        dirty = self.dirty_key or (Field.DIRTY.key(self.name) if self.afrs_below else DEFAULT_DIRTY_KEY)
        return Keys.of(self.name, pending, dirty, frozenset((len(self.children) - 1,) if self.arbiter_count else ()))

    async def stop(self) -> None:
        self.transactions.stop()

    def implementation(self, protocol: type[P]) -> P | None:
        if cast(type, protocol) is Diagnosable and hasattr(
            self, "indices"
        ):  # there is nothing to report before `start`
            return cast(P, AfrStatus(self, self.known))
        return super().implementation(protocol)

    # --- child events ------------------------------------------------------------------------------------------------

    def notify(self, event: Event) -> None:
        """Dispatch an event to the components. Parents see this node as up while a quorum of its children is up."""
        if isinstance(event, ParentDown):
            self._about_to_stop()
        child = self.copies.index.get(event.source) if event.rises else None
        if child is None:
            super().notify(event)
        elif isinstance(event, ObjectsChanged):
            # The other client's change may have missed a replica, and a cache above would keep that stale data.
            for gfid in [gfid for gfid, _ in event.objects] or list(self.copies.inodes):
                self.copies.ask_again(gfid)
            self.rise(event)
        elif isinstance(event, Contention):
            self._contended(event)
        elif isinstance(event, ChildUp):
            self.known.came(child)
            self.laggards.back(child)
        elif isinstance(event, ChildDown):
            self.absences.went(child, event.reason)
            self.laggards.cut(child)
            self.known.went(child)
        elif isinstance(event, ChildChanged):
            self.copies.generation += 1
            self.transactions.close_all_soon()  # a brick that reconnected below the child has none of their locks
            self.application_locks.changed(child)
            self.crawler.wake()
            self._notify_parents(better=True)
            self.known.changed(child)

    def _about_to_stop(self) -> None:
        self.absences.close()
        self.told_behind.close()
        self.known.close()
        self.laggards.close()
        self.application_locks.close()
        self.transactions.disable_eager_locks()
        self.known.generation_numbers.close()

    def _contended(self, event: Contention) -> None:
        """Handle lock contention: release an eager lock now if it is idle, or else after the current change."""
        if event.domain != self.name:
            self.rise(event)
        elif not event.name:
            self.transactions.contended(event.gfid, is_dir=event.name is not None)

    def take_part(self, admitted: Collection[int], better: bool) -> None:
        """Bring exactly the `admitted` replicas online, except those that are fenced or outdated.

        `better` means that a child connected or reported new state, so operations that failed may now succeed.
        """
        copies, suspect = self.copies, self.suspects.decisive
        admitted = self.told_behind.may_serve(admitted, self.known.identities)
        gone, copies.admitted = copies.admitted - admitted, admitted
        self.absences.take_part(copies.admitted)
        for child in sorted((copies.admitted - self.laggards.fenced) ^ copies.up):
            self._turn(child, child not in copies.up)
        for child in sorted(gone):
            copies.departures[child] += 1
            copies.went_at[child] = self.seams.clock.time_ns()
            self.files.went(child)
            self.application_locks.went(child)
        self.application_locks.wake()
        self._mark_outdated_replicas()
        self.doing_without.kept_out = self.known.kept_out
        self.doing_without.tell()
        self._notify_parents(better or self.suspects.decisive != suspect)

    def _publish_outdated(self) -> None:
        self.doing_without.tell()
        self.told_behind.tell()

    def _mark_outdated_replicas(self) -> None:
        if self.known.checking:
            for child, have_it in left_behind(self, self.known.blaming).items():
                if child not in self.known.filling.marks:
                    self.known.filling.notes.append(self.tasks.start(self._mark_if_outdated(child, have_it)))
            if blame_each_other(self, self.known.blaming) and not self.known.filling.marks:
                self.known.filling.notes.append(self.tasks.start(self._mark_both_outdated()))
            if (
                self.self_heal_daemon
                and not self.graph.options.one_shot
                and may_blame_unseen_copy(self, self.known.blaming)
            ):
                self.tasks.start_daemon(remember_blamed_copy(self))
            for child in sorted(self.known.generation_numbers.rolled_back & self.known.kept_out):
                self.known.filling.mark_rolled_back(child, self.known.generation_numbers.witnesses(child))

    async def _mark_both_outdated(self) -> None:
        with suppress(OSError):
            for child in sorted(await outdated_ignoring_conflicts(self)):
                await self._mark_if_outdated(child, frozenset(range(len(self.children))) - {child})

    async def _mark_if_outdated(self, child: int, have_it: frozenset[int]) -> None:
        with suppress(OSError):
            if await lacks_only_damaged(self, child):
                return
        await self.known.filling.mark_outdated(child, have_it)

    def _turn(self, child: int, up: bool) -> None:
        self.copies.generation += 1
        self.transactions.child_state_changed(child)
        self.copies.turned(child, up)
        if up:
            self.crawler.wake()
            self.known.generation_numbers.came_up()
            if self.behind.being_healed():
                self.tasks.start_daemon(watch(self))

    def _notify_parents(self, better: bool) -> None:
        """Report this node's state to its parents. It is not reported down until every child has reported in."""
        if self.copies.quorum.met(self.copies.up):
            if self.state is not State.UP:
                self.rise(ChildUp(self))
            elif better:
                self.rise(ChildChanged(self))
        elif self.state is State.UP or (self.state is State.UNKNOWN and len(self.known.heard) == len(self.children)):
            self.rise(ChildDown(self, self.known.why_down()))
        else:
            self.known.explain()

    @property
    def kept_out(self) -> Mapping[str, str]:
        return self.known.advice if hasattr(self, "known") else {}

    @property
    def left_out(self) -> Mapping[str, str]:
        """Replicas missing from the spec, by name, each with a warning that it may have newer changes."""
        names = map(self.copies.name_of, sorted(self.copies.left_out))
        why = "is not in this spec and may have newer files (is the spec old? get the present one"
        return {name: f"{why}; lost? heal --forget {name})" for name in names}

    @property
    def stale_replicas(self) -> dict[str, list[str]]:
        """A map from each replica that missed changes by this client to the replicas that have them."""
        name_of = self.copies.name_of
        return {name_of(child): sorted(map(name_of, self.behind.newer_than(child))) for child in self.behind.children}

    def inherit_stale_replicas(self, stale: Mapping[str, Collection[str]]) -> None:
        """Adopt another client's `stale_replicas`, except where their journal is online or was abandoned."""
        numbers, up = {child.name: number for number, child in enumerate(self.children)}, self.copies.up
        forgotten = {child.name for child in self.children if child.state is not State.UP} & self.kept_out.keys()
        for name in stale.keys() & numbers.keys():
            newer = frozenset(numbers[each] for each in numbers.keys() & stale[name] if each not in forgotten)
            if newer and not (numbers[name] in up and newer & up):
                self.behind.missed([numbers[name]], newer)
                self.take_part(self.known.admitted, better=False)

    @property
    def settled(self) -> bool:
        return self.known.settled

    @property
    def health(self) -> str:
        """A comma-separated summary for the operator.

        It gives `up` or `down`, each rejected or fenced replica with the reason, the replicas missing from the spec,
        and the error that ended the last heal.
        """
        out = {name: f"kept out: {why}" for name, why in self.known.advice.items()}
        out |= {self.children[child].name: "fenced: it owes an answer" for child in self.laggards.fenced}
        words = [f"{name} {why}" for name, why in out.items()]
        words += [f"{name} {why}" for name, why in self.left_out.items()]
        words += [f"the healer {self.crawler.trouble}"] if self.crawler.trouble else []
        return ", ".join([self.state.value, *words])

    # --- disconnect and release --------------------------------------------------------------------------------------

    def disconnect(self, client: str) -> None:
        self.mirrors_above.disconnect(client)
        self.caller_locks.waiters.gone(client)
        self.application_locks.disconnected(client)
        super().disconnect(client)

    def release(self, fd: Fd) -> None:
        """Release an fd on the children once no transaction needs it for its post-op or unlock.

        That includes transactions that finish in the background: a server refuses an unlock through a released fd, and
        the lock would stay.
        """
        self.application_locks.released(fd)
        transaction = self.transactions.held_through(fd)
        if transaction is None:
            self._release_after(fd, [*self.finishing])
        else:
            self.transactions.close_soon(fd.gfid)
            self._release_after(fd, [*self.finishing, transaction.over])

    def _release_after(self, fd: Fd, pending: list[ReplyFuture[None]]) -> None:
        while pending:
            if not (work := pending.pop()).settled:
                work.when_settled(lambda: self._release_after(fd, pending))
                return
        super().release(fd)
        self.files.released(fd)

    # --- commands ----------------------------------------------------------------------------------------------------

    async def accept(self, child_name: str, join: bool = False, told: Callable[[HealItem], object] = untold) -> None:
        """Accept a rejected replica. It is treated as empty, and the next full heal resyncs it.

        The other replicas are healed first, and `told` is called for each object healed. A change that one of them
        missed may now exist on a single replica, since the replaced disk is gone. If that replica went offline, the new
        disk and the stale one would form a quorum.

        Raise EINVAL if there is no such child or no other child to resync from, ENOTCONN if a child is unreachable, and
        ENOTEMPTY if the disk belongs to another mirror and `join` is false.
        """
        await self.known.quiet()
        if len(self.copies.up) > 1 and child_name in self.known.reasons:
            with suppress(OSError):  # a failing disk must not block the replacement of another
                await self.heal(told=told)
        self.crawler.after_accept = []
        numbers = [number for number, child in enumerate(self.children) if child.name == child_name]
        for other in [other for number in numbers for other in self.known.generation_numbers.discard_former(number)]:
            self.known.ask(other)
            await self.known.quiet()
        await accept(self, self.known, child_name, join)
        self.behind.given_up(numbers[0])

    async def older_than(self, child_name: str) -> list[str]:
        """Return the replicas known to lack changes that only this child's former disk has.

        Accepting a new disk in its place abandons those changes.
        """
        await self.known.quiet()
        return older_than(self, self.known, child_name)

    async def take_out(self, copy: str) -> None:
        """Permanently remove a replica that is offline or not in the spec.

        Afterwards this graph must be closed and reopened without the replica. Raise EINVAL, EBUSY or ENOTCONN as
        `reconfigure.take_out` does.
        """
        await self.known.quiet()
        number = require_removable(self, self.known, copy)
        if number in self.copies.left_out:
            await require_known_to_none(self, self.known.identities, number)
        self.behind.given_up(number)
        self.told_behind.given_up = True
        self.take_part(self.known.admitted, better=True)  # abandon its unique changes so the others can serve
        await self.rest()
        await take_out(self, self.known, lambda: self.crawler.candidates(False), copy)

    async def heal(
        self,
        gfid: Gfid | None = None,
        full: bool = False,
        policy: Policy | None = None,
        name: bytes = b"",
        told: Callable[[HealItem], object] = untold,
        pace: Throttle | None = None,
    ) -> HealReport:
        """Heal one object, or every object in the bricks' heal indices.

        `full` compares the whole tree. `policy` resolves split-brain. `name` restricts the heal to one directory entry.
        `told` is called for each object as soon as it is healed. `pace` throttles the heal.
        """
        await self.known.quiet()
        await self.rest()
        report = await self.crawler.heal(gfid, full, policy, name, told, pace, waits_for_others=True)
        if gfid is None and report.failed and await self.crawler.drop_unwanted_copies(report.failed, full):
            healed, report = report.healed, await self.crawler.heal(None, full, policy, name, told, pace)
            report.healed[:0] = healed
        if gfid is None and report.clean:
            await self.crawler.apply_replica_counts(report, full, told, pace)
        return report

    async def pending(self, on: Collection[int] | None = None) -> HealReport:
        """Report the objects that need a heal, without healing them.

        `on` selects the replicas whose changelogs are read; the default is all that are online.
        """
        await self.rest()
        return await self.crawler.pending(on)

    async def rest(self) -> None:
        """Release all eager locks and their dirty flags, and wait until that is done."""
        await self.transactions.close_all()

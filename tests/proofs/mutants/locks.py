"""Planted bugs in locking: leaks, missing exclusion, deadlocks and application locks."""

import errno
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest import mock

import anyio

from tests.proofs.lock_histories import ROUGH, lock_history
from tests.proofs.mutants.clients import mirror_clients
from tests.proofs.mutants.detectors import Mutant, by_scenario, fails, require, without_settling
from tests.support.rules import blame_mirror
from volgraph.graph import Call, Event, Fd, Flock, Gfid, Graph, Loc, LockCommand, LockType, NewAttributes
from volgraph.testing.runtime.network import simulated
from volgraph.testing.simulation.plan import brick
from volgraph.testing.sweeps.injection import REQUEST_LOST, FaultInjector, failing
from volgraph.translators.cluster.afr.blame.txn.dir_write import EntryClaim
from volgraph.translators.cluster.afr.blame.txn.eager_lock import OpenTransaction, OpenTransactions
from volgraph.translators.cluster.afr.blame.txn.transaction import Transaction
from volgraph.translators.cluster.afr.mirror.assembly import Assembly
from volgraph.translators.cluster.afr.mirror.lock_types import EntryLock
from volgraph.translators.cluster.afr.mirror.locks.posix import ApplicationLocks
from volgraph.translators.cluster.afr.mirror.replicas import Replicas
from volgraph.translators.protocol.client.fds import OpenFds
from volgraph.translators.storage.memory import Memory, MemoryStore

# --- leaked locks ----------------------------------------------------------------------------------------------------


@contextmanager
def unlocks_with_wrong_owner() -> Iterator[None]:
    unlock = Transaction._unlock

    def mutated(self: Transaction) -> Any:
        if self.error is not None or self.outcome_unknown or self.failures:
            self.call = Call(lk_owner=b"somebody", attributes=False)
        return unlock(self)

    with mock.patch.object(Transaction, "_unlock", mutated):
        yield


async def write_to_full_bricks() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"old")
        for connection in one.connections:
            connection.refuses["writev"] = failing(errno.ENOSPC)
        connection.refuses["writev"] = failing(errno.EDQUOT)
        require(await fails(one.write(fd, b"new")), "quorum-in-every-phase", "written to full disks")
        await one.afr.flush(one.call, fd)
        require(one.locks == 0, "sound-locks", f"{one.locks} locks are left")


@contextmanager
def leaks_one_lock() -> Iterator[None]:
    unlock = Transaction._unlock

    def mutated(self: Transaction) -> Any:
        del self.granted[-1:]
        return unlock(self)

    with mock.patch.object(Transaction, "_unlock", mutated):
        yield


async def simultaneous_lock_replies() -> None:
    async with mirror_clients(3) as (one,):
        for connection in one.connections:
            connection.after["finodelk"] = 1.0
        fd = await one.make(b"f", b"text")
        await one.write_and_flush(fd, b"TEXT")
        await anyio.sleep(2)
        require(one.locks == 0, "sound-locks", f"{one.locks} locks are left")


@contextmanager
def failed_lock_stays_queued() -> Iterator[None]:
    real = OpenTransactions._over

    def mutated(self: OpenTransactions, transaction: OpenTransaction) -> None:
        if transaction.error is None:
            real(self, transaction)

    with mock.patch.object(OpenTransactions, "_over", mutated):
        yield


async def retry_after_lost_lock_requests() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"old")
        for connection in one.connections:
            connection.refuses["finodelk"] = REQUEST_LOST
        require(await fails(one.write(fd, b"new")), "quorum-in-every-phase", "written without a lock")
        for connection in one.connections:
            connection.refuses.clear()
        await one.write(fd, b"new")


# --- missing exclusion -----------------------------------------------------------------------------------------------


def all_changes_have_one_owner() -> AbstractContextManager[object]:
    return mock.patch.object(Replicas, "new_lock_owner", return_value=b"zero")


async def reordered_setattrs() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f")
        first, second = one.connections

        async def change(mode: int) -> None:
            await one.afr.setattr(one.call, Loc(fd.gfid), NewAttributes(mode=mode))

        async with anyio.create_task_group() as group:
            first.before["setattr"], second.before["setattr"] = 2.0, 0.0
            group.start_soon(change, 0o600)
            await anyio.sleep(1.0)
            first.before["setattr"], second.before["setattr"] = 0.0, 2.0
            group.start_soon(change, 0o640)
        require(
            one.alike or one.marked,
            "differences-recorded",
            "two changes were applied in different orders on the replicas",
        )


def ignores_overlapping_entries() -> AbstractContextManager[object]:
    return mock.patch.object(EntryClaim, "overlaps", return_value=False)


async def concurrent_unlink_and_create() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        await one.make(b"other")
        await one.make(b"n")
        one.connections[0].before["unlink"] = 2.0
        async with anyio.create_task_group() as group:
            group.start_soon(one.unlink, b"n")
            await anyio.sleep(1.0)
            group.start_soon(one.make, b"n")
        await one.afr.rest()
        require(
            one.alike and not one.marked,
            "differences-recorded",
            "a create overtook an unlink on one replica",
        )


def reconnected_replica_stays_participant() -> AbstractContextManager[object]:
    return mock.patch.object(OpenTransactions, "child_state_changed", return_value=None)


async def reconnect_under_eager_lock() -> None:
    async with mirror_clients(2, clients=2, quorum_type="none") as (one, two):
        fd = await one.make(b"f", b"old")
        other = await two.open(b"f")
        await one.write(fd, b"A")
        for connection in one.connections:
            connection.go_down()
            connection.come_up()
        await two.write(other, b"B")
        async with anyio.create_task_group() as group:
            for client, open_fd, seconds, data in ((one, fd, (1.0, 3.0), b"one"), (two, other, (2.0, 2.0), b"two")):
                for connection, delay in zip(client.connections, seconds, strict=True):
                    connection.before["writev"] = delay
                group.start_soon(client.write, open_fd, data)
        for client, open_fd in ((one, fd), (two, other)):
            await client.afr.flush(client.call, open_fd)
        require(one.alike or one.marked, "differences-recorded", "a client wrote without the locks that it had lost")


# --- waiting ---------------------------------------------------------------------------------------------------------


def ignores_contention() -> AbstractContextManager[object]:
    return mock.patch.object(Assembly, "_contended", return_value=None)


async def contended_eager_lock() -> None:
    async with mirror_clients(2, clients=2, quorum_type="none") as (one, two):
        fd = await one.make(b"f", b"old")
        await one.write(fd, b"one")
        await two.write_and_flush(await two.open(b"f"), b"two")


async def contended_eager_entry_lock() -> None:
    async with mirror_clients(2, clients=2, quorum_type="none") as (one, two):
        await one.make(b"f")
        await one.rename(b"f", b"g")
        await two.rename(b"g", b"h")


def entry_locks_have_no_order() -> AbstractContextManager[object]:
    return mock.patch.object(EntryLock, "order", property(lambda self: (b"", b"")))


async def opposing_renames() -> None:
    async with mirror_clients(2, clients=2, quorum_type="none", eager_entry_lock="off") as (one, two):
        await one.make(b"a")
        await one.make(b"b")
        for client in (one, two):
            for connection in client.connections:
                connection.before["entrylk"] = 0.1
        async with anyio.create_task_group() as group:
            group.start_soon(one.rename, b"a", b"b")
            group.start_soon(fails, two.rename(b"b", b"a"))


def waits_for_every_child() -> AbstractContextManager[object]:
    real = Assembly._notify_parents

    def mutated(self: Assembly, better: bool) -> None:
        if all(member.heard for member in self.replicas.members):
            real(self, better)

    return mock.patch.object(Assembly, "_notify_parents", mutated)


class Silent(FaultInjector):
    """A child that never reports its state."""

    def notify(self, event: Event) -> None:
        pass


async def start_with_unresponsive_child() -> None:
    stores = [MemoryStore() for _ in range(3)]
    for third in (FaultInjector, Silent):  # the first start needs all replicas, to record the membership
        kinds: list[type[FaultInjector]] = [FaultInjector, FaultInjector, third]
        bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
        children = [kind(f"b{number}", [brick]) for number, (kind, brick) in enumerate(zip(kinds, bricks, strict=True))]
        async with Graph(blame_mirror("mirror", children, self_heal_daemon=False), simulated(0)) as graph:
            require(
                await graph.up(wait=30), "bounded-time", "two children of three are up, and the afr waits for the third"
            )


# --- applications' locks ---------------------------------------------------------------------------------------------


@contextmanager
def reopens_fd_without_its_locks() -> Iterator[None]:
    disconnected = OpenFds.disconnected

    def mutated(self: OpenFds) -> None:
        self._locks.clear()
        disconnected(self)

    with mock.patch.object(OpenFds, "disconnected", mutated):
        yield


def lock_lost_on_disconnect() -> str:
    violations = lock_history(brick("a"), ROUGH, 3, seconds=200).violations()
    return violations[0] if violations else ""


def ignores_lock_loss() -> AbstractContextManager[object]:
    return mock.patch.object(ApplicationLocks, "child_down", return_value=None)


def never_reacquires() -> AbstractContextManager[object]:
    async def mutated(self: ApplicationLocks, fd: Fd, children: frozenset[int]) -> frozenset[int]:
        return children

    return mock.patch.object(ApplicationLocks, "reacquire", mutated)


def keeps_fd_after_lock_loss() -> AbstractContextManager[object]:
    return mock.patch.object(ApplicationLocks, "_lost", return_value=None)


async def lock_across_rolling_outages() -> None:
    async with mirror_clients(3, clients=2) as (one, two):
        fd = await one.make(b"f", b"text")
        other = await two.open(b"f")
        await one.afr.lk(one.call, fd, LockCommand.SET, Flock(LockType.WRITE))
        for child in range(3):
            for client in (one, two):
                client.connections[child].go_down()
                client.connections[child].come_up()
            await anyio.sleep(1)
        taken = not await fails(two.afr.lk(two.call, other, LockCommand.SET, Flock(LockType.WRITE)))
        require(not taken, "sound-locks", "another client got a lock that was always held on a quorum")
        await one.write_and_flush(fd, b"TEXT")


async def lock_lost_on_quorum() -> None:
    async with mirror_clients(3, clients=2) as (one, two):
        fd = await one.make(b"f", b"text")
        other = await two.open(b"f")
        await one.afr.lk(one.call, fd, LockCommand.SET, Flock(LockType.WRITE))
        for child in (0, 1):
            one.connections[child].go_down()
        two.connections[2].go_down()
        await two.afr.lk(two.call, other, LockCommand.SET, Flock(LockType.WRITE))
        for child in (0, 1):
            one.connections[child].come_up()
        require(
            await fails(one.write(fd, b"mine")), "sound-locks", "two clients write, and each has locked out the other"
        )
        await two.write_and_flush(other, b"mine")


async def rmdir_races_slow_mkdir() -> None:
    """The second client removes the directory while the first is still creating it."""
    async with mirror_clients(copies=2, clients=2, eager_entry_lock="off") as (one, two):
        parent, new = Gfid(bytes([1] * 16)), Gfid(bytes(15) + b"\2")
        await one.afr.mkdir(one.call.with_xdata({"gfid-req": parent}), one.at(b"folder"), 0o755, 0)
        one.connections[1].before["mkdir"] = 1.0
        loc = Loc(parent=parent, name=b"new")
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(one.afr.mkdir, one.call.with_xdata({"gfid-req": new}), loc, 0o755, 0)
            await anyio.sleep(0.5)
            await two.afr.rmdir(two.call, Loc(new, parent, b"new"), 0)
        require(not two.marked, "differences-recorded", "a replica that missed nothing is blamed")


def excludes_late_replica() -> AbstractContextManager[object]:
    def mutated(self: Transaction) -> Iterator[Any]:
        self._not_found = {}
        return False
        yield

    return mock.patch.object(Transaction, "_found_late", mutated)


LOCKS = (
    Mutant(
        "F65",
        "after an error, locks are released with the wrong owner",
        unlocks_with_wrong_owner,
        by_scenario(write_to_full_bricks),
    ),
    Mutant(
        "F66",
        "all changes of a client have one lock owner",
        all_changes_have_one_owner,
        without_settling(by_scenario(reordered_setattrs)),
    ),
    Mutant(
        "F67",
        "one of several simultaneously granted locks is leaked",
        leaks_one_lock,
        by_scenario(simultaneous_lock_replies),
    ),
    Mutant(
        "F68",
        "a transaction that failed to lock stays at the head of the queue",
        failed_lock_stays_queued,
        by_scenario(retry_after_lost_lock_requests),
    ),
    Mutant(
        "F69",
        "an eager lock is not released on contention",
        ignores_contention,
        by_scenario(contended_eager_lock),
    ),
    Mutant(
        "F72",
        "an fd is reopened after a reconnect although its locks are lost",
        reopens_fd_without_its_locks,
        lock_lost_on_disconnect,
    ),
    Mutant("F73", "entry locks are taken in no order", entry_locks_have_no_order, by_scenario(opposing_renames)),
    Mutant(
        "F74",
        "a reconnected replica stays in a transaction although its lock is lost",
        reconnected_replica_stays_participant,
        by_scenario(reconnect_under_eager_lock),
    ),
    Mutant(
        "F75",
        "one unresponsive child blocks start-up",
        waits_for_every_child,
        by_scenario(start_with_unresponsive_child),
    ),
    Mutant(
        "L8",
        "a lock counts as held on replicas that have lost it",
        ignores_lock_loss,
        by_scenario(lock_lost_on_quorum),
    ),
    Mutant(
        "L9",
        "a lock is not reacquired on returning replicas",
        never_reacquires,
        by_scenario(lock_across_rolling_outages),
    ),
    Mutant(
        "L10",
        "an fd stays valid after its lock is lost",
        keeps_fd_after_lock_loss,
        by_scenario(lock_lost_on_quorum),
    ),
    Mutant(
        "L11",
        "operations on one entry are reordered under an eager entry lock",
        ignores_overlapping_entries,
        by_scenario(concurrent_unlink_and_create),
    ),
    Mutant(
        "L12",
        "an eager entry lock is not released on contention",
        ignores_contention,
        by_scenario(contended_eager_entry_lock),
    ),
    Mutant(
        "L31",
        "a replica that creates an object late is excluded from the next change to it",
        excludes_late_replica,
        by_scenario(rmdir_races_slow_mkdir),
    ),
)

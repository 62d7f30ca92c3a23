"""Planted bugs in locks, and in who waits for whom."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest import mock

import anyio

from tests.proofs.lock_histories import ROUGH, lock_history
from tests.proofs.mutants.hunts import Mutant, by_scenario, must, refused, without_settling
from tests.proofs.mutants.stage import stage
from volgraph.graph import Call, Event, Fd, Flock, Gfid, Graph, Loc, LockCommand, LockType, NewAttributes
from volgraph.testing.runtime.network import simulated
from volgraph.testing.simulation.plan import brick
from volgraph.testing.sweeps.injection import REQUEST_LOST, FaultInjector, failing
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.assembly import Assembly
from volgraph.translators.cluster.afr.locks.internal import EntryLock
from volgraph.translators.cluster.afr.locks.posix import ApplicationLocks
from volgraph.translators.cluster.afr.replicas import Replicas
from volgraph.translators.cluster.afr.txn.dir_write import EntryClaim
from volgraph.translators.cluster.afr.txn.eager_lock import OpenTransaction, OpenTransactions
from volgraph.translators.cluster.afr.txn.transaction import Transaction
from volgraph.translators.protocol.client.fds import OpenFds
from volgraph.translators.storage.memory import Memory, MemoryStore

# --- locks that stay -------------------------------------------------------------------------------------------------


@contextmanager
def unlocks_as_somebody_else_after_an_error() -> Iterator[None]:
    unlock = Transaction._unlock

    def renamed(self: Transaction) -> Any:
        if self.error is not None or self.outcome_unknown or self.failures:
            self.call = Call(lk_owner=b"somebody", attributes=False)
        return unlock(self)

    with mock.patch.object(Transaction, "_unlock", renamed):
        yield


async def disks_that_are_full_for_a_moment() -> None:
    async with stage(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"old")
        for connection in one.connections:
            connection.refuses["writev"] = failing(errno.ENOSPC)
        connection.refuses["writev"] = failing(errno.EDQUOT)
        must(await refused(one.write(fd, b"new")), "quorum-in-every-phase", "written to full disks")
        await one.afr.flush(one.call, fd)
        must(one.locks == 0, "sound-locks", f"{one.locks} locks are left")


@contextmanager
def loses_count_of_one_lock() -> Iterator[None]:
    unlock = Transaction._unlock

    def short(self: Transaction) -> Any:
        del self.granted[-1:]
        return unlock(self)

    with mock.patch.object(Transaction, "_unlock", short):
        yield


async def locks_that_are_answered_at_once() -> None:
    async with stage(3) as (one,):
        for connection in one.connections:
            connection.after["finodelk"] = 1.0
        fd = await one.make(b"f", b"text")
        await one.write_and_flush(fd, b"TEXT")
        await anyio.sleep(2)
        must(one.locks == 0, "sound-locks", f"{one.locks} locks are left")


@contextmanager
def a_failed_lock_keeps_its_place() -> Iterator[None]:
    over = OpenTransactions._over

    def kept(self: OpenTransactions, transaction: OpenTransaction) -> None:
        if transaction.error is None:
            over(self, transaction)

    with mock.patch.object(OpenTransactions, "_over", kept):
        yield


async def locks_that_are_lost_once() -> None:
    async with stage(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"old")
        for connection in one.connections:
            connection.refuses["finodelk"] = REQUEST_LOST
        must(await refused(one.write(fd, b"new")), "quorum-in-every-phase", "written without a lock")
        for connection in one.connections:
            connection.refuses.clear()
        await one.write(fd, b"new")


# --- locks that are not held -----------------------------------------------------------------------------------------


def all_changes_have_one_owner() -> AbstractContextManager[object]:
    return mock.patch.object(Replicas, "new_lock_owner", return_value=b"zero")


async def two_changes_that_overtake_each_other() -> None:
    async with stage(2, quorum_type="none") as (one,):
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
        must(one.alike or one.marked, "differences-recorded", "two changes were made in another order on each copy")


def names_that_overlap_do_not_wait() -> AbstractContextManager[object]:
    return mock.patch.object(EntryClaim, "overlaps", return_value=False)


async def a_name_that_is_removed_and_made_again() -> None:
    async with stage(2, quorum_type="none") as (one,):
        await one.make(b"other")
        await one.make(b"n")
        one.connections[0].before["unlink"] = 2.0
        async with anyio.create_task_group() as group:
            group.start_soon(one.unlink, b"n")
            await anyio.sleep(1.0)
            group.start_soon(one.make, b"n")
        await one.afr.rest()
        must(
            one.alike and not one.marked,
            "differences-recorded",
            "a name was made on one copy before it was removed there",
        )


def a_child_that_was_away_takes_part_still() -> AbstractContextManager[object]:
    return mock.patch.object(OpenTransactions, "child_state_changed", return_value=None)


async def children_that_are_away_for_a_moment() -> None:
    async with stage(2, clients=2, quorum_type="none") as (one, two):
        fd = await one.make(b"f", b"old")
        other = await two.open(b"f")
        await one.write(fd, b"A")
        for connection in one.connections:
            connection.go_down()
            connection.come_up()
        await two.write(other, b"B")
        async with anyio.create_task_group() as group:
            for person, open_fd, seconds, data in ((one, fd, (1.0, 3.0), b"one"), (two, other, (2.0, 2.0), b"two")):
                for connection, delay in zip(person.connections, seconds, strict=True):
                    connection.before["writev"] = delay
                group.start_soon(person.write, open_fd, data)
        for person, open_fd in ((one, fd), (two, other)):
            await person.afr.flush(person.call, open_fd)
        must(one.alike or one.marked, "differences-recorded", "a client wrote without the locks that it had lost")


# --- waiting ---------------------------------------------------------------------------------------------------------


def keeps_a_lock_that_others_want() -> AbstractContextManager[object]:
    return mock.patch.object(Assembly, "_contended", return_value=None)


async def a_lock_that_another_client_wants() -> None:
    async with stage(2, clients=2, quorum_type="none") as (one, two):
        fd = await one.make(b"f", b"old")
        await one.write(fd, b"one")
        await two.write_and_flush(await two.open(b"f"), b"two")


async def a_directory_that_another_client_wants() -> None:
    async with stage(2, clients=2, quorum_type="none") as (one, two):
        await one.make(b"f")
        await one.rename(b"f", b"g")
        await two.rename(b"g", b"h")


def entry_locks_have_no_order() -> AbstractContextManager[object]:
    return mock.patch.object(EntryLock, "order", property(lambda self: (b"", b"")))


async def two_renames_that_meet() -> None:
    async with stage(2, clients=2, quorum_type="none", eager_entry_lock="off") as (one, two):
        await one.make(b"a")
        await one.make(b"b")
        for person in (one, two):
            for connection in person.connections:
                connection.before["entrylk"] = 0.1
        async with anyio.create_task_group() as group:
            group.start_soon(one.rename, b"a", b"b")
            group.start_soon(refused, two.rename(b"b", b"a"))


def waits_for_every_child() -> AbstractContextManager[object]:
    tell = Assembly._notify_parents

    def late(self: Assembly, better: bool) -> None:
        if all(member.heard for member in self.replicas.members):
            tell(self, better)

    return mock.patch.object(Assembly, "_notify_parents", late)


class Silent(FaultInjector):
    """A child that never says whether it is up."""

    def notify(self, event: Event) -> None:
        pass


async def a_child_that_says_nothing() -> None:
    stores = [MemoryStore() for _ in range(3)]
    for third in (FaultInjector, Silent):  # at first all are needed, to make them known to each other
        kinds: list[type[FaultInjector]] = [FaultInjector, FaultInjector, third]
        bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
        children = [kind(f"b{number}", [brick]) for number, (kind, brick) in enumerate(zip(kinds, bricks, strict=True))]
        async with Graph(Afr("mirror", children, self_heal_daemon=False), simulated(0)) as graph:
            must(
                await graph.up(wait=30), "bounded-time", "two children of three are up, and the afr waits for the third"
            )


# --- applications' locks ---------------------------------------------------------------------------------------------


@contextmanager
def opens_what_was_locked_again() -> Iterator[None]:
    disconnected = OpenFds.disconnected

    def forgetful(self: OpenFds) -> None:
        self._locks.clear()
        disconnected(self)

    with mock.patch.object(OpenFds, "disconnected", forgetful):
        yield


def a_lock_that_went_with_its_connection() -> str:
    wrong = lock_history(brick("a"), ROUGH, 3, seconds=200).violations()
    return wrong[0] if wrong else ""


def holds_what_a_child_has_forgotten() -> AbstractContextManager[object]:
    return mock.patch.object(ApplicationLocks, "child_down", return_value=None)


def takes_nothing_once_more() -> AbstractContextManager[object]:
    async def nowhere(self: ApplicationLocks, fd: Fd, children: frozenset[int]) -> frozenset[int]:
        return children

    return mock.patch.object(ApplicationLocks, "reacquire", nowhere)


def keeps_an_fd_whose_lock_is_lost() -> AbstractContextManager[object]:
    return mock.patch.object(ApplicationLocks, "_lost", return_value=None)


async def a_lock_while_children_go_and_come() -> None:
    async with stage(3, clients=2) as (one, two):
        fd = await one.make(b"f", b"text")
        other = await two.open(b"f")
        await one.afr.lk(one.call, fd, LockCommand.SET, Flock(LockType.WRITE))
        for child in range(3):
            for person in (one, two):
                person.connections[child].go_down()
                person.connections[child].come_up()
            await anyio.sleep(1)
        taken = not await refused(two.afr.lk(two.call, other, LockCommand.SET, Flock(LockType.WRITE)))
        must(not taken, "sound-locks", "another client got what a quorum held all the time")
        await one.write_and_flush(fd, b"TEXT")


async def a_lock_that_a_quorum_has_forgotten() -> None:
    async with stage(3, clients=2) as (one, two):
        fd = await one.make(b"f", b"text")
        other = await two.open(b"f")
        await one.afr.lk(one.call, fd, LockCommand.SET, Flock(LockType.WRITE))
        for child in (0, 1):
            one.connections[child].go_down()
        two.connections[2].go_down()
        await two.afr.lk(two.call, other, LockCommand.SET, Flock(LockType.WRITE))
        for child in (0, 1):
            one.connections[child].come_up()
        must(
            await refused(one.write(fd, b"mine")), "sound-locks", "two clients write, and each has locked out the other"
        )
        await two.write_and_flush(other, b"mine")


async def a_folder_that_one_copy_gets_later() -> None:
    """The second client removes it while the first one is still making it."""
    async with stage(copies=2, clients=2, eager_entry_lock="off") as (one, two):
        folder, new = Gfid(bytes([1] * 16)), Gfid(bytes(15) + b"\2")
        await one.afr.mkdir(one.call.with_xdata({"gfid-req": folder}), one.at(b"folder"), 0o755, 0)
        one.connections[1].before["mkdir"] = 1.0
        place = Loc(parent=folder, name=b"new")
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(one.afr.mkdir, one.call.with_xdata({"gfid-req": new}), place, 0o755, 0)
            await anyio.sleep(0.5)
            await two.afr.rmdir(two.call, Loc(new, folder, b"new"), 0)
        must(not two.marked, "differences-recorded", "a copy is blamed that has missed nothing")


def leaves_out_who_comes_late() -> AbstractContextManager[object]:
    def never(self: Transaction) -> Iterator[Any]:
        self._not_found = {}
        return False
        yield

    return mock.patch.object(Transaction, "_found_late", never)


LOCKS = (
    Mutant(
        "F65",
        "after an error locks are given back under another name",
        unlocks_as_somebody_else_after_an_error,
        by_scenario(disks_that_are_full_for_a_moment),
    ),
    Mutant(
        "F66",
        "all changes of a client have one lock owner",
        all_changes_have_one_owner,
        without_settling(by_scenario(two_changes_that_overtake_each_other)),
    ),
    Mutant(
        "F67",
        "of several locks that are granted at once one is forgotten",
        loses_count_of_one_lock,
        by_scenario(locks_that_are_answered_at_once),
    ),
    Mutant(
        "F68",
        "a change that got no lock stays the first in the queue",
        a_failed_lock_keeps_its_place,
        by_scenario(locks_that_are_lost_once),
    ),
    Mutant(
        "F69",
        "a lock kept for changes to come is not given up for others",
        keeps_a_lock_that_others_want,
        by_scenario(a_lock_that_another_client_wants),
    ),
    Mutant(
        "F72",
        "an fd is opened again after a reconnect, though what was locked through it is not",
        opens_what_was_locked_again,
        a_lock_that_went_with_its_connection,
    ),
    Mutant("F73", "entry locks are taken in no order", entry_locks_have_no_order, by_scenario(two_renames_that_meet)),
    Mutant(
        "F74",
        "a child that came back takes part though its lock is gone",
        a_child_that_was_away_takes_part_still,
        by_scenario(children_that_are_away_for_a_moment),
    ),
    Mutant(
        "F75", "a silent child keeps everybody waiting", waits_for_every_child, by_scenario(a_child_that_says_nothing)
    ),
    Mutant(
        "L8",
        "a lock counts as held on children that have forgotten it",
        holds_what_a_child_has_forgotten,
        by_scenario(a_lock_that_a_quorum_has_forgotten),
    ),
    Mutant(
        "L9",
        "a lock is not taken once more on children that come back",
        takes_nothing_once_more,
        by_scenario(a_lock_while_children_go_and_come),
    ),
    Mutant(
        "L10",
        "an fd is good though what was locked through it is lost",
        keeps_an_fd_whose_lock_is_lost,
        by_scenario(a_lock_that_a_quorum_has_forgotten),
    ),
    Mutant(
        "L11",
        "changes of one name in a directory that is kept locked overtake each other",
        names_that_overlap_do_not_wait,
        by_scenario(a_name_that_is_removed_and_made_again),
    ),
    Mutant(
        "L12",
        "a directory that is kept locked is not given up for others",
        keeps_a_lock_that_others_want,
        by_scenario(a_directory_that_another_client_wants),
    ),
    Mutant(
        "L31",
        "a copy that gets a new object later than the others is left out of its next change",
        leaves_out_who_comes_late,
        by_scenario(a_folder_that_one_copy_gets_later),
    ),
)

"""inodelk in the lock table of a brick: which locks exclude each other, which requests wait, and when locks end."""

import errno

import attrs
import pytest

from tests.support.storage.lock_calls import (
    ANN,
    BOB,
    CAT,
    DIRECTORY,
    FILE,
    GET,
    LOCK,
    READ,
    SET,
    UNLOCK,
    WAIT,
    WRITE,
    entrylk,
    inodelk,
    refused,
    rejected,
    waits,
)
from volgraph.graph import Acknowledged, Call, EntryLockCommand, Flock, ReadyReply, ReplyFuture
from volgraph.graph.xdata import WITHDRAW_KEY
from volgraph.translators.storage.locks import LockTable


def test_conflicting_inodelk_fails_with_eagain_until_released() -> None:
    table = LockTable()
    inodelk(table, ANN)
    refused(errno.EAGAIN, inodelk, table, BOB)
    inodelk(table, ANN, UNLOCK)

    assert isinstance(inodelk(table, BOB), ReadyReply)


def test_same_lock_owner_on_another_connection_conflicts() -> None:
    table = LockTable()
    inodelk(table, ANN)

    refused(errno.EAGAIN, inodelk, table, CAT)


def test_read_locks_are_shared_and_exclude_writer() -> None:
    table = LockTable()
    inodelk(table, ANN, READ)
    inodelk(table, BOB, READ)
    refused(errno.EAGAIN, inodelk, table, CAT, WRITE)

    assert len(table.holders(FILE)) == 2


def test_disjoint_lock_ranges_do_not_conflict() -> None:
    table = LockTable()
    inodelk(table, ANN, start=0, length=10)
    inodelk(table, BOB, start=10, length=10)
    refused(errno.EAGAIN, inodelk, table, CAT, start=9, length=2)
    inodelk(table, CAT, start=20)  # length 0 reaches to the end
    refused(errno.EAGAIN, inodelk, table, ANN, start=(1 << 63) - 2, length=1)

    assert table.conflicting() == []


def test_locks_in_different_domains_or_objects_do_not_conflict() -> None:
    table = LockTable()
    inodelk(table, ANN)
    inodelk(table, BOB, domain="other")
    inodelk(table, BOB, gfid=DIRECTORY)

    assert table.inodelk_count(FILE) == 2
    assert table.inodelk_count(FILE, "d") == 1
    assert table.inodelk_count(FILE, "nowhere") == 0


def test_repeated_locks_of_one_owner_need_one_unlock_each() -> None:
    table = LockTable()
    inodelk(table, ANN)
    inodelk(table, ANN)
    inodelk(table, ANN, UNLOCK)
    refused(errno.EAGAIN, inodelk, table, BOB)
    inodelk(table, ANN, UNLOCK)
    refused(errno.EINVAL, inodelk, table, ANN, UNLOCK)
    inodelk(table, BOB)

    assert table.held == 1


def test_unlock_must_match_range_owner_and_domain() -> None:
    table = LockTable()
    inodelk(table, ANN, start=0, length=10)
    refused(errno.EINVAL, inodelk, table, ANN, UNLOCK, start=0, length=5)
    refused(errno.EINVAL, inodelk, table, BOB, UNLOCK, start=0, length=10)
    refused(errno.EINVAL, inodelk, table, ANN, UNLOCK, start=0, length=10, domain="other")

    assert table.held == 1


@pytest.mark.parametrize(
    ("command", "flock"),
    [
        (GET, Flock(WRITE)),
        (9, Flock(WRITE)),
        (SET, Flock(7)),
        (SET, Flock(WRITE, -1)),
        (SET, Flock(WRITE, 0, -1)),
        (SET, Flock(WRITE, 1 << 64)),
        (SET, Flock(WRITE, whence=1)),
    ],
)
def test_invalid_inodelk_request_fails_with_einval(command: int, flock: Flock) -> None:
    table = LockTable()
    refused(errno.EINVAL, table.inodelk, ANN, "d", FILE, command, flock)

    assert table.held == 0


def test_blocked_lock_requests_are_granted_in_fifo_order() -> None:
    table = LockTable()
    inodelk(table, ANN)
    first = inodelk(table, BOB, command=WAIT)
    second = inodelk(table, CAT, command=WAIT)
    assert waits(first)
    inodelk(table, ANN, UNLOCK)
    assert not waits(first)
    assert waits(second)
    inodelk(table, BOB, UNLOCK)

    assert isinstance(second, ReplyFuture)
    assert second.result() == Acknowledged()
    assert table.waiting == 0


def test_reader_does_not_overtake_waiting_writer() -> None:
    table = LockTable()
    inodelk(table, ANN, READ)
    writer = inodelk(table, BOB, WRITE, command=WAIT)
    refused(errno.EAGAIN, inodelk, table, CAT, READ)
    reader = inodelk(table, CAT, READ, command=WAIT)
    inodelk(table, ANN, UNLOCK)

    assert not waits(writer)
    assert waits(reader)


def test_unlock_does_not_let_reader_overtake_still_blocked_writer() -> None:
    table = LockTable()
    inodelk(table, ANN, READ)
    inodelk(table, BOB, READ)
    writer = inodelk(table, CAT, WRITE, command=WAIT)
    reader = inodelk(table, Call(client="three", lk_owner=b"dot"), READ, command=WAIT)
    inodelk(table, ANN, UNLOCK)
    assert waits(writer)
    assert waits(reader)
    inodelk(table, BOB, UNLOCK)

    assert not waits(writer)


def test_non_conflicting_lock_request_bypasses_queue() -> None:
    table = LockTable()
    inodelk(table, ANN, start=0, length=10)
    assert waits(inodelk(table, BOB, start=0, length=10, command=WAIT))

    assert isinstance(inodelk(table, CAT, start=50, length=10, command=WAIT), ReadyReply)


def test_lock_holder_is_not_queued_behind_its_own_waiters() -> None:
    table = LockTable()
    inodelk(table, ANN, READ)
    assert waits(inodelk(table, BOB, WRITE, command=WAIT))

    assert isinstance(inodelk(table, ANN, READ, command=WAIT), ReadyReply)
    assert isinstance(inodelk(table, ANN, WRITE, command=WAIT), ReadyReply)


def test_becoming_lock_holder_unblocks_owners_queued_request() -> None:
    table = LockTable()
    inodelk(table, CAT, READ, start=9, length=1)
    assert waits(inodelk(table, BOB, WRITE, start=0, length=10, command=WAIT))
    older = inodelk(table, ANN, READ, start=0, length=2, command=WAIT)
    assert waits(older)
    inodelk(table, ANN, READ, start=50, length=1)  # now the requests that wait may wait for ann

    assert not waits(older)


def test_entry_lock_holder_bypasses_waiter_for_whole_directory() -> None:
    table = LockTable()
    entrylk(table, ANN, b"a")
    assert waits(entrylk(table, BOB, None, EntryLockCommand.LOCK))

    assert isinstance(entrylk(table, ANN, b"b", EntryLockCommand.LOCK), ReadyReply)  # as in a rename


def test_unlock_cancels_waiting_request() -> None:
    table = LockTable()
    inodelk(table, ANN, READ)
    writer = inodelk(table, BOB, WRITE, command=WAIT)
    reader = inodelk(table, CAT, READ, command=WAIT)
    inodelk(table, BOB, UNLOCK)

    assert rejected(writer, errno.ECANCELED)
    assert not waits(reader)
    assert table.waiting == 0


def test_disconnect_releases_clients_locks_and_fails_its_requests() -> None:
    table = LockTable()
    inodelk(table, CAT)
    entrylk(table, ANN, b"n")
    entrylk(table, CAT, b"n", type=READ, domain="other")
    mine = inodelk(table, ANN, command=WAIT)
    theirs = entrylk(table, CAT, b"n", LOCK)
    table.disconnect("two")

    assert rejected(theirs, errno.ENOTCONN)
    assert not waits(mine)
    assert {(lock.client, lock.owner) for lock in (*table.holders(FILE), *table.holders(DIRECTORY))} == {
        ("one", b"ann")
    }
    table.disconnect("one")
    assert (table.held, table.waiting) == (0, 0)


def test_closing_lock_table_fails_waiters_with_enotconn() -> None:
    table = LockTable()
    inodelk(table, ANN)
    waiting = inodelk(table, BOB, command=WAIT)
    table.close()

    assert rejected(waiting, errno.ENOTCONN)
    assert (table.held, table.waiting) == (0, 0)


def test_exceeding_lock_or_waiter_limit_fails_with_enolck() -> None:
    table = LockTable(locks_max=2, waiting_max=1)
    inodelk(table, ANN, start=0, length=1)
    inodelk(table, ANN, start=1, length=1)
    refused(errno.ENOLCK, inodelk, table, ANN, start=2, length=1)
    assert waits(inodelk(table, BOB, start=0, length=1, command=WAIT))
    refused(errno.ENOLCK, inodelk, table, CAT, start=0, length=1, command=WAIT)
    inodelk(table, ANN, UNLOCK, start=1, length=1)

    assert isinstance(inodelk(table, ANN, start=2, length=1), ReadyReply)


def test_per_client_lock_limit_spares_other_clients() -> None:
    table = LockTable(client_max=2)
    inodelk(table, CAT, start=0, length=1)
    assert waits(inodelk(table, ANN, start=0, length=1, command=WAIT))
    table.lk(ANN, FILE, SET, Flock(WRITE, 0, 10))
    refused(errno.ENOLCK, inodelk, table, ANN, start=7, length=1)
    refused(errno.ENOLCK, inodelk, table, ANN, start=0, length=1, command=WAIT)
    refused(errno.ENOLCK, table.lk, BOB, FILE, SET, Flock(WRITE, 20, 1))
    refused(errno.ENOLCK, table.lk, ANN, FILE, SET, Flock(UNLOCK, 5, 1))
    entrylk(table, CAT, b"n")
    table.lk(ANN, FILE, SET, Flock(UNLOCK, 0, 5))
    table.lk(ANN, FILE, SET, Flock(UNLOCK))
    inodelk(table, ANN, start=7, length=1)

    assert table._tally.by_client == {"one": 2, "two": 2}


@pytest.mark.parametrize("owner", [b"", bytes(8)])
def test_empty_or_zero_lock_owner_is_rejected(owner: bytes) -> None:
    table, unnamed = LockTable(), Call(client="one", lk_owner=owner)
    refused(errno.EINVAL, inodelk, table, unnamed)
    refused(errno.EINVAL, inodelk, table, unnamed, command=WAIT)
    refused(errno.EINVAL, entrylk, table, unnamed, b"n")
    refused(errno.EINVAL, table.lk, unnamed, FILE, SET, Flock(WRITE))
    table.lk(ANN, FILE, SET, Flock(WRITE))

    found = table.lk(unnamed, FILE, GET, Flock(WRITE))
    assert isinstance(found, ReadyReply)
    assert found.value.flock.type == WRITE, "GET needs no owner"


@pytest.mark.parametrize("withdraws", [True, False])
def test_withdraw_flag_cancels_waiting_request_and_keeps_held_lock(withdraws: bool) -> None:
    table = LockTable()
    unlock_call = attrs.evolve(ANN, xdata={WITHDRAW_KEY: 1}) if withdraws else ANN
    inodelk(table, ANN, READ)
    inodelk(table, CAT, READ)
    waiting = inodelk(table, ANN, WRITE, command=WAIT)
    inodelk(table, unlock_call, UNLOCK)
    table.lk(ANN, FILE, SET, Flock(READ))
    table.lk(CAT, FILE, SET, Flock(READ))
    upgrade = table.lk(ANN, FILE, WAIT, Flock(WRITE))
    table.lk(unlock_call, FILE, SET, Flock(UNLOCK))

    assert (waits(waiting), waits(upgrade)) == (not withdraws, not withdraws)
    kept = [lock.owner for lock in table.holders(FILE) if lock.client == "one"]
    assert kept == ([b"ann"] * 2 if withdraws else [])


def test_withdraw_releases_lock_that_was_already_granted() -> None:
    table = LockTable()
    unlock_call = attrs.evolve(BOB, xdata={WITHDRAW_KEY: 1})
    inodelk(table, ANN)
    waiting = inodelk(table, BOB, command=WAIT)
    inodelk(table, ANN, UNLOCK)
    assert not waits(waiting)
    inodelk(table, unlock_call, UNLOCK)

    assert (table.held, table.waiting) == (0, 0)

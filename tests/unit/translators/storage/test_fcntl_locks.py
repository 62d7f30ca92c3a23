"""fcntl locks in a brick's lock table: merging and splitting ranges, deadlocks, and release on close."""

import errno

from tests.support.storage.lock_calls import (
    ANN,
    BOB,
    CAT,
    DIRECTORY,
    FILE,
    GET,
    READ,
    SET,
    UNLOCK,
    WAIT,
    WRITE,
    inodelk,
    refused,
    rejected,
    waits,
)
from volgraph.graph import Call, Flock, ReadyReply, ReplyFuture
from volgraph.translators.storage.locks import LockTable


def spans(table: LockTable, call: Call = ANN) -> list[tuple[int, int, bool]]:
    held = [lock for lock in table.holders(FILE) if (lock.client, lock.owner) == (call.client, call.lk_owner)]
    return sorted((lock.start, lock.end, lock.exclusive) for lock in held)


def test_fcntl_ranges_of_one_owner_merge_split_and_convert() -> None:
    table = LockTable()
    table.lk(ANN, FILE, SET, Flock(WRITE, 0, 10))
    table.lk(ANN, FILE, SET, Flock(WRITE, 10, 10))
    assert spans(table) == [(0, 20, True)]
    table.lk(ANN, FILE, SET, Flock(READ, 5, 5))
    assert spans(table) == [(0, 5, True), (5, 10, False), (10, 20, True)]
    table.lk(ANN, FILE, SET, Flock(UNLOCK, 2, 10))
    assert spans(table) == [(0, 2, True), (12, 20, True)]
    table.lk(ANN, FILE, SET, Flock(WRITE, 2, 10))
    assert spans(table) == [(0, 20, True)]
    table.lk(ANN, FILE, SET, Flock(UNLOCK))

    assert (spans(table), table.held) == ([], 0)


def test_fcntl_unlock_of_unlocked_range_succeeds() -> None:
    table = LockTable()

    assert isinstance(table.lk(ANN, FILE, SET, Flock(UNLOCK, 5, 5)), ReadyReply)


def test_getlk_returns_lowest_conflicting_lock_or_unlock() -> None:
    table = LockTable()
    table.lk(ANN, FILE, SET, Flock(WRITE, 100, 10, pid=7))
    table.lk(ANN, FILE, SET, Flock(READ, 50, 10, pid=7))
    found = table.lk(BOB, FILE, GET, Flock(WRITE, 0, 0))
    assert isinstance(found, ReadyReply)
    assert found.value.flock == Flock(READ, 50, 10, 7, b"ann")
    free = table.lk(BOB, FILE, GET, Flock(READ, 50, 10))
    assert isinstance(free, ReadyReply)
    assert free.value.flock == Flock(UNLOCK, 50, 10)
    own = table.lk(ANN, FILE, GET, Flock(WRITE))
    assert isinstance(own, ReadyReply)
    assert own.value.flock.type == UNLOCK


def test_blocked_fcntl_lock_returns_requested_range_not_merged_one() -> None:
    table = LockTable()
    table.lk(ANN, FILE, SET, Flock(WRITE, 0, 10))
    table.lk(BOB, FILE, SET, Flock(WRITE, 10, 10))
    waiting = table.lk(BOB, FILE, WAIT, Flock(WRITE, 5, 5))
    table.release_owner(ANN, FILE)

    assert isinstance(waiting, ReplyFuture)
    assert waiting.result().flock == Flock(WRITE, 5, 5)
    assert spans(table, BOB) == [(5, 20, True)]


def test_lock_downgrade_grants_waiting_readers() -> None:
    table = LockTable()
    table.lk(ANN, FILE, SET, Flock(WRITE))
    waiting = table.lk(BOB, FILE, WAIT, Flock(READ))
    table.lk(ANN, FILE, SET, Flock(READ))

    assert not waits(waiting)


def test_cycle_of_waiting_owners_fails_with_edeadlk() -> None:
    table = LockTable()
    table.lk(ANN, FILE, SET, Flock(WRITE, 0, 1))
    table.lk(BOB, FILE, SET, Flock(WRITE, 1, 1))
    table.lk(CAT, DIRECTORY, SET, Flock(WRITE))
    assert waits(table.lk(ANN, FILE, WAIT, Flock(WRITE, 1, 1)))
    assert waits(table.lk(BOB, DIRECTORY, WAIT, Flock(WRITE)))
    refused(errno.EDEADLK, table.lk, CAT, FILE, WAIT, Flock(WRITE, 0, 1))

    assert table.waiting == 2


def test_close_releases_only_callers_fcntl_locks() -> None:
    table = LockTable()
    table.lk(ANN, FILE, SET, Flock(WRITE, 0, 10))
    table.lk(BOB, FILE, SET, Flock(WRITE, 10, 10))
    inodelk(table, ANN)
    table.release_owner(ANN, FILE)

    assert spans(table) == [(0, 1 << 64, True)]
    assert spans(table, BOB) == [(10, 20, True)]


def test_abandoning_fd_releases_owners_locks_and_cancels_requests() -> None:
    table = LockTable()
    table.lk(ANN, FILE, SET, Flock(WRITE, 0, 1))
    table.lk(BOB, FILE, SET, Flock(WRITE, 1, 1))
    requests = [table.lk(ANN, FILE, WAIT, Flock(WRITE, 1, 1)), table.lk(CAT, FILE, WAIT, Flock(WRITE, 0, 1))]
    table.abandon(ANN.client, ANN.lk_owner, FILE)

    assert rejected(requests[0], errno.ECANCELED)
    assert not waits(requests[1])
    assert table.lk_count(FILE) == 2


def test_unlock_of_same_range_cancels_waiting_fcntl_request() -> None:
    table = LockTable()
    table.lk(ANN, FILE, SET, Flock(WRITE))
    waiting = table.lk(BOB, FILE, WAIT, Flock(WRITE, 3, 4))
    table.lk(BOB, FILE, SET, Flock(UNLOCK, 3, 5))
    assert waits(waiting)
    table.lk(BOB, FILE, SET, Flock(UNLOCK, 3, 4))

    assert rejected(waiting, errno.ECANCELED)

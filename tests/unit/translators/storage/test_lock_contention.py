"""Contention notices: the holder of a lock is notified that another client wants it, and waiters that it moves."""

import errno

import pytest

from tests.support.storage.lock_calls import (
    ANN,
    BOB,
    CAT,
    DIRECTORY,
    FILE,
    LOCK,
    READ,
    RELEASE,
    SET,
    UNLOCK,
    WAIT,
    WRITE,
    entrylk,
    inodelk,
    refused,
    waits,
)
from volgraph.graph import Call, Flock, Gfid
from volgraph.graph.xdata import QUEUE_NOTICE_KEY
from volgraph.translators.storage.locks import LockTable


def test_inodelk_and_entrylk_holders_get_contention_notices() -> None:
    notices: list[tuple[Gfid, str, bytes | None, str]] = []
    table = LockTable(lambda *notice: notices.append(notice))
    inodelk(table, ANN, READ)
    inodelk(table, CAT, READ)
    refused(errno.EAGAIN, inodelk, table, BOB)
    assert notices == [(FILE, "d", None, "one"), (FILE, "d", None, "two")]
    notices.clear()
    entrylk(table, ANN, b"n")
    entrylk(table, BOB, None, LOCK)
    assert notices == [(DIRECTORY, "d", b"n", "one")]
    notices.clear()
    table.lk(ANN, FILE, SET, Flock(WRITE))
    refused(errno.EAGAIN, table.lk, BOB, FILE, SET, Flock(WRITE))

    assert notices == []


def test_new_holder_gets_contention_notice_after_its_grant() -> None:
    notices: list[tuple[str, bool]] = []
    table = LockTable(lambda gfid, domain, name, client: notices.append((client, waits(second))))
    inodelk(table, ANN)
    second: object = None
    second = inodelk(table, CAT, command=WAIT)
    inodelk(table, BOB, command=WAIT)
    notices.clear()
    inodelk(table, ANN, UNLOCK)

    assert notices == [("two", False)]


def test_contention_notices_are_rate_limited_per_lock() -> None:
    times, notices = [0.0], []
    table = LockTable(lambda *notice: notices.append(notice[2:]), now=lambda: times[-1], notice_delay=5.0)
    entrylk(table, ANN, b"n")
    for time, count in ((1.0, 1), (5.9, 1), (6.0, 2), (7.0, 2)):
        times.append(time)
        refused(errno.EAGAIN, entrylk, table, BOB, b"n")
        assert len(notices) == count
    entrylk(table, ANN, b"n", RELEASE)
    entrylk(table, ANN, b"n")
    refused(errno.EAGAIN, entrylk, table, BOB, b"n")

    assert notices == [(b"n", "one")] * 3, "the delay must not apply to a new lock"


def test_holder_may_unlock_inside_contention_callback() -> None:
    def unlock(*_: object) -> None:
        inodelk(table, ANN, UNLOCK)

    table = LockTable(unlock)
    inodelk(table, ANN)
    reply = inodelk(table, BOB, command=WAIT)

    assert not waits(reply)
    assert [lock.owner for lock in table.holders(FILE)] == [b"bob"]


@pytest.mark.parametrize(("asked", "expected"), [(500, [0.25, 0.75, 1.25, 1.75]), (None, [1, 2]), (b"junk", [1, 2])])
def test_queue_notices_are_rate_limited_per_waiter(asked: object, expected: list[float]) -> None:
    times, notices = [0.0], []
    table = LockTable(on_move=lambda _, __, client: notices.append((client, times[-1])), now=lambda: times[-1])
    calls = [Call(client=str(number), lk_owner=b"owner", xdata={QUEUE_NOTICE_KEY: asked}) for number in range(10)]
    for call in calls:
        inodelk(table, call, command=WAIT)
    for call in calls:
        times.append(times[-1] + 0.25)
        inodelk(table, call, UNLOCK)

    assert [time for client, time in notices if client == "9"] == expected


def test_withdrawals_and_other_names_cause_no_queue_notice() -> None:
    times, notices = [0.0], []
    table = LockTable(on_move=lambda *notice: notices.append(notice), now=lambda: times[-1])
    for call, name in (ANN, b"stuck"), (BOB, b"stuck"), (CAT, b"stuck"), (ANN, b"other"), (BOB, b"other"):
        entrylk(table, call, name, LOCK)
    times.append(10)
    entrylk(table, BOB, b"stuck", RELEASE)
    entrylk(table, ANN, b"other", RELEASE)

    assert not notices

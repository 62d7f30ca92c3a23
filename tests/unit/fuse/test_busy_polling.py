"""The mount waits a moment for the next request, and only while that pays."""

import os
from collections.abc import Iterator

import pytest

from volgraph.fuse import channel
from volgraph.fuse.channel import MISSES_MAX, TRY_AGAIN, BusyPoller


@pytest.fixture
def pipe(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[int, int]]:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0, 1})
    ends = os.pipe()
    yield ends
    for end in ends:
        os.close(end)


class Time:
    """Each look at the clock takes a third of the wait."""

    def __init__(self) -> None:
        self.looks = 0

    def monotonic(self) -> float:
        self.looks += 1
        return self.looks * channel.SECONDS / 3


@pytest.fixture
def time(monkeypatch: pytest.MonkeyPatch) -> Time:
    monkeypatch.setattr(channel, "time", time := Time())
    return time


def waits(waiting: BusyPoller, time: Time) -> bool:
    """Does it wait in vain once more?"""
    before = time.looks
    assert not waiting.until_request()
    return time.looks > before


def test_a_request_that_comes_meanwhile_ends_the_wait(
    pipe: tuple[int, int], time: Time, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_yield", lambda: os.write(pipe[1], b"request"))
    assert BusyPoller(pipe[0]).until_request()


def test_a_program_that_asks_now_and_then_is_seldom_waited_for(pipe: tuple[int, int], time: Time) -> None:
    waiting = BusyPoller(pipe[0])
    assert sum(waits(waiting, time) for _ in range(3 * TRY_AGAIN)) == MISSES_MAX + 2

    os.write(pipe[1], b"x")
    assert waiting.until_request()
    os.read(pipe[0], 1)
    assert waits(waiting, time)  # it is busy again


def test_one_processor_is_left_to_the_program(
    pipe: tuple[int, int], time: Time, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0})
    assert not waits(BusyPoller(pipe[0]), time)

"""The mount polls briefly for the next request, but only while requests are frequent."""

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


class FakeClock:
    """Advances by a third of the polling time on each read."""

    def __init__(self) -> None:
        self.reads = 0

    def monotonic(self) -> float:
        self.reads += 1
        return self.reads * channel.SECONDS / 3


@pytest.fixture
def time(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    monkeypatch.setattr(channel, "time", time := FakeClock())
    return time


def polls(poller: BusyPoller, time: FakeClock) -> bool:
    """Return whether the poller polls when there is no request."""
    before = time.reads
    assert not poller.until_request()
    return time.reads > before


def test_polling_stops_when_request_arrives(
    pipe: tuple[int, int], time: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_yield", lambda: os.write(pipe[1], b"request"))
    assert BusyPoller(pipe[0]).until_request()


def test_polling_backs_off_when_requests_are_rare(pipe: tuple[int, int], time: FakeClock) -> None:
    poller = BusyPoller(pipe[0])
    assert sum(polls(poller, time) for _ in range(3 * TRY_AGAIN)) == MISSES_MAX + 2

    os.write(pipe[1], b"x")
    assert poller.until_request()
    os.read(pipe[0], 1)
    assert polls(poller, time)  # it is busy again


def test_polling_is_disabled_on_single_cpu(
    pipe: tuple[int, int], time: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0})
    assert not polls(BusyPoller(pipe[0]), time)

"""The clock seam on hosts whose clocks are coarse, or stop during a suspend."""

import time
from types import SimpleNamespace

import pytest

from volgraph.graph import host
from volgraph.graph.runtime import seams

NOW_NS, TICK_NS = 1_800_000_000 * 10**9, 15_625_000


def test_readings_within_a_tick_rise_even_as_seconds():
    distinct = seams.DistinctReadings()

    assert NOW_NS / 1e9 == distinct(NOW_NS) / 1e9 < distinct(NOW_NS) / 1e9 < distinct(NOW_NS) / 1e9
    assert distinct(NOW_NS + TICK_NS) == NOW_NS + TICK_NS


def test_readings_follow_a_clock_that_is_set_back():
    readings = [NOW_NS, NOW_NS - 10**9]

    assert list(map(seams.DistinctReadings(), readings)) == readings


def test_session_timers_include_a_suspend_on_macos(monkeypatch):
    monkeypatch.setattr(host, "IS_LINUX", False)
    monkeypatch.setattr(seams, "time", SimpleNamespace(CLOCK_MONOTONIC=6, clock_gettime={6: 3600.0}.get))

    assert seams.boottime_here(seams.Clock())() == 3600.0


@pytest.mark.anyio
async def test_sleep_outlasts_an_early_timer_on_windows(monkeypatch):
    async def early(seconds):
        pass

    monkeypatch.setattr(host, "IS_WINDOWS", True)
    monkeypatch.setattr(seams, "anyio", SimpleNamespace(sleep=early))
    until = time.perf_counter() + 0.002
    await seams.Clock().sleep(0.002)

    assert time.perf_counter() >= until

"""A mirror whose hosts have different clocks, or are suspended."""

from functools import partial

import anyio
import pytest

from tests.support.simulation.clock_scenarios import (
    mtime_shift_by_scrub,
    seconds_measured_across_suspend,
    skewed_servers,
    times_are_in_order,
)
from volgraph.graph.runtime import stalls
from volgraph.testing.in_place import write_in_place
from volgraph.testing.runtime.loop import run
from volgraph.translators.protocol.client import client

MODES = {
    "blame": {},
    "strict-reads": {"strict_reads": True},
    "strict-writes": {"strict_writes": True},
}
STACKS = {**MODES, "nested": {"nested": True, "skews": (30, -30, 90, 0)}, "by-client": {"read_hash_mode": 2}}


def simulate(scenario):
    return run(scenario, 1).value


@pytest.mark.parametrize("stack", STACKS)
def test_writes_and_touches_keep_their_order_despite_skew(stack):
    assert simulate(partial(times_are_in_order, **STACKS[stack]))


@pytest.mark.parametrize("stack", STACKS)
def test_scrub_does_not_move_mtime_to_slowest_clock(stack):
    assert simulate(partial(mtime_shift_by_scrub, **STACKS[stack])) == 0


@pytest.mark.parametrize("mode", ["blame", "strict-writes"])
@pytest.mark.parametrize(
    ("skews", "is_noted"), [((0, 1.9, 1), False), ((0, 0, -2.2), True), ((1.5, 0, -1.5), True), ((9, 9, 9), True)]
)
def test_status_notes_skew_of_over_two_seconds(mode, skews, is_noted):
    async def scenario():
        async with skewed_servers(*skews) as connect, connect(**MODES[mode]) as vol:
            return await vol.admin.status()

    assert ("clock-skew" in [problem.code for problem in simulate(scenario).problems]) == is_noted


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_session_timers_include_system_suspend(backend):
    assert anyio.run(seconds_measured_across_suspend, 600, backend=backend) == 600


def test_first_call_after_suspend_confirms_session_without_waiting_for_a_timer(monkeypatch):
    suspends = []
    for module in (stalls, client):
        monkeypatch.setattr(module, "boottime_here", lambda clock: lambda: clock.monotonic() + sum(suspends))

    async def scenario():
        async with skewed_servers(0, 0) as connect, connect() as vol:
            await vol.write_bytes("/f", b"before")
            suspends.append(600)
            began = anyio.current_time()
            assert all(server.session_in_doubt for server in vol.graph.top.children)
            await write_in_place(vol, "/f", b"after")
            return anyio.current_time() - began

    assert simulate(scenario) < 1  # in virtual time


@pytest.mark.parametrize("mode", MODES)
def test_data_reads_are_spread_over_replicas(mode, monkeypatch):
    readers, readv = set(), client.Client.readv

    def counting(self, *args):
        readers.add(self.name)
        return readv(self, *args)

    async def scenario():
        async with skewed_servers(0, 0, 0) as connect, connect(**MODES[mode]) as vol:
            for number in range(8):
                await vol.write_bytes(f"/{number}", b"data")
                async with vol.open(f"/{number}", "r+b") as file:
                    assert await file.pread(4, 0) == b"data"

    monkeypatch.setattr(client.Client, "readv", counting)
    simulate(scenario)
    assert len(readers) > 1

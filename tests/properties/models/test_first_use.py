"""Clients that race for the first use agree on the rules (M3 to M5), in the model and on the real mirror."""

from itertools import count

import anyio
import pytest

from tests.support.cases import nightly
from tests.support.models.first_use import (
    NEEDLESS_FALLBACK,
    SCENARIOS,
    STAYS_DOWN,
    WRONG_RULES,
    WRONG_VERSIONS,
    FirstUseModel,
    try_odd_disks,
)
from tests.support.models.strict_object_search import exhaust, replay
from tests.support.simulation.silence import servers
from volgraph.graph import Graph, State
from volgraph.testing import simulated

LARGE = [("blank", "plain"), ("blank", "on"), ("blank", "off"), ("stored, empty", "on")]
ODD_DISK_VERSIONS = "one-root", "marker-veto"
COUNTEREXAMPLES = {
    "identity-first": ("blank", "plain", NEEDLESS_FALLBACK),
    "unlocked-files": ("blank", "plain", NEEDLESS_FALLBACK),
    "keeps-sessions": ("stored, empty", "on", WRONG_RULES),
}


@pytest.mark.parametrize(("start", "other"), [nightly(*each) if each in LARGE else each for each in SCENARIOS])
def test_no_reachable_state_has_a_violation(start, other):
    result = exhaust(FirstUseModel(start, other))

    assert not result.violation, str(result)
    assert result.states > 50


@pytest.mark.parametrize(("start", "other"), SCENARIOS)
def test_no_reachable_state_of_a_pair_has_a_violation(start, other):
    result = exhaust(FirstUseModel(start, other, replicas=2))

    assert not result.violation, str(result)
    assert result.states > 10


def test_one_odd_disk_does_not_decide():
    assert not try_odd_disks().violation


@pytest.mark.parametrize("name", ODD_DISK_VERSIONS)
def test_wrong_version_lets_one_odd_disk_decide(name):
    assert try_odd_disks(name).violation == STAYS_DOWN


@pytest.mark.parametrize("name", [name for name in WRONG_VERSIONS if name not in ODD_DISK_VERSIONS])
def test_wrong_version_has_a_counterexample(name):
    start, other, violation = COUNTEREXAMPLES[name]
    result = exhaust(FirstUseModel(start, other, name))

    assert result.violation == violation
    assert not replay(FirstUseModel(start, other), result.schedule).violation


# --- the real mirror --------------------------------------------------------------------------------------------------

PAUSE_SECONDS = 20
"""Longer than a lease, so that the paused client loses the first-use lock."""


async def race(packets):
    """Pause a plain client after some packets, while another opens and writes. Return whether it was still opening."""
    async with servers() as cluster:
        await anyio.sleep(6)  # new servers delay locks
        paused = cluster.mirror("x", strict_writes=None)
        async with Graph(paused, simulated(1, "x", cluster.network)):
            await cluster.network.wait_for_packets(packets, 1)
            was_opening = paused.state is not State.UP
            cluster.network.freeze("x", PAUSE_SECONDS)
            async with cluster.opening("y", strict_writes=None) as y:
                await y.write_bytes("/f", b"data")
                await anyio.sleep(PAUSE_SECONDS + 10)

                assert [(each.is_strict, each.state) for each in cluster.mirrors.values()] == [(True, State.UP)] * 2
    return was_opening


@pytest.mark.anyio
@pytest.mark.virtual_time
@pytest.mark.expires_leases
@pytest.mark.parametrize("stride", [nightly(1), 23])
async def test_paused_client_stays_strict_when_another_finishes_the_first_use(stride):
    for packets in count(0, stride):
        if not await race(packets):
            break

    assert packets > 30

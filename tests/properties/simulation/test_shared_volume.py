"""Processes share one mirror while the owner of its disks exits and is replaced, on virtual time."""

from collections import Counter
from collections.abc import Callable

import attrs
import pytest

from tests.support.rules import blame_plan
from volgraph.testing import History
from volgraph.testing.runtime.loop import BACKENDS
from volgraph.testing.simulation.cluster import OneMachine, draw_owners
from volgraph.testing.simulation.history import failure_report
from volgraph.testing.simulation.plan import brick, draw_workload
from volgraph.testing.simulation.simulate import simulate
from volgraph.translators.cluster.afr.default.heal.daemon import HealDaemon

MIRROR = blame_plan("mirror", brick("a"), brick("b"))
PAUSE_SECONDS = 0.05


@pytest.fixture(autouse=True)
def _no_other_healer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable background heals, leaving only the heal that each owner runs before it admits clients."""
    monkeypatch.setattr(HealDaemon, "wake", lambda self: None)


def random_history(seed: int, backend: str = "asyncio") -> History:
    """Simulate a random plan. The history is checked as if reads were strict, so they must be monotonic."""
    plan = draw_workload(seed, pause=PAUSE_SECONDS)
    history = simulate(MIRROR, plan, draw_owners(seed, MIRROR), seed, backend, OneMachine)
    history.tree = attrs.evolve(MIRROR, strict=True)
    return history


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("seed", [45, 47, 49])
def test_shared_volume_stays_consistent_across_owner_failures(seed: int, backend: str) -> None:
    history = random_history(seed, backend)

    assert not failure_report(history)
    assert history.happened["kill"] > 3


@pytest.mark.soak
@pytest.mark.parametrize("first_seed", range(0, 8000, 1000))
def test_shared_volume_stays_consistent_across_many_seeds(
    first_seed: int, record_property: Callable[[str, object], None]
) -> None:
    outcomes: Counter[str] = Counter()
    for seed in range(first_seed, first_seed + 250):
        history = random_history(seed)
        assert not failure_report(history)
        outcomes.update(event.error or "acked" for event in history.events)
    record_property("processes on one machine", f"250 histories: {dict(outcomes)}")

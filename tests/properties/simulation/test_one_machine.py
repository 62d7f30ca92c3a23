"""Programs share one mirror while the owners of its disks come and go: histories in virtual time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import attrs
import pytest

from volgraph.testing import History, assert_invariants
from volgraph.testing.runtime.loop import BACKENDS
from volgraph.testing.simulation.cluster import OneMachine, draw_owners
from volgraph.testing.simulation.plan import afr, brick, draw_workload
from volgraph.testing.simulation.simulate import simulate
from volgraph.translators.cluster.afr.heal.daemon import HealDaemon

MIRROR = afr("mirror", brick("a"), brick("b"))
PAUSE_SECONDS = 0.05


@pytest.fixture(autouse=True)
def _no_other_healer(monkeypatch: pytest.MonkeyPatch) -> None:
    """All that is healed is what each owner heals before it lets clients in."""
    monkeypatch.setattr(HealDaemon, "wake", lambda self: None)


def drawn(seed: int, backend: str = "asyncio") -> History:
    """It is judged as if the reads were strict: what one client has read, no later one may find undone."""
    plan = draw_workload(seed, pause=PAUSE_SECONDS)
    history = simulate(MIRROR, plan, draw_owners(seed, MIRROR), seed, backend, OneMachine)
    history.tree = attrs.evolve(MIRROR, strict=True)
    return history


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("seed", [45, 47, 49])
def test_clients_see_one_history_whatever_happens_to_the_owners(seed: int, backend: str) -> None:
    history = drawn(seed, backend)

    assert_invariants(history)
    assert history.happened["kill"] > 3


@pytest.mark.soak
@pytest.mark.parametrize("first_seed", range(0, 8000, 1000))
def test_many_clients_see_one_history(first_seed: int, record_property: Callable[[str, object], None]) -> None:
    ended: Counter[str] = Counter()
    for seed in range(first_seed, first_seed + 250):
        history = drawn(seed)
        assert_invariants(history)
        ended.update(event.error or "acked" for event in history.events)
    record_property("programs on one machine", f"250 histories: {dict(ended)}")

"""Processes share one mirror while the owner of its disks exits and is replaced, on virtual time."""

import random
from collections import Counter
from collections.abc import Callable

import attrs
import pytest

from tests.support.rules import blame_plan
from tests.support.sharing.one_machine import OneMachine, draw_owners
from volgraph.sharing import client
from volgraph.sharing.repeats import Repeat
from volgraph.testing import History
from volgraph.testing.runtime.loop import BACKENDS
from volgraph.testing.simulation.history import failure_report
from volgraph.testing.simulation.plan import Do, Go, Step, afr, brick, draw_workload
from volgraph.testing.simulation.simulate import simulate
from volgraph.translators.cluster.afr.blame.heal.daemon import HealDaemon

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


def race_for_names(seed: int) -> History:
    """Three processes create, move and remove two names of a strict mirror, while owners stop in mid-call."""
    rng, tree = random.Random(seed), afr("mirror", brick("a"), brick("b"), brick("c"))

    def step() -> Step:
        pause, do = round(rng.expovariate(1 / 0.15), 3), rng.choice((Do.CREATE, Do.UNLINK, Do.RENAME))
        name, other = rng.sample([b"x", b"y"], 2)
        return Step(pause, do, name, 0, other)

    workload = [[step() for _ in range(40)] for _ in range(3)]
    faults = [
        attrs.evolve(each, after=rng.randint(1, 6)) if each.what is Go.KILL else each
        for each in draw_owners(seed, tree, clients=3, count=6, seconds=3)
    ]
    return simulate(tree, workload, faults, seed, "asyncio", OneMachine, linearizable=True)


@pytest.mark.parametrize("seed", range(4))
def test_names_stay_linearizable_across_owner_failures(seed: int) -> None:
    assert not failure_report(race_for_names(seed))


@pytest.mark.nightly
def test_search_finds_a_change_that_is_applied_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "rule_for", lambda fop, args: Repeat.ALWAYS)
    assert any("no order of the fops explains" in failure_report(race_for_names(seed)) for seed in range(300))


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

"""A failing plan shrinks to a minimal one that violates the same invariant."""

from typing import Any

import pytest

from tests.support.kit.stale_cache import StaleCache
from tests.support.rules import blame_plan
from volgraph.testing import CheckFailed, History, check_simulation, simulate
from volgraph.testing.simulation.cluster import Cluster
from volgraph.testing.simulation.plan import Do, Fault, Go, Step, afr, brick, draw_faults, draw_workload, node, unify
from volgraph.testing.simulation.simulate import broken, code, shrink

MIRROR = blame_plan("mirror", brick("a"), brick("b"), quorum="none")
CREATE, WRITE = Step(0.0, Do.CREATE, b"x"), Step(100.0, Do.WRITE, b"x")
SIDES = [Fault(5.0, Go.PARTITION, "b", 0), Fault(5.0, Go.PARTITION, "a", 1)]


def split_by_a_partition(reads: int = 2) -> History:
    """Simulate a split-brain, with many irrelevant steps and faults."""
    before = [Step(1.0, Do.READ, b"x", number % 3) for number in range(reads)]
    workload = [[CREATE, *before, WRITE, Step(1.0, Do.LOOKUP, b"x")], [*before, WRITE, *before]]
    plan = [Fault(1.0, Go.CUT, "a"), *SIDES, Fault(6.0, Go.FULL, "a"), Fault(7.0, Go.ROOM, "a")]
    return simulate(MIRROR, workload, plan, seed=9)


@pytest.mark.nightly
def test_shrunk_plan_is_minimal_and_violates_same_invariant() -> None:
    original = split_by_a_partition()
    shrunk = shrink(original, lambda tried: "heal-converges" in broken(tried))

    assert "heal-converges" in broken(original) & broken(shrunk)
    assert list(shrunk.faults) == SIDES
    assert [[step.do for step in steps] for steps in shrunk.workload] == [[Do.CREATE, Do.WRITE], [Do.WRITE]]
    assert sum(step.pause for step in shrunk.workload[0]) == 102.0, "the remaining steps keep their times"
    assert shrunk.seed == original.seed


def test_shrink_returns_passing_run_unchanged() -> None:
    original = simulate(MIRROR, [[CREATE]], [], seed=9)

    assert shrink(original) is original


def test_shrink_accepts_custom_predicate() -> None:
    original = simulate(brick("a"), [[CREATE, Step(0.0, Do.READ, b"x"), CREATE]], [Fault(1.0, Go.CUT, "a")])
    shrunk = shrink(original, lambda tried: any(event.error == "EEXIST" for event in tried.events))

    assert [list(steps) for steps in shrunk.workload] == [[CREATE, CREATE]]
    assert not shrunk.faults


def test_failure_report_has_shrunk_plan_and_replay_code() -> None:
    check_simulation(MIRROR, workload=[[CREATE]], faults=[], replay="9")

    with pytest.raises(CheckFailed) as caught:
        check_simulation(MIRROR, workload=[[CREATE, WRITE], [WRITE]], faults=SIDES, replay="9")

    for part in (
        "heal-converges",
        "seed 9 on asyncio",
        "at 5.000 s partition client-0 and b",
        "Fault(5.0, Go.PARTITION, 'b')",
    ):
        assert part in str(caught.value)


def test_simulation_detects_stale_reads_of_custom_translator() -> None:
    """Its cache misses the writes of the other client."""
    reads = [Step(2.0, Do.READ, b"x"), Step(8.0, Do.READ, b"x")]
    run = simulate(node(StaleCache, MIRROR), [[CREATE, Step(5.0, Do.WRITE, b"x")], reads])

    assert broken(run) == {"no-stale-reads"}
    assert "StaleCache stalecache(afr mirror(a, b))" in str(run)


def test_shrink_respects_run_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    original, tried = split_by_a_partition(), []

    def counted(*plan: Any, **options: Any) -> History:
        tried.append(plan)
        return simulate(*plan, **options)

    monkeypatch.setattr("volgraph.testing.simulation.simulate.simulate", counted)

    shrink(original, runs_max=3)

    assert len(tried) == 3


@pytest.mark.parametrize(
    "tree",
    [
        MIRROR,
        node(StaleCache, MIRROR, name="cache"),
        blame_plan(
            "strict", brick("a"), unify("u", brick("b"), namespace=brick("n")), strict=True, laggard_timeout=2.0
        ),
    ],
    ids=str,
)
def test_printed_plan_evaluates_to_same_plan(tree: object) -> None:
    names: dict[str, Any] = {each.__name__: each for each in (Do, Fault, Go, StaleCache, Step, afr, brick, node, unify)}
    found: dict[str, Any] = {}
    plan = draw_workload(3), draw_faults(3, MIRROR, count=12)
    run = History(3, "trio", tree, *plan)  # type: ignore[arg-type]
    names["simulate"] = lambda *args, **more: found.update(args=args, **more)

    exec(code(run), names)

    assert found == {"args": (tree, *plan), "seed": 3, "backend": "trio"}


def test_shrunk_plan_keeps_and_prints_cluster_type() -> None:
    started: list[Cluster] = []

    class Custom(Cluster):
        async def start(self) -> None:
            started.append(self)
            await super().start()

    shrunk = shrink(simulate(MIRROR, [[CREATE]], cluster_type=Custom), lambda tried: True, runs_max=1)

    assert len(started) == 2
    assert "cluster_type=Custom," in code(shrunk)

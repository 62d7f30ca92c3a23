"""Simulations of tiered trees whose inner nodes are servers, over links of unequal latency."""

from collections.abc import Iterable

import pytest

from tests.support.cases import nightly, soak
from tests.support.rules import blame_plan
from volgraph import testing
from volgraph.testing import (
    Fault,
    History,
    Tree,
    brick,
    draw_delays,
    draw_faults,
    draw_workload,
    served,
    simulate,
)
from volgraph.testing.simulation.history import failure_report, violations
from volgraph.testing.simulation.plan import DELAYS, OF_DISKS, OF_HOSTS, Do, Go, Step
from volgraph.testing.simulation.simulate import shrunk_report, tree_code


def tiered(depth: int, full: bool = True, name: str = "n") -> Tree:
    """A binary tree with `depth` levels of mirrors. Unless it is `full`, each second child is a brick."""
    if not depth:
        return brick(name)
    first, second = tiered(depth - 1, full, f"{name}0"), tiered(depth - 1 if full else 0, full, f"{name}1")
    return blame_plan(name, served(first), served(second))


TREES = {
    "depth 2": tiered(2),
    "depth 3": tiered(3),
    "depth 4, one branch": tiered(4, full=False),
    "depth 4": tiered(4),
    "three sites": blame_plan("top", *(served(tiered(1, name=site)) for site in "abc")),
    "three servers": blame_plan("top", *map(brick, "abc")),
}
WRITES = [Step(1.0, Do.CREATE, b"x"), Step(3.0, Do.WRITE, b"x"), Step(20.0, Do.WRITE, b"x"), Step(0.0, Do.READ, b"x")]


def drawn(tree: Tree, seed: int, backend: str = "asyncio", steps: int = 20) -> History:
    seconds = 3.0 * steps
    faults = [*draw_delays(seed, tree, seconds=seconds), *draw_faults(seed, tree, seconds=seconds)]
    return simulate(tree, draw_workload(seed, steps=steps), faults, seed, backend)


def durations(tree: Tree, *faults: Fault) -> list[float]:
    """Run `WRITES`, which must all succeed, and return the seconds that each one took."""
    history = simulate(tree, [WRITES], faults, seed=1)
    assert not failure_report(history)
    events = history.events[: len(WRITES)]
    assert all(event.acked for event in events), str(history)
    return [event.returned - event.called for event in events]


def test_each_server_is_connected_to_the_nearest_server_above() -> None:
    tree = blame_plan(
        "top", served(blame_plan("site", blame_plan("pair", brick("a"), brick("b")), brick("c"))), brick("d")
    )

    above = {name: tree.server_above(name) for name in tree.servers()}

    assert above == {"a": "site", "b": "site", "c": "site", "site": None, "d": None}
    assert eval(tree_code(tree), dict(vars(testing))) == tree


def test_faults_are_drawn_for_inner_nodes_and_bricks() -> None:
    tree = tiered(3)
    faults = [fault for seed in range(100) for fault in (*draw_faults(seed, tree), *draw_delays(seed, tree))]

    assert {fault.what for fault in faults if fault.brick == "n000"} == set(Go) - OF_HOSTS
    assert {fault.what for fault in faults if fault.brick == "n00"} == set(Go) - OF_HOSTS - OF_DISKS
    assert all(0.5 <= fault.seconds <= 5 for fault in faults if fault.what in DELAYS - {Go.LATENCY})


@pytest.mark.parametrize("tree", [nightly(tiered(3)), tiered(4, full=False)], ids=["depth 3", "depth 4"])
def test_second_write_does_not_hang_on_slow_leaf_links(tree: Tree) -> None:
    _, first, second, _ = durations(tree, *(Fault(0.0, Go.LATENCY, name, seconds=0.03) for name in tree.bricks()))

    assert 0.06 < first < 2
    assert 0.06 < second < 2


@pytest.mark.parametrize("server", ["n0", nightly("n00")])
@pytest.mark.parametrize("what", [Go.FREEZE, Go.LATE_REPLIES])
def test_write_waits_for_server_delayed_by_seconds(what: Go, server: str) -> None:
    _, delayed, later, _ = durations(tiered(2), Fault(4.0, what, server, seconds=4.0))

    assert later < 1 < delayed


def test_writes_stay_fast_when_inner_node_is_killed() -> None:
    assert max(durations(tiered(2), Fault(3.0, Go.KILL, "n1"))) < 1


def many_seeds(tree: Tree) -> range:
    return range(1000, 1000 + 400 // len(list(tree.bricks())))


@pytest.mark.parametrize(
    ("name", "backend", "seeds", "steps"),
    [
        ("depth 2", "trio", [1], 10),
        nightly("depth 4, one branch", "asyncio", [1], 10),
        *(soak(name, "trio", [1], 10) for name in TREES if name != "depth 2"),
        *(soak(name, "asyncio", many_seeds(tree), 20) for name, tree in TREES.items()),
    ],
)
def test_invariants_hold_under_faults_and_delays(name: str, backend: str, seeds: Iterable[int], steps: int) -> None:
    for seed in seeds:
        history = drawn(TREES[name], seed, backend, steps)
        assert not violations(history), shrunk_report(history)


@pytest.mark.nightly
def test_equal_seeds_give_equal_traces() -> None:
    assert len({drawn(tiered(2), 2, steps=4).trace for _ in range(2)}) == 1

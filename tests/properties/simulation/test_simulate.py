"""Whole clusters on virtual time: runs are reproducible, and no fault violates the replication invariants."""

import errno
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import product

import attrs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.cases import nightly, soak, soak_except
from tests.support.kit.register_search import SEARCH_MAX, search
from tests.support.rules import blame_plan
from tests.support.simulation.clusters import TREES, simulate_seed
from tests.support.simulation.schedules import recommended_mirror
from volgraph.testing.runtime.loop import BACKENDS
from volgraph.testing.simulation.history import KILLED, History, failure_report, registers, violations
from volgraph.testing.simulation.linearizability import zones
from volgraph.testing.simulation.plan import (
    CRASHES,
    DELAYS,
    OF_HOSTS,
    Do,
    Fault,
    Go,
    Step,
    Tree,
    brick,
    draw_faults,
    draw_workload,
)
from volgraph.testing.simulation.simulate import shrunk_report, simulate
from volgraph.testing.simulation.strategies import faults, trees, workloads
from volgraph.translators import Afr
from volgraph.translators.cluster.afr.blame.heal.daemon import HealDaemon
from volgraph.translators.storage.memory import Keep

ALL_TREES = TREES | {
    "recommended": recommended_mirror(),
    "strict tree of four": blame_plan(
        "top",
        blame_plan("left", brick("a"), brick("b"), strict=True),
        blame_plan("right", brick("c"), brick("d"), strict=True),
        strict=True,
    ),
    "strict mirror of three with two copies": blame_plan(
        "mirror", brick("a"), brick("b"), brick("c"), strict=True, replicate="*:2"
    ),
    "mirror of four with two copies and straggler timeout": blame_plan(
        "mirror", *map(brick, "abcd"), laggard_timeout=1.0, replicate="*:2"
    ),
    "tree of four with straggler timeout": blame_plan(
        "top",
        blame_plan("left", brick("a"), brick("b"), laggard_timeout=1.0),
        blame_plan("right", brick("c"), brick("d"), laggard_timeout=1.0),
        laggard_timeout=1.0,
    ),
}
IN_CI = ("mirror of two", "mirror of three with two copies", "mirror of unifies")
both_backends = pytest.mark.parametrize("backend", BACKENDS)


@pytest.mark.parametrize(
    ("name", "backend"),
    soak_except(
        product(TREES, BACKENDS),
        ci=[
            ("mirror of two", "trio"),
        ],
        nightly=[
            ("mirror of three with two copies", "asyncio"),
            ("tree of four", "asyncio"),
            ("unify over mirrors", "asyncio"),
        ],
    ),
)
def test_clusters_keep_invariants_without_faults(name: str, backend: str) -> None:
    history = simulate_seed(TREES[name], 1, backend, count=0)

    assert not failure_report(history)
    assert not [event for event in history.events if event.error in ("ENOTCONN", "EIO")]


@pytest.mark.parametrize(
    ("name", "backend", "seeds", "count"),
    [
        *((pytest.param if name in IN_CI else nightly)(name, "asyncio", [0], 6) for name in TREES),
        *(("recommended", backend, [seed], 6) for seed, backend in enumerate(BACKENDS)),
        *(nightly(name, "trio", [1], 6) for name in ("mirror of two", "strict mirror of three", "mirror of unifies")),
        *(soak(name, backend, range(1000, 1300), 10) for name, backend in product(ALL_TREES, BACKENDS)),
    ],
)
def test_clusters_keep_invariants_under_faults(name: str, backend: str, seeds: Iterable[int], count: int) -> None:
    compared = 0
    for seed in seeds:
        history = simulate_seed(ALL_TREES[name], seed, backend, count)
        assert not violations(history), shrunk_report(history)
        compared += cross_check(history)

    assert compared > 5


def cross_check(history: History) -> int:
    """Assert that both checkers agree on each short per-block history, and return the number compared."""
    compared = 0
    for _, operations in registers(history):
        if len(operations) <= SEARCH_MAX and sum(operation.maybe for operation in operations) <= 10:
            assert search(operations) == (zones(operations) == "")
            compared += 1
    return compared


def test_random_plans_cover_every_fault_kind(record_property: Callable[[str, object], None]) -> None:
    for name, tree in TREES.items():
        plans = [fault for seed in range(200) for fault in draw_faults(seed, tree)]
        kinds = Counter(fault.what.value for fault in plans)
        crashes = Counter(fault.keep for fault in plans if fault.what is Go.KILL)
        codes = Counter(errno.errorcode.get(fault.code, "short") for fault in plans if fault.what is Go.SICK)
        summary = ", ".join(f"{what} {number}" for counts in (kinds, crashes, codes) for what, number in counts.items())
        record_property("faults drawn in 200 seeds", f"{name}: {summary}")

        assert min(kinds[kind.value] for kind in Go if kind not in DELAYS | OF_HOSTS) >= 50
        assert min(codes["EIO"], codes["short"]) >= 20
        assert crashes.keys() == (set(CRASHES) if list(tree.mirrored()) else {"all"})
        assert min(crashes.values()) >= 5


@pytest.mark.nightly
def test_planned_faults_produce_client_visible_errors(record_property: Callable[[str, object], None]) -> None:
    happened: Counter[str] = Counter()
    for seed in (*range(1, 12), 34):
        history = simulate_seed(TREES["mirror of two"], seed, count=10)
        assert not failure_report(history)
        happened.update(event.error or "acked" for event in history.events)
        happened.update(f"{what} in effect" for what, number in history.happened.items() for _ in range(number))
    record_property(
        "what happened in 12 simulated runs", ", ".join(f"{what} {n}" for what, n in happened.most_common())
    )

    for outcome in ("ENOSPC", "EIO", "ENOTCONN", KILLED):
        assert happened[outcome], outcome
    assert happened["acked"] > sum(happened[outcome] for outcome in ("ENOSPC", "EIO", "ENOTCONN", KILLED))


@pytest.mark.parametrize(
    ("keep", "name"),
    soak_except(
        product(CRASHES, ["mirror of two", "mirror of three", "tree of four"]),
        ci=[*product(CRASHES, ["mirror of two"]), ("prefix", "mirror of three")],
        nightly=[("synced", "tree of four")],
    ),
)
def test_fsynced_data_survives_power_loss_on_all_bricks(keep: Keep, name: str) -> None:
    """A change that was not fsynced may be lost, but then on all bricks."""
    steps = [Step(0.0, Do.CREATE, b"x"), *(Step(0.1, Do.WRITE, b"x", block) for block in (0, 1))]
    steps += [Step(0.1, Do.SYNC, b"x"), Step(0.1, Do.WRITE, b"x", 2), Step(0.1, Do.CREATE, b"y")]
    steps += [Step(0.0, Do.WRITE, b"y", 1), Step(40.0, Do.READ, b"x", 0), Step(0.1, Do.READ, b"x", 1)]
    steps += [Step(0.1, Do.LOOKUP, b"x"), Step(0.1, Do.READ, b"y", 1)]
    tree = TREES[name]
    bricks = sorted(tree.bricks())
    for seed in range(2):
        plan = [Fault(1.5, Go.KILL, brick, keep=keep) for brick in bricks]
        plan += [Fault(5.0, Go.RESTART, brick) for brick in bricks]
        history = simulate(tree, [steps], plan, seed)

        assert not failure_report(history)
        values = {event.value for event in history.events if event.do is Do.WRITE and event.name == b"x"}
        read = [event for event in history.events if event.do is Do.READ and event.name == b"x" and event.block < 2]
        assert len(read) == 4
        assert all(event.acked and event.value in values for event in read), str(history)


@both_backends
def test_killed_client_leaks_no_lock_and_resumes(backend: str) -> None:
    steps = [Step(0.0, Do.CREATE, b"x"), *(Step(0.002, Do.WRITE, b"x", 0) for _ in range(20))]
    for seed in range(2):
        plan = [Fault(round(0.11 + 0.037 * seed, 3), Go.CLIENT_KILL, "a", client=0, seconds=1.0)]
        history = simulate(TREES["mirror of three"], [steps, steps[1:]], plan, seed, backend)

        assert not failure_report(history)
        assert history.happened[Go.CLIENT_KILL.value] == 1
        ours = [event for event in history.events if event.client == "client-0"]
        assert [event.error for event in ours if event.error] in ([], [KILLED])
        assert len(ours) == len(steps)


@pytest.mark.parametrize("tree", ["mirror of two", "mirror of three"])
def test_clock_skew_creates_no_conflict_copy(tree: str) -> None:
    """clock-independent: the brick clocks are years apart, and one brick misses changes."""
    steps = [Step(0.0, Do.CREATE, name) for name in (b"x", b"y")]
    steps += [Step(1.0, Do.WRITE, name, 0) for name in (b"x", b"y")]
    steps += [Step(20.0, Do.WRITE, b"x", 0), Step(0.0, Do.UNLINK, b"y")]
    skews = [Fault(0.0, Go.SKEW, name, seconds=seconds) for name, seconds in (("a", 9e7), ("b", -9e7))]
    plan = [*skews, Fault(10.0, Go.KILL, "b"), Fault(60.0, Go.RESTART, "b")]

    history = simulate(TREES[tree], [steps], plan, seed=1)

    assert not failure_report(history)
    assert {path for image in history.images.values() for path in image} == {"/", "/x"}


@pytest.mark.parametrize("what", [Go.PARTITION, Go.BLACK_HOLE, Go.KILL, Go.CUT])
def test_mirror_stays_available_when_one_brick_is_lost(what: Go) -> None:
    """At most one operation may wait for the unresponsive brick to time out."""
    steps = [Step(0.0, Do.CREATE, b"x"), *(Step(1.0, Do.WRITE, b"x", n % 3) for n in range(30))]
    history = simulate(TREES["mirror of three"], [steps], [Fault(5.5, what, "b")], seed=3)

    assert not failure_report(history)
    assert all(event.acked for event in history.events if event.do is Do.WRITE)
    slow = [event for event in history.events if event.returned - event.called > 1.0]
    assert len(slow) <= 1


@pytest.mark.parametrize("what", [Go.PARTITION, Go.BLACK_HOLE])
def test_silent_brick_delays_one_operation_by_straggler_timeout(what: Go) -> None:
    """The connection's own timeout is much longer."""
    steps = [Step(0.0, Do.CREATE, b"x"), *(Step(1.0, Do.WRITE, b"x", n % 3) for n in range(30))]
    history = simulate(TREES["mirror of three without patience"], [steps], [Fault(5.5, what, "b")], seed=3)

    assert not failure_report(history)
    assert all(event.acked for event in history.events if event.do is Do.WRITE)
    (slow,) = [event for event in history.events if event.returned - event.called > 1.0]
    assert slow.returned - slow.called < 2.5


def test_killed_brick_is_healed_after_restart() -> None:
    steps = [Step(0.0, Do.CREATE, b"x"), *(Step(1.0, Do.WRITE, b"x", n % 3) for n in range(9))]
    plan = [Fault(2.5, Go.KILL, "b"), Fault(6.5, Go.RESTART, "b")]

    assert not failure_report(simulate(TREES["mirror of three"], [steps], plan, seed=5))


def test_rename_and_healer_do_not_deadlock() -> None:
    """The rename holds one entry lock and requests another, while a healer waits to lock the whole directory."""
    creates = [Step(0.0, Do.CREATE, b"x")] * 7
    renames = [Step(0.0, Do.RENAME, old, 0, new) for old, new in ((b"x", b"z"), (b"z", b"x")) * 2]

    for seed in range(8):
        assert not failure_report(simulate(TREES["mirror of three"], [creates, creates[:1] + renames], seed=seed))


@both_backends
def test_equal_seeds_give_equal_histories(backend: str) -> None:
    first, second = simulate_seed(TREES["mirror of two"], 5, backend), simulate_seed(TREES["mirror of two"], 5, backend)

    assert str(first) == str(second)
    assert (first.trace, first.steps) == (second.trace, second.steps)


def test_different_seeds_give_different_traces() -> None:
    workload = draw_workload(1, steps=3)

    assert len({simulate(TREES["mirror of two"], workload, seed=seed).trace for seed in range(5)}) == 5


REPLAY = """
import sys
from tests.support.simulation.clusters import TREES
from volgraph.testing.simulation.history import failure_report, violations
from volgraph.testing.simulation.simulate import shrunk_report
from volgraph.testing import draw_faults, draw_workload, simulate
tree, backend = TREES[sys.argv[1]], sys.argv[2]
faults = draw_faults(2, tree, count=6, seconds=6.0)
print(simulate(tree, draw_workload(2, steps=6, pause=1.0), faults, 2, backend).trace)
"""


@pytest.mark.parametrize(
    ("name", "backend"),
    soak_except(
        product(TREES, BACKENDS),
        ci=[("mirror of three with two copies", "trio")],
        nightly=[("unify over mirrors", "asyncio")],
    ),
)
def test_trace_is_independent_of_python_hash_seed(name: str, backend: str) -> None:
    """One of the processes never collects garbage, so finalizers must not affect the trace either."""
    running = [
        subprocess.Popen(
            [sys.executable, "-c", f"import gc; gc.{collector}()\n{REPLAY}", name, backend],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            stdout=subprocess.PIPE,
            text=True,
        )
        for hash_seed, collector in (("0", "enable"), ("4242", "disable"))
    ]
    printed = {process.communicate()[0] for process in running}

    assert [process.returncode for process in running] == [0, 0]
    assert len(printed) == 1
    assert printed.pop().strip()


def test_violation_report_includes_seed_tree_and_faults() -> None:
    """A mirror without quorum is written on both sides of a partition, which causes a split-brain."""
    tree = blame_plan("mirror", brick("a"), brick("b"), quorum="none")
    workload = [[Step(0.0, Do.CREATE, b"x"), Step(100.0, Do.WRITE, b"x")], [Step(100.0, Do.WRITE, b"x")]]
    plan = [Fault(5.0, Go.PARTITION, "b", 0), Fault(5.0, Go.PARTITION, "a", 1)]

    report = failure_report(simulate(tree, workload, plan, seed=9))

    for part in (
        "heal-converges",
        "seed 9 on asyncio: afr mirror(a, b)",
        "trace ",
        "at 5.000 s partition client-0 and b",
    ):
        assert part in report


@both_backends
def test_translator_exception_propagates_with_seed_and_tree_notes(
    backend: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def broken(*_: object) -> None:
        raise ZeroDivisionError("the bug")

    monkeypatch.setattr(Afr, "create", broken)

    with pytest.raises(ZeroDivisionError, match="the bug") as caught:
        simulate_seed(TREES["mirror of two"], 6, backend)

    notes = "\n".join(caught.value.__notes__)
    assert f"simulated on {backend} with seed 6" in notes
    assert "afr mirror(a, b)" in notes


@pytest.mark.parametrize(
    ("tree", "seed", "count"),
    [
        ("mirror of two", 1016, 10),
        ("mirror of two", 1017, 10),
        ("unify over mirrors", 99, 8),
        ("tree of four", 102, 8),
        ("mirror of two", 1084, 10),
        ("mirror of three without patience", 1243, 10),
    ],
)
def test_regression_seeds_violate_no_invariant(tree: str, seed: int, count: int) -> None:
    assert not failure_report(simulate_seed(TREES[tree], seed, count=count))


@pytest.mark.usefixtures("no_generation_updates")
@pytest.mark.parametrize(("tree", "seed", "count"), [("mirror of two", 88, 8)])
def test_split_brain_from_power_loss_is_reported_and_tolerated(
    tree: str, seed: int, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Power fails before any heal. No replica is known to be good, so reads give EIO and no copy is changed."""
    monkeypatch.setattr(HealDaemon, "wake_later", lambda self: None)
    history = simulate_seed(TREES[tree], seed, count=count)

    assert not failure_report(history)
    assert history.split["mirror"]
    faults = [fault for fault in history.faults if not fault.loses_power]
    assert "in split-brain" in failure_report(attrs.evolve(history, faults=faults, losses=None))


@pytest.mark.nightly
@settings(max_examples=20)
@given(st.data(), st.integers(0, 2**32))
def test_generated_clusters_keep_invariants_under_generated_faults(data: st.DataObject, seed: int) -> None:
    tree = data.draw(trees())

    assert not failure_report(simulate(tree, data.draw(workloads()), data.draw(faults(tree)), seed))


@given(trees(depth=3))
def test_generated_trees_have_unique_brick_names(tree: Tree) -> None:
    names = list(tree.bricks())

    assert len(names) == len(set(names)) >= 2

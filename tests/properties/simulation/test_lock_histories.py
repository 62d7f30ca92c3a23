"""sound-locks on whole clusters: of two clients that believe they hold conflicting locks, one can no longer write."""

from collections import Counter
from itertools import product

import pytest

from tests.proofs.lock_histories import NONE, ROLLING, ROUGH, Claim, LockHistory, lock_history
from tests.support.cases import nightly, nightly_except, soak, soak_except
from tests.support.rules import blame_plan
from tests.support.simulation.schedules import recommended_mirror
from volgraph.testing.runtime.loop import BACKENDS
from volgraph.testing.simulation.plan import Tree, brick

ONE = brick("a")
TWO = blame_plan("mirror", brick("a"), brick("b"))
THREE = blame_plan("mirror", brick("a"), brick("b"), brick("c"))
NESTED = blame_plan("top", blame_plan("left", brick("a"), brick("b")), blame_plan("right", brick("c"), brick("d")))
STRAGGLER_TIMEOUT = blame_plan("mirror", brick("a"), brick("b"), brick("c"), laggard_timeout=1.0)
TREES = {
    "one brick": ONE,
    "two replicas": TWO,
    "three replicas": THREE,
    "three replicas with straggler timeout": STRAGGLER_TIMEOUT,
    "recommended": recommended_mirror(),
    "a tree of four": NESTED,
}

every_tree = pytest.mark.parametrize("tree", TREES.values(), ids=TREES.keys())


@pytest.mark.parametrize(
    ("name", "backend"),
    soak_except(
        product(["one brick", "three replicas"], BACKENDS), ci=[("one brick", "asyncio"), ("three replicas", "trio")]
    ),
)
def test_no_lock_is_lost_without_faults(name: str, backend: str) -> None:
    history = lock_history(TREES[name], NONE, 1, backend, 100)

    assert not history.violations()
    assert not _lock_losses(history)
    assert history.answers["lock done"] > 10
    assert history.answers["lock EAGAIN"] > 10


@pytest.mark.nightly
def test_locks_survive_rolling_brick_kills() -> None:
    history = lock_history(THREE, ROLLING, 0, seconds=200)

    assert not history.violations()
    assert not _lock_losses(history)
    assert history.answers["lock done"] > 20


def _lock_losses(history: LockHistory) -> list[str]:
    return [outcome for outcome in history.answers if outcome.endswith(("EBADFD", "ENOTCONN"))]


@pytest.mark.parametrize("name", nightly_except(TREES, ci=["one brick", "two replicas", "recommended"]))
def test_no_client_writes_under_conflicting_lock_despite_faults(name: str) -> None:
    assert not lock_history(TREES[name], ROUGH, 0, seconds=80).violations()


@pytest.mark.parametrize(
    "tree", [TWO, nightly(THREE), soak(NESTED)], ids=["two replicas", "three replicas", "a tree of four"]
)
def test_mirror_detects_lost_locks_that_children_do_not_report(tree: Tree) -> None:
    assert not lock_history(tree, ROUGH, 1, seconds=80, strict=False).violations()


@pytest.mark.soak
def test_isolated_minority_causes_no_split_brain() -> None:
    """The minority must not blame the majority, which stays in use, for data that only it has fsynced."""
    assert not lock_history(NESTED, ROUGH, 2018).violations()


@pytest.mark.soak
@pytest.mark.parametrize("block", range(10))
@pytest.mark.parametrize("faults", [ROUGH, ROLLING])
@every_tree
def test_lock_invariants_hold_across_many_seeds(tree: Tree, faults: str, block: int) -> None:
    outcomes: Counter[str] = Counter()
    for seed in range(1000 + 20 * block, 1020 + 20 * block):
        history = lock_history(tree, faults, seed, strict=tree is ONE or seed % 2 == 0)
        assert not history.violations(), seed
        assert tree is not THREE or faults == ROUGH or not _lock_losses(history), seed
        outcomes += history.answers
    assert outcomes["lock done"] > 500
    assert faults == ROLLING or outcomes["write EBADFD"] + outcomes["lock EBADFD"] > 5


def test_lock_checker_detects_conflicting_writers_and_leftovers() -> None:
    mine, theirs = Claim("one", 3, True, 1.0, 9.0), Claim("two", 3, False, 2.0, 8.0)
    history = LockHistory(0, [mine, theirs], {"one": [(3.0, 4.0)], "two": [(7.0, 7.5)]}, left={"a": 0}, free=True)
    assert len(history.violations()) == 1
    history.writes["two"] = [(1.5, 3.0), (7.0, 8.5)]
    assert not history.violations()
    history.left, history.free, history.unhealed = {"a": 2}, False, "mirror: split-brain"
    assert [violation.partition(":")[0] for violation in history.violations()] == [
        "sound-locks",
        "bounded-time",
        "heal-converges",
    ]

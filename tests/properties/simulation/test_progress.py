"""In a strict mirror, a call survives the loss of one replica, and its change is applied once."""

import errno
import re

import pytest

from tests.support.cases import soak
from tests.support.rules import blame_plan
from tests.support.simulation.schedules import draw_failover_schedule, failures, run_schedule, strict_mirror
from volgraph import testing
from volgraph.graph import Translator, fail
from volgraph.testing import Fault, brick, node, served, simulate, unify
from volgraph.testing.simulation.failover import draw_failovers
from volgraph.testing.simulation.history import failure_report
from volgraph.testing.simulation.plan import Do, Go, Step
from volgraph.testing.simulation.simulate import broken
from volgraph.translators.cluster.afr.strict.changes import Change


def run_failovers(replicas, laggard_timeout, seed):
    tree = strict_mirror(replicas, self_heal_daemon=seed % 4 == 3, laggard_timeout=laggard_timeout)
    return simulate(tree, *draw_failovers(seed, tree), seed, progress=True)


@pytest.mark.parametrize(("laggard_timeout", "seed"), [(0, 8), (0.5, 6)])
def test_failovers_interrupt_changes_that_receipts_confirm(laggard_timeout, seed, monkeypatch):
    confirm, confirmed = Change._confirm, []

    async def counting(*args):
        confirmed.append(outcomes := await confirm(*args))
        return outcomes

    monkeypatch.setattr(Change, "_confirm", counting)

    assert not failure_report(run_failovers("abc", laggard_timeout, seed))
    assert sum(map(bool, confirmed)) >= 2


@pytest.mark.parametrize("seed", [soak(seed) for seed in range(100)])
@pytest.mark.parametrize("laggard_timeout", [0, 0.5])
@pytest.mark.parametrize("replicas", ["abc", "abcde"])
def test_calls_survive_random_failovers(replicas, laggard_timeout, seed):
    assert not failure_report(run_failovers(replicas, laggard_timeout, seed))


@pytest.mark.soak
def test_calls_survive_failovers_behind_a_server():
    assert testing.check_simulation(served(strict_mirror(self_heal_daemon=False)), progress=True).acknowledged


@pytest.mark.parametrize("seed", [0, 1, *map(soak, range(2, 500))])
def test_change_survives_a_loss_at_any_of_its_requests(seed):
    schedule = draw_failover_schedule(seed)

    assert not failure_report(run_schedule(schedule, seed)), schedule


REGRESSIONS = {
    "a full disk and another refusal leave equal copies": "ab: chmod /; abc: rmdir d, b$rmdir",
    "an intent fails below a stale ancestor": "abc: mkdir d/d; ab: chmod /; abc: rename d/d e/d, a$intent",
}


@pytest.mark.parametrize("name", REGRESSIONS)
def test_regression_schedule_makes_progress(name):
    assert failures(REGRESSIONS[name]) == []


class RefusesMkdir(Translator):
    async def mkdir(self, *args):
        raise fail(errno.ENOTCONN, "quorum is not met")


REFUSING, MKDIR = node(RefusesMkdir, strict_mirror()), [[Step(3, Do.MKDIR, b"d")]]


def test_needless_failure_is_reported_with_a_plan_that_replays():
    with pytest.raises(testing.CheckFailed) as caught:
        testing.check_simulation(REFUSING, workload=MKDIR, faults=[], progress=True)

    plan = re.search(r"^simulate\(.*^\)", str(caught.value), re.DOTALL | re.MULTILINE)[0]
    history = eval(plan, vars(testing) | globals())
    assert broken(history) == {"majority-progress"}
    assert not broken(simulate(REFUSING, MKDIR, linearizable=True))


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        ([Fault(1, Go.FULL, "b")], set()),
        ([Fault(1, Go.FULL, "b"), Fault(2, Go.ROOM, "b")], {"majority-progress"}),
        ([Fault(1, Go.PARTITION, "b", client=1)], {"majority-progress"}),
    ],
    ids=["lasting", "over", "of another client"],
)
def test_lookup_may_fail_only_during_a_second_fault_of_its_client(second, expected):
    class RefusesLookup(Translator):
        lookup = RefusesMkdir.mkdir

    tree, workload = node(RefusesLookup, strict_mirror()), [[Step(3, Do.LOOKUP, b"d")]]

    assert broken(simulate(tree, workload, [Fault(1, Go.FULL, "a"), *second], progress=True)) == expected


@pytest.mark.parametrize(
    "tree",
    [
        brick("a"),
        blame_plan("mirror", *map(brick, "ab")),
        blame_plan("top", strict_mirror(), *map(brick, "de")),
        unify("pool", *map(brick, "abc"), namespace=brick("n")),
    ],
    ids=["brick", "two replicas", "nested", "pool"],
)
def test_progress_needs_one_mirror_of_three_bricks(tree):
    with pytest.raises(ValueError, match="progress=True"):
        testing.check_simulation(tree, progress=True)

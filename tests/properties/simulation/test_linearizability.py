"""A strict mirror is linearizable in the simulation, and its replicas converge."""

import errno
import random
import re
from itertools import product
from typing import get_args

import attrs
import pytest

from tests.support.cases import nightly, soak, soak_except
from tests.support.lock_free_reads import DEGRADED_KINDS, KINDS, counting_lock_free_reads
from tests.support.rules import blame_plan
from tests.support.simulation.schedules import (
    draw_schedule,
    failures,
    recommended_mirror,
    run_schedule,
    strict_mirror,
    with_observer,
    without_plain_reads,
)
from volgraph import testing
from volgraph.graph import Removed, Translator
from volgraph.testing import Fault, brick, draw_outages, draw_path_workload, node, served, simulate
from volgraph.testing.simulation.history import failure_report
from volgraph.testing.simulation.plan import CRASHES, UNDONE_BY, Do, Go, Step, Via
from volgraph.testing.simulation.simulate import broken
from volgraph.translators import Shard


def cases(ci, nightly, soaked):
    """Return `soaked` seeds for three and for five replicas. `ci` and `nightly` name seeds for three."""
    in_nightly = [*product(["abc"], nightly), ("abcde", 0)]
    return soak_except(product(["abc", "abcde"], range(soaked)), ci=product(["abc"], ci), nightly=in_nightly)


def mirror_for(replicas, seed):
    make = recommended_mirror if seed % 4 >= 2 else strict_mirror
    return make(replicas, self_heal_daemon=seed % 4 == 3)


@pytest.mark.nightly
def test_single_brick_is_linearizable():
    stats = testing.check_simulation(brick("a"), linearizable=True, examples=15)

    assert stats.acknowledged > 500
    assert min(stats.faults[fault.value] for fault in (Go.CUT, Go.KILL, Go.CLIENT_KILL)) > 0


def test_blame_rules_are_not_linearizable():
    tree = blame_plan("mirror", *map(brick, "abc"), strict_reads=True, self_heal_daemon=False)
    runs = (simulate(tree, draw_path_workload(n), draw_outages(n, tree), n, linearizable=True) for n in range(14, 99))

    assert any("no-stale-reads" in broken(history) for history in runs)


class LosesUnlinks(Translator):
    async def unlink(self, call, loc, xflags=0):
        return Removed()


def test_failure_is_shrunk_to_a_plan_that_replays():
    steps = [Step(0.5, Do.MKDIR, b"d"), Step(0.5, Do.CREATE, b"x"), Step(0.5, Do.UNLINK, b"x")]
    tree = node(LosesUnlinks, strict_mirror())

    with pytest.raises(testing.CheckFailed) as caught:
        testing.check_simulation(tree, workload=[steps], faults=[], linearizable=True)

    plan = re.search(r"^simulate\(.*^\)", str(caught.value), re.DOTALL | re.MULTILINE)[0]
    history = eval(plan, vars(testing) | globals())
    assert (history.tree, broken(history)) == (tree, {"no-stale-reads"})
    assert len(history.workload[0]) < len(steps)


def test_steps_on_paths_need_the_linearizable_check():
    with pytest.raises(ValueError, match="linearizable=True"):
        simulate(brick("a"), [[Step(0, Do.MKDIR, b"d")]])


def test_linearizable_simulation_is_reproducible():
    tree = strict_mirror()
    plan = tree, [steps[:6] for steps in draw_path_workload(1)], draw_outages(1, tree)[:40]

    assert simulate(*plan, linearizable=True).trace == simulate(*plan, linearizable=True).trace


@pytest.mark.parametrize(("replicas", "seed"), cases(ci=[2, 3], nightly=[0, 1], soaked=300))
def test_three_clients_stay_linearizable_under_random_faults(replicas, seed):
    tree = mirror_for(replicas, seed)
    backend = "trio" if seed % 8 == 2 else "asyncio"

    history = simulate(tree, draw_path_workload(seed), draw_outages(seed, tree), seed, backend, progress=True)

    assert not failure_report(history)
    assert sum(fop.is_definite for fop in history.fops) > 20  # a refusal such as ENOENT is checked too


@pytest.mark.parametrize(("replicas", "seed"), cases(ci=[0], nightly=[], soaked=50))
def test_rolling_outages_cause_no_refusal(replicas, seed):
    tree = strict_mirror(replicas, self_heal_daemon=False)
    faults = draw_outages(seed, tree, interrupt=False)

    history = simulate(tree, draw_path_workload(seed), faults, seed, linearizable=True)

    assert not failure_report(history)
    # Links are cut before others have reconnected, so a call that outlasts its period may have no majority.
    within_period = [fop for fop in history.fops if not any(fop.called < each.when <= fop.returned for each in faults)]
    assert len(within_period) > 0.9 * len(history.fops)
    assert [str(fop) for fop in within_period if not fop.is_definite] == []


@pytest.mark.parametrize(("replicas", "seed"), cases(ci=[0, 1, 2], nightly=[3, 4, 5], soaked=500))
def test_random_interruption_schedules_stay_linearizable(replicas, seed):
    schedule = draw_schedule(seed, replicas)
    if seed % 3:  # the observer's recoveries leave the next change less to do
        schedule = with_observer(schedule, seed, replicas)

    assert not failure_report(run_schedule(schedule, seed)), schedule


@pytest.mark.parametrize(("replicas", "seed"), cases(ci=[], nightly=[0, 1], soaked=50))
def test_random_schedules_stay_linearizable_without_plain_reads(replicas, seed):
    schedule = with_observer(draw_schedule(seed, replicas), seed, replicas)

    with without_plain_reads():
        assert not failure_report(run_schedule(schedule, seed)), schedule


@pytest.mark.parametrize(("reached", "kinds"), [("abc", KINDS), ("bc", DEGRADED_KINDS)], ids=["online", "degraded"])
def test_every_lock_free_read_answers_in_the_simulation(reached, kinds):
    reads = "read d/x, lookup.path d/x, lookup.resolve d/x, read.contents d/x, list d, list.readdir d"

    with counting_lock_free_reads() as counts:
        assert failures(f"{reached}: create y, create d/y; 1 {reached}: stat /, {reads}") == []

    assert counts.keys() >= set(kinds)


def test_random_workloads_use_every_fast_path():
    drawn = {step.via for seed in range(4) for steps in draw_path_workload(seed) for step in steps}

    assert drawn == set(get_args(Via.__value__))


def draw_contention(seed, replicas):
    """Return a workload with hardly any pauses, and brief faults of disks, links and processes within it."""
    rng, faults = random.Random(seed), []
    workload = [
        [attrs.evolve(step, pause=rng.choice((0, 0.01, 0.05, 0.2)) if n > 2 else 0.3) for n, step in enumerate(steps)]
        for steps in draw_path_workload(seed)
    ]
    for _ in range(14):
        what = rng.choice((Go.SICK, Go.SICK, Go.FULL, Go.CUT, Go.CUT, Go.KILL, Go.CLIENT_KILL, Go.LATENCY))
        fault = Fault(1.0, what, rng.choice(replicas), rng.randrange(3), 0.02, after=rng.randrange(1, 250))
        keep, code = rng.choice(CRASHES) if seed % 2 else "all", rng.choice((errno.EIO, errno.EIO, 0))
        faults.append(attrs.evolve(fault, keep=keep, every=rng.randint(2, 15), code=code))
        if what in UNDONE_BY:
            faults.append(attrs.evolve(fault, what=UNDONE_BY[what]))
    return workload, faults


@pytest.mark.parametrize(("replicas", "seed"), cases(ci=[2, 3], nightly=[0, 1], soaked=300))
def test_contending_clients_stay_linearizable_on_failing_disks(replicas, seed):
    tree = mirror_for(replicas, seed)

    assert not failure_report(simulate(tree, *draw_contention(seed, replicas), seed, progress=True))


@pytest.mark.parametrize("examples", [nightly(1), soak(50)])
@pytest.mark.parametrize("tree", [served(strict_mirror()), node(Shard, strict_mirror())], ids=["served", "shard"])
def test_stack_above_strict_mirror_stays_linearizable(tree, examples):
    testing.check_simulation(tree, linearizable=True, examples=examples, seed=1)


REGRESSIONS = {
    "no ESTALE while a removal is undecided": "abc: unlink d/x, a<unlink, bc>unlink; bc: stat @d/x; ab: list d",
}


@pytest.mark.parametrize("name", REGRESSIONS)
def test_regression_schedule_stays_linearizable(name):
    assert failures(REGRESSIONS[name]) == []

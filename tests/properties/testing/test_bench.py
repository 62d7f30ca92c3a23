"""A reused sweep bench behaves like a new one, and runs a client's deferred work."""

from collections.abc import Sequence
from typing import Any

import pytest

from tests.proofs.mutants.detectors import majority, mirror, with_fencing
from tests.support.cases import nightly
from tests.support.kit.inline import LATE_TOO, as_coroutine, opened_inline
from tests.support.rules import blame_mirror
from tests.support.simulation.operations import RENAMES_ELSEWHERE, UNLINK, WRITE_AND_LEAVE, WRITE_AND_REST
from volgraph.graph import Fd
from volgraph.testing.sweeps.harness import Bench, Replicate, run_delayed_work, run_inline
from volgraph.testing.sweeps.injection import OK, REQUEST_LOST, Fate, Moment, Phase
from volgraph.testing.sweeps.invariants import any_child
from volgraph.testing.sweeps.operations import APPEND, CALL, CREATE, NEW, WRITEV, Operation, a_file
from volgraph.testing.sweeps.sweep import EVERYWHERE, Drawn, Given
from volgraph.translators import Memory


def run_trial(bench: Bench, choices: Drawn | Given, chosen: list[Fate], late: bool) -> Sequence[Any]:
    """Run a trial, and return everything that it records."""
    fates = LATE_TOO if late else EVERYWHERE

    def decide(moment: Moment) -> Fate:
        chosen.append(choices.choose(fates.get(moment.phase, (OK,))))
        return chosen[-1]

    bench.change(decide)
    bench.read([bench.everyone])
    trial = bench.trial
    recorded = [str(trial.error), trial.held, trial.images, trial.marks, str(trial.readings), trial.left_behind]
    return *recorded, [str(moment) for moment in trial.moments], bench.early is None


@pytest.mark.parametrize("operation", [WRITEV, APPEND, WRITE_AND_LEAVE, CREATE, UNLINK, RENAMES_ELSEWHERE[1]])
@pytest.mark.parametrize(("replicate", "copies"), [nightly(mirror, 2), nightly(majority, 3), (with_fencing, 2)])
def test_reused_bench_gives_same_trial_as_new_bench(replicate: Replicate, copies: int, operation: Operation) -> None:
    late = replicate is with_fencing
    used, drawn = Bench(replicate, operation, copies, any_child), Drawn(seed=3, count=12)
    for _ in drawn.runs():
        chosen: list[Fate] = []
        on_reused = run_trial(used, drawn, chosen, late)
        on_new = run_trial(Bench(replicate, operation, copies, any_child), Given(chosen), [], late)

        assert on_reused == on_new


def steps_of(operation: Operation) -> list[str]:
    bench = Bench(mirror, operation, 2, any_child)
    bench.change(lambda moment: OK)
    return [f"{moment.child} {moment.phase.value}" for moment in bench.trial.moments]


def test_trial_includes_deferred_post_op_and_unlock() -> None:
    until_reply = steps_of(WRITE_AND_LEAVE)
    until_idle = steps_of(WRITE_AND_REST)

    assert until_idle[: len(until_reply)] == until_reply
    assert until_idle[len(until_reply) :] == ["a fsync", "b fsync", "a post-op", "b post-op", "a unlock", "b unlock"]


def test_faults_are_injected_after_change_is_acknowledged() -> None:
    bench = Bench(mirror, WRITE_AND_REST, 2, any_child)
    bench.change(lambda moment: REQUEST_LOST if moment.phase is Phase.FSYNC and moment.child == "a" else OK)

    assert bench.trial.acked
    assert bench.trial.blame == {0: set(), 1: {0}}


@pytest.mark.parametrize(("seconds", "done"), [(4.0, False), (6.0, True)])
def test_idle_graph_runs_post_op_only_after_its_delay(seconds: float, done: bool) -> None:
    bricks = [Memory("a"), Memory("b")]
    with opened_inline(blame_mirror("mirror", bricks, self_heal_daemon=False, post_op_delay=5.0)) as graph:
        fd: Fd = run_inline(a_file(graph.top))
        run_inline(as_coroutine(graph.top.writev(CALL, fd, NEW, 0)))
        run_delayed_work(graph, seconds)

        assert [bool(brick.marks()) for brick in bricks] == [not done] * 2

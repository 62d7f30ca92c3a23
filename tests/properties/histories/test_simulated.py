"""Random histories against simulated servers. A failure prints a short plan that reproduces it."""

import random
from collections import Counter

import pytest

from tests.support.cases import nightly, soak
from tests.support.histories.model import Mismatch, Op
from tests.support.histories.plans import Freeze, Heal, Kill, Restart, draw_plan
from tests.support.histories.simulated import run_simulated, shrink
from tests.support.histories.stacks import STACKS
from volgraph.translators.cluster.afr.blame import journal


def check(stack: str, seed: int, rounds: int) -> Counter[str]:
    tree = STACKS[stack]
    plan = draw_plan(seed, tree, rounds)
    try:
        return run_simulated(tree, plan, seed)
    except Mismatch as error:
        error.add_note(f"to reproduce: run_simulated(STACKS[{stack!r}], {shrink(tree, plan, seed)}, {seed})")
        raise


@pytest.mark.parametrize(
    ("stack", "rounds", "seed"),
    [
        ("two", 4, 0),
        nightly("two", 4, 1),
        nightly("three", 4, 0),
        ("three", 4, 1),
        ("two", 3, 7),  # the control for the planted bug below
        ("tiered", 2, 0),
        nightly("tiered", 2, 1),
        soak("depth-3", 1, 1),
        nightly("depth-4", 1, 0),
    ],
)
def test_simulated_history_matches_model(stack: str, rounds: int, seed: int) -> None:
    counts = check(stack, seed, rounds)

    assert counts["kill"] + counts["freeze"] >= rounds
    assert counts["failed"] <= counts["operation"] / 4


@pytest.mark.soak
@pytest.mark.parametrize("stack", STACKS)
def test_many_histories_match_the_model(stack: str) -> None:
    for _ in range(400 // len(STACKS[stack].servers())):
        check(stack, random.randrange(10**6), rounds=4)


def test_runner_skips_second_fault_until_mirror_is_healed() -> None:
    plan = [Kill("a"), Op("mkdir", "/d"), Restart("a"), Freeze("b", 1), Heal(), Kill("b"), Heal()]

    assert run_simulated(STACKS["two"], plan, seed=0) == {"operation": 1, "kill": 2, "heal": 2}


def test_histories_detect_a_heal_that_ignores_stamps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "stamp_rules_out_edit", lambda *_: False)
    tree = STACKS["two"]

    with pytest.raises(Mismatch, match="conflict-") as caught:
        run_simulated(tree, draw_plan(7, tree, rounds=3), seed=7)

    assert "seed 7, afr n(a, b)" in caught.value.__notes__[0]
    assert "Freeze(server='a'" in caught.value.__notes__[0]


def test_failing_plan_shrinks_to_necessary_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "stamp_rules_out_edit", lambda *_: False)
    write = Op("pwrite", "log", size=5, tag=1)
    needed = [Op("open", "/f", "log"), write, Freeze("a", 4.5), write, Op("unlink", "/f")]

    assert shrink(STACKS["two"], [Op("mkdir", "/d"), *needed, Op("listdir", "/")], seed=1) == [*needed, Heal()]

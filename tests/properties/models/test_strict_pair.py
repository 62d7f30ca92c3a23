"""Rules P1 to P6 keep the quorums of a pair overlapping, and each wrong version of them fails to."""

import attrs
import pytest

from tests.support.cases import nightly, soak
from tests.support.models.strict_object_search import exhaust, replay
from tests.support.models.strict_pair import (
    GRANTED,
    STALE_PAIR,
    STALE_SURVIVOR,
    TWO_GRANTS,
    WRONG_VERSIONS,
    PairModel,
    recorded_schedules,
    wrong_model,
)

VIOLATIONS = {"shrink": STALE_PAIR} | {
    **dict.fromkeys(["early-ticket", "unsynced-root", "no-ticket", "first-wins"], TWO_GRANTS),
    **dict.fromkeys(["reused-ticket", "unsynced-vote", "cloned-ticket"], TWO_GRANTS),
    **dict.fromkeys(["unsynced-grant", "no-permit", "undrained"], STALE_SURVIVOR),
    **dict.fromkeys(["no-check", "pending-only", "check-first"], STALE_SURVIVOR),
}


@pytest.mark.parametrize(
    ("hosts", "interleave", "states_min"),
    [
        ("01", "records", 3_000),
        ("0", "holds", 15_000),
        nightly("001", "records", 40_000),
        nightly("012", "records", 15_000),
        soak("01", "holds", 1_000_000),
    ],
)
def test_no_reachable_state_has_a_violation(hosts, interleave, states_min):
    result = exhaust(PairModel(hosts, interleave))

    assert not result.violation, str(result)
    assert result.states > states_min


@pytest.mark.parametrize("name", WRONG_VERSIONS)
def test_recorded_counterexample_fails_only_in_the_wrong_version(name):
    model, schedule = wrong_model(name), recorded_schedules()[name]

    assert replay(model, schedule).violation == VIOLATIONS[name]
    assert not replay(attrs.evolve(model, wrong=""), schedule).violation


@pytest.mark.parametrize("name", [soak(name) if name == "undrained" else nightly(name) for name in WRONG_VERSIONS])
def test_search_finds_a_counterexample_for_the_wrong_version(name):
    assert exhaust(wrong_model(name)).violation == VIOLATIONS[name]


def state_after(*labels):
    """Follow a schedule of one client. Return None if the rules forbid it."""
    model = PairModel("0")
    [(_, state)] = model.births()
    for label in labels:
        state = next((model.renamed(after) for step, after in model.steps(state) if step == label), None)
        if state is None:
            break
    return state


def naming(first, last):
    steps = [f"X {op} {root}" for root in (first, last) for op in ("names a ticket on", "syncs root")]
    return *steps, "X creates the ticket"


def failover(to):
    return f"the ticket is spent on {to}", f"X claims {to}", f"X grants {to}", f"X syncs root {to}"


LOCKS = "X locks root a", "X locks root b"
WRITE_ON_A = "X takes a permit for a", "X pre-op a, reserve a, stamp a, write a, post-op a", "X releases its permit"
B_MISSES_A_WRITE = *LOCKS, *naming("a", "b"), *failover("a"), *WRITE_ON_A
HEAL = "X pre-op a, pre-op b, reserve a, reserve b, stamp a, flag b, overwrite b, stamp b, post-op a, post-op b"


def test_grant_moves_to_the_other_replica_only_after_a_heal():
    handover = *LOCKS, "X checks the indices", *naming("b", "a"), *failover("b")

    assert state_after(*B_MISSES_A_WRITE, *LOCKS)
    assert not state_after(*B_MISSES_A_WRITE, *handover)
    assert state_after(*B_MISSES_A_WRITE, HEAL, *handover).votes.roots[1].durable == GRANTED

"""The strict protocol's rules for slices and ties are safe, and each of their clauses is needed."""

import random
from collections import Counter

import pytest

from tests.support.cases import nightly, soak
from tests.support.models import strict_ties
from tests.support.models.strict_name_slices import NameSliceModel
from tests.support.models.strict_object_search import exhaust, replay
from tests.support.models.strict_slices import NOT_DURABLE, WRONG_DATA, SliceModel
from tests.support.models.strict_slices_search import CLAUSES, counterexample, walk
from tests.support.models.strict_ties import TieModel
from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.storage.strict.parking import Request


@pytest.mark.parametrize(
    "model",
    [
        pytest.param(SliceModel(events=0), id="no-event"),
        nightly(SliceModel(), id="one-event"),
        soak(SliceModel(events=2), id="two-events"),
        nightly(SliceModel(replicas=5, events=0), id="five-replicas"),
        soak(SliceModel(replicas=5, start="two-sinks"), id="two-sinks"),
        nightly(SliceModel(events=0, healers=2, start="stale"), id="two-healers"),
        soak(SliceModel(healers=2, start="failed-sync"), id="two-rewrites"),
        nightly(TieModel(), id="ties"),
        pytest.param(NameSliceModel(), id="names"),
        nightly(NameSliceModel(events=2), id="names-two-events"),
    ],
)
def test_no_reachable_state_has_a_violation(model):
    result = exhaust(model)

    assert not result.violation, str(result)
    assert result.states > 1000


@pytest.mark.parametrize(
    ("replicas", "walks", "seed"),
    [(3, 30, 1), nightly(3, 500, 1), nightly(5, 100, 1), soak(3, 10_000, None), soak(5, 2000, None)],
)
def test_two_healers_under_many_random_events_have_no_violation(replicas, walks, seed):
    seed = seed or random.randrange(10**6)
    result = walk(SliceModel(replicas, events=8, healers=2), walks, seed)

    assert not result.violation, f"seed {seed}: {result}"


@pytest.mark.parametrize("name", CLAUSES)
def test_removing_a_clause_gives_a_counterexample(name):
    result = counterexample(name)

    assert result.violation
    assert not replay(CLAUSES[name].model, result.schedule).violation


def test_both_searches_find_a_removed_clause():
    assert exhaust(SliceModel(start="stale", without="watch-sources")).violation == WRONG_DATA
    assert walk(SliceModel(events=8, without="watch-sources"), 1000, seed=1).violation


def test_unsynced_slices_need_a_sync_in_the_final_term(monkeypatch):
    monkeypatch.setattr(rules, "syncs", lambda action: Request.VERIFY)

    assert exhaust(SliceModel(events=0, start="placeholder")).violation == NOT_DURABLE


@pytest.mark.parametrize("start", dict(SliceModel(5).births()))
def test_heal_in_two_slices_makes_all_copies_current(start):
    model = SliceModel(5, events=0, start=start)
    [(_, state)] = model.births()
    demotion = ["demotes the loser"] if start == "rotten" else []
    for step in ("locks abcde", "visits block 0", *demotion, "unlocks", "locks abcde", "visits block 1", "finishes"):
        state = dict(model.steps(state))[f"X {step}"]

    assert len(rules.current({at: brick.copy for at, brick in enumerate(state.bricks)})) == 5
    assert {brick.disk for brick in state.bricks} == state.allowed


@pytest.mark.parametrize(("hold", "expected"), [("abc", {"right": 87, "saved": 33}), ("abcde", {"right": 240})])
def test_heal_gives_the_sink_the_good_block_or_saves_it(hold, expected):
    model, outcomes = TieModel(len(hold)), Counter()
    for _, state in model.births():
        healed = dict(model.heal(state, frozenset(range(len(hold)))))[""]
        assert healed.blocks[:-1] == state.blocks[:-1]
        outcomes["right" if healed.blocks[-1] == state.good else "saved" if healed.is_saved else "lost"] += 1

    assert outcomes == expected


def test_winner_without_a_strict_majority_is_a_violation(monkeypatch):
    monkeypatch.setattr(rules, "winners", lambda versions: max(versions, key=len, default=frozenset()))

    assert exhaust(TieModel()).violation in (strict_ties.SILENT_SPREAD, strict_ties.OUTVOTED)

"""The strict protocol's rules for one object are safe and make progress, and each of their clauses is needed."""

import random

import attrs
import pytest

from tests.support.cases import nightly, soak
from tests.support.models.strict_object import STALE_READ, UNAVAILABLE, Model
from tests.support.models.strict_object_calls import OUTNUMBERED, SINGLE_FAULT_FAILURE, UNLISTED_FAILURE, CallModel
from tests.support.models.strict_object_reads import REVOCABLE_READ, ReadModel
from tests.support.models.strict_object_search import (
    CLAUSES,
    LISTED_CASES,
    PROGRESS_CLAUSES,
    READ_CLAUSES,
    counterexample,
    exhaust,
    recorded_schedules,
    replay,
    two_terms,
    walk,
    without,
)
from volgraph.translators.cluster.afr.strict import rules


def interleaved(replicas, power):
    return Model(replicas, writers=3, reader=True, power=power, replace=True, interleave=True)


@pytest.mark.parametrize(
    "model",
    [
        nightly(Model(replace=True), id="replaced-disks"),
        soak(Model(writers=2), id="two-writers"),
        soak(Model(reader=True), id="concurrent-read"),
        soak(Model(power=True), id="power-loss"),
        soak(Model(replicas=4), id="four-replicas"),
        nightly(Model(quiet=True), id="quiet-heals"),
        soak(Model(quiet=True, writers=2), id="quiet-heal-beside-a-writer"),
        soak(Model(quiet=True, reader=True), id="quiet-heal-beside-a-read"),
        soak(Model(attributes=True), id="attributes"),
        soak(Model(fence=True), id="fenced-replicas"),
    ],
)
def test_no_reachable_state_has_a_violation(model):
    result = exhaust(model)

    assert not result.violation, str(result)
    assert result.states > 10_000


@pytest.mark.parametrize("power", [nightly(False), True])
@pytest.mark.parametrize("replicas", [3, nightly(5)])
@pytest.mark.parametrize(("walks", "seed"), [(6, 1), soak(2000, None)])
def test_random_interleavings_have_no_violation(walks, seed, replicas, power):
    seed = seed or random.randrange(10**6)
    result = walk(interleaved(replicas, power), walks, seed)

    assert not result.violation, f"seed {seed}: {result}"


@pytest.mark.parametrize("power", [False, True])
@pytest.mark.parametrize(("replicas", "walks", "seed"), [nightly(3, 4, 1), soak(3, 2000, None), soak(5, 1000, None)])
def test_random_interleavings_with_quiet_heals_and_fences_have_no_violation(replicas, walks, seed, power):
    seed = seed or random.randrange(10**6)
    result = walk(attrs.evolve(interleaved(replicas, power), quiet=True, attributes=True, fence=True), walks, seed)

    assert not result.violation, f"seed {seed}: {result}"


@pytest.mark.parametrize(
    "model",
    [
        nightly(CallModel(changes=2, other_holds=1), id="shared-hold"),
        pytest.param(CallModel(replicas=5), id="five-replicas"),
        soak(CallModel(other_holds=2), id="two-other-holds"),
        soak(CallModel(faults=2), id="two-faults"),
    ],
)
def test_calls_have_the_right_outcome_or_fail_in_a_listed_case(model):
    result = exhaust(model)

    assert not result.violation, str(result)
    assert result.states > 1000


@pytest.mark.parametrize(("replicas", "walks", "seed"), [(3, 300, 1), soak(3, 50_000, None), soak(5, 20_000, None)])
def test_calls_under_many_random_faults_have_no_violation(replicas, walks, seed):
    seed = seed or random.randrange(10**6)
    result = walk(CallModel(replicas, changes=2, faults=6, other_holds=3), walks, seed)

    assert not result.violation, f"seed {seed}: {result}"


def test_listed_case_does_not_excuse_a_failure_after_one_fault(monkeypatch):
    monkeypatch.setattr(rules, "preferred_sources", lambda copies: frozenset())
    monkeypatch.setattr(CallModel, "case_of_recovery", lambda self, state: OUTNUMBERED)

    assert exhaust(CallModel()).violation == SINGLE_FAULT_FAILURE


@pytest.mark.parametrize("name", CLAUSES)
def test_removing_a_clause_gives_a_counterexample(name):
    """After a change of the rules, run `python -m tests.support.models.strict_object_search --record`."""
    with without(name, CLAUSES[name].model) as model:
        result = replay(model, recorded_schedules()[name])
    print(result)

    assert result.violation
    assert (result.violation in (UNLISTED_FAILURE, SINGLE_FAULT_FAILURE)) == (name in PROGRESS_CLAUSES | LISTED_CASES)
    assert not replay(CLAUSES[name].model, result.schedule).violation


@pytest.mark.parametrize("replicas", [3, 5])
@pytest.mark.parametrize("name", READ_CLAUSES)
def test_removing_a_clause_of_the_reads_gives_a_wrong_result(name, replicas):
    result = counterexample(name, replicas)

    assert result.violation in (STALE_READ, REVOCABLE_READ)
    assert not replay(attrs.evolve(READ_CLAUSES[name].model, replicas=replicas), result.schedule).violation


@pytest.mark.parametrize("power", [False, True])
@pytest.mark.parametrize("replicas", [3, 5])
@pytest.mark.parametrize(("walks", "seed"), [nightly(8, 1), soak(500, None)])
def test_random_reads_in_one_round_trip_have_no_violation(walks, seed, replicas, power):
    seed = seed or random.randrange(10**6)
    model = ReadModel(replicas, writers=3, power=power, replace=True, interleave=True, quiet=True, fence=True)
    result = walk(model, walks, seed)

    assert not result.violation, f"seed {seed}: {result}"


@pytest.mark.nightly
def test_search_of_reads_fails_only_without_a_clause():
    result = exhaust(ReadModel(), two_terms)

    assert not result.violation, str(result)
    assert result.states > 10_000
    assert exhaust(ReadModel(without="state-with-data"), two_terms).violation


@pytest.mark.parametrize("name", ["pre-op", "receipt"])
def test_search_finds_a_counterexample_that_replays(name):
    schedule = counterexample(name).schedule

    with without(name, CLAUSES[name].model) as model:
        assert replay(model, schedule).violation


@pytest.mark.parametrize("name", [nightly("write-holders"), soak("read-clean"), soak("flag-partial")])
def test_random_walks_find_a_removed_clause(name):
    with without(name, interleaved(3, power=False)) as model:
        assert walk(model, 2000, seed=1).violation


def test_rules_that_refuse_a_majority_are_a_violation(monkeypatch):
    monkeypatch.setattr(rules, "has_quorum", lambda copies, quorum: len(copies) == quorum.children)

    assert exhaust(Model()).violation == UNAVAILABLE

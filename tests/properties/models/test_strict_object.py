"""The rules of `strict-writes` for one object are safe, and each of their clauses is needed."""

import random

import pytest

from tests.support.cases import soak
from tests.support.models.strict_object import UNAVAILABLE, Model
from tests.support.models.strict_object_search import CLAUSES, counterexample, exhaust, replay, walk, without
from volgraph.translators.cluster.afr.strict import rules


def interleaved(replicas, power):
    return Model(replicas, writers=3, reader=True, power=power, replace=True, interleave=True)


@pytest.mark.parametrize(
    "model",
    [
        pytest.param(Model(replace=True), id="replaced-disks"),
        soak(Model(writers=2), id="two-writers"),
        soak(Model(reader=True), id="concurrent-read"),
        soak(Model(power=True), id="power-loss"),
        soak(Model(replicas=4), id="four-replicas"),
    ],
)
def test_no_reachable_state_has_a_violation(model):
    result = exhaust(model)

    assert not result.violation, str(result)
    assert result.states > 10_000


@pytest.mark.parametrize("power", [False, True])
@pytest.mark.parametrize("replicas", [3, 5])
@pytest.mark.parametrize(("walks", "seed"), [(6, 1), soak(2000, None)])
def test_random_interleavings_have_no_violation(walks, seed, replicas, power):
    seed = seed or random.randrange(10**6)
    result = walk(interleaved(replicas, power), walks, seed)

    assert not result.violation, f"seed {seed}: {result}"


@pytest.mark.parametrize("name", CLAUSES)
def test_removing_a_clause_gives_a_counterexample(name):
    result = counterexample(name)
    print(result)

    assert result.violation
    with without(name, CLAUSES[name].model) as model:
        assert replay(model, result.schedule).violation
    assert not replay(CLAUSES[name].model, result.schedule).violation


@pytest.mark.parametrize("name", ["write-holders", soak("read-clean"), soak("flag-partial")])
def test_random_walks_find_a_removed_clause(name):
    with without(name, interleaved(3, power=False)) as model:
        assert walk(model, 2000, seed=1).violation


def test_rules_that_refuse_a_majority_are_a_violation(monkeypatch):
    monkeypatch.setattr(rules, "has_quorum", lambda copies, replicas: len(copies) == replicas)

    assert exhaust(Model()).violation == UNAVAILABLE

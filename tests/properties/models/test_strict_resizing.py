"""The strict protocol's rules for adding and removing replicas are safe, and their clauses are needed."""

import pytest

from tests.support.cases import nightly, nightly_except, soak_except
from tests.support.models.strict_object_search import exhaust, replay
from tests.support.models.strict_resizing import CLAUSES, SCENARIOS, counterexample, walk

SLOW = ("two-additions", "interrupted-removals", "receipts")


@pytest.mark.parametrize("name", soak_except(SCENARIOS, ci=["remove-two"], nightly=SCENARIOS.keys() - SLOW))
def test_no_reachable_state_has_a_violation(name):
    result = exhaust(SCENARIOS[name])

    assert not result.violation, str(result)
    assert result.states > 1000


@pytest.mark.parametrize("walks", [10, nightly(100)])
def test_random_changes_of_two_operators_have_no_violation(walks):
    result = walk(walks, seed=1)

    assert not result.violation, str(result)


@pytest.mark.parametrize("name", nightly_except(CLAUSES, ci=["spec-lists-members", "locks"]))
def test_removing_a_clause_gives_a_counterexample(name):
    result = counterexample(name)

    assert result.violation
    assert not replay(SCENARIOS[CLAUSES[name]], result.schedule).violation

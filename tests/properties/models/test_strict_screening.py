"""A scrub without a lock hides no damage, one client's heals take turns, and each clause of their rules is needed."""

import pytest

from tests.support.cases import nightly
from tests.support.models.strict_object_search import exhaust
from tests.support.models.strict_screening import CLAUSES, ScreeningModel, TurnModel


@pytest.mark.parametrize("model", [ScreeningModel(), ScreeningModel(2, 2), nightly(ScreeningModel(3, 2)), TurnModel()])
def test_no_reachable_state_has_a_violation(model):
    result = exhaust(model)

    assert not result.violation, str(result)


@pytest.mark.parametrize("name", CLAUSES)
def test_removing_a_clause_gives_a_counterexample(name):
    assert exhaust(CLAUSES[name](without=name)).violation

"""No series keeps a wanted hold for longer than a turn, and each clause of rule 73 is needed for that."""

import pytest

from tests.support.models.strict_object_search import exhaust
from tests.support.models.strict_turns import CLAUSES, TurnModel


@pytest.mark.parametrize("laggard_timeout", [0, 0.1])
def test_every_turn_ends_in_time(laggard_timeout):
    result = exhaust(TurnModel(laggard_timeout))

    assert not result.violation, str(result)
    assert result.states > 1000


@pytest.mark.parametrize("clause", CLAUSES)
def test_clause_has_a_counterexample(clause):
    assert exhaust(TurnModel(0.1 if clause == "turn-timeout" else 0, clause)).violation == CLAUSES[clause]

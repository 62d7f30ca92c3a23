"""The assertions of batches and marks catch a planted bug at the step that breaks the rule, before it has an effect."""

import pytest

from tests.proofs.mutants.batches import BATCHES
from tests.proofs.mutants.marks import MARKS

MUTANTS = {mutant.id: mutant for mutant in (*BATCHES, *MARKS)}


def run_with_assertions(name):
    with MUTANTS[name].plant():
        return MUTANTS[name].detect.__wrapped__()


@pytest.mark.parametrize(("name", "rule"), [("SB1", 5), ("SB2", 58), ("SB4", 57)])
def test_batch_that_breaks_a_rule_stops_and_loses_nothing(name, rule, internal_errors):
    assert run_with_assertions(name) == ""
    assert str(internal_errors[0].exc_info[1]).startswith(f"rule {rule}:")
    internal_errors.clear()


@pytest.mark.parametrize(("name", "rule"), [("M2", 53), ("M4", 54)])
def test_brick_that_lacks_a_mark_fails_an_assertion(name, rule):
    with pytest.RaisesGroup(pytest.RaisesExc(AssertionError, match=f"rule {rule}:"), allow_unwrapped=True):
        run_with_assertions(name)

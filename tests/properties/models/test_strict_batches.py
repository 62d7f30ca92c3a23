"""The rules for heals in batches are safe beside writers, readers and faults, and each of their clauses is needed."""

import pytest

from tests.support.cases import nightly, soak
from tests.support.models.strict_batches import CLAUSES, BatchModel, recorded_schedules, without
from tests.support.models.strict_object_search import exhaust, replay, two_terms, walk


@pytest.mark.parametrize(
    ("model", "allows"),
    [
        nightly(BatchModel(), None, id="lost-requests"),
        soak(BatchModel(replace=True), None, id="replaced-disks"),
        soak(BatchModel(reader=True), two_terms, id="concurrent-read"),
        soak(BatchModel(power=True), two_terms, id="power-loss"),
    ],
)
def test_no_reachable_state_has_a_violation(model, allows):
    result = exhaust(model, allows)

    assert not result.violation, str(result)
    assert result.states > 10_000


@pytest.mark.parametrize(("replicas", "walks"), [(3, 4), nightly(5, 6), soak(3, 2000), soak(5, 1000)])
def test_random_interleavings_have_no_violation(replicas, walks):
    model = BatchModel(replicas, writers=2, reader=True, power=True, replace=True, interleave=True, fence=True)
    result = walk(model, walks, seed=1)

    assert not result.violation, str(result)


@pytest.mark.parametrize("name", CLAUSES)
def test_removing_a_clause_gives_a_counterexample(name):
    """After a change of the rules, run `python -m tests.support.models.strict_batches --record`."""
    schedule = recorded_schedules()[name]
    with without(name, CLAUSES[name].model) as model:
        assert replay(model, schedule).violation
    assert not replay(CLAUSES[name].model, schedule).violation

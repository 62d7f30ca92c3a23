"""The basic replication proofs. `tests/properties` has the same searches with more changes, faults and stacks."""

import pytest

from tests.proofs.mutants.detectors import mirror
from tests.support.simulation.clusters import TREES, simulate_seed
from tests.support.simulation.sweeps import EACH_KIND, assert_no_violations, name_of
from volgraph.testing import check_faults
from volgraph.testing.simulation.history import failure_report
from volgraph.testing.sweeps.invariants import INVARIANTS


@pytest.mark.parametrize("operation", EACH_KIND, ids=name_of)
def test_two_replicas_tolerate_every_single_fault(operation):
    assert_no_violations(check_faults(mirror, operation, 2, faults_max=1, invariants=INVARIANTS))


def test_simulated_cluster_keeps_invariants_under_faults():
    history = simulate_seed(TREES["mirror of three"], seed=2)

    report = failure_report(history)
    assert not report, report
    assert history.happened
    assert any(event.acked for event in history.events)

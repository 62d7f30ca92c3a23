"""Two client hosts share a plain pair of real servers while processes die, freeze and lose their links."""

import random

import pytest

from tests.support.cases import nightly, soak
from tests.support.partitions.pair import FAULTS, run_pair

pytestmark = [pytest.mark.expires_leases, pytest.mark.linux]


@pytest.mark.parametrize("faults", [nightly(2 * len(FAULTS)), soak(200)])
def test_history_of_a_pair_has_no_anomaly(tmp_path, faults):
    summary = run_pair(tmp_path, faults, seed=1 if faults < 200 else random.randrange(10**6))

    assert not summary.anomalies
    assert summary.stalls.keys() == FAULTS.keys()
    assert summary.failures.total() < summary.calls / 2

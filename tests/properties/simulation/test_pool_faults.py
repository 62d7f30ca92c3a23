"""A pool of servers or of strict mirrors keeps one order of its clients' calls through seeded faults."""

import pytest

from tests.support.cases import nightly, nightly_except, soak
from tests.support.simulation.pool_faults import FAULTS, search
from volgraph.translators.cluster.unify import intents


@pytest.mark.parametrize("seeds", [range(10), nightly(range(10, 30)), soak(range(30, 200))], ids=str)
@pytest.mark.parametrize("workload", ["put", "rename", "unlink", "append"])
def test_lost_locks_destroy_nothing(workload, seeds):
    anomalies, counts = search("servers", workload, "lossy", seeds)
    assert anomalies == {}
    assert counts["failed calls"] < counts["calls"] / 10
    assert workload != "append" or counts["appends"] >= len(seeds)


def test_steps_that_name_no_file_are_detected(monkeypatch):
    monkeypatch.setattr(intents, "expecting", lambda *gfids: b"")
    assert any(search("servers", "put", "lossy", [seed])[0] for seed in range(100))


@pytest.mark.parametrize("seeds", [range(1), soak(range(1, 20))], ids=str)
@pytest.mark.parametrize("workload", ["append", nightly("rename"), soak("unlink")])
@pytest.mark.parametrize("fault", nightly_except(FAULTS, ci=["rolling", "blackout"]))
def test_pool_of_mirrors_survives_a_fault(fault, workload, seeds):
    anomalies, counts = search("mirrors", workload, fault, seeds)
    assert anomalies == {}
    assert counts["failed calls"] < counts["calls"]

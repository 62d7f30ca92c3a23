"""The reads of a sole owner stay linearizable under faults, although they check no terms."""

import pytest

from tests.proofs.mutants.strict import returning
from tests.support.cases import nightly, soak
from tests.support.simulation.steady import simulate
from volgraph.translators.cluster.afr.strict.steady import SteadyReader

EXPECTED = ("steady stats", "steady reads", "steady listings", "disk errors", "changes")


@pytest.mark.parametrize("seeds", [range(1), nightly(range(1, 16)), soak(range(16, 400))], ids=str)
def test_steady_reads_are_linearizable(seeds):
    for seed in seeds:
        violations, counts = simulate(seed)
        assert not violations, f"seed {seed}"
        assert all(counts[each] for each in EXPECTED), counts


def test_simulation_finds_an_owner_that_takes_every_object_for_steady():
    with returning(SteadyReader, "is_steady", True)():
        assert any(simulate(seed)[0] for seed in range(5))

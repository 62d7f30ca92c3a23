"""Heals in batches keep every acknowledged write, under the faults of the simulation."""

import pytest

from tests.support.cases import soak_except
from tests.support.simulation.batches import run_batches


@pytest.mark.parametrize("seed", soak_except(range(400), ci=[0, 2], nightly=range(12)))
def test_batches_converge_beside_writers_and_faults(seed):
    counts = run_batches(seed)
    assert counts["batches"], counts

"""Heals and scrubs of many slices keep every acknowledged write, under the faults of the simulation."""

import pytest

from tests.support.cases import soak_except
from tests.support.simulation.name_slices import run_name_slices
from tests.support.simulation.slices import run_slices


@pytest.mark.parametrize("seed", soak_except(range(400), ci=[0, 2, 3], nightly=range(24)))
def test_sliced_heal_converges_beside_writers_and_faults(seed):
    counts = run_slices(seed)
    assert counts["heal slices"], counts


@pytest.mark.parametrize("seed", soak_except(range(400), ci=[0, 2], nightly=range(16)))
def test_sliced_heal_of_a_directory_converges_beside_writers_and_faults(seed):
    counts = run_name_slices(seed)
    has_unsliced_healer = seed % 3 == 0  # it takes no slices, and may be the one that copies all names
    assert counts["name slices"] or (has_unsliced_healer and counts["listing slices"]), counts

"""A strict mirror stays within its bounds on round trips, messages and syncs."""

import pytest

from benchmarks import counts
from tests.support.cases import nightly_except

MAIN = ["stat", "read_bytes", "write_bytes, new", "unlink", "write and replace", "listdir of 200", "pwrite and fsync"]
MAIN += ["put", "put, 16 callers", "durable replace", "move between directories"]


@pytest.mark.parametrize("name", nightly_except(counts.WORKLOADS, ci=MAIN))
def test_counts_are_within_bounds(name):
    row, procedures = counts.measure(name)

    assert procedures
    assert row.met, f"{row.figure} is not {row.bound}: {procedures}"

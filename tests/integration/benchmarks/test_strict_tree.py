"""The published figures of the strict tree are those that the benchmark measures."""

import pytest

from benchmarks import tiers
from tests.support.cases import nightly, soak
from tests.support.paths import ROOT

COPIES_MAX = {"strict tree, 9": 3.3, "strict tree, 16": 2.2}


@pytest.mark.parametrize("column", [*map(nightly, COPIES_MAX), soak("flat strict, 9"), soak("tree, 9")])
def test_documented_figures_of_sites_match_the_benchmark(column):
    tables = (ROOT / "benchmarks/README.md").read_text().split("\n\n")
    (table,) = (each for each in tables if each.startswith("|") and f"| {column} |" in each)
    header, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
    printed = {row[0]: float(row[header.index(column)]) for row in rows}
    shape, replicas = column.split(", ")

    measured = tiers.measure_sites(shape, int(replicas))

    assert printed == pytest.approx({name: measured[name] for name in printed}, rel=0.05, abs=0.05)
    if column in COPIES_MAX:
        assert measured["MiB sent by the client for 1 MiB"] <= COPIES_MAX[column]

"""A strict mirror stays linearizable and available as a tree of sites, and while it is resized.

For more seeds: `python -m tests.proofs.strict_clusters 0 100`.
"""

import pytest

from tests.support.cases import nightly, soak
from tests.support.simulation import resizing, strict_trees
from volgraph.translators.protocol import payloads


def seeds(in_nightly):
    return [*map(nightly, range(in_nightly)), *map(soak, range(in_nightly, 50))]


@pytest.mark.parametrize(("shape", "plan", "seed"), [("3x3", "turns", 1), ("nested", "failovers", 2)])
def test_tree_serves_all_calls_through_three_outages_without_heals(shape, plan, seed):
    history, violations, _ = strict_trees.run_tree(shape, plan, seed, periods=3)

    assert not violations
    assert all(fop.is_definite for fop in history.fops)
    assert {history.tree.servers()[fault.brick].served for fault in history.injected} == {True, False}


@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.parametrize("plan", strict_trees.PLANS)
@pytest.mark.parametrize("shape", strict_trees.SHAPES)
def test_tree_is_linearizable_and_makes_progress(shape, plan, seed):
    assert not strict_trees.run_tree(shape, plan, seed).violations


@pytest.mark.nightly
def test_simulation_detects_data_that_is_not_relayed(monkeypatch):
    monkeypatch.setattr(payloads, "BYTES_MIN", 1 << 20)

    (violation,) = strict_trees.run_tree("3x3", "turns", 1, periods=1).violations

    assert violation.startswith("relayed:")


def test_mirror_is_resized_by_interrupted_operators_beside_a_sleeping_client():
    _, violations, counts = resizing.run_resize("flat", 1, periods=2)

    assert not violations
    assert counts["changes"] == 4
    for event in "commands interrupted by a kill", "changes with two operators", "changes that a client slept through":
        assert counts[event], counts


@pytest.mark.parametrize("seed", seeds(6))
@pytest.mark.parametrize("shape", resizing.SHAPES)
def test_resized_mirror_is_linearizable_and_makes_progress(shape, seed):
    assert not resizing.run_resize(shape, seed).violations

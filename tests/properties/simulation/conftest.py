"""Fixtures for the simulations."""

from collections.abc import Callable

import pytest

from tests.support.simulation.sweeps import Verify, assert_no_violations
from volgraph.testing.sweeps.sweep import SweepReport
from volgraph.translators.cluster.afr.mirror.membership.generations import Generations


@pytest.fixture
def no_generation_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable generation number updates. They sync the root, and would save entries that a power loss should drop."""
    monkeypatch.setattr(Generations, "changed", lambda self: None)


@pytest.fixture
def verify(request: pytest.FixtureRequest, record_property: Callable[[str, object], None]) -> Verify:
    """Return a function that asserts that a sweep found nothing. A soak case also reports its counts."""

    def verify(report: SweepReport) -> None:
        assert_no_violations(report)
        if request.node.get_closest_marker("soak"):
            record_property(request.node.originalname, report.counts)

    return verify

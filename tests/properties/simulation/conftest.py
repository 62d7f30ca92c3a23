"""What several simulations need."""

from collections.abc import Callable

import pytest

from tests.support.simulation.sweeps import Verify, nothing_broken
from volgraph.testing.sweeps.sweep import SweepReport
from volgraph.translators.cluster.afr.membership.generations import Generations


@pytest.fixture
def no_milestones(monkeypatch: pytest.MonkeyPatch) -> None:
    """For a history in which a loss of power takes names: a milestone syncs the root, and would save them."""
    monkeypatch.setattr(Generations, "changed", lambda self: None)


@pytest.fixture
def verify(request: pytest.FixtureRequest, record_property: Callable[[str, object], None]) -> Verify:
    """Return a function that asserts that a sweep found nothing. A soak case also reports its counts."""

    def verify(report: SweepReport) -> None:
        nothing_broken(report)
        if request.node.get_closest_marker("soak"):
            record_property(request.node.originalname, report.counts)

    return verify

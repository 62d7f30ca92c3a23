"""What several simulations need."""

import pytest

from volgraph.translators.cluster.afr.children.milestones import Milestones


@pytest.fixture
def no_milestones(monkeypatch: pytest.MonkeyPatch) -> None:
    """For a history in which a loss of power takes names: a milestone syncs the root, and would save them."""
    monkeypatch.setattr(Milestones, "changed", lambda self: None)

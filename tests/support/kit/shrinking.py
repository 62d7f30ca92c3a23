"""A fixture for tests that need a check's verdict, but not its shortest failing case."""

import pytest


@pytest.fixture
def no_shrinking(monkeypatch):
    monkeypatch.setattr("volgraph.testing.in_mirror.shrink", lambda pieces, still_fails: None)
    monkeypatch.setattr("volgraph.testing.simulation.consistency.PLAYS_MAX", 0)
    monkeypatch.setattr("volgraph.testing.simulation.simulate.shrink", lambda history: history)

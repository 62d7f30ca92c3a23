"""Brick directories for the replicas of a mirror, and a shorter wait for their files."""

from pathlib import Path

import pytest

from tests.support.scenarios.file_clock import SHORT_QUIESCENT_NS
from volgraph.translators.cluster.afr.blame.heal import sources
from volgraph.translators.storage import changelog


def disk(name: str, tmp_path: Path) -> Path:
    directory = tmp_path / name
    directory.mkdir()
    return directory


@pytest.fixture
def a(tmp_path: Path) -> Path:
    return disk("a", tmp_path)


@pytest.fixture
def b(tmp_path: Path) -> Path:
    return disk("b", tmp_path)


@pytest.fixture
def c(tmp_path: Path) -> Path:
    return disk("c", tmp_path)


@pytest.fixture
def short_quiescence(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the two seconds for which a file must be unmodified."""
    for module in (sources, changelog):
        monkeypatch.setattr(module, "QUIESCENT_NS", SHORT_QUIESCENT_NS)

"""Brick directories for the replicas of a mirror."""

from pathlib import Path

import pytest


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

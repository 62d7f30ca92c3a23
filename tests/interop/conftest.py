"""Fixtures that start real servers, and a summary of the tests that could not run."""

import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.gluster.glusterd import Cluster, running_cluster
from tests.support.gluster.real_gluster import Gluster


@pytest.fixture(scope="session", autouse=True)
def _tear_down_on_sigterm() -> Iterator[None]:
    """On SIGTERM, run the teardowns, so that the processes started by tests are stopped."""
    before = signal.signal(signal.SIGTERM, lambda *_: pytest.exit("received SIGTERM", 128 + signal.SIGTERM))
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.fixture
def gluster(tmp_path: Path) -> Iterator[Gluster]:
    with Gluster(tmp_path) as running:
        yield running


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_cluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Print one line for each missing prerequisite."""
    skipped = terminalreporter.stats.get("skipped", [])
    reasons = {report.longrepr[2].removeprefix("Skipped: ") for report in skipped}
    for reason in sorted(reasons):
        if reason.startswith("NOT RUN: "):
            terminalreporter.write_line(reason)

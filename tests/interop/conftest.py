"""Fixtures that start real servers, and a summary of the tests that could not run."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support.gluster.glusterd import Cluster, running_cluster
from tests.support.gluster.real_gluster import Gluster
from tests.support.releases.checkouts import releases  # noqa: F401


@pytest.fixture(scope="session", autouse=True)
def _tear_down_on_sigterm() -> Iterator[None]:
    """On SIGTERM, run the teardowns, so that the processes started by tests are stopped."""
    before = signal.signal(signal.SIGTERM, lambda *_: pytest.exit("received SIGTERM", 128 + signal.SIGTERM))
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.fixture(scope="module")
def on_tmpfs(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep the module's temporary directories in memory if possible, which saves the syncs of its server processes.

    After a failure they are copied to the disk, at the same paths.
    """
    base, failed_before = tmp_path_factory.getbasetemp(), request.session.testsfailed
    with ExitStack() as stack:
        disk = os.open(base, os.O_PATH)
        stack.callback(os.close, disk)
        is_mounted = _mount_tmpfs(base)
        yield
        if is_mounted:
            if request.session.testsfailed > failed_before:
                subprocess.run(["cp", "-ax", f"{base}/.", f"/proc/self/fd/{disk}/"], pass_fds=[disk])
            subprocess.run(["umount", "--lazy", base], check=True)


def _mount_tmpfs(directory: Path) -> bool:
    """Mount a tmpfs that supports `user.` xattrs, which needs root and Linux 6.6. Return whether that succeeded."""
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=700", "tmpfs", directory], capture_output=True).returncode:
        return False
    try:
        os.setxattr(directory, "user.probe", b"")
    except OSError:
        subprocess.run(["umount", directory], check=True)
        return False
    return True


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

"""The marker files through which a client warns other local clients of a stale replica."""

import fcntl
import os
import signal
import subprocess
from pathlib import Path

import pytest

from volgraph.graph.runtime import local_files
from volgraph.graph.runtime.markers import MarkerFiles
from volgraph.translators.cluster.afr.mirror.membership import clients

DISK = bytes(range(16))


def test_stale_marker_is_visible_only_once_written_and_locked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_files, "runtime_path", lambda: str(tmp_path))
    seen: list[list[list[str]]] = []
    real = fcntl.flock

    def flock(file: int, how: int) -> None:
        if how == fcntl.LOCK_EX:  # another client reads just before the lock is taken
            seen.append(list(clients._read_markers(MarkerFiles(), DISK)))
        real(file, how)

    monkeypatch.setattr(fcntl, "flock", flock)
    MarkerFiles().hold(DISK.hex(), clients.ENDING, b"trusted.afr.a")

    assert seen == [[]]
    assert list(clients._read_markers(MarkerFiles(), DISK)) == [["trusted.afr.a"]]


@pytest.mark.parametrize(("ending", "counts"), [(clients.ENDING, True), (clients.EARLY_ENDING, False)])
def test_early_marker_of_stopped_process_is_ignored(tmp_path, monkeypatch, ending, counts):
    monkeypatch.setattr(local_files, "runtime_path", lambda: str(tmp_path))
    release = MarkerFiles().hold(DISK.hex(), ending, b"trusted.afr.a")
    (marker,) = tmp_path.iterdir()
    with subprocess.Popen(["sleep", "60"]) as writer:
        try:
            marker.rename(marker.with_name(marker.name.replace(f".{os.getpid()}-", f".{writer.pid}-")))
            assert any(clients._read_markers(MarkerFiles(), DISK))
            writer.send_signal(signal.SIGSTOP)
            os.waitpid(writer.pid, os.WUNTRACED)
            assert any(clients._read_markers(MarkerFiles(), DISK)) == counts
        finally:
            writer.kill()
            release()

"""The note by which one program tells others of a copy that is behind."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from volgraph.translators.cluster.afr.membership import clients

DISK = bytes(range(16))


def test_others_see_a_note_only_when_it_is_written_and_locked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clients, "runtime_dir", lambda: str(tmp_path))
    monkeypatch.setattr(clients, "runtime_dir_of", lambda uid: str(tmp_path))
    seen: list[list[list[str]]] = []
    real = clients.fcntl.flock

    def flock(file: int, how: int) -> None:
        if how == clients.fcntl.LOCK_EX:  # another program looks just before the lock is taken
            seen.append(list(clients._read_markers(DISK)))
        real(file, how)

    monkeypatch.setattr(clients.fcntl, "flock", flock)
    note, _ = clients._create_marker(DISK, ["trusted.afr.a"])

    assert (seen, note.exists()) == ([[]], True)
    assert list(clients._read_markers(DISK)) == [["trusted.afr.a"]]


@pytest.mark.parametrize(("ending", "counts"), [(clients.ENDING, True), (clients.EARLY_ENDING, False)])
def test_a_stopped_program_keeps_out_only_a_copy_that_it_has_refused(tmp_path, monkeypatch, ending, counts):
    monkeypatch.setattr(clients, "runtime_dir", lambda: str(tmp_path))
    monkeypatch.setattr(clients, "runtime_dir_of", lambda uid: str(tmp_path))
    note, lock = clients._create_marker(DISK, ["trusted.afr.a"], ending)
    with subprocess.Popen(["sleep", "60"]) as writer:
        try:
            note.rename(note.with_name(note.name.replace(f".{os.getpid()}-", f".{writer.pid}-")))
            assert any(clients._read_markers(DISK))
            writer.send_signal(signal.SIGSTOP)
            os.waitpid(writer.pid, os.WUNTRACED)
            assert any(clients._read_markers(DISK)) == counts
        finally:
            writer.kill()
            os.close(lock)

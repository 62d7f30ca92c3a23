"""Long commands show progress and stop at Ctrl-C, also if the owner of the bricks does the work."""

import signal
import subprocess
import sys
from contextlib import nullcontext
from itertools import tee
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import command
from tests.support.status import findings, status
from tests.support.waiting import wait_until
from volgraph.cli import common

UNPACED = "import volgraph.cli.common as o, volgraph.cli.main as c; o.LINE_SECONDS = o.POLL_SECONDS = 0; c.main()"
SLOW_POOL = """
volume disk
  type storage/posix
  option directory a
end-volume
volume names
  type storage/posix
  option directory n
end-volume
volume slow
  type debug/delay-gen
  option delay-percentage 100
  option delay-duration 500000
  option enable mknod
  subvolumes names
end-volume
volume pool
  type cluster/unify
  option namespace slow
  subvolumes disk
end-volume
"""
FILES = 150


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a/d").mkdir(parents=True)
    for number in range(FILES):
        Path(f"a/d/{number}").write_text("x")


@pytest.mark.parametrize("has_owner", [False, True])
def test_adopt_shows_progress_and_stops_at_sigint(has_owner):
    Path("n").mkdir()
    Path("p.vol").write_text(SLOW_POOL)
    with volgraph.open_sync("p.vol") if has_owner else nullcontext() as owner:
        with subprocess.Popen(
            [sys.executable, "-c", UNPACED, "adopt", "p.vol"], stderr=subprocess.PIPE, text=True
        ) as job:
            try:
                lines, printed = tee(job.stderr)
                assert any("adopting: " in line and any(Path("n").glob("d/*")) for line in lines), list(printed)[-9:]
            finally:
                job.send_signal(signal.SIGINT)
            assert "volgraph adopt p.vol" in job.stderr.read()
        wait_until(lambda: not has_owner or not owner.status().scanned)
    assert len(list(Path("n/d").iterdir())) < FILES / 3  # closing would wait for an adoption that continued
    assert findings(status("p.vol")) == [("adoption-unfinished", "pool")]


@pytest.mark.nightly
def test_each_long_command_prints_progress(monkeypatch):
    monkeypatch.setattr(common, "LINE_SECONDS", 0)
    monkeypatch.setattr(common, "POLL_SECONDS", 0)
    for line, unit in [
        ("init --pool --trash p.vol a b", "scanned"),
        ("heal --info p.vol", "scanned"),
        ("lost p.vol", "scanned"),
        ("balance p.vol", "scanned"),
        ("rm -r p.vol:/d", "operations"),
        ("trash restore p.vol /d", "operations"),
        ("drain p.vol a", "files"),
        ("rm -r p.vol:/d", "operations"),
        ("trash empty p.vol", "operations"),
    ]:
        done = command(*line.split())
        assert (done.returncode, unit in done.stderr) == (0, True), (line, done.stderr)

"""Released versions of volgraph, extracted from git and run in processes of their own."""

import fcntl
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import tomllib
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import pytest

from tests.support.gluster.volfiles import volume
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

COMMITS = {
    "0.1.0": "c4fd224",
    "0.2.0": "53cf0147",
    "0.2.0+1f7b6c73": "1f7b6c73",
    "0.3.0": "25981a08",
    "0.4.0": "4c2e91d4",
    "0.5.0": "5f782972",
    "0.6.0": "154da2b3",
}
"""By version. The third release also reports 0.2.0, so a local version label distinguishes it here."""
FIRST, THIRD, LAST = (list(COMMITS)[index] for index in (0, 2, -1))
SCRIPTS = Path(__file__).parent
COMMAND = "import runpy; runpy.run_module('volgraph', run_name='__main__', alter_sys=True)"
EXIT_SECONDS = 120


def since(version):
    """Return that version and all later ones."""
    versions = tuple(COMMITS)
    return versions[versions.index(version) :]


class ForkServer:
    """The client of `fork_server.py`, which it starts on first use."""

    def __init__(self, directory):
        self._directory, self._process, self._lock = directory, None, threading.Lock()

    def request(self, *fields):
        with self._lock:
            if self._process is None:
                command, pipe = [sys.executable, "-c", (SCRIPTS / "fork_server.py").read_text()], subprocess.PIPE
                self._process = subprocess.Popen(command, cwd=self._directory, stdin=pipe, stdout=pipe, text=True)
            print(json.dumps(fields, default=str), file=self._process.stdin, flush=True)
            return json.loads(self._process.stdout.readline())

    def close(self):
        if self._process is not None:
            self._process.communicate()
            self._process = None


class Process:
    """A child of a fork server. `stdout` and `stderr` are the paths of its output."""

    def __init__(self, parent, code, arguments, directory):
        self._parent, self._status = parent, None
        self.stdout, self.stderr = directory / "stdout", directory / "stderr"
        self.stdout.touch()
        self.stderr.touch()
        self._pid = parent.request("start", code, [*map(str, arguments)], self.stdout, self.stderr)

    def has_exited(self):
        if self._status is None:
            self._status = self._parent.request("poll", self._pid)
        return self._status is not None

    def first_line(self):
        """Wait for a line on stdout. Raise RuntimeError with stderr if the process exits without one."""
        wait_until(lambda: "\n" in self.stdout.read_text() or self.has_exited(), "a line of output")
        if lines := self.stdout.read_text().splitlines():
            return lines[0]
        raise RuntimeError(self.stderr.read_text())

    def result(self, status=0):
        """Wait until the process exits, check its status, and return its stdout."""
        wait_until(self.has_exited, "the process to exit", EXIT_SECONDS)
        assert self._status == status, self.stdout.read_text() + self.stderr.read_text()
        return self.stdout.read_text()

    def stop(self, signal_number=signal.SIGTERM):
        if not self.has_exited():
            os.kill(self._pid, signal_number)
            wait_until(self.has_exited, "the process to stop")


@dataclass(frozen=True)
class Server:
    process: Process
    port: int


class Checkout:
    """A source tree. A Python process that starts in `directory` imports its volgraph."""

    def __init__(self, version, directory):
        self.version, self.directory = version, directory
        self._fork_server = ForkServer(directory)

    def close(self):
        self._fork_server.close()

    @contextmanager
    def running(self, code, *arguments):
        """Start the equivalent of `python -c CODE ARGUMENTS`, and stop it after the block."""
        with tempfile.TemporaryDirectory() as directory:
            process = Process(self._fork_server, code, arguments, Path(directory))
            try:
                yield process
                process.stop()
            finally:
                process.stop(signal.SIGKILL)

    def python(self, code, *arguments, status=0):
        with self.running(code, *arguments) as process:
            return process.result(status)

    def command(self, *arguments, status=0):
        return self.python(COMMAND, *arguments, status=status)

    def play(self, *sessions, status=0):
        """Run sessions in one client process. `client.py` describes their format."""
        self.python((SCRIPTS / "client.py").read_text(), repr(sessions), status=status)

    @contextmanager
    def serve(self, spec):
        with self.running(COMMAND, "serve", spec) as process:
            yield Server(process, int(process.first_line().rpartition(":")[2]))

    def serve_volume(self, spec, volumes, top, port=0):
        """Write a spec that exports `top`, which the text `volumes` defines, and serve it."""
        options = {"bind-address": "127.0.0.1", "listen-port": port, f"auth.addr.{top}.allow": "127.0.0.1"}
        spec.write_text(volumes + volume("server", "protocol/server", options, top))
        return self.serve(spec)

    def serve_brick(self, directory, port=0, name="brick"):
        directory.mkdir(exist_ok=True)
        brick = volume(name, "storage/posix", {"directory": directory})
        return self.serve_volume(directory.with_suffix(".vol"), brick, name, port)

    @property
    def entry_points(self):
        """The entry points that `pyproject.toml` declares, by group."""
        project = tomllib.loads((self.directory / "pyproject.toml").read_text())["project"]
        return {"console_scripts": project["scripts"], **project["entry-points"]}


CURRENT = Checkout("current", ROOT)


@pytest.fixture(scope="module")
def releases(tmp_path_factory):
    """A function that returns the checkout of a version. All modules and workers share its files and bytecode."""
    shared = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        shared = shared.parent

    @cache
    def checkout(version):
        release = stack.enter_context(closing(Checkout(version, shared / f"release-{version}")))
        with (shared / f"release-{version}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not release.directory.exists():
                extract(release)
        location, reported = release.python("import volgraph as v; print(v.__file__, v.__version__)").rsplit(None, 1)
        assert Path(location).is_relative_to(release.directory)
        assert reported == version
        return release

    with closing(CURRENT), ExitStack() as stack:
        yield checkout


def extract(release):
    """Create the directory of a release. Skip the test if the git history lacks it."""
    version = release.version
    paths = ["pyproject.toml", "volgraph", "graph", "translators", "volspec", "examples"]
    archive = ["git", "archive", COMMITS[version], *paths]
    try:
        packed = subprocess.run(archive, cwd=ROOT, capture_output=True, check=True).stdout
    except OSError, subprocess.CalledProcessError:
        pytest.skip(f"NOT RUN: release {version}, because this checkout lacks commit {COMMITS[version]}")
    release.directory.mkdir()
    subprocess.run(["tar", "-x"], input=packed, cwd=release.directory, check=True)
    _write_metadata(release)


def _write_metadata(release):
    """Shadow the installed distribution, whose entry points name modules that the release may not have."""
    info = release.directory / f"volgraph-{release.version}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: volgraph\nVersion: {release.version}\n")
    lines = []
    for group, entries in release.entry_points.items():
        lines += [f"[{group}]", *(f"{name} = {target}" for name, target in entries.items())]
    (info / "entry_points.txt").write_text("\n".join(lines))

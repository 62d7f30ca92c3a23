"""Interpreters of other systems. `make portable` installs them in the directory `$VOLGRAPH_INTERPRETERS`."""

import os
import subprocess
import sys
from pathlib import Path

import attrs
import pytest

from tests.support.paths import ROOT
from volgraph.graph import host


@attrs.frozen
class Interpreter:
    """A Python that has volgraph, and runs in `directory`. It has its own `checkout`."""

    program: Path
    directory: Path
    checkout: Path
    drive: str = ""

    def path(self, path):
        """Return an absolute path as this interpreter spells it. One in the checkout leads to its own."""
        if Path(path).is_relative_to(ROOT):
            path = self.checkout / Path(path).relative_to(ROOT)
        return self.drive + str(path).replace("/", "\\") if self.drive else str(path)

    def start(self, *args, **environment):
        """Start a process with pipes for its three streams, in UTF-8."""
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        env = {**os.environ, "PYTHONPATH": self.path(ROOT), "PYTHONIOENCODING": "utf-8", **environment}
        return subprocess.Popen([self.program, *args], cwd=self.directory, env=env, encoding="utf-8", **pipes)

    def run(self, *args, timeout=600, **environment):
        with self.start(*args, **environment) as process:
            try:
                stdout, stderr = process.communicate(timeout=timeout)
            finally:
                process.kill()
        return subprocess.CompletedProcess(args, process.returncode, stdout, stderr)


def _installed(name, working_directory, drive=""):
    directory = os.environ.get("VOLGRAPH_INTERPRETERS")
    if not directory or not Path(directory, name, "python").exists():
        pytest.skip(f"NOT RUN: {name} is not set up (see make portable)")
    home = Path(directory).absolute()
    return Interpreter(home / name / "python", working_directory, home / "checkout", drive)


@pytest.fixture
def other_python(tmp_path):
    """On Linux, the Python of Windows under Wine. On another system, its own Python."""
    if host.IS_LINUX:
        return _installed("wine", tmp_path, "Z:")
    return Interpreter(Path(sys.executable), tmp_path, ROOT)


@pytest.fixture
def pyodide(tmp_path):
    """Pyodide under node. It takes a script and its arguments, or `-c CODE`."""
    return _installed("pyodide", tmp_path)

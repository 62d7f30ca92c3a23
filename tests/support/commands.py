"""Run `volgraph` commands.

Prefer the test's own process unless the process is the subject, because starting one costs more than most commands.
"""

import io
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import chdir, redirect_stderr, redirect_stdout
from pathlib import Path
from unittest import mock

import pytest

from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS
from volgraph.cli.main import main

type Run = Callable[..., tuple[int, str]]
type Runner = Callable[..., tuple[int, str, str]]

VOLGRAPH = [sys.executable, "-m", "volgraph"]


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Run:
    """A function that runs a command, and returns its exit status and its stdout followed by its stderr."""

    def status_and_output(*argv: str) -> tuple[int, str]:
        capsys.readouterr()
        status = main(list(argv))
        return status, "".join(capsys.readouterr())

    return status_and_output


def runner(capture: pytest.CaptureFixture[str], *options: str) -> Runner:
    """Return a function that runs a command with `options`, and returns its exit status, stdout and stderr."""

    def call(*argv: str) -> tuple[int, str, str]:
        return main([*argv[:1], *options, *argv[1:]]), *capture.readouterr()

    return call


def command(*argv: str, cwd: Path | str = ".") -> subprocess.CompletedProcess[str]:
    """Like `command_process`, but in this process."""
    streams = [io.TextIOWrapper(io.BytesIO(), "utf-8") for _ in range(2)]
    with chdir(cwd), redirect_stdout(streams[0]), redirect_stderr(streams[1]):  # noqa: SIM117
        with mock.patch.dict(os.environ, COLUMNS="200"):
            status = main(argv)
    for stream in streams:
        stream.seek(0)
    return subprocess.CompletedProcess(argv, status, *(stream.read() for stream in streams))


def command_process(*argv: str, cwd: Path | str = ".", **environment: str) -> subprocess.CompletedProcess[str]:
    """Run a command in a new process."""
    environment = {**os.environ, "COLUMNS": "200", **environment}
    line = [*VOLGRAPH, *argv]
    return subprocess.run(line, cwd=cwd, env=environment, capture_output=True, text=True, timeout=HANG_SECONDS)


_INTERRUPTED = """
import os, pathlib, signal, sys
from volgraph.cli.main import main
from volgraph.translators import DelayGen

delay = DelayGen._late

def interrupt_once(*args, **kwargs):
    if {condition}:
        DelayGen._late = delay
        os.kill(os.getpid(), signal.SIGINT)
    return delay(*args, **kwargs)

DelayGen._late = interrupt_once
sys.exit(main())
"""


def interrupted_command(*argv: str, when: str, cwd: Path) -> subprocess.CompletedProcess[str]:
    """Run a command in a new process, and send it SIGINT at a fop that a `debug/delay-gen` delays.

    It is the first fop at which the Python expression `when` is true.
    """
    line = [sys.executable, "-c", _INTERRUPTED.format(condition=when), *argv]
    return subprocess.run(line, cwd=cwd, capture_output=True, text=True, timeout=HANG_SECONDS)


def shell_environment() -> dict[str, str]:
    """Return an environment in which `python`, `pytest` and `volgraph` are those of this test run."""
    return {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}


def shell(script: str, directory: Path) -> str:
    """Run a shell script that must succeed, and return its stdout."""
    done = subprocess.run(
        ["bash", "-ec", script], cwd=directory, env=shell_environment(), capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def shell_words(line: str) -> list[str]:
    """Split a command line as bash does."""
    output = subprocess.check_output(["bash", "-c", f"printf '%s\\0' {line}"], timeout=HANG_SECONDS)
    return os.fsdecode(output).split("\0")[:-1]


def run_printed(line: str) -> str:
    """Like `shell`, for one `volgraph` command. Bash parses it, and this process runs it."""
    program, *argv = shell_words(line)
    assert program == "volgraph", line
    done = command(*argv)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout

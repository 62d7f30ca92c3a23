"""docs/trees.md: its commands run as printed on a copy of examples/tree, and its figures are the benchmark's."""

import os
import random
import re
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import pytest

from benchmarks import tiers
from tests.support.cases import soak
from tests.support.commands import shell_environment
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

PAGE = (ROOT / "docs/trees.md").read_text()
COMMANDS = "".join(re.findall(r"^```sh\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)).replace("\\\n", "").splitlines()
SITES = ("east", "north", "west")
LEAVES = [f"{site}{number}" for site in SITES for number in (1, 2)]


def free_port_prefix() -> str:
    """Three digits to use instead of the example's 241, below the range of ephemeral ports."""
    for prefix in random.sample(range(200, 250), 50):
        with suppress(OSError), ExitStack() as sockets:
            for port in range(prefix * 100 + 10, prefix * 100 + 33):
                sockets.enter_context(socket.create_server(("127.0.0.1", port)))
            return str(prefix)
    raise AssertionError("no free ports")


class Shell:
    """Runs commands in a copy of the example, on free ports."""

    def __init__(self, directory: Path) -> None:
        self.directory = shutil.copytree(ROOT / "examples/tree", directory / "tree")
        self.jobs: list[subprocess.Popen[str]] = []
        self._prefix = free_port_prefix()
        self._environment = shell_environment()
        for path in self.directory.iterdir():
            path.write_text(path.read_text().replace("241", self._prefix))

    def run(self, command: str) -> str:
        """Return the output of a command. For `start.sh &`, wait until its servers are ready instead."""
        job = subprocess.Popen(
            command.replace("241", self._prefix).removesuffix("&"),
            shell=True,
            cwd=self.directory,
            env=self._environment,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.jobs.append(job)
        assert job.stdout is not None
        if command.endswith("&"):
            for _ in command.split()[1:-1] or [*SITES, *LEAVES]:
                assert job.stdout.readline().startswith("serving ")
            return ""
        output = job.stdout.read()
        assert job.wait() == 0, f"{command}\n{output}"
        return output


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    shell = Shell(tmp_path)
    yield shell
    for job in shell.jobs:
        with job:
            if job.poll() is None:
                os.killpg(job.pid, signal.SIGKILL)


def shows(output: str, comment: str) -> bool:
    return " ".join(comment.partition(";")[0].split()) in " ".join(output.split())


def prints(shell: Shell, command: str, comment: str) -> bool:
    return shows(shell.run(command), comment)


def test_the_commands_do_what_their_comments_say(shell: Shell) -> None:
    checked = 0
    for command in COMMANDS:
        output, comment = shell.run(command), command.partition("  # ")[2]
        if comment == "on all six bricks":
            assert [Path(line).parent.name for line in output.split()] == LEAVES
        elif comment.startswith("hello, "):
            assert output.split() == comment.split(", ")
        elif comment.startswith(("healthy", "degraded")):
            # The servers may still be healing in the background, and `status` reports that first.
            if not shows(output, comment):
                wait_until(partial(prints, shell, command, comment), f"the output of {command}")
        elif comment.startswith("healed"):
            assert shows(output, comment)
        else:
            continue
        checked += 1

    assert checked
    for leaf in LEAVES:
        assert [(shell.directory / leaf / name).read_text() for name in ("hello", "second", "third")] == ["hello\n"] * 3


@pytest.mark.parametrize("replicas", [2, 4, soak(8), soak(16)])
@pytest.mark.parametrize("shape", tiers.SHAPES)
def test_the_figures_are_those_of_the_benchmark(shape: str, replicas: int) -> None:
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in PAGE.splitlines() if " / " in line]
    header, *rows = [row for row in rows if len(row) == 3]
    column, index = 1 + tiers.SHAPES.index(shape), re.findall(r"\d+", header[1]).index(str(replicas))
    printed = {row[0]: float(row[column].split(" / ")[index]) for row in rows}

    assert printed == pytest.approx(tiers.measure(shape, replicas), rel=0.15)  # task order moves the creates by a tenth

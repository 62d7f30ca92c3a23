"""Follow a page of the manual: save its files, run its commands, and compare their output."""

import os
import random
import re
import signal
import socket
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.support.commands import shell_environment
from tests.support.docs import FENCE, contains_excerpt
from tests.support.gluster.real_gluster import WORKER, WORKERS
from tests.support.reloading import apply_diff
from tests.support.waiting import HANG_SECONDS

PORT_PREFIX = re.compile(r"\b241(?=[1-3]\d?\b)")
"""The start of an example's port. A spec may append the last digit itself."""


def free_port_prefix() -> str:
    """Return three digits to use instead of the examples' 241.

    A page binds its ports long after this probe, so they overlap neither another worker's nor those of `free_port`.
    """
    prefixes = range(150 + WORKER % 50, 200, WORKERS)
    for prefix in random.sample(prefixes, len(prefixes)):
        with suppress(OSError), ExitStack() as sockets:
            for port in range(prefix * 100 + 10, prefix * 100 + 33):
                sockets.enter_context(socket.create_server(("127.0.0.1", port)))
            return str(prefix)
    raise AssertionError("no free ports")


class Reader:
    """Follows a page in a directory, on free ports."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.jobs: list[subprocess.Popen[str]] = []
        self._starting: list[subprocess.Popen[str]] = []  # a job is listed once for each of its servers
        self._prefix = free_port_prefix()

    def save(self, name: str, text: str) -> None:
        (self.directory / name).write_text(PORT_PREFIX.sub(self._prefix, text))

    def follow(self, page: str, edits: str | None = None) -> str:
        """Save each block that starts with a file name, and run each console block. Return the output.

        If `edits` names a file, each diff block is applied to it.
        """
        outputs = []
        for kind, text in FENCE.findall(page):
            if name := re.match(r"# (\S+\.\w+)\n", text):
                self.save(name[1], text)
            elif kind == "diff" and edits:
                apply_diff(self.directory / edits, PORT_PREFIX.sub(self._prefix, text))
            elif kind == "console":
                for step in re.split(r"^\$ ", text.replace("\\\n", ""), flags=re.MULTILINE)[1:]:
                    command, _, expected = step.partition("\n")
                    fails = "\n1 failed" in expected or expected.startswith("down: ")
                    output = self.run(command, fails).replace(str(self.directory), "/tmp/demo")
                    assert contains_excerpt(expected, output), f"{command}\n{output}"
                    outputs.append(output)
        return "".join(outputs)

    def run(self, command: str, fails: bool = False) -> str:
        """Return a command's output. A foreground command first waits for the servers that are starting."""
        background, invalid = command.endswith("&"), fails or command == "volgraph check typo.vol"
        while self._starting and not background:
            assert self._starting.pop().stdout.readline().startswith(("serving ", "keeping "))
        job = subprocess.Popen(
            PORT_PREFIX.sub(self._prefix, command).removesuffix("&"),
            shell=True,
            cwd=self.directory,
            env=shell_environment(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT if invalid else None,
            text=True,
            start_new_session=True,
        )
        self.jobs.append(job)
        if background:
            self._starting += [job] * (9 if command == "./start.sh &" else 1)
            return ""
        output = job.communicate(timeout=3 * HANG_SECONDS)[0]
        assert job.wait() == int(invalid), f"{command}\n{output}"
        return output

    def kill(self, job: subprocess.Popen[str]) -> None:
        """Kill a background command, and wait until its processes have exited, and not only its shell."""
        os.killpg(job.pid, signal.SIGKILL)
        job.stdout.read()

    def contents(self, name: str, *bricks: str) -> set[str]:
        return {(self.directory / brick / name).read_text() for brick in bricks}

    def close(self) -> None:
        """Kill the commands that are still running."""
        for job in self.jobs:
            with job:
                if job.poll() is None:
                    os.killpg(job.pid, signal.SIGKILL)

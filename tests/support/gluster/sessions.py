"""A scripted client of a volfile: either volgraph ("ours") or libgfapi ("theirs").

It runs in a subprocess, so that it can be killed at any point:

    with Session.started("ours", volfile, tmp_path / "client.log", directories) as session:
        session.sees([0, 1])
        assert session.do("mkdir", "/d") == "ok"
        session.begin("chmod", "/d", 0o700)
        session.kill()
"""

import errno
import importlib
import json
import os
import select
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

import attrs

from tests.support.forked.process import start_python
from tests.support.gluster.gfapi import ROOT
from tests.support.waiting import HANG_SECONDS

THREADS = 32

type Kind = Literal["ours", "theirs"]
type Argument = str | int


@attrs.define(eq=False)
class Session:
    """The test's handle on a client process."""

    kind: Kind
    process: subprocess.Popen[str]

    @classmethod
    @contextmanager
    def started(cls, kind: Kind, volfile: Path, log: Path, bricks: Sequence[Path]) -> Iterator[Session]:
        """Start a client. `bricks` are the directories of all children, in order."""
        command = [
            sys.executable,
            "-m",
            "tests.support.gluster.sessions",
            kind,
            str(volfile),
            str(log),
            *map(str, bricks),
        ]
        with log.with_suffix(".out").open("ab") as stderr:
            process = start_python(
                command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr, text=True
            )
        session = cls(kind, process)
        try:
            yield session
        finally:
            session.close()

    def do(self, *command: Argument) -> str:
        """Run a command. Return `ok`, or the name of an errno."""
        self._send(*command)
        return self._receive()

    def begin(self, *command: Argument) -> None:
        """Start a command in the background. `do("ended")` waits for all such commands."""
        self._send("begin", *command)

    def _send(self, *command: Argument) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(command) + "\n")
        self.process.stdin.flush()

    def _receive(self) -> str:
        assert self.process.stdout is not None
        ready, _, _ = select.select([self.process.stdout], [], [], 2 * HANG_SECONDS)
        line = self.process.stdout.readline().strip() if ready else ""
        if not line:
            raise RuntimeError(f"{self.kind}: no reply")
        return line

    def wait_for_children(self, children: Sequence[int]) -> None:
        """Wait until the client uses exactly these children."""
        reply = self.do("sees", *children)
        assert reply == "ok", reply

    def kill(self) -> None:
        self.process.kill()
        self.close()

    def close(self) -> None:
        """Close the client's stdin, which makes it exit even if it has open files."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.close()
        try:
            self.process.wait(HANG_SECONDS)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait(HANG_SECONDS)
        self.process.stdout.close()


# --- in the process --------------------------------------------------------------------------------------------------

type Commands = Mapping[str, Callable[..., object]]
"""The commands of a client. `up` returns the active children.

The caller numbers the files that it opens. An unknown number raises KeyError.
"""


def serve(commands: Commands) -> None:
    """Execute commands from stdin until EOF."""
    background: list[Future[str]] = []
    with ThreadPoolExecutor(THREADS) as threads:
        for line in sys.stdin:
            verb, *args = json.loads(line)
            if verb == "begin":
                background.append(threads.submit(execute, commands, *args))
            elif verb == "ended":
                print(" ".join(sorted({each.result() for each in background})), flush=True)
            else:
                print(execute(commands, verb, *args), flush=True)


def execute(commands: Commands, verb: str, *args: Argument) -> str:
    try:
        if verb == "sees":
            poll_children(commands, list(args))
        else:
            commands[verb](*args)
    except OSError as error:
        return errno.errorcode[error.errno or 0]
    except KeyError:
        return "not open"
    return "ok"


def poll_children(commands: Commands, children: list[Argument]) -> None:
    deadline = time.monotonic() + HANG_SECONDS
    while (up := active_children(commands)) != children:
        if time.monotonic() > deadline:
            raise TimeoutError(errno.ETIMEDOUT, f"the active children are {up}, expected {children}")
        time.sleep(0.01)


def active_children(commands: Commands) -> object:
    try:
        return commands["up"]()
    except OSError as error:
        if error.errno != errno.ENOTCONN:
            raise
        return []


def main(kind: str, volfile: str, log: str, *bricks: str) -> None:
    os.umask(0)
    client = importlib.import_module(f"tests.support.gluster.client_{kind}")
    with client.connected(Path(volfile), Path(log), bricks) as commands:
        serve(commands)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except BaseException:
        sys.excepthook(*sys.exc_info())
        sys.stderr.flush()
        os._exit(1)
    os._exit(0)

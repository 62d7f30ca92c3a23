"""A mirror of local directories, and subprocesses that have it open."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.forked.process import start_python
from tests.support.mirrors import mirror_volfile, recommended_lines
from tests.support.waiting import HANG_SECONDS

SPEC = """
volume a
  type storage/posix
  option directory a
end-volume
volume b
  type storage/posix
  option directory b
end-volume
volume mirror
  type cluster/afr
  subvolumes a b
end-volume
"""

BLAME_SPEC = mirror_volfile(*"ab")
RECOMMENDED_SPEC = mirror_volfile(*"abc", options=recommended_lines())

OWNER = """
import sys, volgraph
source = sys.argv[1]
{before}
with volgraph.open_sync(source) as vol:
    vol.write_bytes("/hello", b"hello")
    print("open", flush=True)
    for line in sys.stdin:
        print(eval(line), flush=True)
"""


def write_mirror_spec(directory: Path) -> str:
    """Create the bricks and the spec, and return the spec's path."""
    for name in "ab":
        (directory / name).mkdir(parents=True)
    (directory / "mirror.vol").write_text(SPEC)
    return str(directory / "mirror.vol")


def write_blame_spec(directory: Path) -> str:
    """Like `write_mirror_spec`, under the blame rules."""
    spec = write_mirror_spec(directory)
    Path(spec).write_text(BLAME_SPEC)
    return spec


def write_recommended_spec(directory: Path) -> str:
    """Like `write_mirror_spec`, for a strict mirror of `a`, `b` and `c`."""
    for name in "abc":
        (directory / name).mkdir(parents=True)
    (directory / "mirror.vol").write_text(RECOMMENDED_SPEC)
    return str(directory / "mirror.vol")


class ClientProcess:
    """A subprocess that has the volume open, and evaluates expressions until it is stopped."""

    def __init__(self, spec: str, before: str = "") -> None:
        command = [sys.executable, "-c", OWNER.format(before=before), spec]
        self.process = start_python(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self._read_line() == "open"

    @property
    def pid(self) -> int:
        return self.process.pid

    def _read_line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().rstrip("\n")

    def evaluate(self, expression: str) -> str:
        assert self.process.stdin is not None
        self.process.stdin.write(expression + "\n")
        self.process.stdin.flush()
        return self._read_line()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def finish(self) -> int:
        """Make the process close the volume, and return its exit status."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        return self.process.wait(HANG_SECONDS)

    def cleanup(self) -> None:
        """Kill the process if it is still running, and close its pipes."""
        if self.process.poll() is None:
            self.kill()
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None
            pipe.close()


@contextmanager
def client_process(spec: str, before: str = "") -> Iterator[ClientProcess]:
    started = ClientProcess(spec, before)
    try:
        yield started
        if started.process.poll() is None:
            assert started.finish() == 0
    finally:
        started.cleanup()


AS_OTHER_USER = """
from volgraph.graph.net import asyncio as sockets
from volgraph.graph.net.base import Peer
sockets.peer_of = lambda connection: Peer(1, 4321, 4321)
"""

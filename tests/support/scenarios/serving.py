"""Run `volgraph serve` in a subprocess that can be killed, frozen, and restarted on the same port."""

import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import TracebackType

import anyio
import attrs

from tests.support.forked.process import start_python
from tests.support.rules import blame_mirror
from tests.support.waiting import HANG_SECONDS
from volgraph import Volume, connect_sync, to_spec
from volgraph.graph import State
from volgraph.translators import Afr, Client

BRICK = """\
volume brick
  type storage/posix
  option directory {directory}
end-volume
volume server
  type protocol/server
  option transport.socket.bind-address 127.0.0.1
  option transport.socket.listen-port {port}
  option auth.addr.brick.allow 127.0.0.1
  subvolumes brick
end-volume
"""

MIRROR = """\
volume a
  type protocol/client
  option remote-host 127.0.0.1
  option remote-port {a}
  option remote-subvolume brick
end-volume
volume b
  type protocol/client
  option remote-host 127.0.0.1
  option remote-port {b}
  option remote-subvolume brick
end-volume
volume mirror
  type cluster/afr
  subvolumes a b
end-volume
"""


@attrs.define(eq=False)
class ServerProcess:
    """A `volgraph serve` process.

    `spec` is its volfile, with a `{port}` placeholder. The first start picks a free port, and restarts reuse it.
    """

    workdir: Path
    name: str
    spec: str
    port: int = 0
    process: subprocess.Popen[bytes] | None = None

    @classmethod
    def brick(cls, directory: Path) -> ServerProcess:
        """Return a server that exports one directory as the volume `brick`."""
        return cls(directory.parent, directory.name, BRICK.replace("{directory}", str(directory)))

    def start(self) -> None:
        """Start the server, and wait until it listens."""
        spec = self.workdir / f"{self.name}.vol"
        spec.write_text(self.spec.replace("{port}", str(self.port)))
        spec.with_name(f".{spec.name}.bricks").unlink(missing_ok=True)  # so that it formats a new disk
        with (self.workdir / f"{self.name}.log").open("ab") as log:
            command = [sys.executable, "-m", "volgraph", "serve", str(spec)]
            self.process = start_python(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log)
        self.port = int(self._first_line().rpartition(":")[2])

    def _first_line(self) -> str:
        assert self.process is not None
        assert self.process.stdout is not None
        ready, _, _ = select.select([self.process.stdout], [], [], HANG_SECONDS)
        line = self.process.stdout.readline().decode() if ready else ""
        if not line.startswith("serving"):
            raise RuntimeError(f"{self.name} did not start: " + (self.workdir / f"{self.name}.log").read_text())
        return line

    def kill(self) -> None:
        """Simulate a crash with SIGKILL."""
        if self.process is not None:
            self._terminate(signal.SIGKILL)

    def stop(self) -> None:
        """Send SIGTERM, and SIGKILL if the server does not exit in time."""
        if self.process is not None:
            self._terminate(signal.SIGTERM)

    def freeze(self) -> None:
        """Suspend the server. Its connections stay open but silent, as after a pulled cable."""
        assert self.process is not None
        os.kill(self.process.pid, signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)  # wait until it has stopped

    def thaw(self) -> None:
        assert self.process is not None
        os.kill(self.process.pid, signal.SIGCONT)

    def _terminate(self, number: int) -> None:
        process, self.process = self.process, None
        assert process is not None
        assert process.stdout is not None
        process.send_signal(number)
        process.send_signal(signal.SIGCONT)
        try:
            process.wait(HANG_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait(HANG_SECONDS)
        process.stdout.close()

    def __enter__(self) -> ServerProcess:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()


def mirror_of(a: ServerProcess, b: ServerProcess) -> str:
    """Return the spec of a mirror of two served directories."""
    return MIRROR.format(a=a.port, b=b.port)


def client(name: str, server: ServerProcess, volume: str = "brick", timeout: float = 42.0) -> Client:
    """Return a client of an exported volume. `timeout` is its ping timeout."""
    return Client(
        name,
        remote_host="127.0.0.1",
        remote_port=server.port,
        remote_subvolume=volume,
        ping_timeout=timeout,
        reconnect_interval=0.05,
    )


def client_mirror(*servers: ServerProcess, **options: object) -> Afr:
    """Return an afr over one client per served brick. The clients are named c1, c2 and so on."""
    return blame_mirror("mirror", [client(f"c{number}", server) for number, server in enumerate(servers, 1)], **options)


@contextmanager
def served_mirror(directory: Path) -> Iterator[list[ServerProcess]]:
    """Serve the bricks a, b and c, and yield the servers. `data.vol` is their strict mirror."""
    with ExitStack() as stack:
        servers = []
        for name in "abc":
            (directory / name).mkdir()
            servers.append(stack.enter_context(ServerProcess.brick(directory / name)))
        to_spec(Afr.recommended("mirror", [client(each.name, each) for each in servers])).save(directory / "data.vol")
        connect_sync(directory / "data.vol").close()
        yield servers


async def until_state(volume: Volume, name: str, state: State) -> None:
    """Wait until the named node of the volume has this state."""
    with anyio.fail_after(HANG_SECONDS):
        while volume.graph.node(name).state is not state:
            await volume.graph.next_change()

"""The systems that are compared. Each has three servers, client processes and a mount."""

import json
import os
import re
import resource
import shlex
import shutil
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.deployed import client, peer_client
from benchmarks.deployed.client import Request
from benchmarks.deployed.network import SERVERS
from benchmarks.measure import Series
from tests.support.gluster.gfapi import require_gfapi
from tests.support.gluster.glusterd import running_cluster
from tests.support.gluster.mounts import abort
from tests.support.gluster.real_gluster import STOP_SECONDS, Gluster, free_port
from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS

INSTALLED, MOUNT_POINT = "/etc/volgraph/data", "/mnt/data"
"""The paths in the generated units."""
IN_MEMORY = "/dev/shm"

type Process = subprocess.Popen[str]


class System:
    """Running processes with a temporary directory. `stack` stops them, and removes it."""

    client_arguments: tuple[str | Path, ...]
    """Python's arguments for a client process."""
    program: tuple[str, ...] = ("-m", "volgraph")
    """Python's arguments for the command `volgraph`."""

    def __init__(self, stack: ExitStack, checkout: Path, parent: str = IN_MEMORY) -> None:
        self.workdir = Path(stack.enter_context(TemporaryDirectory(prefix="volgraph-bench-", dir=parent)))
        self.results: defaultdict[str, Series] = defaultdict(Series)
        self._stack = stack
        self._environment = {**os.environ, "PYTHONPATH": str(checkout)}
        self._clients: list[Process] = []
        self._pids: set[int] = set()
        """The running servers, clients and mount."""
        self._keepers: list[Process] = []

    def call(self, *requests: Request) -> float:
        """Run each request in a client of its own, concurrently. Return the seconds of the slowest."""
        while len(self._clients) < len(requests):
            self._clients.append(self.start_client(*self.client_arguments))
        for process, request in zip(self._clients, requests, strict=False):
            print(json.dumps(request), file=process.stdin, flush=True)
        return max(float(self.read_line(process)) for process in self._clients[: len(requests)])

    def prepare(self, requests: Iterable[Request]) -> None:
        """Create what these requests need. The client that does so exits, so the files are cold for all others."""
        for each in dict.fromkeys(needed for request in requests for needed in request.preparation()):
            self.call(each)
        (process,), self._clients = self._clients, []
        self._pids.remove(process.pid)
        process.stdin.close()
        if process.wait(HANG_SECONDS):
            raise self._failure(process)

    def volgraph(self, *arguments: str | Path) -> None:
        process = self._spawn(*self.program, *arguments)
        output = self._wait_for_output(process)
        if process.returncode:
            raise RuntimeError(f"{self._failure(process)}{output}")

    def _wait_for_output(self, process: Process) -> str:
        return process.communicate()[0]

    def start_client(self, *arguments: str | Path) -> Process:
        self._pids.add((process := self._spawn(*arguments)).pid)
        return process

    def kill(self, process: Process) -> None:
        self._pids.discard(process.pid)
        process.kill()
        process.wait()

    def cpu_seconds(self, with_keepers: bool = False) -> float:
        pids = self._pids.union(keeper.pid for keeper in self._keepers if with_keepers)
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # the id from clock_getcpuclockid(3)

    def total_cpu_seconds(self) -> float:
        """Include the keepers, and every child process that has exited."""
        exited = resource.getrusage(resource.RUSAGE_CHILDREN)
        return self.cpu_seconds(with_keepers=True) + exited.ru_utime + exited.ru_stime

    def _spawn(self, *arguments: str | Path) -> Process:
        return self._spawn_program([sys.executable, "-P", *arguments], self._environment)

    def _spawn_program(self, command: Sequence[str | Path], environment: Mapping[str, str]) -> Process:
        """Start it in its own session, like GlusterFS's daemons. Linux shares the CPU by session."""
        with open(self.workdir / "log", "a") as log:
            process = subprocess.Popen(
                command,
                cwd=self.workdir,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,
            )
        self._stack.callback(_stop, self._stack.enter_context(process))
        return process

    def read_line(self, process: Process) -> str:
        if not (line := process.stdout.readline()):
            raise self._failure(process)
        return line

    def _failure(self, process: Process) -> RuntimeError:
        return RuntimeError(f"{' '.join(map(str, process.args))} has failed:\n{(self.workdir / 'log').read_text()}")


def _stop(process: Process) -> None:
    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(STOP_SECONDS)
    process.kill()


class Contender(System, ABC):
    """A system with three servers and a mount."""

    spec: Path

    @property
    def mount_point(self) -> Path:
        return self.workdir / "mnt"

    @abstractmethod
    def mount(self) -> None: ...

    @abstractmethod
    def kill_server(self) -> None: ...

    def run(self, *command: str | Path) -> float:
        """Run a program in the mount, and return its seconds."""
        began = time.perf_counter()
        subprocess.run(command, cwd=self.mount_point, check=True, stdout=subprocess.DEVNULL)
        return time.perf_counter() - began


class Deployment(Contender):
    """The unchanged specs and certificates of a checkout's `init --deploy`, run by the commands of its units."""

    def __init__(self, stack: ExitStack, checkout: Path, parent: str = IN_MEMORY, keepers: bool = True) -> None:
        super().__init__(stack, checkout, parent)
        bricks = {host: self.workdir / name for host, name in zip(SERVERS, "abc", strict=True)}
        members = [f"{host}:{free_port()}:{brick}" for host, brick in bricks.items()]
        self.volgraph("init", "--deploy", "cluster", "data.vol", *members)
        self.spec = self.workdir / "cluster/client/data.vol"
        self.client_arguments = (client.__file__, self.spec)
        homes = [self.workdir / "cluster/servers" / host for host in SERVERS]
        self.bricks, self._homes = [*bricks.values()], homes
        for home, brick in zip(homes, self.bricks, strict=True):
            self._format(home, brick)
        self._servers: list[Process] = []
        self.start_servers()
        self._keepers = self._start_units(homes, "keep") if keepers else []

    def mount(self) -> None:
        self.mount_point.mkdir()
        self._stack.callback(abort, self.mount_point)
        (mount,) = self._start_units([self.spec.parent], "mount")
        self._pids.add(mount.pid)

    def kill_server(self) -> None:
        self.kill(self._servers.pop())
        self.kill(self._keepers.pop())

    @contextmanager
    def stopped_server(self) -> Iterator[None]:
        """Shut the last server down, and start it again after the block."""
        self.stop_server()
        yield
        self.start_servers()

    def stop_server(self) -> None:
        """Shut down the last of the running servers."""
        server = self._servers.pop()
        self._pids.remove(server.pid)
        server.terminate()
        if server.wait(HANG_SECONDS):
            raise self._failure(server)

    def start_servers(self) -> None:
        """Start the servers that are not running."""
        self._servers += self._start_units(self._homes[len(self._servers) :], "serve")
        self._pids |= {server.pid for server in self._servers}

    def erase_brick(self) -> None:
        """Give the stopped server a new disk."""
        shutil.rmtree(self.bricks[-1])
        self._format(self._homes[-1], self.bricks[-1])

    def accept(self) -> None:
        self.volgraph("accept", "--wait", "60", self.spec, self.bricks[-1].name)

    def _format(self, home: Path, brick: Path) -> None:
        """Format a brick as install.sh does, through a copy of its spec that allows it."""
        brick.mkdir(exist_ok=True)
        spec = (home / f"data.{brick.name}.vol").read_text()
        (home / "formatting.vol").write_text(re.sub(r"option auto-format .*", "option auto-format on", spec))
        self.volgraph("stat", "--top", brick.name, f"{home}/formatting.vol:/")

    def _start_units(self, homes: Sequence[Path], kind: str) -> list[Process]:
        processes = [self._spawn_unit(home, kind) for home in homes]
        for process in processes:
            self.read_line(process)
        return processes

    def _spawn_unit(self, home: Path, kind: str) -> Process:
        (unit,) = home.glob(f"volgraph-data-{kind}*.service")
        (command,) = re.findall(r"^ExecStart=\S+ (.*)", unit.read_text(), re.MULTILINE)
        command = command.replace(INSTALLED, str(home)).replace(MOUNT_POINT, str(self.mount_point))
        return self._spawn(*self.program, *shlex.split(command))


class GlusterVolume(Contender):
    """`replica 3` with glusterd's defaults: no TLS, but caches, write-behind and a self-heal daemon."""

    def __init__(self, stack: ExitStack, parent: str = IN_MEMORY) -> None:
        require_gfapi()
        super().__init__(stack, ROOT, parent)
        self._volume = stack.enter_context(running_cluster(self.workdir)).volume("data", "replica", "3", bricks=3)
        self._pids |= set(self._volume.pids().values())
        self.spec = self.workdir / "client.vol"
        self.spec.write_text(self._volume.volfile)
        self.client_arguments = (peer_client.__file__, "gfapi", self.spec)

    def mount(self) -> None:
        gluster = self._stack.enter_context(Gluster(self.workdir))
        self._pids.add(gluster.mount(self.mount_point.name, self._volume.volfile, "all").pid)

    def kill_server(self) -> None:
        self._pids.remove(self._volume.pids()[self._volume.bricks[-1]])
        self._volume.kill_brick(-1)

"""The systems that are compared. Each has three servers, client processes and a mount."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.deployed import client
from benchmarks.deployed.client import Request
from benchmarks.deployed.network import SERVERS
from benchmarks.measure import Series
from tests.support.gluster.gfapi import require_gfapi
from tests.support.gluster.glusterd import running_cluster
from tests.support.gluster.mounts import abort
from tests.support.gluster.real_gluster import STOP_SECONDS, Gluster, free_port
from tests.support.paths import ROOT

INSTALLED, MOUNT_POINT = "/etc/volgraph/data", "/mnt/data"
"""The paths in the generated units."""

Process = subprocess.Popen[str]


class Contender(ABC):
    """A running system. `stack` stops it."""

    library: str
    spec: Path

    def __init__(self, stack: ExitStack, checkout: Path) -> None:
        self.workdir = Path(stack.enter_context(TemporaryDirectory(prefix="volgraph-bench-", dir="/dev/shm")))
        self.mount_point = self.workdir / "mnt"
        self.results: defaultdict[str, Series] = defaultdict(Series)
        self._stack = stack
        self._environment = {**os.environ, "PYTHONPATH": str(checkout)}
        self._clients: list[Process] = []
        self._pids: set[int] = set()
        """The running servers, clients and mount."""

    @abstractmethod
    def mount(self) -> None: ...

    @abstractmethod
    def kill_server(self) -> None: ...

    def call(self, *requests: Request) -> float:
        """Run each request in a client of its own, concurrently. Return the seconds of the slowest."""
        while len(self._clients) < len(requests):
            self._clients.append(self._spawn(client.__file__, self.library, self.spec))
            self._pids.add(self._clients[-1].pid)
        for process, request in zip(self._clients, requests, strict=False):
            print(json.dumps(request), file=process.stdin, flush=True)
        return max(float(self._read_line(process)) for process in self._clients[: len(requests)])

    def run(self, *command: str | Path) -> float:
        """Run a program in the mount, and return its seconds."""
        began = time.perf_counter()
        subprocess.run(command, cwd=self.mount_point, check=True, stdout=subprocess.DEVNULL)
        return time.perf_counter() - began

    def cpu_seconds(self) -> float:
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in self._pids)  # the id from clock_getcpuclockid(3)

    def _spawn(self, *arguments: str | Path) -> Process:
        """Start Python in its own session, like GlusterFS's daemons. Linux shares the CPU by session."""
        with open(self.workdir / "log", "a") as log:
            process = subprocess.Popen(
                [sys.executable, "-P", *arguments],
                cwd=self.workdir,
                env=self._environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,
            )
        self._stack.callback(_stop, self._stack.enter_context(process))
        return process

    def _read_line(self, process: Process) -> str:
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


class Deployment(Contender):
    """The unchanged specs and certificates of a checkout's `init --deploy`, run by the commands of its units."""

    library = "volgraph"

    def __init__(self, stack: ExitStack, checkout: Path) -> None:
        super().__init__(stack, checkout)
        bricks = {host: self.workdir / name for host, name in zip(SERVERS, "abc", strict=True)}
        members = [f"{host}:{free_port()}:{brick}" for host, brick in bricks.items()]
        self._volgraph("init", "--deploy", "cluster", "data.vol", *members)
        self.spec = self.workdir / "cluster/client/data.vol"
        homes = [self.workdir / "cluster/servers" / host for host in SERVERS]
        for home, brick in zip(homes, bricks.values(), strict=True):
            self._format(home, brick)
        self._servers = [self._start_unit(home, "serve") for home in homes]
        self._pids |= {server.pid for server in self._servers}
        self._keepers = [self._start_unit(home, "keep") for home in homes]

    def mount(self) -> None:
        self.mount_point.mkdir()
        self._stack.callback(abort, self.mount_point)
        self._pids.add(self._start_unit(self.spec.parent, "mount").pid)

    def kill_server(self) -> None:
        self._pids.remove(self._servers[-1].pid)
        for process in (self._servers[-1], self._keepers[-1]):
            process.kill()

    def _format(self, home: Path, brick: Path) -> None:
        """Format a brick as install.sh does, through a copy of its spec that allows it."""
        brick.mkdir(exist_ok=True)
        spec = (home / f"data.{brick.name}.vol").read_text()
        (home / "formatting.vol").write_text(re.sub(r"option auto-format .*", "", spec))
        self._volgraph("stat", "--top", brick.name, f"{home}/formatting.vol:/")

    def _volgraph(self, *arguments: str) -> None:
        process = self._spawn("-m", "volgraph", *arguments)
        process.communicate()
        if process.returncode:
            raise self._failure(process)

    def _start_unit(self, home: Path, kind: str) -> Process:
        (unit,) = home.glob(f"volgraph-data-{kind}*.service")
        (command,) = re.findall(r"^ExecStart=\S+ (.*)", unit.read_text(), re.MULTILINE)
        command = command.replace(INSTALLED, str(home)).replace(MOUNT_POINT, str(self.mount_point))
        self._read_line(process := self._spawn("-m", "volgraph", *shlex.split(command)))
        return process


class GlusterVolume(Contender):
    """`replica 3` with glusterd's defaults: no TLS, but caches, write-behind and a self-heal daemon."""

    library = "gfapi"

    def __init__(self, stack: ExitStack) -> None:
        require_gfapi()
        super().__init__(stack, ROOT)
        self._volume = stack.enter_context(running_cluster(self.workdir)).volume("data", "replica", "3", bricks=3)
        self._pids |= set(self._volume.pids().values())
        self.spec = self.workdir / "client.vol"
        self.spec.write_text(self._volume.volfile)

    def mount(self) -> None:
        gluster = self._stack.enter_context(Gluster(self.workdir))
        self._pids.add(gluster.mount(self.mount_point.name, self._volume.volfile, "all").pid)

    def kill_server(self) -> None:
        self._pids.remove(self._volume.pids()[self._volume.bricks[-1]])
        self._volume.kill_brick(-1)

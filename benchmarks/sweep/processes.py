"""The processes of a worker, and what they have used in all."""

import mmap
import multiprocessing
import os
import resource
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.releases.fork_server import command_line
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.protocol.client.connection import Calls

SERVICES = 4  # three servers and a mount
SYNCS, MESSAGES = range(2)
IDLE_SECONDS = 0.002
"""The pause before CPU times are read. While another process still runs, its clock lags by up to a scheduler tick."""


class Usage(NamedTuple):
    wall: float
    cpu: float
    syncs: float
    messages: float

    def per_item(self, before: Usage, items: int) -> Usage:
        return Usage(*((now - then) / items for now, then in zip(self, before, strict=True)))


class Service:
    """A forked process that runs `volgraph serve` or `volgraph mount` repeatedly, so that no run pays for imports."""

    def __init__(self, set_up: Callable[[], None]) -> None:
        self._connection, theirs = multiprocessing.Pipe()
        output, writer = os.pipe()
        self._process = multiprocessing.get_context("fork").Process(target=self._run, args=(set_up, theirs, writer))
        self._process.start()
        theirs.close()
        os.close(writer)
        self._output = os.fdopen(output)

    @staticmethod
    def _run(set_up: Callable[[], None], connection: Connection, output: int) -> None:
        set_up()
        os.dup2(output, sys.stdout.fileno())
        while (status := command_line().main(connection.recv())) == 0:
            connection.send(status)
        sys.exit(status)

    @contextmanager
    def running(self, *arguments: str | Path) -> Iterator[str]:
        """Yield the line with which the command reports that it is ready."""
        self._connection.send([*map(str, arguments)])
        if not (line := self._output.readline()):
            raise RuntimeError(f"volgraph {arguments[0]} did not start")
        yield line
        os.kill(self._process.pid, signal.SIGTERM)
        self._connection.recv()

    def cpu_seconds(self) -> float:
        return time.clock_gettime(~self._process.pid << 3 | 2)  # the id from clock_getcpuclockid(3)


class Processes:
    """This process and its services. Create it once, before any thread, since it forks and patches volgraph."""

    def __init__(self) -> None:
        shared = memoryview(mmap.mmap(-1, (1 + SERVICES) * 2 * 8)).cast("q")
        self._counters = [shared[2 * number : 2 * number + 2] for number in range(1 + SERVICES)]
        """The syncs and messages of each process, which is the only one to write them."""
        *self.servers, self.mount = (Service(partial(_count, own)) for own in self._counters[1:])
        _count(self._counters[0])

    def usage(self) -> Usage:
        """Include the programs that have exited."""
        wall, exited = time.perf_counter(), resource.getrusage(resource.RUSAGE_CHILDREN)
        cpu = time.process_time() + exited.ru_utime + exited.ru_stime
        cpu += sum(service.cpu_seconds() for service in (*self.servers, self.mount))
        return Usage(wall, cpu, *(sum(own[kind] for own in self._counters) for kind in (SYNCS, MESSAGES)))

    def measure(self, work: Callable[[], None], items: int) -> Usage:
        time.sleep(IDLE_SECONDS)
        before = self.usage()
        work()
        wall = time.perf_counter()
        time.sleep(IDLE_SECONDS)
        return self.usage()._replace(wall=wall).per_item(before, items)


def _count(counters: memoryview) -> None:
    """Count the syncs of this process's bricks, and the requests of its clients."""

    def counted(function: Callable[..., Any], kind: int) -> Callable[..., Any]:
        def call(*arguments: object) -> Any:
            counters[kind] += 1
            return function(*arguments)

        return call

    Disk.fsync = staticmethod(counted(Disk.fsync, SYNCS))
    Disk.fdatasync = staticmethod(counted(Disk.fdatasync, SYNCS))
    Disk.syncfs = counted(Disk.syncfs, SYNCS)
    Calls._register = counted(Calls._register, MESSAGES)

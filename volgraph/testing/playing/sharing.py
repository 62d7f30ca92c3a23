"""Simulate several processes that share one mirror on one machine.

The first process owns the bricks, and the others use the volume through it.

    history = simulate(tree, draw_workload(7), draw_owners(7), seed=7, cluster_type=OneMachine)

`KILL` stops the owner, either by SIGKILL or cleanly, and `RESTART` starts the next one.
"""

from __future__ import annotations

import os
import random
import tempfile
from contextlib import suppress
from itertools import count
from typing import Any

import anyio
import anyio.abc
import attrs

from volgraph.attaching.attached import Attached
from volgraph.attaching.description import described
from volgraph.attaching.door import socket_of
from volgraph.attaching.outliving import Outliving
from volgraph.attaching.serving import DoorServer
from volgraph.graph import Graph, ReplyFuture
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.debug.delay_gen import DelayGen
from volgraph.translators.storage.memory import Memory
from volgraph.translators.storage.posix.owner import FOLDER

from ..time.seams import simulated
from ..time.transcript import note
from .cluster import Cluster
from .tree import Tree, build
from .workload import Fault, Go

OWNER = "owner"
UP_SECONDS = 60.0
DISK_MICROSECONDS = 3000


def draw_owners(seed: int, tree: Tree, clients: int = 2, count: int = 10, seconds: float = 15.0) -> list[Fault]:
    """Return random faults that stop the owner, start its successor a little later, and kill clients.

    Use a workload with pauses of a few hundredths of a second, so that most owners stop in the middle of a change.
    """
    rng = random.Random(f"{seed}/owners")
    brick, when, found = next(tree.bricks()), 0.0, list[Fault]()
    for _ in range(count):
        when += rng.expovariate(count / seconds)
        if rng.random() < 0.2:
            away = round(rng.expovariate(1 / 3), 3)
            found.append(Fault(round(when, 3), Go.CLIENT_KILL, brick, rng.randrange(clients), away))
        else:
            found.append(Fault(round(when, 3), Go.KILL, brick))
            when += rng.expovariate(1 / 2)
            found.append(Fault(round(when, 3), Go.RESTART, brick))
    return found


def slow(disk: Memory) -> DelayGen:
    """Delay half of all calls, so that an owner can be killed when a change has reached only some replicas."""
    return DelayGen(disk.name.removesuffix("-disk"), [disk], delay_percentage=50, delay_duration=DISK_MICROSECONDS)


class OneMachine(Cluster):
    """A cluster whose `hosts` are local disks, all owned by one process."""

    def __init__(self, tree: Tree, seed: int, tasks: anyio.abc.TaskGroup) -> None:
        super().__init__(tree, seed, tasks)
        self._random = random.Random(f"{seed}/ends")
        self._owners = count()
        self._owner: Owner | None = None
        self._folder = tempfile.TemporaryDirectory(prefix="volgraph-")
        os.mkdir(os.path.join(self._folder.name, FOLDER))

    async def start(self) -> None:
        await self.restart("")

    async def restart(self, name: str) -> None:
        if self._owner is None:
            note("start an owner")
            self._owner = Owner(self, f"{OWNER}-{next(self._owners)}", self._folder.name)
            await self._tasks.start(self._owner.run)

    async def recover(self) -> None:
        await self.restart("")

    async def end_owner(self, killed: bool) -> None:
        owner, self._owner = self._owner, None
        if owner is not None:
            note("kill the owner" if killed else "end the owner")
            await owner.end(killed)

    async def stop(self) -> None:
        await self.end_owner(killed=False)
        self._folder.cleanup()

    def client(self, host: str, **options: Any) -> Graph:
        there = build(self.tree, lambda name: slow(Memory(f"{name}-disk")))
        client = Attached.of(Graph(there), "0")
        client.bricks, client.description = {"disks": self._folder.name}, described(there)
        seams = simulated(self.seed, host, self.network)
        seams.random = random.Random(f"{self.seed}/{host}/{next(self._lives)}")
        return Graph(Outliving(there.name, [client]), seams)

    async def _happen(self, fault: Fault) -> None:
        if fault.what is Go.KILL:
            await self.end_owner(self._random.random() < 0.7)
        else:
            await super()._happen(fault)


@attrs.define(eq=False)
class Owner:
    """The process that owns the bricks."""

    machine: OneMachine
    name: str
    folder: str
    _disks: list[Memory] = attrs.field(factory=list)
    _stop: ReplyFuture[None] = attrs.field(factory=ReplyFuture)
    _stopped: ReplyFuture[None] = attrs.field(factory=ReplyFuture)

    async def run(self, *, task_status: anyio.abc.TaskStatus[None]) -> None:
        machine = self.machine

        def disk(name: str) -> DelayGen:
            host = machine.hosts[name]
            host.node = Memory(f"{name}-disk", store=host.store)
            self._disks.append(host.node)
            return slow(host.node)

        graph = Graph(build(machine.tree, disk), simulated(machine.seed, self.name, machine.network))
        try:
            async with graph:
                task_status.started()
                await graph.up(UP_SECONDS)
                for afr in graph.find(Afr):
                    with suppress(OSError):
                        await afr.crawler.finish_interrupted()
                server = DoorServer.above(graph)
                with socket_of(self.folder) as path:
                    listener = await graph.seams.network.listen(path, 0, server.come_in)
                await self._stop
                listener.close()
                server.stop_serving()
        finally:
            for host in machine.hosts.values():
                host.node = None
            self._stopped.resolve(None)

    async def end(self, killed: bool) -> None:
        if killed:
            self.machine.network.crash(self.name)
            for disk in self._disks:
                disk.crash()
        self._stop.resolve(None)
        await self._stopped

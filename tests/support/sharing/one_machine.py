"""A simulated machine on which the first process owns the bricks, and the others use the volume through it.

    history = simulate(tree, draw_workload(7), draw_owners(7, tree), seed=7, cluster_type=OneMachine)

`KILL` stops the owner, either by SIGKILL or cleanly, and `RESTART` starts the next one.
"""

import os
import random
import tempfile
from itertools import count
from typing import Any

import anyio.abc
import attrs

from volgraph.graph import Graph, ReplyFuture
from volgraph.graph.admin import STATE_DIRECTORY, Handover, find_all
from volgraph.graph.host import require_linux
from volgraph.graph.logs import best_effort, get_logger
from volgraph.sharing.address import socket_of
from volgraph.sharing.client import FailoverClient, OwnerClient
from volgraph.sharing.fingerprint import described
from volgraph.sharing.server import ControlServer
from volgraph.testing.runtime.network import simulated
from volgraph.testing.runtime.transcript import note
from volgraph.testing.simulation.cluster import Cluster
from volgraph.testing.simulation.plan import Fault, Go, Tree, build
from volgraph.translators.debug.delay_gen import DelayGen
from volgraph.translators.storage.memory import Memory

log = get_logger()

OWNER = "owner"
UP_SECONDS = 60.0
DISK_MICROSECONDS = 3000
REATTACH_SECONDS = (0.2, 0.2, 2.0)
"""How often a process looks for the next owner. A slow one finds that others have built on its interrupted change."""


def draw_owners(seed: int, tree: Tree, clients: int = 2, count: int = 10, seconds: float = 15.0) -> list[Fault]:
    """Return random faults that stop the owner, start its successor a little later, and kill clients.

    Use a workload with pauses of a few hundredths of a second, so that most owners stop in the middle of a change.
    """
    rng = random.Random(f"{seed}/owners")
    brick, when, found = next(tree.bricks()), 0.0, list[Fault]()
    for _ in range(count):
        when += rng.expovariate(count / seconds)
        if rng.random() < 0.2:
            downtime = round(rng.expovariate(1 / 3), 3)
            found.append(Fault(round(when, 3), Go.CLIENT_KILL, brick, rng.randrange(clients), downtime))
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
        require_linux("simulating processes that share a volume", "simulate servers, as the default cluster does")
        super().__init__(tree, seed, tasks)
        self._random = random.Random(f"{seed}/ends")
        self._owners = count()
        self._owner: OwnerProcess | None = None
        self._directory = tempfile.TemporaryDirectory(prefix="volgraph-")
        os.mkdir(os.path.join(self._directory.name, STATE_DIRECTORY))

    async def start(self) -> None:
        await self.restart("")

    async def restart(self, name: str) -> None:
        if self._owner is None:
            note("start an owner")
            self._owner = OwnerProcess(self, f"{OWNER}-{next(self._owners)}", self._directory.name)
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
        self._directory.cleanup()

    def client(self, host: str, **options: Any) -> Graph:
        top = build(self.tree, lambda name: slow(Memory(f"{name}-disk")))
        client = OwnerClient.of(Graph(top), "0")
        client.bricks, client.description = {"disks": self._directory.name}, described(top)
        seams = simulated(self.seed, host, self.network)
        seams.random = random.Random(f"{self.seed}/{host}/{next(self._incarnations)}")
        client.reconnect_interval = seams.random.choice(REATTACH_SECONDS)
        return Graph(FailoverClient(top.name, [client]), seams)

    async def _inject(self, fault: Fault) -> None:
        if fault.what is Go.KILL:
            await self.end_owner(self._random.random() < 0.7)
        else:
            await super()._inject(fault)


@attrs.define(eq=False)
class OwnerProcess:
    """The process that owns the bricks."""

    machine: OneMachine
    name: str
    directory: str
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
                for mirror in find_all(graph.nodes, Handover).values():
                    with best_effort(log):
                        await mirror.recover()
                server = ControlServer.above(graph)
                with socket_of(self.directory) as path:
                    listener = await graph.seams.network.listen(path, 0, server.accept_client)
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

"""Round trips, messages and syncs per call of the Volume API, on the strict mirror of three servers.

The servers have posix bricks and a simulated network, so the figures are the same on every machine. Files have 4 KiB,
and are three directories deep. `python -m benchmarks.counts [TEXT]` also lists the procedures.
"""

import argparse
import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import count
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import anyio

import volgraph
from benchmarks.counted_mount import procedure_name
from benchmarks.measure import Scale
from benchmarks.simulation import MIB, PORT, SEED, client_of, simulate
from benchmarks.tables import Row, Table
from volgraph import Volume
from volgraph.cli.deploy.plan import QUORUM_WAIT_SECONDS
from volgraph.graph import Buffer
from volgraph.graph.net.base import Connection
from volgraph.testing import SimNetwork, simulated
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Posix, Server
from volgraph.translators.protocol.wire import rpc
from volgraph.translators.protocol.wire.xdr import Reader, Records

SERVERS = "abc"
ROUND_TRIP_SECONDS = 0.001
SETTLE_SECONDS = 4
"""Long enough for eager locks to end, and for the sweeps that follow."""
CALLS, ENTRIES, CLIENTS = 32, 200, 8
BLOCK = b"x" * 4096
DATA, SIBLING = "/srv/app/data", "/srv/app/data2"

type Caller = Callable[[int], Awaitable[object]]
type Operation = Callable[[Volume, int], Awaitable[object]]
"""Both take the number of the call."""


class Counts(NamedTuple):
    """Figures per call, or their bounds."""

    round_trips: float
    """The elapsed time. Concurrent calls share it, so it may be below 1."""
    messages: float
    """To all servers, including the unlocks and sweeps that follow."""
    syncs: float
    """On each brick."""


class CountingNetwork(SimNetwork):
    """Counts the fops that clients send, by procedure."""

    def __init__(self) -> None:
        super().__init__(SEED, delay=(ROUND_TRIP_SECONDS / 2,) * 2)
        self.fops: Counter[str] = Counter()

    def pieces(self, data: bytes) -> list[bytes]:
        return [data]

    async def connect(self, *args: Any) -> Connection:
        connection = await super().connect(*args)
        send, records = connection.send, Records()

        def count_and_send(buffers: Sequence[Buffer]) -> None:
            for record in records.feed(b"".join(buffers)):
                if (header := rpc.parse_call(Reader(record))).program == rpc.FOPS_PROGRAM:
                    self.fops[procedure_name(header.procedure)] += 1
            send(buffers)

        connection.send = count_and_send
        return connection


class Cluster:
    """The servers and their clients. `writer` has created the files, and `volume` is the client that is measured."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self.network = CountingNetwork()
        self.procedures: dict[str, float] = {}
        """The messages per call of the last measurement."""
        self._stack = stack
        self._synced: list[int] = []
        self._client_hosts: list[str] = []

    async def start(self) -> None:
        for name in SERVERS:
            directory = Path(self._stack.enter_context(TemporaryDirectory(prefix="volgraph-bench-")))
            seams = simulated(SEED, name, self.network)
            disk = seams.blocking.disk
            disk.fsync = disk.fdatasync = disk.syncfs = self._synced.append
            server = Server("server", [Posix(name, directory=directory)], listen_port=PORT, auth={name: "*"})
            await self._stack.enter_async_context(volgraph.Graph(server, seams))
        self.writer = await self._connect()
        for path in (DATA, SIBLING):
            await self.writer.makedirs(path)
        for number in range(CALLS):
            await overwrite(self.writer, number)
        self.volume = await self.add_client()
        await anyio.sleep(SETTLE_SECONDS)
        await stat(self.volume, 0)

    async def _connect(self) -> Volume:
        self._client_hosts.append(host := f"client{len(self._client_hosts) + 1}")
        replicas = [client_of(name) for name in SERVERS]
        mirror = Afr.recommended("mirror", replicas, quorum_wait=QUORUM_WAIT_SECONDS, self_heal_daemon=False)
        return await self._stack.enter_async_context(volgraph.open(mirror, seams=simulated(SEED, host, self.network)))

    async def add_client(self) -> Volume:
        """Return a client that has made its first change, and has seen the directories but not their files."""
        volume = await self._connect()
        await volume.write_bytes(f"/{self._client_hosts[-1]}", BLOCK)
        for path in (DATA, SIBLING):
            await volume.stat(path)
        return volume

    def disconnect(self, server: str) -> None:
        self.network.refuse(server)
        for host in self._client_hosts:
            self.network.cut(host, server)

    async def measure(
        self, callers: Sequence[Caller], calls: int = CALLS, pause: float = 0, beside: Caller | None = None
    ) -> Counts:
        """Share the calls among concurrent callers. Meanwhile, repeat `beside` with gaps of 20 round trips."""
        finished = False

        async def call_in_turn(first: int, caller: Caller) -> None:
            for number in range(first, calls, len(callers)):
                await caller(number)
                if pause:
                    await anyio.sleep(pause)

        async def disturb() -> None:
            numbers = count(1)
            while beside is not None and not finished:
                await beside(next(numbers))
                await anyio.sleep(20 * ROUND_TRIP_SECONDS)

        await anyio.sleep(SETTLE_SECONDS)
        self.network.fops.clear()
        self._synced.clear()
        began = anyio.current_time()
        async with anyio.create_task_group() as group:
            group.start_soon(disturb)
            await asyncio.gather(*map(call_in_turn, count(), callers))
            elapsed, finished = anyio.current_time() - began - pause * calls, True
        await anyio.sleep(SETTLE_SECONDS)
        self.procedures = {name: total / calls for name, total in self.network.fops.most_common()}
        totals = elapsed / ROUND_TRIP_SECONDS, self.network.fops.total(), len(self._synced) / len(SERVERS)
        return Counts(*(round(total / calls, 2) for total in totals))


# --- operations -------------------------------------------------------------------------------------------------------


async def stat(volume: Volume, number: int) -> None:
    await volume.stat(f"{DATA}/{number % CALLS}")


async def absent(volume: Volume, number: int) -> None:
    assert not await volume.exists(f"{DATA}/absent{number}")


async def read(volume: Volume, number: int) -> None:
    assert len(await volume.read_bytes(f"{DATA}/{number}")) == len(BLOCK)


async def read_first(volume: Volume, number: int) -> None:
    await read(volume, 0)


async def create(volume: Volume, number: int) -> None:
    await volume.write_bytes(f"{DATA}/new{number}", BLOCK)


async def overwrite(volume: Volume, number: int) -> None:
    await volume.write_bytes(f"{DATA}/{number}", BLOCK)


async def overwrite_in_place(volume: Volume, number: int) -> None:
    await write_in_place(volume, f"{DATA}/{number}", BLOCK)


async def unlink(volume: Volume, number: int) -> None:
    await volume.unlink(f"{DATA}/{number}")


async def replace(volume: Volume, number: int) -> None:
    await create(volume, number)
    await volume.replace(f"{DATA}/new{number}", f"{DATA}/{number}")


async def replace_durably(volume: Volume, number: int) -> None:
    async with volume.open(f"{DATA}/new{number}", "wb") as file:
        await file.write(BLOCK)
        await file.fsync()
    await volume.replace(f"{DATA}/new{number}", f"{DATA}/{number}")
    await volume.fsync(DATA)


async def put(volume: Volume, number: int) -> None:
    await volume.put(f"{DATA}/{number}", BLOCK)


async def put_stream(volume: Volume, number: int) -> None:
    await volume.put(f"{DATA}/{number}", [BLOCK])


async def move(volume: Volume, number: int) -> None:
    await volume.rename(f"{DATA}/{number}", f"{SIBLING}/{number}")


async def listdir(volume: Volume, number: int) -> None:
    assert len(await volume.listdir(DATA)) == ENTRIES


async def scandir(volume: Volume, number: int) -> None:
    assert len([entry.stat() async for entry in volume.scandir(DATA)]) == ENTRIES


# --- workloads --------------------------------------------------------------------------------------------------------

type Workload = Callable[[Cluster], Awaitable[Counts]]


def repeated(operation: Operation, callers: int = 1, calls: int = CALLS, pause: float = 0) -> Workload:
    return lambda cluster: cluster.measure([partial(operation, cluster.volume)] * callers, calls, pause)


async def listing(operation: Operation, cluster: Cluster) -> Counts:
    for number in range(CALLS, ENTRIES):
        await overwrite(cluster.writer, number)
    return await repeated(operation, calls=2)(cluster)


async def conditional_puts(cluster: Cluster, calls: int = CALLS, pause: float = 0) -> Counts:
    async def update(number: int) -> None:
        nonlocal version
        version = await cluster.volume.put(f"{DATA}/0", BLOCK, if_version=version)

    version = await cluster.volume.put(f"{DATA}/0", BLOCK)
    return await cluster.measure([update], calls, pause)


async def commits(cluster: Cluster) -> Counts:
    async def commit(number: int) -> None:
        await file.pwrite(BLOCK, number * len(BLOCK))
        await file.fsync()

    async with cluster.volume.open(f"{DATA}/0", "r+b") as file:
        return await cluster.measure([commit])


async def updates(cluster: Cluster) -> Counts:
    async def update(number: int) -> None:
        await file.pwrite(BLOCK, number * len(BLOCK))
        assert await file.pread(len(BLOCK), number * len(BLOCK)) == BLOCK

    async with cluster.volume.open(f"{DATA}/0", "r+b") as file:
        return await cluster.measure([update] * 16, 4 * CALLS)


async def write_stream(cluster: Cluster) -> Counts:
    async with cluster.volume.open(f"{DATA}/large", "wb") as file:
        return await cluster.measure([lambda _: file.write(b"x" * MIB)], 16)


async def read_stream(cluster: Cluster) -> Counts:
    await cluster.writer.write_bytes(f"{DATA}/large", b"x" * 16 * MIB)
    async with cluster.volume.open(f"{DATA}/large") as file:
        return await cluster.measure([lambda _: file.read(MIB)], 16)


async def stat_in_outage(cluster: Cluster) -> Counts:
    cluster.disconnect("c")
    return await repeated(stat)(cluster)


async def stat_beside_heal(cluster: Cluster) -> Counts:
    cluster.disconnect("c")
    for number in range(60):
        await cluster.writer.makedirs(directory := f"{SIBLING}/{number // 10}", exist_ok=True)
        await cluster.writer.write_bytes(f"{directory}/{number}", BLOCK)
    cluster.network.accept_again("c")
    await anyio.sleep(SETTLE_SECONDS)
    mirror = cluster.writer.graph.top
    return await cluster.measure([partial(stat, cluster.volume)], 2 * CALLS, beside=lambda _: mirror.heal())


async def many_clients(operation: Operation, cluster: Cluster, beside: Caller | None = None) -> Counts:
    callers = [partial(operation, await cluster.add_client()) for _ in range(CLIENTS)]
    return await cluster.measure(callers, 4 * CALLS, beside=beside)


async def read_below_changes(cluster: Cluster) -> Counts:
    return await many_clients(read_first, cluster, lambda number: cluster.writer.write_bytes(f"/srv/{number}", BLOCK))


async def read_changing_file(cluster: Cluster) -> Counts:
    async with cluster.writer.open(f"{DATA}/0", "r+b") as file:
        return await many_clients(read_first, cluster, lambda number: file.pwrite(b"%8d" % number, 0))


WORKLOADS: dict[str, tuple[Workload, Counts]] = {
    "stat": (repeated(stat), Counts(1.1, 3.3, 0)),
    "exists, absent": (repeated(absent), Counts(1.1, 3.3, 0)),
    "read_bytes": (repeated(read), Counts(1.1, 3.3, 0)),
    "write_bytes, new": (repeated(create), Counts(2.2, 6.6, 0.1)),
    "write_bytes, new, after a pause": (repeated(create, calls=4, pause=SETTLE_SECONDS), Counts(3.1, 13, 0.3)),
    "write_bytes, existing": (repeated(overwrite), Counts(7.3, 33, 1.1)),
    "overwrite in place": (repeated(overwrite_in_place), Counts(6.2, 22, 0.1)),
    "unlink": (repeated(unlink), Counts(2.2, 10.5, 0.1)),
    "write and replace": (repeated(replace), Counts(4.2, 17, 0.1)),
    "durable replace": (repeated(replace_durably), Counts(10.5, 45, 3.3)),
    "put": (repeated(put), Counts(7.5, 40, 4.5)),
    "put of a stream": (repeated(put_stream), Counts(10.5, 56, 4.5)),
    "put with if_version": (conditional_puts, Counts(8.2, 41, 4.3)),
    "put with if_version, after a pause": (
        partial(conditional_puts, calls=4, pause=SETTLE_SECONDS),
        Counts(9, 67, 6),
    ),
    "move between directories": (repeated(move), Counts(6.6, 18, 2.6)),
    "stat, 16 callers": (repeated(stat, 16), Counts(0.1, 1, 0)),
    "read_bytes, 16 callers": (repeated(read, 16), Counts(0.1, 3.3, 0)),
    "write_bytes, new, 16 callers": (repeated(create, 16), Counts(0.25, 6.6, 0.1)),
    "write_bytes, existing, 16 callers": (repeated(overwrite, 16), Counts(0.6, 32, 1.1)),
    "overwrite in place, 16 callers": (repeated(overwrite_in_place, 16), Counts(0.45, 22, 0.1)),
    "unlink, 16 callers": (repeated(unlink, 16), Counts(0.25, 10.5, 0.1)),
    "write and replace, 16 callers": (repeated(replace, 16), Counts(0.4, 17, 0.1)),
    "put, 16 callers": (repeated(put, 16), Counts(0.8, 40, 1.8)),
    "listdir of 200": (partial(listing, listdir), Counts(2.1, 5, 0)),
    "scandir of 200": (partial(listing, scandir), Counts(3.1, 8, 0)),
    "pwrite and fsync": (commits, Counts(2.2, 6.6, 1.1)),
    "pwrite and pread, 16 callers": (updates, Counts(0.2, 6.6, 0.1)),
    "write 1 MiB": (write_stream, Counts(1.1, 3.5, 0.1)),
    "read 1 MiB": (read_stream, Counts(1.1, 3.3, 0)),
    "stat, one server offline": (stat_in_outage, Counts(2.2, 17, inf)),
    "stat beside a heal, with its messages": (stat_beside_heal, Counts(1.5, inf, inf)),
    "8 clients read one file": (partial(many_clients, read_first), Counts(0.15, 3.3, 0)),
    "8 clients read below a changing directory": (read_below_changes, Counts(0.15, 4, 0.1)),
    "8 clients read a changing file": (read_changing_file, Counts(0.15, 4, 0.1)),
    "8 clients fill one directory": (partial(many_clients, create), Counts(2.7, 9, 0.1)),
}
"""Each workload and its bounds."""


def measure(name: str) -> tuple[Row, dict[str, float]]:
    """Run a workload on a new cluster. Return its row, and its messages per call by procedure."""
    workload, bounds = WORKLOADS[name]

    async def run() -> tuple[Counts, dict[str, float]]:
        async with AsyncExitStack() as stack:
            await (cluster := Cluster(stack)).start()
            return await workload(cluster), cluster.procedures

    found, procedures = simulate(run())
    figure, bound = "".join(f"{each:8.2f}" for each in found), "<= " + ", ".join(map(str, bounds))
    met = all(each <= limit for each, limit in zip(found, bounds, strict=True))
    return Row(name, figure=figure, bound=bound, met=met), procedures


def counts(scale: Scale) -> Table:
    about = "round trips, messages and syncs per call, on the strict mirror of three servers"
    return Table("counts", about, "wall", [measure(name)[0] for name in WORKLOADS])


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.counts", description=__doc__)
    parser.add_argument("text", nargs="?", default="", help="run only the rows whose name contains this")
    text = parser.parse_args().text
    if not (names := [name for name in WORKLOADS if text in name]):
        parser.error(f"no row contains '{text}'")
    logging.disable(logging.WARNING)
    for row, procedures in map(measure, names):
        listed = ", ".join(f"{messages:.2f} {name}" for name, messages in procedures.items())
        print(f"{row.name:42}{row.figure}  {'met' if row.met else 'MISSED':8}{listed}", flush=True)


if __name__ == "__main__":
    main()

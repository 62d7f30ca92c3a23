"""A flat mirror against a binary tree whose inner nodes are servers.

Both run on a simulated network in virtual time, with bricks in memory. The figures are counts, or follow from counts,
so they do not depend on the machine. CPU and disk time are not modelled.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from functools import partial, wraps
from typing import Any
from unittest.mock import patch

import anyio

import volgraph
from benchmarks.measure import Scale
from benchmarks.tables import Row, Table
from volgraph.graph import FOPS, Translator
from volgraph.testing import SimNetwork, run, simulated
from volgraph.testing.runtime.loop import now
from volgraph.translators import Afr, Client, Memory, Server

SHAPES = ("flat", "tree")
SEED = 1
PORT = 24007
ONE_WAY_SECONDS = 50e-6
UPLINK_BYTES_PER_SECOND = 125e6  # 1 Gbit/s
MIB = 1 << 20
SMALL, LARGE = b"s" * 4096, b"l" * MIB
REPEATS = 8
"""Each operation runs this many times in a row. A bulk write has this many blocks of 1 MiB in all."""
SETTLE_SECONDS = 20
"""Long enough for delayed post-ops and unlocks to be sent."""

Figures = dict[str, float]


class LimitedUplinks(SimNetwork):
    """A network on which all connections of a host share one uplink, first come, first served."""

    def __init__(self, one_way: float = ONE_WAY_SECONDS, bytes_per_second: float = UPLINK_BYTES_PER_SECOND) -> None:
        super().__init__(SEED, delay=(one_way, one_way))
        self._bytes_per_second = bytes_per_second
        self._queued: Counter[str] = Counter()
        self._busy_until: defaultdict[str, float] = defaultdict(float)

    def transit_time(self, sender: str, receiver: str) -> float:
        size, self._queued[sender] = self.bytes_sent[sender] - self._queued[sender], self.bytes_sent[sender]
        self._busy_until[sender] = max(now(), self._busy_until[sender]) + size / self._bytes_per_second
        return self._busy_until[sender] - now() + super().transit_time(sender, receiver)


def tiers(scale: Scale) -> Table:
    columns: defaultdict[str, dict[str, list[str]]] = defaultdict(lambda: {shape: [] for shape in SHAPES})
    for shape in SHAPES:
        for replicas in scale.replicas:
            for name, value in measure(shape, replicas).items():
                columns[name][shape].append(f"{value:6.1f}")
    rows = [Row("replicas", figure="".join(f"{replicas:6}" for replicas in scale.replicas))]
    rows += [Row(f"{name}, {shape}", figure="".join(columns[name][shape])) for name in columns for shape in SHAPES]
    return Table("tiers", "one mirror of servers (flat) and pairs whose inner nodes are servers (tree)", "wall", rows)


def measure(shape: str, replicas: int) -> Figures:
    """Return all figures of one column, by row name."""
    figures: Figures = {}
    for experiment in (_operations, _bulk_writes):
        figures |= run(partial(experiment, shape, replicas), SEED, steps_max=10**9).value
    return figures


async def _operations(shape: str, replicas: int) -> Figures:
    """Count the fops, round trips and bytes of single operations, on links of unlimited bandwidth."""
    network = SimNetwork(SEED, delay=(ONE_WAY_SECONDS, ONE_WAY_SECONDS))
    fops_per_leaf, round_trips = {}, {}
    with _counting_brick_fops() as fops:
        async with _volume(shape, replicas, network) as volume:
            operations: dict[str, Callable[[int], Awaitable[object]]] = {
                "create 4 KiB": lambda number: _write(volume, f"/d/f{number}", "w", SMALL),
                "overwrite 4 KiB": lambda number: _write(volume, f"/d/f{number}", "r+", SMALL),
                "stat": lambda number: volume.stat(f"/d/f{number}"),
            }
            for name, operation in operations.items():
                fops.clear()
                began = anyio.current_time()
                for number in range(REPEATS):
                    await operation(number)
                round_trips[f"round trips, {name}"] = (anyio.current_time() - began) / (2 * ONE_WAY_SECONDS) / REPEATS
                await anyio.sleep(SETTLE_SECONDS)
                fops_per_leaf[f"fops per leaf, {name}"] = fops.total() / replicas / REPEATS
            before = network.bytes_sent["client"]
            await _write(volume, "/d/large", "w", LARGE)
            await anyio.sleep(SETTLE_SECONDS)
            sent = (network.bytes_sent["client"] - before) / MIB
    return {**fops_per_leaf, **round_trips, "MiB sent by the client for 1 MiB": sent}


async def _bulk_writes(shape: str, replicas: int) -> Figures:
    """Measure write throughput when every host has a limited uplink."""
    figures = {}
    async with _volume(shape, replicas, LimitedUplinks()) as volume:
        for name, writers in (("1 writer", 1), (f"{REPEATS} writers", REPEATS)):
            began = anyio.current_time()
            async with anyio.create_task_group() as tasks:
                for number in range(writers):
                    tasks.start_soon(_write, volume, f"/d/{writers}-{number}", "w", LARGE, REPEATS // writers)
            figures[f"MiB/s at 1 Gbit/s per host, {name}"] = REPEATS / (anyio.current_time() - began)
            await anyio.sleep(SETTLE_SECONDS)
    return figures


async def _write(volume: volgraph.Volume, path: str, mode: str, block: bytes, blocks: int = 1) -> None:
    async with volume.open(path, mode) as file:
        for _ in range(blocks):
            await file.write(block)


@asynccontextmanager
async def _volume(shape: str, replicas: int, network: SimNetwork) -> AsyncIterator[volgraph.Volume]:
    """Start each server on a host of its own. Yield the client's volume, idle and with the directory /d."""
    async with AsyncExitStack() as stack:

        async def mirror(name: str, leaves: int) -> Translator:
            sizes = [1] * leaves if shape == "flat" else [leaves // 2] * 2
            return Afr(name, [await served(f"{name}{index:x}", size) for index, size in enumerate(sizes)])

        async def served(name: str, leaves: int) -> Translator:
            exported = Memory(name) if leaves == 1 else await mirror(name, leaves)
            server = Server("server", [exported], listen_port=PORT, auth={name: "*"})
            await stack.enter_async_context(volgraph.Graph(server, simulated(SEED, name, network)))
            return Client(f"to-{name}", remote_host=name, remote_port=PORT, remote_subvolume=name)

        top = await mirror("n", replicas)
        volume = await stack.enter_async_context(volgraph.open(top, seams=simulated(SEED, "client", network)))
        await volume.mkdir("/d")
        await _write(volume, "/d/first", "w", SMALL)  # the first change also updates the generation numbers
        await anyio.sleep(2 * SETTLE_SECONDS)
        yield volume


@contextmanager
def _counting_brick_fops() -> Iterator[Counter[str]]:
    """Count the fops that all bricks receive, by name, but not those that a brick calls on itself.

    This patches the class because a counting translator above a brick would turn off the brick's fast paths.
    """
    counts: Counter[str] = Counter()
    depth = 0

    def counted(name: str, fop: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(fop)
        def call(*args: Any, **kwargs: Any) -> Any:
            nonlocal depth
            counts[name] += depth == 0
            depth += 1
            try:
                return fop(*args, **kwargs)
            finally:
                depth -= 1

        return call

    with ExitStack() as patches:
        for name in FOPS:
            patches.enter_context(patch.object(Memory, name, counted(name, getattr(Memory, name))))
        yield counts

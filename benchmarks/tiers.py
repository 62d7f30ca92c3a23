"""A flat mirror against a binary tree whose inner nodes are servers, in virtual time."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any
from unittest.mock import patch

import anyio

import volgraph
from benchmarks.measure import Scale
from benchmarks.simulation import (
    DISTANT_ROUND_TRIP_SECONDS,
    MIB,
    ONE_WAY_SECONDS,
    SEED,
    LimitedUplinks,
    seconds,
    served_volume,
    simulate,
)
from benchmarks.tables import Row, Table
from volgraph.graph import FOPS
from volgraph.testing import SimNetwork
from volgraph.translators import Memory

SHAPES = ("flat", "tree")
SMALL, LARGE = b"s" * 4096, b"l" * MIB
REPEATS = 8
"""Each operation runs this many times in a row."""

Figures = dict[str, float]
Operation = Callable[[volgraph.Volume, int], Awaitable[object]]

OPERATIONS: dict[str, Operation] = {
    "create 4 KiB": lambda volume, number: _write(volume, f"/d/f{number}", "w", SMALL),
    "write_bytes 4 KiB": lambda volume, number: volume.write_bytes(f"/d/g{number}", SMALL),
    "overwrite 4 KiB": lambda volume, number: _write(volume, f"/d/f{number}", "r+", SMALL),
    "stat": lambda volume, number: volume.stat(f"/d/f{number}"),
}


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
    for experiment in (_operations, _distant_sites, _bulk_writes):
        figures |= simulate(experiment(shape, replicas))
    return figures


async def _operations(shape: str, replicas: int) -> Figures:
    """Count the fops, round trips and bytes of single operations, on equal links of unlimited bandwidth."""
    network = SimNetwork(SEED, delay=(ONE_WAY_SECONDS, ONE_WAY_SECONDS))
    fops_per_leaf, round_trips = {}, {}
    with _counting_brick_fops() as fops:
        async with served_volume(shape, replicas, network) as volume:
            for name, operation in OPERATIONS.items():
                fops.clear()
                round_trips[f"round trips, {name}"] = await _mean_seconds(volume, operation) / (2 * ONE_WAY_SECONDS)
                fops_per_leaf[f"fops per leaf, {name}"] = fops.total() / replicas / REPEATS
            before = network.bytes_sent["client"]
            await seconds(_write(volume, "/d/large", "w", LARGE))
            sent = (network.bytes_sent["client"] - before) / MIB
    return {**fops_per_leaf, **round_trips, "MiB sent by the client for 1 MiB": sent}


async def _distant_sites(shape: str, replicas: int) -> Figures:
    """Time the operations when only the client's links are long, in round trips of such a link."""
    network = SimNetwork(SEED, delay=(ONE_WAY_SECONDS, ONE_WAY_SECONDS))
    for index in range(replicas):
        network.set_latency("client", f"n{index:x}", DISTANT_ROUND_TRIP_SECONDS / 2 - ONE_WAY_SECONDS)
    async with served_volume(shape, replicas, network) as volume:
        return {
            f"distant round trips, {name}": await _mean_seconds(volume, operation) / DISTANT_ROUND_TRIP_SECONDS
            for name, operation in OPERATIONS.items()
        }


async def _mean_seconds(volume: volgraph.Volume, operation: Operation) -> float:
    async def repeat() -> None:
        for number in range(REPEATS):
            await operation(volume, number)

    return await seconds(repeat()) / REPEATS


async def _bulk_writes(shape: str, replicas: int) -> Figures:
    """Measure write throughput when every host has a limited uplink."""

    async def write(volume: volgraph.Volume, writers: int, mib: int) -> None:
        async with anyio.create_task_group() as tasks:
            for number in range(writers):
                tasks.start_soon(_write, volume, f"/d/{number}", "w", LARGE, mib // writers)

    figures = {}
    for name, writers, mib, write_behind in (
        ("1 writer", 1, 8, False),
        ("8 writers", 8, 8, False),
        ("1 writer with write-behind", 1, 32, True),  # more than its window
    ):
        async with served_volume(shape, replicas, LimitedUplinks(), write_behind) as volume:
            figures[f"MiB/s at 1 Gbit/s per host, {name}"] = mib / await seconds(write(volume, writers, mib))
    return figures


async def _write(volume: volgraph.Volume, path: str, mode: str, block: bytes, blocks: int = 1) -> None:
    async with volume.open(path, mode) as file:
        for _ in range(blocks):
            await file.write(block)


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

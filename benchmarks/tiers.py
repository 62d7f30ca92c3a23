"""A flat mirror against trees whose inner nodes are servers, in virtual time."""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager
from functools import wraps
from random import Random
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
    SETTLE_SECONDS,
    LimitedUplinks,
    fan_out,
    seconds,
    served_volume,
    simulate,
)
from benchmarks.tables import Row, Table
from tests.support.rules import blame_mirror
from volgraph.graph import FOPS
from volgraph.testing import SimNetwork
from volgraph.translators import Afr, Memory

SHAPES = ("flat", "tree")
STRICT_SHAPES = {"flat strict": "flat", "strict tree": "relayed"}
"""The strict mirror, with the layout of its servers."""
SMALL = b"s" * 4096
REPEATS = 8
"""Each operation runs this many times in a row."""

type Figures = dict[str, float]
type Operation = Callable[[volgraph.Volume, int], Awaitable[object]]

OPERATIONS: dict[str, Operation] = {
    "create 4 KiB": lambda volume, number: _write(volume, f"/d/f{number}", "w", SMALL),
    "write_bytes 4 KiB": lambda volume, number: volume.write_bytes(f"/d/g{number}", SMALL),
    "overwrite 4 KiB": lambda volume, number: _write(volume, f"/d/f{number}", "r+", SMALL),
    "stat": lambda volume, number: volume.stat(f"/d/f{number}"),
}


def tiers(scale: Scale) -> Table:
    rows = _rows("", dict.fromkeys(SHAPES, scale.replicas), measure)
    rows += _rows("sites: ", {"flat strict": [9], "tree": [9], "strict tree": [9, scale.replicas[-1]]}, measure_sites)
    title = "one mirror of servers (flat), mirrors of served mirrors (tree), and one relayed mirror (strict tree)"
    return Table("tiers", title, "wall", rows)


def _rows(prefix: str, shapes: Mapping[str, Sequence[int]], column: Callable[[str, int], Figures]) -> list[Row]:
    cells: defaultdict[str, dict[str, str]] = defaultdict(lambda: dict.fromkeys(shapes, ""))
    for shape, sizes in shapes.items():
        for replicas in sizes:
            for name, value in column(shape, replicas).items():
                cells[name][shape] += f"{value:6.1f}"
    header = Row(f"{prefix}replicas", figure="".join(f"{replicas:6}" for replicas in max(shapes.values(), key=len)))
    return [header, *(Row(f"{prefix}{name}, {shape}", figure=cells[name][shape]) for name in cells for shape in shapes)]


def measure(shape: str, replicas: int) -> Figures:
    """Return all figures of one column, by row name."""
    figures: Figures = {}
    for experiment in (_operations, _distant_sites, _bulk_writes):
        figures |= simulate(experiment(shape, replicas))
    return figures


def measure_sites(shape: str, replicas: int) -> Figures:
    """Like `measure`, with the cost of heals."""
    return measure(shape, replicas) | simulate(_heals(shape, replicas))


def _volume(
    shape: str, replicas: int, network: SimNetwork, write_behind: bool = False
) -> AbstractAsyncContextManager[volgraph.Volume]:
    build: Callable[..., Afr] = Afr.recommended if shape in STRICT_SHAPES else blame_mirror
    return served_volume(STRICT_SHAPES.get(shape, shape), replicas, network, write_behind, build)


async def _operations(shape: str, replicas: int) -> Figures:
    """Count the fops, round trips and bytes of single operations, on equal links of unlimited bandwidth."""
    network = SimNetwork(SEED, delay=(ONE_WAY_SECONDS, ONE_WAY_SECONDS))
    fops_per_leaf, round_trips = {}, {}
    with _counting_brick_fops() as fops:
        async with _volume(shape, replicas, network) as volume:
            for name, operation in OPERATIONS.items():
                fops.clear()
                round_trips[f"round trips, {name}"] = await _mean_seconds(volume, operation) / (2 * ONE_WAY_SECONDS)
                fops_per_leaf[f"fops per leaf, {name}"] = fops.total() / replicas / REPEATS
            before = network.bytes_sent["client"]
            await _write_mib(volume, "/d/large", 1)  # no pause follows, which might include a new generation number
            sent = (network.bytes_sent["client"] - before) / MIB
    return {**fops_per_leaf, **round_trips, "MiB sent by the client for 1 MiB": sent}


async def _distant_sites(shape: str, replicas: int) -> Figures:
    """Time the operations when only the client's links are long, in round trips of such a link."""
    network = SimNetwork(SEED, delay=(ONE_WAY_SECONDS, ONE_WAY_SECONDS))
    for index in range(replicas):
        network.set_latency("client", f"n{index:x}", DISTANT_ROUND_TRIP_SECONDS / 2 - ONE_WAY_SECONDS)
    async with _volume(shape, replicas, network) as volume:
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
                tasks.start_soon(_write_mib, volume, f"/d/{number}", mib // writers)

    figures = {}
    for name, writers, mib, write_behind in (
        ("1 writer", 1, 8, False),
        ("8 writers", 8, 8, False),
        ("1 writer with write-behind", 1, 32, True),  # more than its window
    ):
        async with _volume(shape, replicas, LimitedUplinks(), write_behind) as volume:
            figures[f"MiB/s at 1 Gbit/s per host, {name}"] = mib / await seconds(write(volume, writers, mib))
    return figures


async def _heals(shape: str, replicas: int) -> Figures:
    """Count what the client sends after a leaf, or a site, has missed a file.

    A site is the largest subtree that is a minority: a third of nine leaves, or a quarter of a binary tree.
    """
    network, figures, mib = SimNetwork(SEED, delay=(ONE_WAY_SECONDS, ONE_WAY_SECONDS)), {}, 4
    site_leaves = replicas // (3 if fan_out("tree", replicas) == 3 else 4)
    async with _volume(shape, replicas, network) as volume:
        for what, leaves in ("leaf", 1), ("site", site_leaves):
            links = _links_to_last(leaves, replicas, is_flat=shape == "flat strict")
            for link in links:
                network.partition(*link)
                network.cut(*link)
            await seconds(_write_mib(volume, f"/d/{what}", mib))
            before = network.bytes_sent["client"]
            network.mend()
            await anyio.sleep(2 * SETTLE_SECONDS)
            if not (report := await volume.heal()).clean:
                raise RuntimeError(f"the {what} was not healed: {report}")
            figures[f"MiB sent by the client to heal 1 MiB on a {what}"] = (
                (network.bytes_sent["client"] - before) / MIB / mib
            )
    return figures


def _links_to_last(leaves: int, replicas: int, is_flat: bool) -> list[tuple[str, str]]:
    """Return the links whose loss takes the last `leaves` replicas offline."""
    if is_flat:
        return [("client", f"n{index:x}") for index in range(replicas - leaves, replicas)]
    above, host = "", "n"
    while replicas > leaves:
        width = fan_out("tree", replicas)
        above, host, replicas = host, f"{host}{width - 1}", replicas // width
    return [("client" if above == "n" else above, host)]


async def _write(volume: volgraph.Volume, path: str, mode: str, block: bytes) -> None:
    async with volume.open(path, mode) as file:
        await file.write(block)


async def _write_mib(volume: volgraph.Volume, path: str, mib: int) -> None:
    """Write a new file in calls of 1 MiB. The data never repeats, since equal data may cross a link only once."""
    random = Random(path)
    async with volume.open(path, "w") as file:
        for _ in range(mib):
            await file.write(random.randbytes(MIB))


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

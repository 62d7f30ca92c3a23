"""A brick on its worker thread against one on the event loop."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import volgraph
from benchmarks import fops
from benchmarks.bricks import Comparison, compare
from benchmarks.measure import Case, Scale
from benchmarks.stacks import LARGE, Stack, running
from benchmarks.strict import contender_of
from benchmarks.tables import Row, Table
from tests.support.gluster.our_server import our_server
from volgraph.translators import Afr, Client, Posix

IO_MODE_CASES: dict[str, Callable[[Stack], Case]] = {
    "stat": fops.stat,
    "lookup by name": fops.lookup,
    "4 KiB read": fops.read,
    "4 KiB write": fops.write,
    "128 KiB read": partial(fops.read, size=len(LARGE)),
    "128 KiB write": partial(fops.write, block=LARGE),
    "16 concurrent stats": partial(fops.concurrent_stats, number=16),
}


async def io_modes(scale: Scale) -> Table:
    """Measure the cost of the worker thread that isolates a hung disk."""
    with TemporaryDirectory(prefix="volgraph-bench-") as workdir:
        inline_dir, worker_dir = (str(Path(workdir, name)) for name in ("inline", "worker"))
        for directory in (inline_dir, worker_dir):
            os.mkdir(directory)
        async with (
            running(Posix("inline", directory=inline_dir, io_mode="inline")) as inline,
            running(Posix("worker", directory=worker_dir, io_mode="worker")) as worker,
        ):
            for stack in (inline, worker):
                await stack.top.writev(stack.call, stack.fd, LARGE, 0)
            comparisons: list[Comparison] = [
                (name, make(worker), make(inline), "inline", None) for name, make in IO_MODE_CASES.items()
            ]
            rows = await compare(scale.fewer(10), comparisons)
            rows += await compare(
                scale.fewer(60), [("create + close", fops.create(worker), fops.create(inline), "inline", None)]
            )
        rows += await _mirrored_to_server(scale, Path(workdir))
    return Table("io-mode", "a brick in io-mode worker, against io-mode inline (wall time)", "wall", rows)


async def _mirrored_to_server(scale: Scale, workdir: Path) -> list[Row]:
    """Time the Volume API on a mirror of a local brick and a server on loopback, where `auto` means `worker`."""
    async with AsyncExitStack() as stack:
        contenders = []
        for io_mode in ("auto", "inline"):
            (directory := workdir / f"near-{io_mode}").mkdir()
            port, subvolume = stack.enter_context(our_server(workdir, f"far-{io_mode}")).remote
            far = Client("far", remote_host="127.0.0.1", remote_port=port, remote_subvolume=subvolume)
            mirror = Afr("top", [Posix("near", directory=directory, io_mode=io_mode), far])
            volume = await stack.enter_async_context(volgraph.open(mirror))
            contenders.append(contender_of(volume, time.perf_counter))  # uvloop's clock counts whole milliseconds
        for turn in range(min(scale.turns, 6)):
            for contender in contenders[:: -1 if turn % 2 else 1]:
                await contender.take_turn(scale.fewer(30).calls)
    worker, inline = (each.results for each in contenders)
    names = ("create + 4 KiB write + close", "stat", "4 KiB write", "4 KiB read")
    return [Row(f"mirrored to a server: {name}", worker[name], "inline", inline[name]) for name in names]

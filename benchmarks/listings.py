"""A directory of a GlusterFS cluster, listed with attributes by who sees its names for the first time. The peer is a
mount of GlusterFS."""

from __future__ import annotations

import os
import time
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

import volgraph
from benchmarks.measure import Scale, Series
from benchmarks.tables import Row, Table
from tests.support.gluster.glusterd import Volume, running_cluster
from tests.support.gluster.real_gluster import Gluster, Missing, require_fuse

TURNS = 5
MAKERS = 16
KINDS = {"two sets of two copies": ("replica", "2"), "four bricks, one copy": ()}


async def cluster_listings(scale: Scale) -> Table:
    about = "new names of a GlusterFS cluster with their attributes, against its mount (wall time)"
    rows: list[Row] = []
    with TemporaryDirectory(prefix="volgraph-bench-") as folder, ExitStack() as stack:
        here = Path(folder)
        try:
            require_fuse()
            cluster = stack.enter_context(running_cluster(here))
        except Missing as reason:
            missing = str(reason).removeprefix("NOT RUN: ")
            return Table("cluster listings", about, "wall", [Row("all", not_run=missing)])
        for number, (name, kind) in enumerate(KINDS.items()):
            volume = cluster.volume(f"bench{number}", *kind, bricks=4)
            await _fill(volume, scale.calls)
            ours, theirs = Series(), Series()
            for _ in range(min(scale.turns, TURNS)):
                ours.add(*await _by_volume(volume, scale.calls))
                theirs.add(*_by_mount(volume, here, scale.calls))
            rows.append(Row(f"a name, {name}", ours, "GlusterFS's mount", theirs))
    return Table("cluster listings", about, "wall", rows)


async def _fill(volume: Volume, count: int) -> None:
    async with volgraph.open(volume.url) as vol:

        async def make(first: int) -> None:
            for number in range(first, count, MAKERS):
                await vol.mknod(f"/name-{number:05}.txt")

        async with anyio.create_task_group() as group:
            for first in range(MAKERS):
                group.start_soon(make, first)


async def _by_volume(volume: Volume, count: int) -> tuple[float, float]:
    """Seconds a name, by the wall clock and in CPU time."""
    async with volgraph.open(volume.url) as vol:
        wall, cpu = time.perf_counter(), time.process_time()
        found = [(entry.name, entry.stat()) async for entry in vol.scandir("/")]
        took = time.perf_counter() - wall, time.process_time() - cpu
    assert len(found) == count
    return took[0] / count, took[1] / count


def _by_mount(volume: Volume, folder: Path, count: int) -> tuple[float, float]:
    """The same. The CPU time is that of the caller, not of the mount."""
    with Gluster(folder) as gluster:
        mount = gluster.mount("mnt", volume.volfile, kernel_cache="all")
        wall, cpu = time.perf_counter(), time.process_time()
        found = [(entry.name, entry.stat()) for entry in os.scandir(mount.path)]
        took = time.perf_counter() - wall, time.process_time() - cpu
    assert len(found) == count
    return took[0] / count, took[1] / count

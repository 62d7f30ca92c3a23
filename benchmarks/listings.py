"""A cold listing with attributes of a directory in a GlusterFS cluster, against a GlusterFS mount."""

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
CREATORS = 16
LAYOUTS = {"two sets of two replicas": ("replica", "2"), "four bricks, unreplicated": ()}


async def cluster_listings(scale: Scale) -> Table:
    about = "a cold listing with attributes in a GlusterFS cluster, against its mount (wall time)"
    rows: list[Row] = []
    with TemporaryDirectory(prefix="volgraph-bench-") as temporary, ExitStack() as stack:
        workdir = Path(temporary)
        try:
            require_fuse()
            cluster = stack.enter_context(running_cluster(workdir))
        except Missing as reason:
            missing = str(reason).removeprefix("NOT RUN: ")
            return Table("cluster listings", about, "wall", [Row("all", not_run=missing)])
        for number, (name, layout) in enumerate(LAYOUTS.items()):
            volume = cluster.volume(f"bench{number}", *layout, bricks=4)
            await _fill(volume, scale.calls)
            ours, theirs = Series(), Series()
            for _ in range(min(scale.turns, TURNS)):
                ours.add(*await _by_volume(volume, scale.calls))
                theirs.add(*_by_mount(volume, workdir, scale.calls))
            rows.append(Row(f"per entry, {name}", ours, "GlusterFS's mount", theirs))
    return Table("cluster listings", about, "wall", rows)


async def _fill(volume: Volume, count: int) -> None:
    async with volgraph.open(volume.url) as vol:

        async def create(first: int) -> None:
            for number in range(first, count, CREATORS):
                await vol.mknod(f"/name-{number:05}.txt")

        async with anyio.create_task_group() as group:
            for first in range(CREATORS):
                group.start_soon(create, first)


async def _by_volume(volume: Volume, count: int) -> tuple[float, float]:
    """Return the wall and CPU seconds per entry through the Volume API."""
    async with volgraph.open(volume.url) as vol:
        wall, cpu = time.perf_counter(), time.process_time()
        entries = [(entry.name, entry.stat()) async for entry in vol.scandir("/")]
        elapsed = time.perf_counter() - wall, time.process_time() - cpu
    assert len(entries) == count
    return elapsed[0] / count, elapsed[1] / count


def _by_mount(volume: Volume, workdir: Path, count: int) -> tuple[float, float]:
    """Return the wall and CPU seconds per entry through a mount, excluding the mount's own CPU time."""
    with Gluster(workdir) as gluster:
        mount = gluster.mount("mnt", volume.volfile, kernel_cache="all")
        wall, cpu = time.perf_counter(), time.process_time()
        entries = [(entry.name, entry.stat()) for entry in os.scandir(mount.path)]
        elapsed = time.perf_counter() - wall, time.process_time() - cpu
    assert len(entries) == count
    return elapsed[0] / count, elapsed[1] / count

"""Operations by path in a GlusterFS cluster, against libgfapi on the same volume."""

import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

import volgraph
from benchmarks import gfapi_turn
from benchmarks.measure import Contender, Scale, Turn, take_turns
from benchmarks.stacks import BLOCK, CHUNK
from benchmarks.tables import Row, Table
from tests.support.gluster.gfapi import in_child, require_gfapi
from tests.support.gluster.glusterd import running_cluster
from tests.support.gluster.real_gluster import Missing

PEER = "GlusterFS's replicate"
DIRECTORY = gfapi_turn.DIRECTORY
CALLERS = 16
LABELS = {
    "create": "create + 4 KiB write + close",
    "stat": "stat",
    "read": "open + read + close",
    "rename": "rename",
    "unlink": "unlink",
    "large": "1 MiB read",
}

type Step = Callable[[int], Awaitable[object]]


async def cluster_paths(scale: Scale) -> Table:
    """Both clients use one volume of two sets of two replicas, created by glusterd."""
    about = "operations on warm files in a GlusterFS cluster, against libgfapi (wall time)"
    with TemporaryDirectory(prefix="volgraph-bench-") as temporary, ExitStack() as stack:
        workdir = Path(temporary)
        try:
            require_gfapi()
            cluster = stack.enter_context(running_cluster(workdir))
        except Missing as reason:
            missing = str(reason).removeprefix("NOT RUN: ")
            return Table("cluster paths", about, "wall", [Row("all", not_run=missing)])
        volume = cluster.volume("bench", "replica", "2", bricks=4)
        volfile = workdir / "bench.vol"
        volfile.write_text(volume.volfile)
        rows = []
        for callers, keys in ((1, ("create", "stat", "rename", "unlink", "large")), (CALLERS, ("create", "stat"))):
            peer = Contender(by_gfapi(volfile, workdir / "gfapi.log", callers))
            async with volgraph.open(volume.url) as vol:
                await take_turns(scale.fewer(40, turns=5), ours := Contender(by_volume(vol, callers)), peer)
            suffix = f", {callers} callers" if callers > 1 else ""
            rows += [Row(LABELS[key] + suffix, ours.results[key], PEER, peer.results[key]) for key in keys]
    return Table("cluster paths", about, "wall", rows)


# --- contenders ------------------------------------------------------------------------------------------------------


def by_volume(vol: volgraph.Volume, callers: int = 1) -> Callable[[int], Awaitable[Turn]]:
    """Return a turn that uses the Volume API."""

    async def create(number: int) -> None:
        async with vol.open(f"{DIRECTORY}/file-{number}", "xb") as file:
            await file.write(BLOCK)

    steps: dict[str, Step] = {
        "create": create,
        "stat": lambda number: vol.stat(f"{DIRECTORY}/file-{number}"),
        "read": lambda number: vol.read_bytes(f"{DIRECTORY}/file-{number}"),
        "rename": lambda number: vol.rename(f"{DIRECTORY}/file-{number}", f"{DIRECTORY}/moved-{number}"),
        "unlink": lambda number: vol.unlink(f"{DIRECTORY}/moved-{number}"),
    }

    async def turn(files: int) -> Turn:
        await vol.makedirs(DIRECTORY, exist_ok=True)
        results = {key: await timed(step, files, callers) for key, step in steps.items()}
        if callers == 1:
            results["large"] = await read_large(files)
        return results

    async def read_large(files: int) -> tuple[float, float]:
        await vol.write_bytes(f"{DIRECTORY}/large", CHUNK)
        async with vol.open(f"{DIRECTORY}/large") as file:
            seconds = await timed(lambda number: file.pread(len(CHUNK), 0), files, 1)
        await vol.unlink(f"{DIRECTORY}/large")
        return seconds

    return turn


async def timed(step: Step, count: int, callers: int) -> tuple[float, float]:
    """Return the wall and CPU seconds per call."""

    async def work(first: int) -> None:
        for number in range(first, count, callers):
            await step(number)

    wall, cpu = time.perf_counter(), time.process_time()
    if callers == 1:
        await work(0)
    else:
        async with anyio.create_task_group() as group:
            for first in range(callers):
                group.start_soon(work, first)
    return (time.perf_counter() - wall) / count, (time.process_time() - cpu) / count


def by_gfapi(volfile: Path, log: Path, callers: int = 1) -> Callable[[int], Awaitable[Turn]]:
    """Run each turn in a child process."""

    async def turn(files: int) -> Turn:
        elapsed = in_child(volfile, gfapi_turn.paths_turn, files, callers, log=log)
        return {key: (wall, cpu) for key, (wall, cpu) in elapsed.items()}

    return turn

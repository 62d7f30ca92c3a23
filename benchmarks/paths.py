"""Operations by path on two local bricks, on two served bricks and in a GlusterFS cluster.

The peer is GlusterFS's replicate through libgfapi. In the cluster, both use the same volume.
"""

import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

import volgraph
from benchmarks import afr, gfapi_turn
from benchmarks.measure import Contender, Scale, Turn, take_turns
from benchmarks.stacks import BLOCK, CHUNK, tmpfs_directory
from benchmarks.tables import Row, Table
from tests.support.gluster.gfapi import in_child, require_gfapi, require_posix_in_process
from tests.support.gluster.glusterd import running_cluster
from tests.support.gluster.our_server import our_server
from tests.support.gluster.real_gluster import Gluster, Missing, require_gluster
from tests.support.gluster.volfiles import replicate_volfile
from tests.support.rules import blame_mirror
from volgraph.translators import Afr, Client

PEER = "GlusterFS's replicate"
DIRECTORY = gfapi_turn.DIRECTORY
DEEP = "/1/2/3/4/5/6"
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


async def paths(scale: Scale) -> Table:
    with TemporaryDirectory(prefix="volgraph-bench-", dir=tmpfs_directory()) as temporary:
        workdir = Path(temporary)
        peer, missing = None, ""
        try:
            require_posix_in_process()
            require_gluster(workdir)
            volfile = workdir / "theirs.vol"
            volfile.write_text(afr.replicate_volfile([workdir / "theirs" / name for name in ("a", "b")]))
            peer = Contender(by_gfapi(volfile, workdir / "gfapi.log"))
        except Missing as reason:
            missing = str(reason).removeprefix("NOT RUN: ")
        async with volgraph.open(afr.mirror(workdir / "ours")) as vol:
            await vol.makedirs(DEEP)
            ours = Contender(by_volume(vol))
            await take_turns(scale.fewer(10), ours, peer)
    rows = rows_of(LABELS, 1, ours, peer, missing)
    rows.append(Row("stat, six directories deep", ours.results["deep"], "in the root", ours.results["top"]))
    return Table("paths", "operations by path on two local replicas, against GlusterFS's (wall time)", "wall", rows)


async def served_paths(scale: Scale) -> Table:
    """Measure one caller and sixteen concurrent ones: tasks for volgraph, and threads for libgfapi."""
    with TemporaryDirectory(prefix="volgraph-bench-") as temporary, ExitStack() as servers:
        workdir = Path(temporary)
        remotes = [servers.enter_context(our_server(workdir, name)).remote for name in ("near", "far")]
        volfile, missing = None, ""
        try:
            volfile = servers.enter_context(served_replicate(workdir))
        except Missing as reason:
            missing = str(reason).removeprefix("NOT RUN: ")
        rows = []
        for callers, keys in ((1, ("create", "stat", "rename", "unlink")), (CALLERS, ("create", "stat"))):
            peer = volfile and Contender(by_gfapi(volfile, workdir / "gfapi.log", callers))
            async with volgraph.open(served_mirror(remotes)) as vol:
                await take_turns(scale.fewer(40), ours := Contender(by_volume(vol, callers)), peer)
            rows += rows_of(keys, callers, ours, peer, missing)
    about = "operations by path on two served bricks, against GlusterFS's over two glusterfsd (wall time)"
    return Table("served paths", about, "wall", rows)


async def cluster_paths(scale: Scale) -> Table:
    """Both clients use one volume of two sets of two replicas, created by glusterd."""
    about = "operations by path in a GlusterFS cluster, against libgfapi (wall time)"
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
            rows += rows_of(keys, callers, ours, peer)
    return Table("cluster paths", about, "wall", rows)


def rows_of(keys: Iterable[str], callers: int, ours: Contender, peer: Contender | None, missing: str = "") -> list[Row]:
    suffix = f", {callers} callers" if callers > 1 else ""
    return [
        Row(LABELS[key] + suffix, ours.results[key], PEER, peer and peer.results[key], not_run=missing) for key in keys
    ]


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
            results |= await single_caller_steps(files)
        return results

    async def single_caller_steps(files: int) -> Turn:
        """Time reads of a large file, and stats at two depths."""
        await vol.write_bytes(f"{DIRECTORY}/large", CHUNK)
        async with vol.open(f"{DIRECTORY}/large") as file:
            large = await timed(lambda number: file.pread(len(CHUNK), 0), files, 1)
        await vol.unlink(f"{DIRECTORY}/large")
        deep = DEEP if await vol.exists(DEEP) else DIRECTORY
        return {
            "large": large,
            "top": await timed(lambda number: vol.stat(DIRECTORY), files, 1),
            "deep": await timed(lambda number: vol.stat(deep), files, 1),
        }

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


def served_mirror(remotes: list[tuple[int, str]]) -> Afr:
    children = [
        Client(name, remote_host="127.0.0.1", remote_port=port, remote_subvolume=subvolume)
        for name, (port, subvolume) in zip(("near", "far"), remotes, strict=True)
    ]
    return blame_mirror("mirror", children)


@contextmanager
def served_replicate(workdir: Path) -> Iterator[Path]:
    """Start two GlusterFS bricks and yield a replicate volfile for them. Raise `Missing` without GlusterFS."""
    require_gfapi()
    with Gluster(workdir) as gluster:
        bricks = [gluster.brick(name) for name in ("a", "b")]
        volfile = workdir / "served.vol"
        volfile.write_text(replicate_volfile([brick.remote for brick in bricks]))
        yield volfile

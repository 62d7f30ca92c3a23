"""Operations by path on two local bricks, on two served bricks and in a GlusterFS cluster.

The peer is GlusterFS's replicate through libgfapi. In the cluster, both use the same volume.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio
import attrs

import volgraph
from benchmarks import afr, gfapi_turn
from benchmarks.entry_ops import tmpfs_directory
from benchmarks.measure import Scale, Series
from benchmarks.messages import Messages
from benchmarks.stacks import BLOCK, CHUNK
from benchmarks.tables import Row, Table, at_most
from tests.support.gluster.gfapi import in_child, require_gfapi, require_posix_in_process
from tests.support.gluster.glusterd import running_cluster
from tests.support.gluster.our_server import our_server
from tests.support.gluster.real_gluster import Gluster, Missing, require_gluster
from tests.support.gluster.volfiles import replicate_volfile
from volgraph.translators import Afr, Client

TURNS = 5
FINE_TURNS = 15
"""For tables whose rows are close to their bounds. With five turns, ratios vary by 10 % between runs."""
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
LOCAL_BOUNDS = {"create": 1.35, "stat": 0.55, "read": 0.75, "rename": 0.8, "unlink": 0.8, "large": 1.0}
"""The maximum times, relative to GlusterFS."""
SERVED_BOUNDS = {"create": 1.05, "stat": 1.25, "rename": 0.75, "unlink": 0.75}
"""With volgraph servers, `eager-entry-lock` is on by default."""
NOT_EAGER_BOUNDS = {"create": 1.7, "rename": 1.6, "unlink": 2.0}
CONCURRENT_BOUNDS = {"create": 1.0, "stat": 0.5}
DEPTH_BOUND = 1.55
"""The maximum time of a stat six directories deep, relative to one in the root."""

Turn = dict[str, tuple[float, float]]
Step = Callable[[int], Awaitable[object]]


@attrs.define
class Contender:
    turn: Callable[[int], Awaitable[Turn]]
    results: dict[str, Series] = attrs.field(factory=lambda: defaultdict(Series))

    async def take_turn(self, files: int) -> None:
        for key, figures in (await self.turn(files)).items():
            self.results[key].add(*figures)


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
            await interleave(scale, ours, peer, FINE_TURNS)
    rows = rows_of(LOCAL_BOUNDS, "", ours, peer, missing)
    rows.append(
        at_most(
            DEPTH_BOUND, "wall", "stat, six directories deep", ours.results["deep"], "in the root", ours.results["top"]
        )
    )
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
        for suffix, eager, callers, bounds in (
            ("", "auto", 1, SERVED_BOUNDS),
            (f", {CALLERS} callers", "auto", CALLERS, CONCURRENT_BOUNDS),
            (", eager-entry-lock off", "off", 1, NOT_EAGER_BOUNDS),
        ):
            peer = volfile and Contender(by_gfapi(volfile, workdir / "gfapi.log", callers))
            async with volgraph.open(served_mirror(remotes, eager)) as vol:
                ours = Contender(by_volume(vol, callers))
                await interleave(scale.fewer(4), ours, peer, FINE_TURNS)
            rows += rows_of(bounds, suffix, ours, peer, missing)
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
        eager, replicate = workdir / "eager.vol", "type cluster/replicate\n"
        eager.write_text(volume.volfile.replace(replicate, f"{replicate}option eager-entry-lock on\n"))
        rows = []
        for suffix, spec, callers, keys in (
            ("", volume.url, 1, ("create", "stat", "rename", "unlink", "large")),
            (f", {CALLERS} callers", volume.url, CALLERS, ("create", "stat")),
            (", eager-entry-lock on", str(eager), 1, ("unlink",)),
            (f", eager-entry-lock on, {CALLERS} callers", str(eager), CALLERS, ("create",)),
        ):
            peer = Contender(by_gfapi(volfile, workdir / "gfapi.log", callers))
            async with volgraph.open(spec) as vol:
                turn = by_volume(vol, callers)
                ours = Contender(turn if spec == volume.url else with_unlock(vol, turn))
                await interleave(scale.fewer(4), ours, peer)
            rows += [Row(LABELS[key] + suffix, ours.results[key], PEER, peer.results[key]) for key in keys]
        for key, callers in (("unlink", 1), ("create", CALLERS)):
            peer = Contender(by_gfapi(volfile, workdir / "gfapi.log", callers))
            async with volgraph.open(volume.url) as vol:
                ours = Contender(by_volume(vol, callers, {key: getattr(await Messages.of(vol), key)}))
                await interleave(scale.fewer(4), ours, peer)
            name = LABELS[key] + (f", {callers} callers" if callers > 1 else "")
            rows.append(Row(f"{name}: RPCs only", ours.results[key], PEER, peer.results[key]))
    return Table("cluster paths", about, "wall", rows)


async def interleave(scale: Scale, ours: Contender, peer: Contender | None, turns: int = TURNS) -> None:
    contenders = [ours, *([peer] if peer else [])]
    for number in range(min(scale.turns, turns)):
        for contender in contenders if number % 2 == 0 else reversed(contenders):
            await contender.take_turn(scale.fewer(10).calls)


def rows_of(bounds: dict[str, float], suffix: str, ours: Contender, peer: Contender | None, missing: str) -> list[Row]:
    rows = []
    for key, bound in bounds.items():
        name, results = LABELS[key] + suffix, ours.results[key]
        if peer is None:
            rows.append(Row(name, results, bound=f"<= {bound:g} x", not_run=missing))
        else:
            rows.append(at_most(bound, "wall", name, results, PEER, peer.results[key]))
    return rows


# --- contenders ------------------------------------------------------------------------------------------------------


def by_volume(
    vol: volgraph.Volume, callers: int = 1, overrides: dict[str, Step] | None = None
) -> Callable[[int], Awaitable[Turn]]:
    """Return a turn that uses the Volume API. `overrides` replaces individual steps."""

    async def create(number: int) -> None:
        async with vol.open(f"{DIRECTORY}/file-{number}", "xb") as file:
            await file.write(BLOCK)

    steps: dict[str, Step] = {
        "create": create,
        "stat": lambda number: vol.stat(f"{DIRECTORY}/file-{number}"),
        "read": lambda number: vol.read_bytes(f"{DIRECTORY}/file-{number}"),
        "rename": lambda number: vol.rename(f"{DIRECTORY}/file-{number}", f"{DIRECTORY}/moved-{number}"),
        "unlink": lambda number: vol.unlink(f"{DIRECTORY}/moved-{number}"),
        **(overrides or {}),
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


def with_unlock(vol: volgraph.Volume, turn: Callable[[int], Awaitable[Turn]]) -> Callable[[int], Awaitable[Turn]]:
    """Release the directory's eager lock after each turn.

    The event loop is blocked during the peer's turn, so the peer would otherwise wait forever.
    """

    async def unlocking(files: int) -> Turn:
        results = await turn(files)
        await vol.fsync(DIRECTORY)
        return results

    return unlocking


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


def served_mirror(remotes: list[tuple[int, str]], eager: str = "auto") -> Afr:
    children = [
        Client(name, remote_host="127.0.0.1", remote_port=port, remote_subvolume=subvolume)
        for name, (port, subvolume) in zip(("near", "far"), remotes, strict=True)
    ]
    return Afr("mirror", children, eager_entry_lock=eager)


@contextmanager
def served_replicate(workdir: Path) -> Iterator[Path]:
    """Start two GlusterFS bricks and yield a replicate volfile for them. Raise `Missing` without GlusterFS."""
    require_gfapi()
    with Gluster(workdir) as gluster:
        bricks = [gluster.brick(name) for name in ("a", "b")]
        volfile = workdir / "served.vol"
        volfile.write_text(replicate_volfile([brick.remote for brick in bricks]))
        yield volfile

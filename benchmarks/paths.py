"""Files in a folder, by their paths, as programs use them: over two local bricks, over two served ones, and in a volume
of a GlusterFS cluster. The peer is GlusterFS's replicate, through libgfapi; in the cluster it uses the same volume.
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
from benchmarks.measure import Scale, Series
from benchmarks.messages import Messages
from benchmarks.names import in_memory
from benchmarks.stacks import BLOCK, PIECE
from benchmarks.tables import Row, Table, at_most
from tests.support.gluster.gfapi import in_child, require_gfapi, require_posix_in_process
from tests.support.gluster.glusterd import running_cluster
from tests.support.gluster.our_server import our_server
from tests.support.gluster.real_gluster import Gluster, Missing, require_gluster
from tests.support.gluster.volfiles import replicate_volfile
from volgraph.translators import Afr, Client

TURNS = 5
FINE_TURNS = 15
"""For tables whose rows come close to their bounds: with five turns a ratio moves by a tenth from run to run."""
PEER = "GlusterFS's replicate"
FOLDER = gfapi_turn.FOLDER
DEEP = "/1/2/3/4/5/6"
CALLERS = 16
WORDS = {
    "create": "create + 4 KiB write + close",
    "stat": "stat",
    "read": "open + read + close",
    "rename": "rename",
    "unlink": "unlink",
    "large": "1 MiB read",
}
LOCAL_BOUNDS = {"create": 1.35, "stat": 0.55, "read": 0.75, "rename": 0.8, "unlink": 0.8, "large": 1.0}
"""How much of GlusterFS's time each may take."""
SERVED_BOUNDS = {"create": 1.05, "stat": 1.25, "rename": 0.75, "unlink": 0.75}
"""On servers of volgraph `eager-entry-lock` is on, unless the spec says otherwise."""
NOT_EAGER_BOUNDS = {"create": 1.7, "rename": 1.6, "unlink": 2.0}
CROWDED_BOUNDS = {"create": 1.0, "stat": 0.5}
DEPTH_BOUND = 1.55
"""How much longer a stat six folders deep may take than one in the root."""

Turn = dict[str, tuple[float, float]]
Step = Callable[[int], Awaitable[object]]


@attrs.define
class Contender:
    turn: Callable[[int], Awaitable[Turn]]
    found: dict[str, Series] = attrs.field(factory=lambda: defaultdict(Series))

    async def take_turn(self, files: int) -> None:
        for key, figures in (await self.turn(files)).items():
            self.found[key].add(*figures)


async def paths(scale: Scale) -> Table:
    with TemporaryDirectory(prefix="volgraph-bench-", dir=in_memory()) as folder:
        here = Path(folder)
        peer, missing = None, ""
        try:
            require_posix_in_process()
            require_gluster(here)
            volfile = here / "theirs.vol"
            volfile.write_text(afr.replicate_volfile([here / "theirs" / name for name in ("a", "b")]))
            peer = Contender(theirs(volfile, here / "gfapi.log"))
        except Missing as reason:
            missing = str(reason).removeprefix("NOT RUN: ")
        async with volgraph.open(afr.mirror(here / "ours")) as vol:
            await vol.makedirs(DEEP)
            ours = Contender(by_volume(vol))
            await by_turns(scale, ours, peer, FINE_TURNS)
    rows = rows_of(LOCAL_BOUNDS, "", ours, peer, missing)
    rows.append(
        at_most(DEPTH_BOUND, "wall", "stat, six folders deep", ours.found["deep"], "in the root", ours.found["top"])
    )
    return Table(
        "paths", "files in a folder of two local copies, by path, against GlusterFS's (wall time)", "wall", rows
    )


async def served_paths(scale: Scale) -> Table:
    """One caller, and sixteen at once: tasks here, threads there."""
    with TemporaryDirectory(prefix="volgraph-bench-") as folder, ExitStack() as servers:
        here = Path(folder)
        remotes = [servers.enter_context(our_server(here, name)).remote for name in ("near", "far")]
        volfile, missing = None, ""
        try:
            volfile = servers.enter_context(served_replicate(here))
        except Missing as reason:
            missing = str(reason).removeprefix("NOT RUN: ")
        rows = []
        for how, eager, callers, bounds in (
            ("", "auto", 1, SERVED_BOUNDS),
            (f", {CALLERS} callers", "auto", CALLERS, CROWDED_BOUNDS),
            (", eager-entry-lock off", "off", 1, NOT_EAGER_BOUNDS),
        ):
            peer = volfile and Contender(theirs(volfile, here / "gfapi.log", callers))
            async with volgraph.open(served_mirror(remotes, eager)) as vol:
                ours = Contender(by_volume(vol, callers))
                await by_turns(scale.fewer(4), ours, peer, FINE_TURNS)
            rows += rows_of(bounds, how, ours, peer, missing)
    about = "the same over two served bricks, against GlusterFS's over two glusterfsd (wall time)"
    return Table("served paths", about, "wall", rows)


async def cluster_paths(scale: Scale) -> Table:
    """Both use the same volume, which glusterd has made: two sets of two copies."""
    about = "the same in one volume of a GlusterFS cluster, against libgfapi (wall time)"
    with TemporaryDirectory(prefix="volgraph-bench-") as folder, ExitStack() as stack:
        here = Path(folder)
        try:
            require_gfapi()
            cluster = stack.enter_context(running_cluster(here))
        except Missing as reason:
            missing = str(reason).removeprefix("NOT RUN: ")
            return Table("cluster paths", about, "wall", [Row("all", not_run=missing)])
        volume = cluster.volume("bench", "replica", "2", bricks=4)
        volfile = here / "bench.vol"
        volfile.write_text(volume.volfile)
        eager, replicate = here / "eager.vol", "type cluster/replicate\n"
        eager.write_text(volume.volfile.replace(replicate, f"{replicate}option eager-entry-lock on\n"))
        rows = []
        for how, spec, callers, keys in (
            ("", volume.url, 1, ("create", "stat", "rename", "unlink", "large")),
            (f", {CALLERS} callers", volume.url, CALLERS, ("create", "stat")),
            (", eager-entry-lock on", str(eager), 1, ("unlink",)),
            (f", the same, {CALLERS} callers", str(eager), CALLERS, ("create",)),
        ):
            peer = Contender(theirs(volfile, here / "gfapi.log", callers))
            async with volgraph.open(spec) as vol:
                turn = by_volume(vol, callers)
                ours = Contender(turn if spec == volume.url else then_unlocked(vol, turn))
                await by_turns(scale.fewer(4), ours, peer)
            rows += [Row(WORDS[key] + how, ours.found[key], PEER, peer.found[key]) for key in keys]
        for key, callers in (("unlink", 1), ("create", CALLERS)):
            peer = Contender(theirs(volfile, here / "gfapi.log", callers))
            async with volgraph.open(volume.url) as vol:
                ours = Contender(by_volume(vol, callers, {key: getattr(await Messages.of(vol), key)}))
                await by_turns(scale.fewer(4), ours, peer)
            name = WORDS[key] + f", {callers} callers" * (callers > 1)
            rows.append(Row(f"{name}: its messages alone", ours.found[key], PEER, peer.found[key]))
    return Table("cluster paths", about, "wall", rows)


async def by_turns(scale: Scale, ours: Contender, peer: Contender | None, turns: int = TURNS) -> None:
    contenders = [ours, *([peer] if peer else [])]
    for number in range(min(scale.turns, turns)):
        for contender in contenders if number % 2 == 0 else reversed(contenders):
            await contender.take_turn(scale.fewer(10).calls)


def rows_of(bounds: dict[str, float], how: str, ours: Contender, peer: Contender | None, missing: str) -> list[Row]:
    rows = []
    for key, bound in bounds.items():
        name, found = WORDS[key] + how, ours.found[key]
        if peer is None:
            rows.append(Row(name, found, bound=f"<= {bound:g} x", not_run=missing))
        else:
            rows.append(at_most(bound, "wall", name, found, PEER, peer.found[key]))
    return rows


# --- who is measured -------------------------------------------------------------------------------------------------


def by_volume(
    vol: volgraph.Volume, callers: int = 1, instead: dict[str, Step] | None = None
) -> Callable[[int], Awaitable[Turn]]:
    """`instead`: steps that are not taken by the volume."""

    async def make(number: int) -> None:
        async with vol.open(f"{FOLDER}/file-{number}", "xb") as file:
            await file.write(BLOCK)

    steps: dict[str, Step] = {
        "create": make,
        "stat": lambda number: vol.stat(f"{FOLDER}/file-{number}"),
        "read": lambda number: vol.read_bytes(f"{FOLDER}/file-{number}"),
        "rename": lambda number: vol.rename(f"{FOLDER}/file-{number}", f"{FOLDER}/moved-{number}"),
        "unlink": lambda number: vol.unlink(f"{FOLDER}/moved-{number}"),
        **(instead or {}),
    }

    async def turn(files: int) -> Turn:
        await vol.makedirs(FOLDER, exist_ok=True)
        found = {key: await timed(step, files, callers) for key, step in steps.items()}
        if callers == 1:
            found |= await others(files)
        return found

    async def others(files: int) -> Turn:
        """A large file, and paths of two lengths."""
        await vol.write_bytes(f"{FOLDER}/large", PIECE)
        async with vol.open(f"{FOLDER}/large") as file:
            large = await timed(lambda number: file.pread(len(PIECE), 0), files, 1)
        await vol.unlink(f"{FOLDER}/large")
        deep = DEEP if await vol.exists(DEEP) else FOLDER
        return {
            "large": large,
            "top": await timed(lambda number: vol.stat(FOLDER), files, 1),
            "deep": await timed(lambda number: vol.stat(deep), files, 1),
        }

    return turn


def then_unlocked(vol: volgraph.Volume, turn: Callable[[int], Awaitable[Turn]]) -> Callable[[int], Awaitable[Turn]]:
    """The event loop stands still during the peer's turn. The peer would wait for ever if the folder stayed locked."""

    async def unlocking(files: int) -> Turn:
        found = await turn(files)
        await vol.fsync(FOLDER)
        return found

    return unlocking


async def timed(step: Step, count: int, callers: int) -> tuple[float, float]:
    """Seconds per call, by the wall clock and in CPU time."""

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


def theirs(volfile: Path, log: Path, callers: int = 1) -> Callable[[int], Awaitable[Turn]]:
    """Each turn in a process of its own."""

    async def turn(files: int) -> Turn:
        took = in_child(volfile, gfapi_turn.paths_turn, files, callers, log=log)
        return {key: (wall, cpu) for key, (wall, cpu) in took.items()}

    return turn


def served_mirror(remotes: list[tuple[int, str]], eager: str = "auto") -> Afr:
    children = [
        Client(name, remote_host="127.0.0.1", remote_port=port, remote_subvolume=subvolume)
        for name, (port, subvolume) in zip(("near", "far"), remotes, strict=True)
    ]
    return Afr("mirror", children, eager_entry_lock=eager)


@contextmanager
def served_replicate(folder: Path) -> Iterator[Path]:
    """The volfile of a replicate over two running bricks of GlusterFS. Missing."""
    require_gfapi()
    with Gluster(folder) as gluster:
        bricks = [gluster.brick(name) for name in ("a", "b")]
        volfile = folder / "served.vol"
        volfile.write_text(replicate_volfile([brick.remote for brick in bricks]))
        yield volfile

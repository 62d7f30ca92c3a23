"""Create, rename and unlink in a brick, against GlusterFS's storage/posix in process through libgfapi.

On a disk, the file system's work on the handle directories dominates and varies widely. The bricks are therefore on
tmpfs if it supports `trusted.*` attributes.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from pathlib import Path
from tempfile import TemporaryDirectory

import attrs

import volgraph
from benchmarks import gfapi_turn
from benchmarks.measure import Scale, Series
from benchmarks.stacks import BLOCK, Stack, running
from benchmarks.tables import Row, Table, at_most
from tests.support.gluster.gfapi import in_child, require_posix_in_process
from tests.support.gluster.real_gluster import Missing, require_gluster
from tests.support.gluster.volfiles import volume
from volgraph.graph import ROOT_GFID, Loc
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators import Posix
from volgraph.translators.storage.posix.disk.metadata import trusted_allowed

BOUND = 1.0
TURNS = 6
PEER = "GlusterFS's posix"
ROWS = {"create": "create + 4 KiB write + close", "rename": "rename", "unlink": "unlink"}

TMPFS = "/dev/shm"

Turn = Callable[[int], Awaitable[dict[str, tuple[float, float]]]]
Clocks = tuple[Callable[[], float], Callable[[], float]]
WALL_AND_CPU: Clocks = (time.perf_counter, time.process_time)


@attrs.define
class Contender:
    name: str
    turn: Turn
    results: dict[str, Series] = attrs.field(factory=lambda: defaultdict(Series))

    async def take_turn(self, files: int) -> None:
        for key, figures in (await self.turn(files)).items():
            self.results[key].add(*figures)


async def entry_ops(scale: Scale) -> Table:
    """Measure the operations as fops, which is how libgfapi sends them, and through the Volume API."""
    with TemporaryDirectory(prefix="volgraph-bench-", dir=tmpfs_directory()) as workdir:
        directories = {name: Path(workdir, name) for name in ("fops", "paths", "theirs")}
        for directory in directories.values():
            directory.mkdir()
        brick = Posix("brick", directory=str(directories["fops"]))
        other = Posix("brick", directory=str(directories["paths"]))
        async with running(brick) as stack, volgraph.open(other) as vol:
            ours = [Contender("fops", by_fops(stack)), Contender("Volume API", by_paths(vol))]
            peer, missing = None, ""
            try:
                peer = Contender(PEER, by_gfapi(Path(workdir), directories["theirs"]))
            except Missing as reason:
                missing = str(reason).removeprefix("NOT RUN: ")
            contenders = [*ours, *([peer] if peer else [])]
            for number in range(min(scale.turns, TURNS)):
                for contender in contenders if number % 2 == 0 else reversed(contenders):
                    await contender.take_turn(scale.fewer(6).calls)
    rows = []
    for contender in ours:
        for key, label in ROWS.items():
            name, results = f"{label}, {contender.name}", contender.results[key]
            bounded = contender is ours[0]
            if peer is None:
                rows.append(Row(name, results, bound=f"<= {BOUND:g} x" if bounded else "", not_run=missing))
            elif bounded:
                rows.append(at_most(BOUND, "cpu", name, results, peer.name, peer.results[key]))
            else:
                rows.append(Row(name, results, peer.name, peer.results[key]))
    about = "entry operations of a brick, against GlusterFS's in process through libgfapi (CPU time of all threads)"
    return Table("names", about, "cpu", rows)


def tmpfs_directory() -> str | None:
    """Return a tmpfs directory that supports bricks, or None for the default temporary directory."""
    if not os.access(TMPFS, os.W_OK):
        return None
    with TemporaryDirectory(prefix="volgraph-bench-", dir=TMPFS) as probe:
        return TMPFS if trusted_allowed(Disk(), os.fsencode(probe)) else None


def by_fops(stack: Stack, clocks: Clocks = WALL_AND_CPU) -> Turn:
    top, call = stack.top, stack.call

    async def create(number: int) -> None:
        fd = await stack.create(b"file-%d" % number)
        await top.writev(call, fd, BLOCK, 0)
        await top.flush(call, fd)
        top.release(fd)

    async def rename(number: int) -> None:
        new = Loc(parent=ROOT_GFID, name=b"moved-%d" % number)
        await top.rename(call, Loc(parent=ROOT_GFID, name=b"file-%d" % number), new)

    async def unlink(number: int) -> None:
        await top.unlink(call, Loc(parent=ROOT_GFID, name=b"moved-%d" % number))

    return turn_of(create, rename, unlink, clocks=clocks)


def by_paths(vol: volgraph.Volume) -> Turn:
    async def create(number: int) -> None:
        async with vol.open(f"/file-{number}", "xb") as file:
            await file.write(BLOCK)

    return turn_of(
        create,
        lambda number: vol.rename(f"/file-{number}", f"/moved-{number}"),
        lambda number: vol.unlink(f"/moved-{number}"),
    )


def turn_of(*calls: Callable[[int], Awaitable[object]], clocks: Clocks = WALL_AND_CPU) -> Turn:
    async def turn(files: int) -> dict[str, tuple[float, float]]:
        return {key: await time_loop(call, files, clocks) for key, call in zip(ROWS, calls, strict=True)}

    return turn


async def time_loop(
    call: Callable[[int], Awaitable[object]], count: int, clocks: Clocks = WALL_AND_CPU
) -> tuple[float, float]:
    first, second = (clock() for clock in clocks)
    for number in range(count):
        await call(number)
    return (clocks[0]() - first) / count, (clocks[1]() - second) / count


def by_gfapi(workdir: Path, directory: Path) -> Turn:
    """Run each turn in a child process. Raise `Missing` if GlusterFS is unavailable.

    libgfapi needs md-cache above storage/posix to find the root. gfid2path is off because volgraph does not write those
    attributes either.
    """
    require_posix_in_process()
    require_gluster(workdir)
    volfile = workdir / "theirs.vol"
    options: dict[str, str | int | Path] = {"directory": directory, "gfid2path": "off", "health-check-interval": 0}
    posix = volume("posix", "storage/posix", options)
    volfile.write_text(posix + volume("md-cache", "performance/md-cache", {}, "posix"))

    async def turn(files: int) -> dict[str, tuple[float, float]]:
        elapsed = in_child(volfile, gfapi_turn.entry_ops_turn, files, log=workdir / "gfapi.log")
        return {key: (wall, cpu) for key, (wall, cpu) in elapsed.items()}

    return turn

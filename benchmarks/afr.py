"""Reads and writes of an open file on two local replicas, against GlusterFS's cluster/replicate.

GlusterFS runs in process through libgfapi. All bricks are on tmpfs if it supports them.
"""

from collections.abc import Awaitable, Callable
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

import volgraph
from benchmarks import gfapi_turn
from benchmarks.measure import Case, Contender, Scale, Turn, take_turns, timed
from benchmarks.offsets import CHUNK_BYTES, FILE_BYTES, WRITERS, random_offsets, sequential_offsets
from benchmarks.stacks import BLOCK, CHUNK, tmpfs_directory
from benchmarks.tables import Row, Table
from tests.support.gluster.gfapi import in_child, require_posix_in_process
from tests.support.gluster.real_gluster import Missing, require_gluster
from tests.support.gluster.volfiles import Option, volume
from tests.support.rules import blame_mirror
from volgraph.translators import Afr, Posix

PEER = "GlusterFS's replicate"
LABELS = {
    "read": "4 KiB random read",
    "write": "4 KiB random write",
    "writes": f"4 KiB random write, {WRITERS} writers",
    "chunks": "1 MiB sequential write",
}


async def open_file(scale: Scale) -> Table:
    """Compare wall times, which is stricter: GlusterFS's threads use up to 1.5 times as much CPU time."""
    with TemporaryDirectory(prefix="volgraph-bench-", dir=tmpfs_directory()) as workdir:
        peer, missing = None, ""
        try:
            peer = Contender(by_gfapi(Path(workdir)))
        except Missing as reason:
            missing = str(reason).removeprefix("NOT RUN: ")
        async with volgraph.open(mirror(Path(workdir, "ours"))) as vol, vol.open("/file", "x+b") as file:
            for offset in range(0, FILE_BYTES, CHUNK_BYTES):
                await file.pwrite(CHUNK, offset)
            await take_turns(scale.fewer(4), ours := Contender(by_file(file)), peer)
    rows = [
        Row(label, ours.results[key], PEER, peer and peer.results[key], not_run=missing)
        for key, label in LABELS.items()
    ]
    return Table("open file", "two local replicas, against GlusterFS's in process (wall time)", "wall", rows)


def mirror(workdir: Path) -> Afr:
    """Return a mirror of two bricks in new directories."""
    for name in ("near", "far"):
        Path(workdir, name).mkdir(parents=True)
    return blame_mirror("mirror", [Posix(name, directory=str(workdir / name)) for name in ("near", "far")])


def chunk_count(calls: int) -> int:
    return max(calls // 30, 1)


def by_file(file: volgraph.File) -> Callable[[int], Awaitable[Turn]]:
    async def write(positions: list[int]) -> None:
        for offset in positions:
            await file.pwrite(BLOCK, offset)

    async def write_serially(count: int) -> None:
        await write(random_offsets(count))

    async def write_concurrently(count: int) -> None:
        offsets = random_offsets(count)
        async with anyio.create_task_group() as group:
            for number in range(WRITERS):
                group.start_soon(write, offsets[number::WRITERS])

    async def read_random(count: int) -> None:
        for offset in random_offsets(count):
            await file.pread(len(BLOCK), offset)

    async def write_chunks(count: int) -> None:
        for offset in sequential_offsets(count):
            await file.pwrite(CHUNK, offset)

    async def turn(calls: int) -> Turn:
        await write_serially(gfapi_turn.WARM_UP_CALLS)
        return {
            "write": await timed(Case(write_serially), calls),
            "writes": await timed(Case(write_concurrently), calls),
            "read": await timed(Case(read_random), calls),
            "chunks": await timed(Case(write_chunks), chunk_count(calls)),
        }

    return turn


def by_gfapi(workdir: Path) -> Callable[[int], Awaitable[Turn]]:
    """Run each turn in a child process. Raise `Missing` if GlusterFS is unavailable."""
    require_posix_in_process()
    require_gluster(workdir)
    volfile = workdir / "theirs.vol"
    volfile.write_text(replicate_volfile([workdir / "theirs" / name for name in ("a", "b")]))

    async def turn(calls: int) -> Turn:
        elapsed = in_child(volfile, gfapi_turn.mirror_turn, calls, chunk_count(calls), log=workdir / "gfapi.log")
        return {key: (wall, cpu) for key, (wall, cpu) in elapsed.items()}

    return turn


def replicate_volfile(directories: list[Path]) -> str:
    """Return a volfile for replicate over in-process bricks, with only the required locks and index."""
    text = ""
    for directory in directories:
        name, index = directory.name, directory / ".glusterfs/indices"
        index.mkdir(parents=True)  # features/index needs it before the brick would create it
        posix: dict[str, Option] = {"directory": directory, "gfid2path": "off", "health-check-interval": 0}
        index_options: dict[str, Option] = {
            "index-base": index,
            "xattrop-dirty-watchlist": "trusted.afr.dirty",
            "xattrop-pending-watchlist": "trusted.afr.",
        }
        text += volume(f"posix-{name}", "storage/posix", posix)
        text += volume(f"locks-{name}", "features/locks", {}, f"posix-{name}")
        text += volume(f"brick-{name}", "features/index", index_options, f"locks-{name}")
    bricks = [f"brick-{directory.name}" for directory in directories]
    return text + volume("mirror", "cluster/replicate", {"afr-pending-xattr": ",".join(bricks)}, *bricks)

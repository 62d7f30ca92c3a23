"""cluster/afr over two local bricks, against bare system calls and against GlusterFS's cluster/replicate.

GlusterFS runs in process through libgfapi. All bricks are on tmpfs if it supports them.
"""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

import volgraph
from benchmarks import bare, entry_ops, fops, gfapi_turn
from benchmarks.bricks import Comparison, compare, new_files, opened
from benchmarks.disk_time import TimedDisk
from benchmarks.entry_ops import Contender, Turn, tmpfs_directory
from benchmarks.measure import Case, Scale, timed
from benchmarks.offsets import CHUNK_BYTES, FILE_BYTES, WRITERS, random_offsets, sequential_offsets
from benchmarks.stacks import BLOCK, CHUNK, Stack, running
from benchmarks.tables import Row, Table, at_most
from tests.support.gluster.gfapi import in_child, require_posix_in_process
from tests.support.gluster.real_gluster import Missing, require_gluster
from tests.support.gluster.volfiles import Option, volume
from volgraph.graph import Seams
from volgraph.graph.runtime.seams import Pool
from volgraph.translators import Afr, Posix

EAGER_BOUND = 10.0
"""The maximum time of a 4 KiB write under an eager lock, relative to two bare `pwrite` calls."""
SEQUENCE_BOUND = 1 / 0.8
"""At least 0.8 of the speed of two plain writes."""

TURNS = 12
PEER = "GlusterFS's replicate"
ROWS: dict[str, tuple[str, float | None]] = {
    "write": ("4 KiB random write, one writer", 0.45),
    "writes": (f"4 KiB random write, {WRITERS} writers", 0.45),
    "read": ("4 KiB random read", 1 / 2),
    "create": ("create + 4 KiB write + close", 1.1),
    "rename": ("rename", 1 / 2),
    "unlink": ("unlink", 1.1),
    "chunks": ("1 MiB sequential write", None),
}
"""Each row's label, and its maximum time relative to GlusterFS."""


async def against_syscalls(scale: Scale) -> Table:
    """Compare with system calls. The eager lock is held between writes, so each takes one round trip."""
    with TemporaryDirectory(prefix="volgraph-bench-", dir=tmpfs_directory()) as workdir:
        top = mirror(Path(workdir))
        near, far = (f"{workdir}/{child.name}/file" for child in top.children)
        async with running(top) as stack:
            await fops.fill(stack)
            with opened(near) as first, opened(far) as second:
                both = bare.random_writes(first, second)
                small: list[Comparison] = [
                    ("4 KiB random write, one writer", fops.random_writes(stack), both, "2 pwrite", EAGER_BOUND),
                    (
                        f"4 KiB random write, {WRITERS} writers",
                        fops.random_writes(stack, WRITERS),
                        both,
                        "2 pwrite",
                        EAGER_BOUND,
                    ),
                    ("4 KiB random read", fops.random_reads(stack), bare.random_reads(first), "1 pread", None),
                    ("stat", fops.stat(stack), bare.stat(near), "1 stat", None),
                ]
                rows = await compare(scale.fewer(3), small)
                large = bare.sequential_writes(first, second)
                rows += await compare(
                    scale.fewer(60),
                    [("1 MiB sequential write", fops.sequential_writes(stack), large, "2 pwrite", SEQUENCE_BOUND)],
                )
            peer = new_files(Path(workdir, "bare-near"), Path(workdir, "bare-far"))
            rows += await compare(scale.fewer(60), [("create + close", fops.create(stack), *peer, None)])
    return Table("cluster/afr", "an afr of two local bricks, against bare system calls (CPU time)", "cpu", rows)


async def against_glusterfs(scale: Scale) -> Table:
    """Compare fops and the Volume API with GlusterFS.

    GlusterFS's background threads make its CPU time up to 1.5 times its wall time, so the bounds use wall time, which
    is stricter. Many short turns make it likely that one runs undisturbed.
    """
    with TemporaryDirectory(prefix="volgraph-bench-", dir=tmpfs_directory()) as workdir:
        async with AsyncExitStack() as resources:
            stack = await resources.enter_async_context(running(mirror(Path(workdir, "fops"))))
            vol = await resources.enter_async_context(volgraph.open(mirror(Path(workdir, "paths"))))
            file = await resources.enter_async_context(vol.open("/file", "x+b"))
            await fops.fill(stack)
            for offset in range(0, FILE_BYTES, CHUNK_BYTES):
                await file.pwrite(CHUNK, offset)
            disk = TimedDisk()
            timed_calls = running(mirror(Path(workdir, "calls")), Seams(blocking=Pool(disk=disk)))
            calls = await resources.enter_async_context(timed_calls)
            ours = [
                Contender("fops", by_fops(stack)),
                Contender("Volume API", by_paths(vol, file)),
                Contender("system calls only", entry_syscalls(calls, disk)),
            ]
            peer, missing = None, ""
            try:
                peer = Contender(PEER, by_gfapi(Path(workdir)))
            except Missing as reason:
                missing = str(reason).removeprefix("NOT RUN: ")
            contenders = [*ours, *([peer] if peer else [])]
            for number in range(min(scale.turns, TURNS)):
                for contender in contenders if number % 2 == 0 else reversed(contenders):
                    await contender.take_turn(scale.fewer(4).calls)
    rows = [
        row_of(contender, key, contender is ours[0], peer, missing)
        for contender in ours
        for key in ROWS
        if key in contender.results
    ]
    about = "two local replicas, against GlusterFS's in process through libgfapi (wall time)"
    return Table("afr beside GlusterFS", about, "wall", rows)


def row_of(ours: Contender, key: str, bounded: bool, peer: Contender | None, missing: str) -> Row:
    label, bound = ROWS[key]
    name, results = f"{label}, {ours.name}", ours.results[key]
    if not bounded:
        bound = None
    if peer is None:
        return Row(name, results, bound="" if bound is None else f"<= {bound:.3g} x", not_run=missing)
    if bound is None:
        return Row(name, results, peer.name, peer.results[key])
    return at_most(bound, "wall", name, results, peer.name, peer.results[key])


def mirror(workdir: Path) -> Afr:
    """Return a mirror of two bricks in new directories."""
    for name in ("near", "far"):
        Path(workdir, name).mkdir(parents=True)
    return Afr("mirror", [Posix(name, directory=str(workdir / name)) for name in ("near", "far")])


# --- turns -----------------------------------------------------------------------------------------------------------


def turn_sizes(calls: int) -> tuple[int, int]:
    """Return the number of sequential chunks and of files for a turn with `calls` random calls."""
    return max(calls // 30, 1), max(calls // 15, 1)


def by_fops(stack: Stack) -> Turn:
    cases = {
        "write": fops.random_writes(stack),
        "writes": fops.random_writes(stack, WRITERS),
        "read": fops.random_reads(stack),
        "chunks": fops.sequential_writes(stack),
    }
    return turn_of(cases, entry_ops.by_fops(stack))


def entry_syscalls(stack: Stack, disk: TimedDisk) -> Turn:
    """Time only the bricks' system calls, which is a lower bound for any replication over them."""
    turn = entry_ops.by_fops(stack, (disk.clock, disk.clock))

    async def entry_turn(calls: int) -> dict[str, tuple[float, float]]:
        return await turn(turn_sizes(calls)[1])

    return entry_turn


def by_paths(vol: volgraph.Volume, file: volgraph.File) -> Turn:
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

    cases = {
        "write": Case(write_serially),
        "writes": Case(write_concurrently),
        "read": Case(read_random),
        "chunks": Case(write_chunks),
    }
    return turn_of(cases, entry_ops.by_paths(vol))


WARM_UP_CALLS = 20
"""Untimed calls before each turn, because the first write after a pause must lock the file."""


def turn_of(cases: dict[str, Case], entry_ops_turn: Turn) -> Turn:
    async def turn(calls: int) -> dict[str, tuple[float, float]]:
        chunks, files = turn_sizes(calls)
        await cases["write"].run(WARM_UP_CALLS)
        results = {key: await timed(case, chunks if key == "chunks" else calls) for key, case in cases.items()}
        return results | await entry_ops_turn(files)

    return turn


def by_gfapi(workdir: Path) -> Turn:
    """Run each turn in a child process. Raise `Missing` if GlusterFS is unavailable."""
    require_posix_in_process()
    require_gluster(workdir)
    volfile = workdir / "theirs.vol"
    volfile.write_text(replicate_volfile([workdir / "theirs" / name for name in ("a", "b")]))

    async def turn(calls: int) -> dict[str, tuple[float, float]]:
        elapsed = in_child(volfile, gfapi_turn.mirror_turn, calls, *turn_sizes(calls), log=workdir / "gfapi.log")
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

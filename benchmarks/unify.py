"""cluster/unify against a single brick, and against itself with more children.

The bricks are on tmpfs if possible, because a disk's file system would dominate the time of a create.
"""

from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import attrs

from benchmarks.measure import Case, Scale, Series, interleave
from benchmarks.stacks import BLOCK, Stack, running, tmpfs_directory
from benchmarks.tables import Row, Table
from benchmarks.trees import time_per_file
from volgraph.graph import ROOT_GFID, Fd, Loc, Translator
from volgraph.translators import Posix, Unify

BRICK = "storage/posix"
FEW, USUAL, MANY = 2, 4, 32
TURNS = 5
LISTED_ENTRIES = 200
"""The number of entries in the listed directory."""
LISTING_BYTES = 1 << 17


async def unify(scale: Scale) -> Table:
    rows: list[Row] = []
    fewer = attrs.evolve(scale.fewer(10), turns=scale.turns * 3)
    with TemporaryDirectory(prefix="volgraph-bench-", dir=tmpfs_directory()) as workdir:
        async with AsyncExitStack() as started:
            root = Path(workdir)
            brick = await started.enter_async_context(running(_brick(root / "one")))
            few, usual, many = [
                await started.enter_async_context(running(_pool(root / f"{count}", count)))
                for count in (FEW, USUAL, MANY)
            ]
            for name, make, divisor in (
                ("create + close", create, 3),
                (f"a listing of {LISTED_ENTRIES} entries with attributes", listing, 30),
                ("4 KiB write to an open file", write, 1),
                ("4 KiB read of an open file", read, 1),
                ("negative lookup", negative_lookup, 1),
            ):
                stacks = (brick, few, usual, many)
                if make is listing:
                    for stack in stacks:
                        await _fill(stack)
                peer, two, four, widest = await interleave(fewer.fewer(divisor), [make(each) for each in stacks])
                rows.append(Row(name, four, BRICK, peer))
                if make in (create, listing, negative_lookup):
                    rows.append(Row(f"{name}, {MANY} children", widest, f"{FEW} children", two))
    rows += await cold_listing(scale)
    about = f"a unify over {USUAL} local disks and a namespace, against one of these disks (CPU time)"
    return Table("cluster/unify", about, "cpu", rows)


async def cold_listing(scale: Scale) -> list[Row]:
    """Time the first listing of a large directory by a new client."""
    kinds: list[Callable[[Path], Translator]] = [_brick, *(partial(_pool, count=each) for each in (FEW, USUAL, MANY))]
    results = [Series() for _ in kinds]
    with TemporaryDirectory(prefix="volgraph-bench-", dir=tmpfs_directory()) as workdir:
        for turn in range(1 + min(scale.turns, TURNS)):
            for number, (kind, series) in enumerate(zip(kinds, results, strict=True)):
                async with running(kind(Path(workdir, str(number)))) as stack:
                    if not turn:
                        await _fill(stack, scale.calls)
                        continue
                    series.add(*await time_per_file(listing(stack).run(1), scale.calls))
    peer, two, four, widest = results
    name = f"per entry in a cold listing of {scale.calls}"
    return [
        Row(name, four, BRICK, peer),
        Row(f"{name}, {MANY} children", widest, f"{FEW} children", two),
    ]


def _brick(directory: Path) -> Posix:
    directory.mkdir(parents=True, exist_ok=True)
    return Posix(directory.name, directory=str(directory))


def _pool(directory: Path, count: int) -> Unify:
    disks = [_brick(directory / f"disk-{number}") for number in range(count)]
    return Unify("pool", disks, namespace=_brick(directory / "names"))


async def _fill(stack: Stack, files: int = LISTED_ENTRIES) -> None:
    for number in range(files):
        stack.top.release(await stack.create(b"listed-%d" % number))


def create(stack: Stack) -> Case:
    """Create a new file in the root, and release it. All are removed between turns."""
    created: list[bytes] = []

    async def run(count: int) -> None:
        for number in range(count):
            name = b"%d" % number
            stack.top.release(await stack.create(name))
            created.append(name)

    async def clean() -> None:
        for name in created:
            await stack.top.unlink(stack.call, Loc(parent=ROOT_GFID, name=name))
        created.clear()

    return Case(run, clean)


def write(stack: Stack) -> Case:
    async def run(count: int) -> None:
        for _ in range(count):
            await stack.top.writev(stack.call, stack.fd, BLOCK, 0)

    return Case(run)


def read(stack: Stack) -> Case:
    async def run(count: int) -> None:
        for _ in range(count):
            await stack.top.readv(stack.call, stack.fd, len(BLOCK), 0)

    return Case(run)


def listing(stack: Stack) -> Case:
    """List the root with attributes."""
    top, call = stack.top, stack.call

    async def run(count: int) -> None:
        for _ in range(count):
            fd, offset = Fd(ROOT_GFID, is_dir=True), 0
            await top.opendir(call, Loc(ROOT_GFID), fd)
            while (page := await top.readdirp(call, fd, LISTING_BYTES, offset)).entries:
                offset = page.entries[-1].offset
                if page.end:
                    break
            top.release(fd)

    return Case(run)


def negative_lookup(stack: Stack) -> Case:
    top, call, loc = stack.top, stack.call, Loc(parent=ROOT_GFID, name=b"free")

    async def run(count: int) -> None:
        for _ in range(count):
            try:
                await top.lookup(call, loc)
            except FileNotFoundError:
                continue

    return Case(run)

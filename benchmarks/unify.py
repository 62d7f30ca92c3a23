"""cluster/unify against a single brick, and against itself with more children.

The bricks are on tmpfs if possible, because a disk's file system would dominate the time of a create.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from stat import S_IFREG
from tempfile import TemporaryDirectory

import attrs

from benchmarks import fops
from benchmarks.entry_ops import tmpfs_directory
from benchmarks.measure import Case, Scale, Series, interleave
from benchmarks.stacks import Stack, running
from benchmarks.tables import Row, Table, at_most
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
            namespace = await started.enter_async_context(running(_brick(root / "names")))
            few, usual, many = [
                await started.enter_async_context(running(_pool(root / f"{count}", count)))
                for count in (FEW, USUAL, MANY)
            ]
            minimum, peer = await interleave(fewer.fewer(3), [create_fops(brick, namespace), fops.create(brick)])
            rows.append(Row("the fops of a create alone", minimum, BRICK, peer))
            for name, make, divisor, bound in (
                ("create + close", fops.create, 3, 3.5),
                (f"a listing of {LISTED_ENTRIES} entries with attributes", listing, 30, 2.5),
                ("4 KiB write to an open file", fops.write, 1, 1.2),
                ("4 KiB read of an open file", fops.read, 1, 1.05),
                ("negative lookup", negative_lookup, 1, None),
            ):
                stacks = (brick, few, usual, many)
                if make is listing:
                    for stack in stacks:
                        await _fill(stack)
                peer, two, four, widest = await interleave(fewer.fewer(divisor), [make(each) for each in stacks])
                if bound is None:
                    rows.append(Row(name, four, BRICK, peer))
                else:
                    rows.append(at_most(bound, "cpu", name, four, BRICK, peer))
                if make in (fops.create, listing, negative_lookup):
                    rows.append(at_most(1.25, "cpu", f"{name}, {MANY} children", widest, f"{FEW} children", two))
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
        at_most(2.85, "cpu", name, four, BRICK, peer),
        at_most(1.25, "cpu", f"{name}, {MANY} children", widest, f"{FEW} children", two),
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


def create_fops(brick: Stack, namespace: Stack) -> Case:
    """Replay the fops that a unify with exclusive bricks sends for a create, as a lower bound on its time.

    It journals the intent, creates the labelled namespace entry, creates the file and clears the intent.
    """
    call, disk, created = namespace.call, namespace.top, list[Loc]()
    label, no_attributes = "trusted.volgraph.pool.label", call.with_xdata(None)
    no_attributes.attributes = False

    async def run(count: int) -> None:
        journal = await namespace.create(b"journal")
        for number in range(count):
            loc, gfid = Loc(parent=ROOT_GFID, name=b"%d" % number), namespace.graph.seams.new_gfid()
            await disk.writev(no_attributes, journal, bytes(80), 0)
            await disk.mknod(call.with_xdata({"gfid-req": gfid, label: bytes(33)}), loc, S_IFREG | 0o644, 0, 0)
            brick.top.release(await brick.create(loc.name))
            await disk.writev(no_attributes, journal, bytes(18), 0)
            created.append(loc)
        disk.release(journal)
        await disk.unlink(call, Loc(parent=ROOT_GFID, name=b"journal"))

    async def clean() -> None:
        for loc in created:
            await disk.unlink(call, loc)
            await brick.top.unlink(call, loc)
        created.clear()

    return Case(run, clean)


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

"""A unify beside one brick, and beside itself with more children. The bricks work in memory where that is possible, as
the file system of a disk takes most of the time of a create."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from stat import S_IFREG
from tempfile import TemporaryDirectory

import attrs

from benchmarks import fops
from benchmarks.measure import Case, Scale, Series, by_turns
from benchmarks.names import in_memory
from benchmarks.stacks import Stack, running
from benchmarks.tables import Row, Table, at_most
from benchmarks.trees import took
from volgraph.graph import ROOT_GFID, Fd, Loc, Translator
from volgraph.translators import Posix, Unify

BRICK = "storage/posix"
FEW, USUAL, MANY = 2, 4, 32
TURNS = 5
LISTED = 200
"""Names in the folder that is listed."""
LISTING_BYTES = 1 << 17


async def unify(scale: Scale) -> Table:
    rows: list[Row] = []
    fewer = attrs.evolve(scale.fewer(10), turns=scale.turns * 3)
    with TemporaryDirectory(prefix="volgraph-bench-", dir=in_memory()) as folder:
        async with AsyncExitStack() as started:
            root = Path(folder)
            brick = await started.enter_async_context(running(_brick(root / "one")))
            names = await started.enter_async_context(running(_brick(root / "names")))
            few, usual, many = [
                await started.enter_async_context(running(_pool(root / f"{count}", count)))
                for count in (FEW, USUAL, MANY)
            ]
            least, peer = await by_turns(fewer.fewer(3), [steps_of_create(brick, names), fops.create(brick)])
            rows.append(Row("the fops of a create alone", least, BRICK, peer))
            for name, make, less, bound in (
                ("create + close", fops.create, 3, 3.5),
                (f"a listing of {LISTED} names with attributes", listing, 30, 2.5),
                ("4 KiB write to an open file", fops.write, 1, 1.2),
                ("4 KiB read of an open file", fops.read, 1, 1.05),
                ("a name that is free", missing, 1, None),
            ):
                stacks = (brick, few, usual, many)
                for stack in stacks if make is listing else ():
                    await _fill(stack)
                peer, two, four, all_of_them = await by_turns(fewer.fewer(less), [make(each) for each in stacks])
                if bound is None:
                    rows.append(Row(name, four, BRICK, peer))
                else:
                    rows.append(at_most(bound, "cpu", name, four, BRICK, peer))
                if make in (fops.create, listing, missing):
                    rows.append(at_most(1.25, "cpu", f"{name}, {MANY} children", all_of_them, f"{FEW} children", two))
    rows += await new_names(scale)
    about = f"a unify over {USUAL} local disks and a namespace, beside one of these disks (CPU time)"
    return Table("cluster/unify", about, "cpu", rows)


async def new_names(scale: Scale) -> list[Row]:
    """A large folder, listed by a program that has just started."""
    kinds: list[Callable[[Path], Translator]] = [_brick, *(partial(_pool, count=each) for each in (FEW, USUAL, MANY))]
    found = [Series() for _ in kinds]
    with TemporaryDirectory(prefix="volgraph-bench-", dir=in_memory()) as folder:
        for turn in range(1 + min(scale.turns, TURNS)):
            for number, (kind, series) in enumerate(zip(kinds, found, strict=True)):
                async with running(kind(Path(folder, str(number)))) as stack:
                    if not turn:
                        await _fill(stack, scale.calls)
                        continue
                    series.add(*await took(listing(stack).run(1), scale.calls))
    peer, two, four, all_of_them = found
    name = f"a name in a first listing of {scale.calls}"
    return [
        at_most(2.85, "cpu", name, four, BRICK, peer),
        at_most(1.25, "cpu", f"{name}, {MANY} children", all_of_them, f"{FEW} children", two),
    ]


def _brick(directory: Path) -> Posix:
    directory.mkdir(parents=True, exist_ok=True)
    return Posix(directory.name, directory=str(directory))


def _pool(directory: Path, count: int) -> Unify:
    disks = [_brick(directory / f"disk-{number}") for number in range(count)]
    return Unify("pool", disks, namespace=_brick(directory / "names"))


async def _fill(stack: Stack, files: int = LISTED) -> None:
    for number in range(files):
        stack.top.release(await stack.create(b"listed-%d" % number))


def steps_of_create(brick: Stack, names: Stack) -> Case:
    """What a unify that has its disks to itself asks of them for a new file: no such unify takes less. The intent is
    written into an open file; the name is entered with the file's label; the file is made; the intent goes."""
    call, disk, made = names.call, names.top, list[Loc]()
    label, brief = "trusted.volgraph.pool.label", call.with_xdata(None)
    brief.attributes = False

    async def run(count: int) -> None:
        journal = await names.create(b"journal")
        for number in range(count):
            loc, gfid = Loc(parent=ROOT_GFID, name=b"%d" % number), names.graph.seams.new_gfid()
            await disk.writev(brief, journal, bytes(80), 0)
            await disk.mknod(call.with_xdata({"gfid-req": gfid, label: bytes(33)}), loc, S_IFREG | 0o644, 0, 0)
            brick.top.release(await brick.create(loc.name))
            await disk.writev(brief, journal, bytes(18), 0)
            made.append(loc)
        disk.release(journal)
        await disk.unlink(call, Loc(parent=ROOT_GFID, name=b"journal"))

    async def clean() -> None:
        for loc in made:
            await disk.unlink(call, loc)
            await brick.top.unlink(call, loc)
        made.clear()

    return Case(run, clean)


def listing(stack: Stack) -> Case:
    """The root, with the attributes of all names."""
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


def missing(stack: Stack) -> Case:
    top, call, loc = stack.top, stack.call, Loc(parent=ROOT_GFID, name=b"free")

    async def run(count: int) -> None:
        for _ in range(count):
            try:
                await top.lookup(call, loc)
            except FileNotFoundError:
                continue

    return Case(run)

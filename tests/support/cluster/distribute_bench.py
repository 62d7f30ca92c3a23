"""A test bench for distribute: fops by path, memory bricks that fail on demand, and a placement check."""

import errno
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from itertools import count as numbers
from random import Random
from typing import Any

import attrs

from tests.support.cluster.path_fops import PathFops
from tests.support.cluster.unify_bench import FaultPlan, FaultyBrick, error_of
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, ROOT_LOC, Fd, Graph
from volgraph.translators import Distribute, Memory
from volgraph.translators.cluster.distribute.dir_heal import layout_of
from volgraph.translators.cluster.distribute.layout import LAYOUT_KEY, LINKTO_KEY, Range, child_for, is_complete
from volgraph.translators.cluster.distribute.members import MDS_KEY
from volgraph.translators.storage.memory import MemoryStore


@attrs.define(eq=False)
class Bench(PathFops):
    top: Distribute
    children: list[FaultyBrick]
    disks: list[MemoryStore]
    plan: FaultPlan

    def types_at(self, path: str) -> dict[int, str]:
        """Return the type of the entry at `path` on each child that has one: `file`, `link`, `directory`, ..."""
        found = {number: image_with_xattrs(store).get(f"/{path}") for number, store in enumerate(self.disks)}
        return {
            number: "link" if LINKTO_KEY in entry.xattrs and entry.mode & 0o7777 == 0o1000 else entry.kind
            for number, entry in found.items()
            if entry is not None
        }

    async def open_root(self) -> Fd:
        fd = Fd(ROOT_GFID, is_dir=True)
        await self.top.opendir(self.call, ROOT_LOC, fd)
        return fd

    async def names_for(self, child: int, directory: str = "") -> Iterator[str]:
        """Return an iterator of names that hash to this child."""
        layout = await layout_of(self.top.dht, (await self.find(directory)).gfid if directory else ROOT_GFID)
        candidates = (f"n{number}" for number in numbers())
        return (
            name
            for name in candidates
            if child_for(layout, self.top.dht.hash_of(name.encode())) is self.top.children[child]
        )


@asynccontextmanager
async def distributed(
    count: int = 3,
    disks: list[MemoryStore] | None = None,
    plan: FaultPlan | None = None,
    offline: Sequence[int] = (),
    **more: Any,
) -> AsyncIterator[Bench]:
    """Yield a bench with a distribute over `count` bricks. Its children are named c0, c1, ..."""
    disks, plan = disks or [MemoryStore() for _ in range(count)], plan or FaultPlan()
    children = [
        FaultyBrick(f"c{number}", (Memory(f"m{number}", store=store),), plan=plan) for number, store in enumerate(disks)
    ]
    async with Graph(Distribute("dht", children, **more)) as graph:
        for number in offline:
            children[number].go_down()
        assert isinstance(graph.top, Distribute)
        yield Bench(graph, graph.top, children, disks, plan)


def image_with_xattrs(store: MemoryStore) -> dict[str, Any]:
    """Return a brick's image, including the xattrs that `image` omits."""
    xattrs = {path: dict(inode.xattrs) for path, inode in store.walk()}
    return {path: item._replace(xattrs=xattrs[path]) for path, item in store.image().items()}


def placement_violations(disks: Sequence[MemoryStore]) -> list[str]:
    """Return the violations of distribute's placement rules.

    A file is on exactly one child, and its link files point there. A directory is equal on all children, and its layout
    has no gap.
    """
    found: list[str] = []
    images = [image_with_xattrs(store) for store in disks]
    for path in sorted(set().union(*images)):
        copies = {number: image[path] for number, image in enumerate(images) if path in image}
        directories = {number: copy for number, copy in copies.items() if copy.kind == "directory"}
        if directories:
            if len(directories) < len(disks):
                found.append(f"{path}: a directory on {sorted(directories)} only")
            if len({(copy.gfid, copy.mode, copy.uid) for copy in directories.values()}) > 1:
                found.append(f"{path}: the copies of the directory differ")
            layout = _layout(directories)
            if not is_complete(layout):
                found.append(f"{path}: the layout has a gap: {layout}")
            if path != "/" and [copy.xattrs.get(MDS_KEY) for copy in directories.values()].count(bytes(4)) != 1:
                found.append(f"{path}: expected exactly one metadata server")
            continue
        links = {number: copy for number, copy in copies.items() if LINKTO_KEY in copy.xattrs}
        files = copies.keys() - links.keys()
        if len(files) != 1:
            found.append(f"{path}: a file on {sorted(files)}, with link files on {sorted(links)}")
            continue
        (holder,) = files
        for number, link in links.items():
            if link.xattrs[LINKTO_KEY] != f"c{holder}\0".encode() or link.gfid != copies[holder].gfid or link.content:
                found.append(f"{path}: the link file on {number} does not lead to {holder}")
            if link.mode & 0o7777 != 0o1000:
                found.append(f"{path}: the link file on {number} has the mode {link.mode:o}")
    return found


def _layout(directories: dict[int, Any]) -> dict[Any, Range]:
    parts = {number: Range.unpack(copy.xattrs.get(LAYOUT_KEY)) for number, copy in directories.items()}
    return {number: part for number, part in parts.items() if part is not None}


type Disks = list[MemoryStore]


@asynccontextmanager
async def over_mirrors(disks: list[Disks], plan: FaultPlan | None = None) -> AsyncIterator[Bench]:
    """Yield a bench in which each child of the distribute is a mirror of its disks."""
    plan = plan or FaultPlan()
    mirrors = []
    for child, copies in enumerate(disks):
        children = [
            FaultyBrick(f"{child}{copy}", (Memory(f"m{child}{copy}", store=store),), plan=plan)
            for copy, store in enumerate(copies)
        ]
        mirrors.append(blame_mirror(f"c{child}", children, self_heal_daemon=False, known_children=False))
    async with Graph(Distribute("dht", mirrors)) as graph:
        yield Bench(graph, graph.top, mirrors, disks, plan)  # type: ignore[arg-type]


EQUIVALENT_ERRNOS = {errno.EEXIST: errno.ENOTEMPTY, errno.EINVAL: errno.ENOTDIR}
"""Interchangeable errnos of rename: for a non-empty target, and for moving a directory onto a file inside it."""
PATHS = [f"{above}{name}" for above in ("", "d/", "e/", "d/d/") for name in ("a", "b", "c", "d", "e")]


async def random_change(random: Random, paths: PathFops, number: int, among: Sequence[str] = PATHS) -> int | None:
    """Make one random change. Return its errno, or None."""
    one, two = random.choice(among), random.choice(among)
    steps: list[Callable[[], Awaitable[object]]] = [
        lambda: paths.write(one, b"%d" % number),
        lambda: paths.mkdir(one),
        lambda: paths.symlink("t", one),
        lambda: paths.link(one, two),
        lambda: paths.unlink(one),
        lambda: paths.rmdir(one),
        lambda: paths.rename(one, two),
        lambda: paths.rename(one, two),
    ]
    found = await error_of(random.choice(steps)())
    return None if found is None else EQUIVALENT_ERRNOS.get(found, found)

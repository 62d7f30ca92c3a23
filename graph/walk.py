"""Walks that read each replica below a node directly, and skip whatever cannot be read.

They serve reports. A lookup through the volume would record what it finds, and fails where replicas have different
objects under one name.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from typing import TypeAlias

from .graph import copies_below
from .healing import HealReport, NamedPath
from .helpers import entries_of
from .runtime.tasks import checkpoint
from .translator import State, Translator
from .types import ROOT_GFID, Call, Gfid, Iatt, Loc

Step: TypeAlias = Callable[[], Awaitable[None]]
"""What a walk awaits before each entry."""


class WalkCounter:
    """Counts the entries that the running walks of one node have visited, for `Healable.scanned`."""

    def __init__(self) -> None:
        self.scanned = 0

    @contextmanager
    def walking(self) -> Iterator[Step]:
        """Yield the step of one walk, which counts an entry and lets other tasks run."""
        own = 0

        async def step() -> None:
            nonlocal own
            own += 1
            self.scanned += 1
            await checkpoint()

        try:
            yield step
        finally:
            self.scanned -= own


async def listing(node: Translator, call: Call, directory: Gfid) -> dict[bytes, Iatt]:
    """List a directory with attributes. Entries without any, such as those added out of band, are omitted."""
    found = dict[bytes, Iatt]()
    for entry in await entries_of(node, call, directory, attributes=True):
        if entry.iatt is None:
            await checkpoint()
        with suppress(OSError):
            found[entry.name] = entry.iatt or (await node.lookup(call, Loc(parent=directory, name=entry.name))).iatt
    return found


async def entries_below(node: Translator, directory: Gfid) -> dict[bytes, Iatt]:
    """Merge a directory's entries from all replicas below a node. The first replica that has a name wins."""
    found = dict[bytes, Iatt]()
    for replica in copies_below(node):
        if replica.state is State.UP:
            with suppress(OSError):
                found = await listing(replica, Call(), directory) | found
    return found


async def visit_tree(node: Translator, visit: Callable[[bytes, Iatt], bool], top: Gfid = ROOT_GFID) -> None:
    """Call `visit` with the path and iatt of each object below `top`, one replica after the other.

    Paths are relative to `top`, with a leading slash. The walk ends when `visit` returns False.
    """
    for replica in copies_below(node):
        todo = [(top, b"/")]
        while todo:
            directory, above = todo.pop()
            for name, iatt in (await entries_below(replica, directory)).items():
                path = os.path.join(above, name)
                if not visit(path, iatt):
                    return
                if iatt.is_dir:
                    todo.append((iatt.gfid, path))


async def paths_of(node: Translator, wanted: Collection[Gfid]) -> dict[Gfid, bytes]:
    """Return a path for each wanted object that has one. The walk stops as soon as all are found."""
    found, missing = {ROOT_GFID: b"/"}, set(wanted) - {ROOT_GFID}

    def visit(path: bytes, iatt: Iatt) -> bool:
        if iatt.gfid in missing:
            missing.discard(iatt.gfid)
            found[iatt.gfid] = path
        return bool(missing)

    if missing:
        await visit_tree(node, visit)
    return found


async def fill_paths(node: Translator, report: HealReport) -> HealReport:
    """Fill in the missing paths of a report's items, and return the report."""
    paths = await paths_of(node, {item.gfid for item in report.items if item.path is None})
    for item in report.items:
        if item.path is None and item.gfid in paths:
            item.path = NamedPath(paths[item.gfid])
    return report

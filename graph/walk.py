"""Walks that read each replica below a node directly, and the progress count of all walks.

These walks serve reports, and skip whatever cannot be read. A lookup through the volume would record what it finds, and
fails where replicas have different objects under one name.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

from .graph import copies_below
from .healing import HealReport, NamedPath
from .helpers import entries_of
from .runtime.tasks import checkpoint
from .translator import State, Translator
from .types import ROOT_GFID, Call, Gfid, Iatt, Loc

# --- progress ---------------------------------------------------------------------------------------------------------

_counting: ContextVar[Callable[[int], None] | None] = ContextVar("volgraph.walk", default=None)


class WalkCounter:
    """Counts the entries that the running jobs of one node have visited, for `Healable.scanned`."""

    def __init__(self) -> None:
        self._jobs: dict[object, int] = {}

    @property
    def scanned(self) -> int:
        return sum(self._jobs.values())

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Collect the calls of `count_entries` in this block, and in the tasks that it starts."""

        def add(count: int) -> None:
            if add in self._jobs:  # a task may outlive the block
                self._jobs[add] += count

        self._jobs[add], outer = 0, _counting.get()
        _counting.set(add)
        try:
            yield
        finally:
            del self._jobs[add]
            _counting.set(outer)


def count_entries(count: int = 1) -> None:
    """Add visited entries to the progress of the current job, if there is one."""
    if (add := _counting.get()) is not None:
        add(count)


# --- walks ------------------------------------------------------------------------------------------------------------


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

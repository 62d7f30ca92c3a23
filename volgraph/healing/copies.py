"""Reading replicas individually.

A lookup through the volume would record what it finds, and fails where replicas have different objects under one name.
These functions read each replica directly, and skip any replica or directory that cannot be read.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Collection
from contextlib import suppress

import anyio.lowlevel

from volgraph.graph import (
    NULL_GFID,
    ROOT_GFID,
    ROOT_LOC,
    Call,
    Gfid,
    Graph,
    Iatt,
    Loc,
    State,
    Translator,
    copies_below,
    fail,
)

from ..errors import StrPath
from ..paths import as_bytes, components

LOOKED_AT_MAX = 10_000


async def paths_of(graph: Graph, wanted: Collection[Gfid]) -> dict[Gfid, bytes]:
    """Return a path for each wanted object that has one. The walk stops as soon as all are found."""
    found, missing = {ROOT_GFID: b"/"}, set(wanted) - {ROOT_GFID}

    def note(path: bytes, iatt: Iatt) -> bool:
        if iatt.gfid in missing:
            missing.discard(iatt.gfid)
            found[iatt.gfid] = path
        return bool(missing)

    for copy in copies_below(graph.top) if missing else ():
        await _visit(copy, ROOT_GFID, b"/", note)
        if not missing:
            break
    return found


async def require_path(graph: Graph, path: StrPath) -> None:
    """Raise ENOENT unless the path exists on some replica."""
    await gfid_on_a_copy(graph, path)


async def gfid_on_a_copy(graph: Graph, path: StrPath) -> Gfid:
    """Return the gfid at a path on the first replica that has it, or raise ENOENT.

    The result is `NULL_GFID` for a file that was put on the brick out of band.
    """
    for copy in copies_below(graph.top):
        gfid = ROOT_GFID
        try:
            for name in components(as_bytes(path)):
                gfid = (await copy.lookup(Call(), Loc(parent=gfid, name=name))).iatt.gfid
        except OSError as error:
            if error.errno == errno.ENODATA:
                return NULL_GFID
        else:
            return gfid
    raise fail(errno.ENOENT)


async def objects_below(graph: Graph, top: Iatt) -> list[Gfid]:
    """Return an object and its descendants on any replica, parents first."""
    found = {top.gfid: None}

    def note(path: bytes, iatt: Iatt) -> bool:
        found.setdefault(iatt.gfid)
        return True

    for copy in copies_below(graph.top) if top.is_dir else ():
        await _visit(copy, top.gfid, b"", note)
    return list(found)


async def changed_since(copy: Translator, time_ns: int) -> list[bytes]:
    """Return the paths of all objects on one replica with an mtime of `time_ns` or later."""
    found = list[bytes]()

    def note(path: bytes, iatt: Iatt) -> bool:
        if iatt.mtime_ns >= time_ns:
            found.append(path)
        return True

    note(b"/", (await copy.lookup(Call(), ROOT_LOC)).iatt)
    await _visit(copy, ROOT_GFID, b"/", note)
    return sorted(found)


async def latest_change(graph: Graph) -> int | None:
    """Return the newest mtime in nanoseconds, or None if there are no objects or too many to scan quickly."""
    newest, left = 0, LOOKED_AT_MAX

    def note(path: bytes, iatt: Iatt) -> bool:
        nonlocal newest, left
        newest, left = max(newest, iatt.mtime_ns), left - 1
        return left > 0

    for copy in copies_below(graph.top):
        await _visit(copy, ROOT_GFID, b"/", note)
    return newest if newest and left > 0 else None


async def entries_below(node: Translator, gfid: Gfid) -> list[tuple[bytes, Iatt]]:
    """Merge a directory's entries from all replicas below a node, skipping those that fail."""
    from volgraph.translators.cluster.afr.reads.listing import list_directory

    found: dict[bytes, Iatt] = {}
    for copy in copies_below(node):
        if copy.state is State.UP:
            with suppress(OSError):
                found = dict(await list_directory(copy, Call(), gfid)) | found
    return list(found.items())


async def _visit(copy: Translator, top: Gfid, above: bytes, visit: Callable[[bytes, Iatt], bool]) -> None:
    """Call `visit` with the path and iatt of every object below a directory, until it returns False."""
    todo = [(top, above)]
    while todo:
        await anyio.lowlevel.checkpoint()  # yield to other tasks, since bricks may reply synchronously
        gfid, path = todo.pop()
        for name, iatt in await entries_below(copy, gfid):
            below = os.path.join(path, name)
            if not visit(below, iatt):
                return
            if iatt.is_dir:
                todo.append((iatt.gfid, below))

"""Reading each copy by itself.

A lookup through the volume would record what it finds, and it fails where the copies have different objects at one
name. So every copy is read alone. If one copy, or one of its directories, cannot be read, the other copies still count.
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
    """A path for each of these objects that has one. Stops as soon as all are found."""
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
    """ENOENT: no copy has anything at this path."""
    await gfid_on_a_copy(graph, path)


async def gfid_on_a_copy(graph: Graph, path: StrPath) -> Gfid:
    """What the first copy that has this path has there. `NULL_GFID`: a person has put it on the disk. ENOENT."""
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
    """An object, and everything that any copy has below it. Parents come first."""
    found = {top.gfid: None}

    def note(path: bytes, iatt: Iatt) -> bool:
        found.setdefault(iatt.gfid)
        return True

    for copy in copies_below(graph.top) if top.is_dir else ():
        await _visit(copy, top.gfid, b"", note)
    return list(found)


async def changed_since(copy: Translator, time_ns: int) -> list[bytes]:
    """The paths of all objects on one copy whose time is not older than this."""
    found = list[bytes]()

    def note(path: bytes, iatt: Iatt) -> bool:
        if iatt.mtime_ns >= time_ns:
            found.append(path)
        return True

    note(b"/", (await copy.lookup(Call(), ROOT_LOC)).iatt)
    await _visit(copy, ROOT_GFID, b"/", note)
    return sorted(found)


async def latest_change(graph: Graph) -> int | None:
    """The time of the newest object, in ns. None: there is none, or there are too many to look at while a person
    waits."""
    newest, left = 0, LOOKED_AT_MAX

    def note(path: bytes, iatt: Iatt) -> bool:
        nonlocal newest, left
        newest, left = max(newest, iatt.mtime_ns), left - 1
        return left > 0

    for copy in copies_below(graph.top):
        await _visit(copy, ROOT_GFID, b"/", note)
    return newest if newest and left > 0 else None


async def entries_below(node: Translator, gfid: Gfid) -> list[tuple[bytes, Iatt]]:
    """The entries of a directory on all copies below a node. A copy that cannot answer adds none."""
    from volgraph.translators.cluster.afr.reads.listing import list_directory

    found: dict[bytes, Iatt] = {}
    for copy in copies_below(node):
        if copy.state is State.UP:
            with suppress(OSError):
                found = dict(await list_directory(copy, Call(), gfid)) | found
    return list(found.items())


async def _visit(copy: Translator, top: Gfid, above: bytes, visit: Callable[[bytes, Iatt], bool]) -> None:
    """Call `visit` with the path and the attributes of every object below a directory, until it returns False."""
    todo = [(top, above)]
    while todo:
        await anyio.lowlevel.checkpoint()  # else other tasks would not run while bricks answer at once
        gfid, path = todo.pop()
        for name, iatt in await entries_below(copy, gfid):
            below = os.path.join(path, name)
            if not visit(below, iatt):
                return
            if iatt.is_dir:
                todo.append((iatt.gfid, below))

"""Clearing of stale blame on an old disk that is only part of a replica, such as one disk of a cluster/unify."""

from __future__ import annotations

import anyio.lowlevel

from volgraph.graph import ROOT_GFID, Loc, Translator, XattropKind

from ..changelog import Record, taken_back
from ..copies import Copies
from ..reads.listing import entries_if_present


async def take_back_blame(copies: Copies, disk: Translator) -> None:
    """Clear the pending counters of every file on this disk."""
    keys, call, directories = copies.keys, copies.own_call(), [ROOT_GFID]
    while directories:
        await anyio.lowlevel.checkpoint()  # yield to other tasks even if the brick replies immediately
        for entry in await entries_if_present(disk, call.with_xdata(dict(keys.asked)), directories.pop()):
            if entry.iatt is not None and entry.iatt.is_dir:
                directories.append(entry.iatt.gfid)
            elif entry.iatt is not None:
                counted = zip(keys.pending, Record.read(keys, entry.xdata).pending, strict=False)
                if values := {key: taken_back(counters) for key, counters in counted if any(counters)}:
                    await disk.xattrop(call, Loc(entry.iatt.gfid), XattropKind.ADD_ARRAY, values)

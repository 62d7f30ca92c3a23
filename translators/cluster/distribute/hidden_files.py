"""Resolve different files that have one name on several children.

Callers see one of the files, which hides the others for as long as it has the name. So a hidden file must be moved
before the name is removed, or it would reappear. One that was left by a client that crashed in a rename is deleted. Any
other may contain data that was written while a child or a replica was offline, so it is saved as a conflict copy.
"""

from __future__ import annotations

import errno
import logging
import os
import time
from contextlib import suppress

from volgraph.graph import Call, Gfid, Loc, Translator, fail

from ..file_names import version_of
from .children import OWN_PREFIX, Children, by_system
from .finding import Found, find_or_none, hashed_child
from .half_renamed import gfid_at
from .locking import locked, name_locks

log = logging.getLogger("volgraph.distribute")

REPLACED_KEY = f"{OWN_PREFIX}.volgraph-replaced-by"
"""An xattr on a file that a rename is about to replace with a file on another child: the gfid of that file."""

Kept = dict[Gfid, bytes]
"""The name of each conflict copy, by gfid."""


async def mark_replaced(children: Children, child: Translator, replaced: Gfid, by: Gfid) -> None:
    """Set `REPLACED_KEY`, before a rename during which two children briefly have a file under the new name."""
    with suppress(OSError):  # on failure a leftover is saved as a conflict copy
        await child.setxattr(children.own_call(), Loc(replaced), {REPLACED_KEY: bytes(by)})


async def _is_replaced(children: Children, child: Translator, gfid: Gfid, by: Gfid) -> bool:
    with suppress(OSError):
        return (await child.getxattr(children.own_call(), Loc(gfid), REPLACED_KEY)).values.get(REPLACED_KEY) == by
    return False


async def clear_hidden(children: Children, call: Call, found: Found, loc: Loc) -> Kept:
    """Delete or rename the files that `found` hides.

    The caller must hold the lock on the name. Otherwise another client may have created a file there since.
    """
    own, at, kept = by_system(call), Loc(parent=loc.parent, name=loc.name), Kept()
    for child in found.hidden:
        assert found.place is not None
        gfid = await gfid_at(children, child, at)
        if gfid is None:
            continue
        was_replaced = await _is_replaced(children, child, gfid, found.gfid)
        if was_replaced or await _is_replaced(children, found.place, found.gfid, gfid):
            await child.unlink(own, at)
            continue
        beside = await _free_name(children, child, at)
        await child.rename(own, at, beside)
        kept[gfid] = beside.name
        name, version = os.fsdecode(at.name), os.fsdecode(beside.name)
        log.warning("%s: %s had another file called %r. It is kept as %r", children.name, child.name, name, version)
        with suppress(OSError):  # creates its link file, as any later lookup would
            await find_or_none(children, children.own_call(), beside)
    return kept


async def _free_name(children: Children, child: Translator, at: Loc) -> Loc:
    """Return a free name for a conflict copy, as a heal would: `name.conflict-photos-replicate-1-2025-12-31.jpg`."""
    day = time.strftime("%Y-%m-%d", time.gmtime(children.node.seams.clock.time_ns() // 10**9))
    tag = f".conflict-{child.name.replace('/', '-')[:64]}-{day}"
    for number in range(1, 1000):
        beside = Loc(parent=at.parent, name=version_of(at.name, tag if number == 1 else f"{tag}-{number}"))
        if await find_or_none(children, children.own_call(), beside) is None:
            return beside
    raise fail(errno.EEXIST, "999 versions of this name are kept from today: remove some")


async def settle_name(children: Children, loc: Loc) -> Kept:
    """Leave only one file under a name. Must run in the graph's tasks."""
    hashed = await hashed_child(children, loc.parent, loc.name)
    if hashed is None:
        return {}
    async with locked(children, *name_locks(hashed, loc.parent, loc.name)):
        found = await find_or_none(children, children.own_call(), loc)
        return {} if found is None else await clear_hidden(children, children.own_call(), found, loc)

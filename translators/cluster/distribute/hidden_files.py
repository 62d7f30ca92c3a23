"""Different files of one name on several children. Callers see one; the others are hidden as long as it has the name.

So a hidden file must leave before the name does, or it would be seen again. If a client died in a rename, the hidden
file is a leftover, and is removed. Any other one may hold what somebody wrote while a child, or a copy, was away: it is
kept beside under the name of a version.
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
"""On a file that a rename is about to replace with a file of another child: the gfid of that one."""

Kept = dict[Gfid, bytes]
"""The new name of each file that was kept beside."""


async def mark_replaced(children: Children, child: Translator, replaced: Gfid, by: Gfid) -> None:
    """Before the first step of a rename in which two children have a file at the new name for a moment."""
    with suppress(OSError):  # then a leftover is kept beside
        await child.setxattr(children.own_call(), Loc(replaced), {REPLACED_KEY: bytes(by)})


async def _is_replaced(children: Children, child: Translator, gfid: Gfid, by: Gfid) -> bool:
    with suppress(OSError):
        return (await child.getxattr(children.own_call(), Loc(gfid), REPLACED_KEY)).values.get(REPLACED_KEY) == by
    return False


async def clear_hidden(children: Children, call: Call, found: Found, loc: Loc) -> Kept:
    """Take the name from the files that `found` hides. To be used under the lock of the name: else another client may
    have made a file there since."""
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
        with suppress(OSError):  # this makes its link file; so does any later lookup
            await find_or_none(children, children.own_call(), beside)
    return kept


async def _free_name(children: Children, child: Translator, at: Loc) -> Loc:
    """`name.conflict-photos-replicate-1-2025-12-31.jpg`, as a heal names a version."""
    day = time.strftime("%Y-%m-%d", time.gmtime(children.node.seams.clock.time_ns() // 10**9))
    tag = f".conflict-{child.name.replace('/', '-')[:64]}-{day}"
    for number in range(1, 1000):
        beside = Loc(parent=at.parent, name=version_of(at.name, tag if number == 1 else f"{tag}-{number}"))
        if await find_or_none(children, children.own_call(), beside) is None:
            return beside
    raise fail(errno.EEXIST, "999 versions of this name are kept from today: remove some")


async def settle_name(children: Children, loc: Loc) -> Kept:
    """Leave one file at a name. To be used in the graph's tasks."""
    hashed = await hashed_child(children, loc.parent, loc.name)
    if hashed is None:
        return {}
    async with locked(children, *name_locks(hashed, loc.parent, loc.name)):
        found = await find_or_none(children, children.own_call(), loc)
        return {} if found is None else await clear_hidden(children, children.own_call(), found, loc)

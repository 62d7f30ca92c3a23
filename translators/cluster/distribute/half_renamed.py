"""Recover a directory rename that reached only some children because the client crashed.

The hashed child of a name is the first to gain that name and the first to lose it, so it shows which name is right. A
lookup of either name completes or rolls back the rename.
"""

from __future__ import annotations

import errno

from volgraph.graph import ROOT_GFID, Gfid, Loc, Translator
from volgraph.graph.keys import PATH_KEY

from .children import Children
from .copies import ABSENT, Copies, ask_for_copies
from .layouts import child_for
from .locking import locked, name_locks


async def finish_rename(children: Children, loc: Loc, copies: Copies, *, wait: bool) -> None:
    """Give a directory a single name again, if the children that lack it at `loc` have it elsewhere.

    Unless `wait` is true, raise EAGAIN if another client holds one of the locks.
    """
    if not loc.named:
        return
    one, gfid = Loc(parent=loc.parent, name=loc.name), copies.gfid
    places = [await _place_on(children, child, gfid) for child in copies.missing]
    other = next((place for place in places if place not in (None, one)), None)
    if other is None:
        return
    hashed = [(place, await _hashed(children, place)) for place in (one, other)]
    locks = [lock for place, child in hashed if child for lock in name_locks(child, place.parent, place.name)]
    async with locked(children, *locks, wait=wait):
        at_one, at_other = [
            [child for child in children.up if await gfid_at(children, child, place) == gfid] for place in (one, other)
        ]
        if not at_one or not at_other:
            return  # the rename was still in progress in another client
        right, wrong, to_move = (one, other, at_other) if hashed[0][1] in at_one else (other, one, at_one)
        for child in to_move:
            await _rename_on(children, child, wrong, right)


async def _rename_on(children: Children, child: Translator, wrong: Loc, right: Loc) -> None:
    """Rename a directory on one child.

    A GlusterFS client may have created an empty directory under one of the names, taking it to be missing there. That
    one is replaced, whichever name it has.
    """
    try:
        await child.rename(children.own_call(), wrong, right)
    except OSError as error:
        if error.errno not in {errno.ENOTEMPTY, errno.EEXIST}:
            raise
        await child.rename(children.own_call(), right, wrong)
        await child.rename(children.own_call(), wrong, right)


async def gfid_at(children: Children, child: Translator, loc: Loc) -> Gfid | None:
    """Return the gfid at `loc` on a child, or None if there is nothing."""
    try:
        return (await child.lookup(children.own_call(), loc)).iatt.gfid
    except OSError as error:
        if error.errno in ABSENT:
            return None
        raise


async def _place_on(children: Children, child: Translator, gfid: Gfid) -> Loc | None:
    """Return the location of a directory on a child, or None if the child lacks it or does not report its path."""
    path = await path_on(children, child, gfid)
    if path is None:
        return None
    *above, name = path.split(b"/")[1:]
    parent: Gfid | None = ROOT_GFID
    for each in above:
        parent = parent and await gfid_at(children, child, Loc(parent=parent, name=each))
    return None if parent is None else Loc(parent=parent, name=name)


async def path_on(children: Children, child: Translator, gfid: Gfid) -> bytes | None:
    """Return the path of a directory on a child, or None if the child does not report it."""
    try:
        path = (await child.getxattr(children.own_call(), Loc(gfid), PATH_KEY)).values[PATH_KEY]
    except OSError:
        return None
    return path.rstrip(b"\0") if path.startswith(b"/") else None


async def _hashed(children: Children, loc: Loc) -> Translator | None:
    """Return the hashed child of a name."""
    above = children.known[loc.parent]
    if above.layout is None:
        above.layout = (await ask_for_copies(children, children.own_call(), Loc(loc.parent), {})).layout
    return child_for(above.layout, children.hash_of(loc.name))

"""Look up and cache a directory's attributes, layout and MDS child."""

from __future__ import annotations

import errno
from contextlib import suppress

from volgraph.graph import Call, Gfid, Loc, LookedUp, Translator, fail

from .children import Children
from .copies import Answers, ask_for_copies
from .layouts import Layout
from .locking import holds_locks
from .mending import mend


async def look(children: Children, call: Call, loc: Loc, answers: Answers | None = None) -> LookedUp:
    """Look up a directory, healing its copies first if necessary.

    `answers` has the replies that were already received. Raises the same errors as `ask_for_copies`.
    """
    copies = await ask_for_copies(children, call, loc, answers or {})
    if not copies.are_whole:
        with suppress(OSError):  # a problem on one child must not hide the directory
            await children.tasks.start(mend(children, loc, copies, wait=not holds_locks.get()))
        copies = await ask_for_copies(children, call, loc, {})
    known = children.known[copies.gfid]
    known.layout, known.counts = copies.layout, copies.counts
    if loc.named:
        known.parent, known.name = loc.parent, loc.name
    return copies.joined


async def layout_of(children: Children, directory: Gfid) -> Layout:
    """Return the cached layout, or read it if there is none. May raise ESTALE, ENOTDIR or EINVAL."""
    known = children.known.known(directory)
    if known is not None and known.layout is not None:
        return known.layout
    return await read_layout(children, directory)


async def read_layout(children: Children, directory: Gfid) -> Layout:
    """Read the current layout from the children."""
    try:
        await look(children, children.own_call(), Loc(directory))
    except FileNotFoundError as error:
        raise fail(errno.ESTALE, directory.text) from error
    return children.known[directory].layout or {}


async def child_that_counts(children: Children, directory: Gfid) -> Translator:
    """Return the MDS child of a directory, or raise ENOTCONN if it is offline.

    That child has the directory's locks, and is included in every change of its attributes.
    """
    known = children.known.known(directory)
    if known is None or known.counts is None:
        await look(children, children.own_call(), Loc(directory))
        known = children.known[directory]
    if known.counts is None:
        children.require(children.all, "its copy of the directory may be the one that counts")
        raise fail(errno.EIO, f"{children.name}: not all children have answered about {directory.text}")
    children.require([known.counts], "its copy of the directory counts")
    return known.counts

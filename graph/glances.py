"""Glances: what stands at several paths, asked in one call that may go to a server.

The answer is short, because it is given only where nothing is unusual. For each path it is one of three:

    attributes    the object is there, and bears none of the marks that the caller has named
    NO_OBJECT     the name is free
    None          anything else, also each error: the caller looks the path up

The marks are the keys of the call's xdata, as in a lookup. One that is all zeros counts as none.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TypeAlias

from .futures import ReadyReply
from .replies import LookedUp
from .types import NULL_GFID, ROOT_GFID, Call, Gfid, Iatt, Loc, Stat

NO_OBJECT = Iatt(NULL_GFID, Stat())
"""The answer of a glance for a name that is free."""
PATHS_MAX = 32
"""How many paths one call may have."""
NAMES_MAX, PATH_BYTES_MAX = 64, 4096
"""How many names and bytes one path may have."""

Paths: TypeAlias = Sequence[tuple[Gfid, bytes]]
"""Each path with the directory in which the caller expects its last name. A path begins below the root, and has nothing
but names in it."""
Seen: TypeAlias = Sequence[Iatt | None]
"""The answers, in the order of the paths."""
Lookup = Callable[[Call, Loc], Awaitable[LookedUp]]
"""The lookup of a brick that answers at once."""


def is_short(path: bytes) -> bool:
    """May this path be asked for?"""
    return len(path) <= PATH_BYTES_MAX and path.count(b"/") < NAMES_MAX


def by_lookups(lookup: Lookup, call: Call, paths: Paths) -> ReadyReply[Seen]:
    """The answers of a brick that knows no quicker way."""
    seen: list[Iatt | None] = []
    for parent, path in paths:
        above, _, name = path.rpartition(b"/")
        seen.append(by_lookup(lookup, call, parent, name) if directory_at(lookup, call, above) == parent else None)
    return ReadyReply(seen)


def directory_at(lookup: Lookup, call: Call, path: bytes) -> Gfid | None:
    """The object to which a path leads this caller; the root for an empty one. None: it leads nowhere."""
    gfid, plain = ROOT_GFID, call.with_xdata(None)
    try:
        for name in path.split(b"/") if path else ():
            gfid = _at_once(lookup(plain, Loc(NULL_GFID, gfid, name))).iatt.gfid
    except OSError:
        return None
    return gfid


def by_lookup(lookup: Lookup, call: Call, parent: Gfid, name: bytes) -> Iatt | None:
    """The answer for one name, in a directory that stands where the caller expects it."""
    try:
        reply = _at_once(lookup(call, Loc(NULL_GFID, parent, name)))
    except OSError as error:
        return NO_OBJECT if error.errno == errno.ENOENT else None
    return None if reply.xdata and any_mark(reply.xdata.values()) else reply.iatt


def any_mark(values: Iterable[object]) -> bool:
    return any(not isinstance(value, bytes) or any(value) for value in values)


def _at_once(answer: Awaitable[LookedUp]) -> LookedUp:
    assert isinstance(answer, ReadyReply)
    reply: LookedUp = answer.value
    return reply

"""Reading from one good copy, with failover to the next."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Sequence, Set
from typing import TypeVar

from volgraph.graph import Call, Fd, Gfid, Loc, Translator, fail
from volgraph.graph.errors import DAMAGED

from ..replica_set import ReplicaSet
from .inspecting import INSPECTIONS_MAX, readable_copies, readable_for
from .strict import certain_copies, certain_for, certain_under_lock, was_certain

R = TypeVar("R")

ABOUT_THE_REQUEST = frozenset(
    (errno.ENODATA, errno.EINVAL, errno.EACCES, errno.EPERM, errno.ENOTDIR, errno.EISDIR, errno.ENXIO, errno.EOPNOTSUPP)
)
"""Errors that cause no failover, because every good copy would return the same."""


async def good_copies(afr: ReplicaSet, call: Call, gfid: Gfid) -> frozenset[int]:
    """Return the authoritative copies of an object. With `strict-reads`, only those that a quorum agrees on."""
    return await (certain_copies if afr.strict_reads else readable_copies)(afr, call, gfid)


async def read(afr: ReplicaSet, call: Call, target: Loc | Fd, ask: Callable[[Translator], Awaitable[R]]) -> R:
    """Call `ask` on one good copy of `target`, and on the next if that fails."""
    if afr.strict_reads:
        return await _read_strictly(afr, call, target, ask)
    good = afr.copies.known_readable(target.gfid) or await readable_for(afr, call, target)
    first = afr.choice.of(good, target.gfid)
    under_way = afr.choice.under_way
    under_way[first] += 1
    try:
        if afr.laggard_timeout:
            return await afr.laggards.ask_one(first, ask, good - {first})
        return await ask(afr.children[first])
    except OSError as error:
        if error.errno in ABOUT_THE_REQUEST:
            raise
        if error.errno in DAMAGED and isinstance(target, Fd) and not target.is_dir:
            afr.healer.compare_soon(target.gfid)
        last = error
    finally:
        under_way[first] -= 1
    others = await readable_for(afr, call, target, fresh=True) - {first}
    return await _ask_in_turn(afr, sorted(others), ask, last)


async def _read_strictly(afr: ReplicaSet, call: Call, target: Loc | Fd, ask: Callable[[Translator], Awaitable[R]]) -> R:
    """Read from a copy that a quorum agrees on.

    If the file changed before the copy replied, a quorum must agree on that change too, or the read is repeated. After
    `INSPECTIONS_MAX` attempts, a file that keeps changing is read under a lock.
    """

    async def ask_one_of(copies: Set[int]) -> R:
        chosen = afr.choice.of(copies, target.gfid)
        return await _ask_in_turn(afr, (chosen, *sorted(copies - {chosen})), ask, fail(errno.EIO, target.gfid))

    certain = await certain_for(afr, call, target)
    for _ in range(INSPECTIONS_MAX):
        reply = await ask_one_of(certain.keys())
        if was_certain(reply, certain):
            return reply
        certain = await certain_for(afr, call, target)
        if was_certain(reply, certain):
            return reply
    async with certain_under_lock(afr, call, target.gfid) as copies:
        return await ask_one_of(copies)


async def _ask_in_turn(
    afr: ReplicaSet, copies: Sequence[int], ask: Callable[[Translator], Awaitable[R]], error: OSError
) -> R:
    """Return the reply of the first of these good copies that can serve the request.

    An error in `ABOUT_THE_REQUEST` is raised immediately. If all copies fail, the last error is raised, or `error` if
    there are no copies.
    """
    for place, child in enumerate(copies):
        try:
            return await afr.laggards.ask_one(child, ask, copies[place + 1 :])
        except OSError as refusal:
            if refusal.errno in ABOUT_THE_REQUEST:
                raise
            error = refusal
    raise error

"""A disk gets a twin: the spec puts a mirror in its place, with the disk as one copy and an empty one as the other.

The mirror takes over the id of the disk. As a new child it would get another one, and the unify would miss the disk for
ever, though all its files are there.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from volgraph.graph import ROOT_LOC, State, Translator, fan_out

from .members import Members
from .mirrors_below import mirrors_in


async def take_over_id(members: Members, child: Translator, missed: Collection[str]) -> bool:
    """For a child without an id. True if it is a mirror that has got one of the `missed` ids from a copy."""
    if child not in mirrors_in(child):
        return False
    keys = members.keys.disk_id, members.keys.milestone
    up = [copy for copy in child.children if copy.state is State.UP]
    outcomes = await fan_out(up, Translator.lookup, members.own_call(dict.fromkeys(keys, 0)), ROOT_LOC)
    roots = [each.reply.xdata or {} for each in outcomes if each.ok]
    with_id = [root for root in roots if bytes(root.get(keys[0]) or b"").hex() in missed]
    if len(with_id) == 1:
        with suppress(OSError):
            values = {key: bytes(with_id[0][key]) for key in keys if with_id[0].get(key)}
            await child.setxattr(members.own_call(), ROOT_LOC, values)
            return True
    return False

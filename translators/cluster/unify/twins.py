"""Keep the id of a disk that the spec replaces with a mirror of that disk and an empty one.

The mirror inherits the id of the disk. As a new child it would get a new id, and the unify would report the disk as
missing forever, although all its files are there.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from volgraph.graph import ROOT_LOC, State, Translator, fan_out

from .members import Members
from .mirrors_below import mirrors_in


async def take_over_id(members: Members, child: Translator, missed: Collection[str]) -> bool:
    """If `child`, which has no id, is a mirror with a `missed` id on one replica, give it that id and return True."""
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

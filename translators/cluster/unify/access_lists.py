"""POSIX ACLs.

An ACL is evaluated together with mode and owner, so it is stored wherever they are. A file's ACL is on its holder and
in the namespace. A directory's ACLs are in the namespace and on all children, where new files inherit the default ACL.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Mapping, Sequence
from typing import TypeAlias

from volgraph.graph import Acknowledged, Call, Gfid, Loc, LookedUp, Outcome, Translator, fan_out
from volgraph.translators.storage.acl import ACCESS, DEFAULT

from .members import Members
from .verdict import ABSENT

KEYS = frozenset((ACCESS, DEFAULT))
Lists: TypeAlias = Mapping[str, bytes | None]
"""ACL values by xattr key; None for an ACL that is absent."""


async def set_everywhere(
    members: Members, call: Call, place: Translator, gfid: Gfid, at_place: Awaitable[Acknowledged], lists: Lists
) -> Acknowledged:
    """Await `at_place`, which changes the ACLs on `place`, then apply `lists` to the other members that store them."""
    reply = await at_place
    taking_part = [child for child in members.children if child.name not in members.kept_out]
    others = taking_part if place is members.namespace else [members.namespace]
    outcomes = await _follow(others, call.with_xdata(None), gfid, lists)
    failed = [each.error for each in outcomes if each.error is not None and each.errno not in ABSENT]
    if failed and place is not members.namespace:
        raise failed[0]
    if failed:
        members.inodes[gfid].compared = -1  # the next lookup repairs it
    return reply


async def _follow(nodes: Sequence[Translator], call: Call, gfid: Gfid, lists: Lists) -> list[Outcome[Acknowledged]]:
    values = {key: value for key, value in lists.items() if value is not None}
    found = await fan_out(nodes, Translator.setxattr, call, Loc(gfid), values) if values else []
    for key in lists.keys() - values.keys():
        found += [
            each
            for each in await fan_out(nodes, Translator.removexattr, call, Loc(gfid), key)
            if each.errno != errno.ENODATA
        ]
    return found


async def heal(members: Members, gfid: Gfid, outcomes: Sequence[Outcome[LookedUp]]) -> None:
    """Copy a directory's ACLs from the namespace to each child on which they differ.

    `outcomes` are the children's replies to a lookup that requested `KEYS`.
    """
    asked = members.own_call(dict.fromkeys(KEYS, 0))
    wanted = _lists((await members.namespace.lookup(asked, Loc(gfid))).xdata)
    for outcome in outcomes:
        if outcome.value is not None and _lists(outcome.value.xdata) != wanted:
            await _follow([outcome.child], members.own_call(), gfid, wanted)


async def enter(members: Members, child: Translator, gfid: Gfid) -> None:
    """Copy an object's ACLs from `child` to the namespace."""
    found = _lists((await child.lookup(members.own_call(dict.fromkeys(KEYS, 0)), Loc(gfid))).xdata)
    await _follow([members.namespace], members.own_call(), gfid, {key: value for key, value in found.items() if value})


def _lists(xdata: Mapping[str, object] | None) -> Lists:
    found = xdata or {}
    return {key: value if isinstance(value := found.get(key), bytes) else None for key in KEYS}

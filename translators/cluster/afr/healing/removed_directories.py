"""The record of directories that the volume has removed, and that no copy has any more.

The record of a directory outlives it: a copy that is back loses just the names that it missed, and with them the
directory. A new disk in its place never had the directory. If the record stayed then, and an older disk brought the
directory back one day, the files in it would be removed again, and those beside it not.
"""

from __future__ import annotations

from collections.abc import Collection

from volgraph.graph import Gfid, Loc, Translator

from ..on_record import OnRecord, forget, missed_by_copies, read_record
from ..reads.inspecting import ABSENT
from .healing import Healing


async def forget_removed_directories(healing: Healing, names: OnRecord, copies: Collection[int]) -> None:
    """`names`: what these copies have missed in a directory whose names are healed."""
    todo = _directories(names, copies)
    while todo:
        gfid, child = todo.pop()
        if await _is_anywhere(healing, gfid):
            continue
        missed = await missed_by_copies(healing.afr, healing.call, gfid)
        todo += _directories(missed, [child])
        if any(child in parts for parts in missed.values()):
            await forget(healing.afr, healing.call, gfid, [child], copies)


async def has_removed(healing: Healing, child: int, gfid: Gfid) -> bool:
    """Did the volume empty and remove a directory on this copy, while another one was away?"""
    return not await healing.has(child, gfid) and bool(await read_record(healing.child(child), healing.call, gfid))


async def forget_tree(healing: Healing, gfid: Gfid, holders: Collection[int]) -> None:
    """Delete what is on record of the `holders` of a directory, in it and in those that stood below it. The lower ones
    come first: if the heal is killed, the next one still finds them."""
    others = set(healing.members).difference(holders)
    found = {gfid: None}
    todo = [gfid]
    while todo:
        missed = await missed_by_copies(healing.afr, healing.call, todo.pop())
        below = [each for each, _ in _directories(missed, holders) if each not in found]
        below = [each for each in dict.fromkeys(below) if not await healing.any_has(others, each)]
        found |= dict.fromkeys(below)
        todo += below
    for each in reversed(found):
        await forget(healing.afr, healing.call, each, sorted(holders), healing.members)


def _directories(names: OnRecord, copies: Collection[int]) -> list[tuple[Gfid, int]]:
    """Those that stood at a name, each with the copy that missed the change."""
    return [
        (stood.gfid, child)
        for name, parts in names.items()
        for child, stood in parts.items()
        if name and stood.is_directory and child in copies
    ]


async def _is_anywhere(healing: Healing, gfid: Gfid) -> bool:
    outcomes = await healing.on_each(healing.members, Translator.lookup, healing.call, Loc(gfid))
    return any(outcome.errno not in ABSENT for outcome in outcomes.values())

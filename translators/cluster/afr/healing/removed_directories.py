"""Cleanup of the change journals of directories that the volume has removed and no replica has any more.

A directory's journal outlives it, so that a returning replica loses exactly the entries whose removal it missed, and
then the directory. A replacement disk never had the directory. If the journal stayed in that case, and an older disk
later brought the directory back, the files in it would be removed again while those next to it would not.
"""

from __future__ import annotations

from collections.abc import Collection

from volgraph.graph import Gfid, Loc, Translator

from ..on_record import OnRecord, forget, missed_by_copies, read_record
from ..reads.inspecting import ABSENT
from .healing import Healing


async def forget_removed_directories(healing: Healing, names: OnRecord, copies: Collection[int]) -> None:
    """Delete the journals of the removed directories that `names` refers to.

    `names` is the journal of what these `copies` missed in a directory whose entries are now healed.
    """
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
    """Return whether the volume emptied and removed a directory on this replica while another was offline."""
    return not await healing.has(child, gfid) and bool(await read_record(healing.child(child), healing.call, gfid))


async def forget_tree(healing: Healing, gfid: Gfid, holders: Collection[int]) -> None:
    """Delete the journal entries about the `holders` for a directory and its former subdirectories.

    The deepest come first, so that the next heal still finds the rest if this one is killed.
    """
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
    """Return the directories among the pre-images, each with the replica that missed the change."""
    return [
        (stood.gfid, child)
        for name, parts in names.items()
        for child, stood in parts.items()
        if name and stood.is_directory and child in copies
    ]


async def _is_anywhere(healing: Healing, gfid: Gfid) -> bool:
    outcomes = await healing.on_each(healing.members, Translator.lookup, healing.call, Loc(gfid))
    return any(outcome.errno not in ABSENT for outcome in outcomes.values())

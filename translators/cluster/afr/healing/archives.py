"""Protection of archives: objects that were renamed on one replica and replaced at their old name.

Meanwhile another replica was used alone and still had the object at the old name. Changes made there were meant for
that name, but a heal applies them to the renamed object. They must not destroy anything in it: what they overwrite or
replace is saved as a conflict copy, and what they remove is kept.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

import attrs

from volgraph.graph import NULL_GFID, ROOT_GFID, Gfid, Iatt, Loc, XattropKind
from volgraph.graph.keys import PATH_KEY
from volgraph.graph.missed import LACKED, MISSED_KEY, NOTHING, copy_tag, pack

from ..changelog import ZEROS, Kind
from ..on_record import LONG, forget, missed_at, owe_contents, read_record
from ..reads.inspecting import copies_of, look
from ..reads.listing import inside
from .healing import Healing
from .removed_directories import forget_tree
from .renamed_files import was_used_alone


async def spare_archive(healing: Healing, child: int, old: Iatt, others: Collection[int]) -> None:
    """Protect the tree `old`, which `child` has at a name where the `others` have a different object.

    The others may have renamed `old` rather than removed it.
    """
    todo = [old] if await was_used_alone(healing, child) else []
    while todo:
        iatt = todo.pop()
        if iatt.is_file:
            await _spare_bytes(healing, child, iatt.gfid, others)
        elif iatt.is_dir:
            for other in sorted(others):
                await _spare_names(healing, child, iatt.gfid, other, old.gfid)
            todo += await inside(healing.child(child), healing.call, iatt.gfid)


async def spare_if_archived(healing: Healing) -> bool:
    """Protect an archived directory that is healed before the directory it was moved out of.

    Return whether its change journal was modified.
    """
    changed = False
    for child, copy in sorted(healing.copies.items()):
        for other in healing.members:
            is_blamed = copy.record.pending[other][Kind.ENTRY]
            if is_blamed and await was_used_alone(healing, other) and (top := await _archived(healing, other, child)):
                changed = await _spare_names(healing, child, healing.gfid, other, top) or changed
    return changed


async def _archived(healing: Healing, other: int, child: int) -> Gfid | None:
    """Return the directory on the path to this one on `child` that was replaced on `other`, or None."""
    call, parent = healing.call, ROOT_GFID
    with suppress(OSError):
        for name in filter(None, (await _path_on(healing, child, healing.gfid)).split(b"/")):
            place = Loc(parent=parent, name=name)
            own, others = [(await healing.child(each).lookup(call, place)).iatt.gfid for each in (child, other)]
            if own != others:
                stood = (await missed_at(healing.afr, call, parent, name)).get(child, LACKED)
                return own if stood.gfid == own else None
            parent = own
    return None


async def _spare_bytes(healing: Healing, child: int, gfid: Gfid, others: Collection[int]) -> None:
    afr = healing.afr
    copies = copies_of(afr.copies.keys, await look(afr, healing.call, Loc(gfid)))
    for other in sorted(copies.keys() & others) if child in copies else ():
        if copies[child].record.pending[other][Kind.DATA] and not any(copies[other].record.incomplete):
            await owe_contents(afr, healing.call, gfid, other, [child], [Kind.DATA])


async def _spare_names(healing: Healing, child: int, directory: Gfid, other: int, archive: Gfid) -> bool:
    """Drop the removals of files from the change journal of `directory` on `child`, if `other` has it inside `archive`.

    This includes removals further down. The files on `other` then count as created out of band. Removed directories
    stay journaled, or they would be merged with their replacements. Return whether the journal was modified.
    """
    afr, call, key = healing.afr, healing.call, healing.afr.copies.keys.pending[other]
    entries = [each for each in await read_record(healing.child(child), call, directory) if each.copy == copy_tag(key)]
    if not any(each.name for each in entries) or afr.below_a_unify:
        return False
    top, path = [await _path_on(healing, other, each) for each in (archive, directory)]
    if not top or not (path + b"/").startswith(top + b"/"):
        return False
    moved = f"{healing.name(other)} has moved it to {path.decode(errors='replace')}"
    told = f"{moved}, so that is where the changes are that {healing.name(child)} has made in it"
    healing.remark(await _path_on(healing, child, directory), told)  # new entries are merged into the archive
    stood = [each.stood for each in entries if each.name and each.stood.gfid != NULL_GFID]
    gone = [each for each in stood if not await healing.has(child, each.gfid)]
    for each in gone:
        await forget_tree(healing, each.gfid, [other])
    files = {each.gfid for each in gone if not each.is_directory}
    if files:
        entries = [attrs.evolve(each, stood=NOTHING) if each.stood.gfid in files else each for each in entries]
        await forget(afr, call, directory, [other], [child])
        for start in range(0, len(entries), LONG):
            telling = call.with_xdata({MISSED_KEY: pack(entries[start : start + LONG])})
            await healing.child(child).xattrop(telling, Loc(directory), XattropKind.ADD_ARRAY, {key: ZEROS})
    return bool(gone)


async def _path_on(healing: Healing, child: int, directory: Gfid) -> bytes:
    """Return the path of a directory on one replica, or `b""` if the replica does not report it."""
    with suppress(OSError):
        return bytes((await healing.child(child).getxattr(healing.call, Loc(directory), PATH_KEY)).values[PATH_KEY])
    return b""

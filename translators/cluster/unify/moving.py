"""Rename: first in the namespace, then on the holder (for a directory, on all children). A replaced file goes last.

The intent has both names and the gfid of the replaced object. Once the namespace has applied the rename, every client
sees the object under its new name. The data is found by gfid, whichever name it still has on the child.

If a holder then fails and nothing was replaced, the rename is rolled back. A rename that replaced an object cannot be
rolled back, as the namespace has lost the replaced entry. The next client that sees the intent completes it; a full
holder applies it once it has free space.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from contextlib import suppress

from volgraph.graph import NULL_GFID, Call, Loc, Removed, Renamed, Translator, fan_out
from volgraph.graph.missed import expected_by, refuse_others

from ..one_reply import first_error
from .dead_disks import dead_as_away
from .debts import owe_for
from .directory_heal import explained
from .finishing import finish, undo_move
from .holders import Found, holders_at, object_at, object_or_none, owe_file
from .intents import Intent, declare, withdraw
from .members import Members
from .missed import question_of, with_stood
from .strays import free_names
from .transaction import change_names
from .using import follow_open_files
from .verdict import ABSENT, NO_ROOM, merged


async def rename(members: Members, call: Call, old: Loc, new: Loc) -> Renamed:
    async def work() -> Renamed:
        members.require_up(members.namespace)
        plain = call.with_xdata(None)
        target = await object_or_none(members, plain, new)
        source = await object_at(members, plain, old)
        refuse_others(expected_by(call), None if target is None else target.gfid, source.gfid)
        if target is not None and target.gfid == source.gfid:
            return await _stay(members, call, old, new, source, target)
        movers = members.children_up if source.is_dir else holders_at(source)
        members.require_up(*movers, *(() if target is None else holders_at(target)))
        for each in filter(None, (source, target)):
            if each.trouble is not None and each.is_away and question_of(call) is not None:
                raise each.trouble  # an afr above needs the description of the previous object
        if target is not None:
            await follow_open_files(members, target.gfid)
        ours = {source.gfid} if target is None else {source.gfid, target.gfid}
        await free_names(members, movers, new, ours)
        await _owe(members, old, new, source, target)
        if members.before_new_name is not None and source.entry.iatt.is_file:
            holder = source.holder or members.child_with(source.label.disk if source.label else "")
            if holder is not None:
                await members.before_new_name(holder, new.name)
        return await _move(members, call, old, new, source, target, movers)

    return await change_names(members, (old, new), work)


async def _stay(members: Members, call: Call, old: Loc, new: Loc, source: Found, target: Found) -> Renamed:
    """Handle a rename between two names of one object, which changes nothing.

    The holder is still called if an afr requests a description of the file, as only the holder can supply it.
    """
    moved, held = await members.namespace.rename(call, old, new), list[Renamed]()
    if source.holder is not None and source.named and target.named and question_of(call) is not None:
        held.append(await source.holder.rename(call, old, new))
    reply = _reply(moved, source, held)
    return with_stood(reply) if source.held is None and not source.is_dir else reply


async def _owe(members: Members, old: Loc, new: Loc, source: Found, target: Found | None) -> None:
    """Add backlog entries for the offline children that miss the rename."""
    if source.is_dir:
        await owe_for(members, source.gfid, members.children_away, old, new)
    await owe_file(members, source, old, new)
    if target is not None:
        if target.is_dir:
            await owe_for(members, target.gfid, members.children_away, new)
        await owe_file(members, target, new)


async def _move(
    members: Members,
    call: Call,
    old: Loc,
    new: Loc,
    source: Found,
    target: Found | None,
    movers: Sequence[Translator],
) -> Renamed:
    intent = Intent.move(old, new, NULL_GFID if target is None else target.gfid)
    await declare(members, source.gfid, intent)
    try:
        moved = await members.namespace.rename(call, old, new)
    except OSError:
        with suppress(OSError):
            await finish(members, source.gfid, intent)
        raise
    outcomes = await fan_out(movers, Translator.rename, call, old, new)
    if any(each.ok for each in outcomes) if source.is_dir else target is not None:
        # Like an offline disk, a full one applies the rename later. So does one that has returned and still lacks the
        # old name.
        later = [each.child for each in outcomes if each.errno in {*NO_ROOM, *ABSENT}]
        if source.is_dir:  # so does a disk that has just failed
            failed = await dead_as_away([each for each in outcomes if each.errno != errno.ENOTCONN])
            later += [each.child for each in failed if each.errno == errno.ENOTCONN]
        await owe_for(members, source.gfid, later, old, new)
        outcomes = [each for each in outcomes if each.child not in later]
        movers = [each.child for each in outcomes]
    error = first_error(outcomes)
    held: list[Removed | Renamed] = [outcome.value for outcome in outcomes if outcome.value is not None]
    if error is not None:
        error = await explained(members, next(each.child for each in outcomes if not each.ok), new.parent, error)
        if target is None:
            with suppress(OSError):
                await undo_move(members, source.gfid, intent)
            raise error
        try:
            await finish(members, source.gfid, intent)
        except OSError:
            raise error from None
    for holder in () if target is None or target.is_dir or error is not None else holders_at(target):
        if holder in movers:
            continue
        try:
            held.append(await holder.unlink(members.own_call(question_of(call)), new))
        except OSError:
            return _reply(moved, source, held)  # the intent stays: the next client to see it removes the old file
    await withdraw(members, source.gfid)
    return _reply(moved, source, held)


def _reply(moved: Renamed, source: Found, held: Sequence[Removed | Renamed]) -> Renamed:
    """Return the namespace's reply, completed for a file with data from the holders.

    They supply the attributes, and the descriptions of the files previously at the two names.
    """
    if source.held is None:
        if source.label is not None:
            moved.iatt = source.label.on(moved.iatt)
        return moved
    moved.iatt = merged(moved.iatt, source.held.iatt)
    return with_stood(moved, *held)

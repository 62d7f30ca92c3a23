"""Replay the operations that a child missed while it was offline.

| state of the object on the child | action |
|---|---|
| at the old name, where the namespace has it as well | set its mode and owner |
| a directory that the child lacks | create it |
| at the old name; the namespace has it at the recorded new name | rename it |
| at the old name; not in the namespace, or the child has another link to it | remove the old name |
| at the old name; its data has migrated to another child | remove the old name |

A file that was modified out of band after the backlog entry was written is never removed. `volgraph heal` reports it.
"""

from __future__ import annotations

import errno
import logging
import os
import stat
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress

from volgraph.graph import Gfid, Iatt, Loc, NewAttributes, Translator, fan_out
from volgraph.graph.missed import CLOCKS_DIFFER_NS

from .debts import Debt, folder_of_debts, read_debts
from .hidden import DEBTS
from .labels import MOVED_KEY, label_of
from .locking import locked
from .members import Members
from .strays import free_names, put_directory
from .verdict import ABSENT, merged

log = logging.getLogger("volgraph.unify")

TICK_NS = 20_000_000
"""The timestamps of two files on one machine may be out of order by this much."""


async def pay(members: Members) -> int:
    """Replay the backlog of every online child. Return the number of entries that remain.

    This takes several passes: a directory can be removed only after the files in it, and a file can be moved into a
    directory only once that exists.
    """
    try:
        folder = await folder_of_debts(members)
    except FileNotFoundError:
        return 0
    before, last = -1, False
    while debts := await read_debts(members, folder):
        if last:
            break
        last, before = len(debts) == before, len(debts)
        due = {debt.gfid for debt in debts.values() if not (debt.disk and members.is_away(debt.disk))}
        if not due:  # stop early: the drain of a failing disk leaves one entry per file
            break
        for gfid, names in _by_object(debts).items():
            if gfid not in due:
                continue
            try:
                await _pay_for(members, folder, gfid, {name: debts[name] for name in names})
            except OSError as error:
                if last and error.errno == errno.ENOTEMPTY:  # a removed directory contains orphans
                    await _forgive(members, folder, names)
    if not debts:
        with suppress(OSError):  # ENOTEMPTY: another client has added an entry
            await members.namespace.rmdir(members.own_call(), DEBTS)
    return len(debts)


async def _forgive(members: Members, folder: Gfid, names: Collection[bytes]) -> None:
    for name in names:
        with suppress(OSError):
            await members.namespace.unlink(members.own_call(), Loc(parent=folder, name=name))


def _by_object(debts: dict[bytes, Debt]) -> dict[Gfid, list[bytes]]:
    names: dict[Gfid, list[bytes]] = defaultdict(list)
    for name, debt in debts.items():
        names[debt.gfid].append(name)
    return names


async def _pay_for(members: Members, folder: Gfid, gfid: Gfid, debts: dict[bytes, Debt]) -> None:
    """Replay all backlog entries for one object."""
    names = [loc for debt in debts.values() for loc in debt.names]
    known = {parent for parent in {loc.parent for loc in names} if await _at(members, members.namespace, Loc(parent))}
    targets = [debt.to for debt in debts.values() if debt.to is not None]
    latest_ns = max(debt.written_ns for debt in debts.values())
    async with locked(members, tuple(loc for loc in names if loc.parent in known)):
        entry = await _at(members, members.namespace, Loc(gfid))
        for name, debt in sorted(debts.items(), key=lambda each: each[1].to is None):  # renames first
            for child in members.children_up:
                if entry is not None and entry.is_dir:
                    await _make_directory(members, child, entry, targets)
                if debt.at.name:
                    await _put_right(members, child, debt, targets, latest_ns)
                if entry is not None and (held := await _at(members, child, Loc(gfid))) is not None:
                    wanted = entry if entry.is_dir else merged(entry, held)
                    await child.setattr(members.own_call(), Loc(gfid), mode_and_owner(wanted))
            if not members.is_away(debt.disk):
                members.change.resolve(None)
                await members.namespace.unlink(members.own_call(), Loc(parent=folder, name=name))


async def _make_directory(members: Members, child: Translator, entry: Iatt, targets: Collection[Loc]) -> None:
    """Create a directory if this child lacks it."""
    if await _at(members, child, Loc(entry.gfid)) is not None:
        return
    call = members.own_call({"gfid-req": entry.gfid})
    for target in targets:
        if await is_at(members, members.namespace, entry.gfid, target):
            mode = stat.S_IMODE(entry.mode)
            (made,) = await fan_out((child,), Translator.mkdir, call, target, mode, 0)
            if made.errno == errno.EEXIST:
                await put_directory(members, made, call, target, mode, 0)
            if made.error is not None:
                raise made.error
            return


async def _put_right(members: Members, child: Translator, debt: Debt, targets: Collection[Loc], owed_ns: int) -> None:
    """Rename or remove an object that this child has under an old name.

    An object that occupies the new name is renamed aside. It may itself be renamed or removed in the next pass.
    """
    gfid, at = debt.gfid, debt.at
    there = await _at(members, child, at)
    if there is None or there.gfid != gfid:
        return
    slack_ns = TICK_NS if members.is_alone else CLOCKS_DIFFER_NS
    is_edited = there.is_file and min(there.mtime_ns, there.ctime_ns) > owed_ns + slack_ns
    if debt.to is None and await _has_moved_on(members, child, gfid):
        if is_edited:
            _tell_of_edit(members, child, at)
        else:
            await drop_old_copy(members, child, gfid, at)
        return
    if await is_at(members, members.namespace, gfid, at):
        return
    for target in targets:
        if await is_at(members, members.namespace, gfid, target) and not await is_at(members, child, gfid, target):
            await free_names(members, (child,), target)
            await child.rename(members.own_call(), at, target)
            return
    is_needless = there.nlink > 1 and not there.is_dir
    if is_needless or await _at(members, members.namespace, Loc(gfid)) is None:
        if is_edited and not is_needless:
            _tell_of_edit(members, child, at)
        else:
            await (child.rmdir if there.is_dir else child.unlink)(members.own_call(), at)


def _tell_of_edit(members: Members, child: Translator, at: Loc) -> None:
    name = os.fsdecode(at.name)
    log.warning("%s: the old %r on %s stays, as it was edited there (heal shows it)", members.name, name, child.name)


async def drop_old_copy(members: Members, child: Translator, gfid: Gfid, loc: Loc) -> None:
    """Remove a name of the old copy of a migrated file. Set `MOVED_KEY` first, for fds that are still open on it."""
    await child.setxattr(members.own_call(), Loc(gfid), {MOVED_KEY: b"1"})
    await child.unlink(members.own_call(), loc)


async def _has_moved_on(members: Members, child: Translator, gfid: Gfid) -> bool:
    """Return whether the label names another child and that child has the file. Raise ENOTCONN if it is offline."""
    try:
        label = await label_of(members, gfid)
    except OSError as error:
        if error.errno in ABSENT:
            return False
        raise
    holder = None if label is None else members.child_with(label.disk)
    if holder is None or holder is child:
        return False
    members.require_up(holder)
    return await _at(members, holder, Loc(gfid)) is not None


async def _at(members: Members, node: Translator, loc: Loc) -> Iatt | None:
    """Return the attributes of the object at `loc` on this node, or None if there is none."""
    try:
        return (await node.lookup(members.own_call(), loc)).iatt
    except OSError as error:
        if error.errno in ABSENT or error.errno == errno.ENODATA:
            return None
        raise


async def is_at(members: Members, node: Translator, gfid: Gfid, loc: Loc) -> bool:
    there = await _at(members, node, loc)
    return there is not None and there.gfid == gfid


def mode_and_owner(iatt: Iatt) -> NewAttributes:
    return NewAttributes(mode=stat.S_IMODE(iatt.mode), uid=iatt.uid, gid=iatt.gid)

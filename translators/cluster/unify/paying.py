"""What a child has missed is done when it is back.

| the child has the object at the old name, and the namespace has it | payment |
|---|---|
| there, too | the child gets the mode and the owner |
| and the child lacks it (a directory) | it is made |
| at the name where it belongs | it is moved there |
| nowhere, or the child has another name of it | the old name is removed |
| anywhere, but its bytes have moved to another child | the old name is removed |

No file is removed that a person has edited on its disk after the debt was written. `volgraph heal` then reports it.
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
"""The times of two files of one machine may be so far out of order."""


async def pay(members: Members) -> int:
    """Do what children have missed, as far as they are up. Returns how many debts are left.

    In several rounds: a directory can be removed after the files in it, and a file can follow into a directory after
    the directory is there.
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
        if not due:  # after the drain of a failing disk there is one for each of its files
            break
        for gfid, names in _by_object(debts).items():
            if gfid not in due:
                continue
            try:
                await _pay_for(members, folder, gfid, {name: debts[name] for name in names})
            except OSError as error:
                if last and error.errno == errno.ENOTEMPTY:  # strays are in a directory that was removed
                    await _forgive(members, folder, names)
    if not debts:
        with suppress(OSError):  # ENOTEMPTY: another client has written a new one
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
    """Pay all debts about one object."""
    names = [loc for debt in debts.values() for loc in debt.names]
    known = {parent for parent in {loc.parent for loc in names} if await _at(members, members.namespace, Loc(parent))}
    targets = [debt.to for debt in debts.values() if debt.to is not None]
    latest_ns = max(debt.written_ns for debt in debts.values())
    async with locked(members, tuple(loc for loc in names if loc.parent in known)):
        entry = await _at(members, members.namespace, Loc(gfid))
        for name, debt in sorted(debts.items(), key=lambda each: each[1].to is None):  # moves first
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
    """Make a directory that this child lacks."""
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
    """Move or remove an object that this child has at an old name. What stands at the new one is renamed: it may itself
    have to move, or to go, in the next round."""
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
    """Remove a name of a file whose bytes have moved to another child. Fds that are still open here see the mark."""
    await child.setxattr(members.own_call(), Loc(gfid), {MOVED_KEY: b"1"})
    await child.unlink(members.own_call(), loc)


async def _has_moved_on(members: Members, child: Translator, gfid: Gfid) -> bool:
    """Whether the label names another child, and that one has the file. ENOTCONN: it is away."""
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
    """What a node has at a loc; None if there is nothing."""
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

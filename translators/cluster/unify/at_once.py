"""Synchronous fast path for create and flush, used when all members are local bricks that never suspend.

The steps are those of `NewFile.make` and `OnePlace.flush`. Nothing else can run between them, so they need no task and
no lock.

If a step of a create fails, it is rolled back and the create is retried through `NewFile.make`, which has all the error
handling.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable
from contextlib import suppress
from stat import S_IFREG
from typing import Any

from volgraph.graph import Acknowledged, Call, Fd, Gfid, Loc, Made, Translator

from .intents import intent_to_make
from .labels import label_of_new_file, set_label
from .leases import Lease
from .members import Members
from .new_files import NOT_ENTERED, wanted_gfid
from .schedulers import Scheduler
from .using import flushed, opened_under
from .verdict import ABSENT, merged


def create_at_once(
    members: Members, scheduler: Scheduler, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd
) -> Made | None:
    """Create a file without suspending. Return None, leaving nothing behind, if the slow path must be used."""
    leases, journal = members.leases, members.journal
    if not (members.knows_its_disks and leases.has_all) or members.own_locks.is_taken((loc.parent, loc.name)):
        return None
    children = scheduler.known_order(loc)
    if not children or not (disk := members.disks.get(children[0].name)):
        return None
    child, gfid, intent = children[0], wanted_gfid(call), intent_to_make(loc)
    if not journal.write_at_once(gfid, intent):
        return None
    entering = call.with_xdata({"gfid-req": gfid, members.keys.label: label_of_new_file(disk)})
    entry: Any = None  # `entry` and `made` are `ReadyReply` objects
    try:
        entry = members.namespace.mknod(entering, loc, S_IFREG | mode & 0o7777, 0, umask)
        made: Any = child.create(call, loc, flags | os.O_CREAT | os.O_EXCL, mode, umask, fd)
    except OSError as error:
        if error.errno in NOT_ENTERED if entry is None else _undone(members, child, gfid, loc):
            return None
        journal.keep(gfid, intent)  # the next call that accesses the name completes or rolls back the create
        raise
    scheduler.placed(child)
    fd.gfid = gfid
    lease = members.remember_place(gfid, child, leases.number)
    opened_under(members, fd, flags | os.O_CREAT, lease or Lease(child, held=False))
    entry, made = entry.value, made.value
    return Made(merged(entry.iatt, made.iatt), entry.preparent, entry.postparent, made.xdata)


def flush_at_once(members: Members, call: Call, fd: Fd, holder: Translator) -> Awaitable[Acknowledged]:
    """Flush `fd` and update the label. The fd must be open on `holder`, under its lease."""
    reply = holder.flush(call, fd)
    if fd.gfid in members.written:
        flushed(members, fd.gfid)
        try:
            found: Any = holder.fstat(members.brief, fd)  # a `ReadyReply`
            iatt = found.value.iatt
            members.count_filled(holder, iatt.st.st_size)
            if members.disk_of(holder):
                set_label(members, fd.gfid, holder, iatt)
        except OSError:  # the next flush or `volgraph heal` writes the label
            pass
    return reply


def _undone(members: Members, child: Translator, gfid: Gfid, loc: Loc) -> bool:
    """Remove the namespace entry if `child` certainly lacks the file. Return True if it was removed."""
    try:
        child.lookup(members.brief, Loc(gfid))
    except OSError as error:
        with suppress(OSError):
            if error.errno in ABSENT:
                members.namespace.unlink(members.brief, loc)
                return True
    return False

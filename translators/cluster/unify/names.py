"""The fops that make and remove names. Each is several steps, on the namespace and on storage, in this order:

- a new file: first its entry in the namespace, so that only one client makes it; then the file, on the chosen child;
- a new directory: first in the namespace, then on all children;
- a name that goes: first on the holder (a directory: on all children), then in the namespace.

So storage never has a name that the namespace lacks. moving.py has the order for a rename.

Before the first step, these fops are ENOTCONN if the namespace, a holder that they need or, for a directory, any child
is down. If a later step fails, the change is undone where that is safe. If the client dies in the middle, the next
client that meets the intent completes or undoes the change (see transaction.py).
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

from volgraph.graph import NULL_GFID, Call, Fd, Gfid, Loc, Made, ReadyReply, Removed, Translator, fail, fan_out
from volgraph.graph.whole_files import CONTENTS_KEY, WholeFile

from ..one_reply import first_error
from .debts import owe_for
from .directory_heal import heal_missing
from .finishing import finish
from .holders import entry_at, holders_at, lost, object_at, object_or_none, owe_file
from .intents import Intent, declare, intent_to_make, withdraw
from .known_disks import read_draining
from .labels import label_filled, label_of_new_file, write_label
from .lost_namespace import is_empty
from .members import Members
from .missed import question_of, with_stood
from .schedulers import Scheduler
from .strays import in_free_place, put_directory
from .transaction import change_names
from .using import follow_open_files, opened
from .verdict import ABSENT, NO_ROOM, merged

NEXT_CHILD = ABSENT | {errno.EEXIST, errno.ENOSPC, errno.EDQUOT, errno.EROFS}
"""The errnos of a child that has certainly not made a new file, and that do not hold of the next child. ABSENT: it
lacks the directory, which was made while it was away."""

Make: TypeAlias = Callable[[Translator, Call], Awaitable[Made]]
"""Makes the new object on one node."""


# --- files -------------------------------------------------------------------------------------------------------


def create(
    members: Members, scheduler: Scheduler, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd
) -> Coroutine[Any, Any, Made]:
    """Without O_EXCL, an existing file is opened on its holder."""
    flags |= os.O_CREAT

    def enter(namespace: Translator, call: Call) -> Awaitable[Made]:
        return namespace.mknod(call, loc, stat.S_IFREG | stat.S_IMODE(mode), 0, umask)

    def put(child: Translator, call: Call) -> Awaitable[Made]:
        return child.create(call, loc, flags | os.O_EXCL, mode, umask, fd)

    async def work() -> Made:
        since = members.leases.number
        try:
            holder, made = await _make_file(members, scheduler, call, loc, enter, put)
        except FileExistsError:
            if flags & os.O_EXCL:
                raise
            holder, made = await _open_existing(members, call, loc, flags, mode, umask, fd)
        fd.gfid = made.iatt.gfid
        opened(members, fd, flags, holder, since)
        return made

    return change_names(members, (loc,), work)


async def mknod(members: Members, scheduler: Scheduler, call: Call, loc: Loc, mode: int, rdev: int, umask: int) -> Made:
    """If the call brings the contents of the file, they go to the child. The namespace tells the owner."""
    file = WholeFile.of(call) if stat.S_ISREG(mode) else None

    def make(node: Translator, call: Call) -> Awaitable[Made]:
        return node.mknod(call, loc, mode, rdev, umask)

    def enter(namespace: Translator, call: Call) -> Awaitable[Made]:
        if file is not None:
            call = call.with_xdata({**(call.xdata or {}), **WholeFile(b"", file.uid, file.gid).xdata})
        return make(namespace, call)

    return (await change_names(members, (loc,), lambda: _make_file(members, scheduler, call, loc, enter, make)))[1]


async def symlink(members: Members, scheduler: Scheduler, call: Call, target: bytes, loc: Loc, umask: int) -> Made:
    def make(node: Translator, call: Call) -> Awaitable[Made]:
        return node.symlink(call, target, loc, umask)

    return (await change_names(members, (loc,), lambda: _make_file(members, scheduler, call, loc, make, make)))[1]


async def _make_file(
    members: Members, scheduler: Scheduler, call: Call, loc: Loc, enter: Make, put: Make
) -> tuple[Translator, Made]:
    """Enter the file into the namespace, and put it on the first child that takes it.

    The entry is made with its intent. Otherwise a client that meets the entry before the file exists would take the
    file for a lost one.
    """
    members.require_up(members.namespace)
    since = members.leases.number
    children = scheduler.known_order(loc) or await scheduler.order(loc)
    gfid, intent = _wanted_gfid(call), intent_to_make(loc)
    xdata: dict[str, bytes] = {"gfid-req": gfid}
    if not (members.is_alone and await members.journal.add(gfid, intent)):
        xdata[members.keys.intent] = intent
    if disk := members.disks.get(children[0].name):
        xdata[members.keys.label] = label_of_new_file(disk)
    entering = call.with_xdata(xdata)
    try:
        entry = await enter(members.namespace, entering)
    except OSError as error:
        if error.errno in NEXT_CHILD:
            members.journal.drop(gfid)
        if error.errno == errno.EEXIST:
            await _refuse_unsettled(members, call, loc)
        raise
    try:
        child, made = await _put_on_first(members, children, call, loc, gfid, put)
    except OSError as error:
        with suppress(OSError):
            if error.errno in NEXT_CHILD:  # no child has the file, also none that is away
                await members.namespace.unlink(members.own_call(), loc)
                members.journal.drop(gfid)
            else:
                await finish(members, gfid, Intent.of(loc))
        raise
    if call.asked(CONTENTS_KEY) is not None:  # no flush follows
        await label_filled(members, gfid, child, made.iatt)
    elif child is not children[0]:
        await write_label(members, gfid, child, made.iatt)
    await withdraw(members, gfid)
    scheduler.placed(child)
    members.remember_place(gfid, child, since)
    return child, Made(merged(entry.iatt, made.iatt), entry.preparent, entry.postparent, made.xdata)


async def _put_on_first(
    members: Members, children: Sequence[Translator], call: Call, loc: Loc, gfid: Gfid, put: Make
) -> tuple[Translator, Made]:
    """Put a new file on the first of these children that takes it. If none does, this raises the first child's error.
    If a stray is in the way on every child that has room, it is renamed.

    Children at which a mover is at work come last. It may be emptying them: then it must not miss the file.
    """
    refusals: dict[Translator, OSError] = {}
    if not (members.leases.has_all or all(map(members.leases.has, children))):
        leased = [child for child in children if await members.leases.take(child)]
        children = [*leased, *(child for child in children if child not in leased)]
    for child in children:
        try:
            return child, await _put(members, child, call, put)
        except OSError as error:
            refusals[child] = error
            if error.errno not in NEXT_CHILD and not (error.errno == errno.EIO and await _lacks(members, child, gfid)):
                raise
    taken = next((child for child, refusal in refusals.items() if refusal.errno == errno.EEXIST), None)
    if taken is None:
        raise next(iter(refusals.values()))
    return taken, await in_free_place(members, taken, loc, partial(put, taken, call))


def _put(members: Members, child: Translator, call: Call, put: Make) -> Awaitable[Made]:
    """ENOSPC: the child is being emptied."""
    lease = members.leases.known_since(child, members.leases.number)
    if lease is None:
        return _put_beside_mover(members, child, call, put)
    answer = put(child, call)
    if isinstance(answer, ReadyReply):
        return answer
    return lease.counted(answer, partial(_put, members, child, call, put))


async def _put_beside_mover(members: Members, child: Translator, call: Call, put: Make) -> Made:
    await read_draining(members)
    if child.name in members.draining:
        raise fail(errno.ENOSPC, f"{child.name} is being emptied")
    return await put(child, call)


async def _lacks(members: Members, child: Translator, gfid: Gfid) -> bool:
    """Whether a child that has failed is sure not to have made the file all the same."""
    try:
        await child.lookup(members.own_call(), Loc(gfid))
    except OSError as error:
        return error.errno in ABSENT
    return False


async def _open_existing(
    members: Members, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd
) -> tuple[Translator, Made]:
    found = await object_at(members, call.with_xdata(None), loc)
    if found.is_dir:
        raise fail(errno.EISDIR, loc.name)
    if found.holder is None:
        raise found.trouble or lost(members, found.gfid)
    holder, parent = found.holder, found.entry.postparent
    if found.named:
        made = await holder.create(call, loc, flags & ~os.O_EXCL, mode, umask, fd)
        return holder, Made(merged(found.entry.iatt, made.iatt), parent, parent, made.xdata)
    # The child was away when the file got this name, and is back. Until that debt is paid it has the old name.
    fd.gfid = found.gfid
    await holder.open(call, Loc(found.gfid), flags & ~(os.O_CREAT | os.O_EXCL), fd)
    held = await holder.fstat(members.own_call(), fd)
    return holder, Made(merged(found.entry.iatt, held.iatt), parent, parent)


async def link(members: Members, call: Call, old: Loc, new: Loc) -> Made:
    async def work() -> Made:
        members.require_up(members.namespace)
        plain = call.with_xdata(None)
        existing = await object_or_none(members, plain, new)
        found = await object_at(members, plain, old)
        if found.is_dir:
            raise fail(errno.EPERM, old.name)
        if existing is not None:
            raise fail(errno.EEXIST, new.name)
        if found.holder is None:
            raise found.trouble or lost(members, found.gfid)
        members.require_up(found.holder)
        intent = Intent.of(new)
        await declare(members, found.gfid, intent)
        try:
            entry = await members.namespace.link(call, old, new)
            holder = found.holder
            made = await in_free_place(members, holder, new, lambda: holder.link(call, old, new))
        except OSError:
            with suppress(OSError):
                await finish(members, found.gfid, intent)
            raise
        await withdraw(members, found.gfid)
        return Made(merged(entry.iatt, made.iatt), entry.preparent, entry.postparent, made.xdata)

    return await change_names(members, (new,), work)


async def unlink(members: Members, call: Call, loc: Loc, xflags: int) -> Removed:
    """The name of a lost file can be removed, too, while all children are up: then each is sure to lack the file. A
    file that is on two children goes from both."""

    async def work() -> Removed:
        members.require_up(members.namespace)
        found = await object_at(members, call.with_xdata(None), loc)
        if found.is_dir:
            raise fail(errno.EISDIR, loc.name)
        holders = holders_at(found)
        if found.trouble is not None and found.is_away and question_of(call) is not None:
            raise found.trouble  # an afr above has to know what stood there
        if found.gfid in members.open_files:
            await follow_open_files(members, found.gfid)
        for twin in found.twins:
            await twin.unlink(members.own_call(), loc)
        if not found.named:
            await owe_file(members, found, loc)
        if found.holder is None or not holders:
            return with_stood(await members.namespace.unlink(call, loc, xflags))
        members.require_up(found.holder)
        intent = Intent.of(loc)
        await declare(members, found.gfid, intent)
        try:
            held = await found.holder.unlink(call, loc, xflags)
            removed = await members.namespace.unlink(call, loc, xflags)
        except OSError:
            with suppress(OSError):
                await finish(members, found.gfid, intent)
            raise
        if found.iatt.nlink > 1:
            await withdraw(members, found.gfid)
        else:
            members.journal.drop(found.gfid)
        return with_stood(removed, held)

    return await change_names(members, (loc,), work)


# --- directories -------------------------------------------------------------------------------------------------


async def mkdir(members: Members, call: Call, loc: Loc, mode: int, umask: int) -> Made:
    async def work() -> Made:
        members.require_up(members.namespace)
        gfid = _wanted_gfid(call)
        try:
            made = await members.namespace.mkdir(call, loc, mode, umask)
        except FileExistsError:
            await _refuse_unsettled(members, call, loc)
            raise
        with_gfid = call.with_xdata({"gfid-req": gfid})
        outcomes = await members.ask_children(Translator.mkdir, with_gfid, loc, mode, umask)
        for outcome in outcomes:
            if outcome.errno == errno.EEXIST:
                await put_directory(members, outcome, with_gfid, loc, mode, umask)
        # A child that is away or full, or that lacks the directory above, gets this one later.
        missed = {errno.ENOTCONN, *ABSENT, *(NO_ROOM if any(each.ok for each in outcomes) else ())}
        later = [each for each in outcomes if each.errno in missed]
        error = first_error(each for each in outcomes if each not in later)
        if error is not None:
            with suppress(OSError):
                await _undo_mkdir(members, gfid, loc)
            raise error
        with suppress(OSError):  # a lookup makes the directory, too
            await owe_for(members, gfid, [each.child for each in later], to=loc)
        members.remember_place(gfid, members.namespace, members.leases.number)
        members.inodes[gfid].compared = -1 if later else members.generation
        return made

    return await change_names(members, (loc,), work)


async def _undo_mkdir(members: Members, gfid: Gfid, loc: Loc) -> None:
    """Remove a directory that some children could not make. Where a child is down the directory stays in the namespace,
    and a later lookup makes it on the children that lack it."""
    call = members.own_call()
    outcomes = await members.ask_children(Translator.lookup, call, loc)
    having = [each.child for each in outcomes if each.value is not None and each.value.iatt.gfid == gfid]
    removed = await fan_out(having, Translator.rmdir, call, loc)
    if first_error(removed) is None and not any(each.errno == errno.ENOTCONN for each in outcomes):
        await members.namespace.rmdir(call, loc)


async def rmdir(members: Members, call: Call, loc: Loc, xflags: int) -> Removed:
    async def work() -> Removed:
        members.require_up(members.namespace)
        found = await object_at(members, call.with_xdata(None), loc)
        if not found.is_dir:
            raise fail(errno.ENOTDIR, loc.name)
        if not await is_empty(members.namespace, members.own_call(), found.gfid):
            raise fail(errno.ENOTEMPTY, loc.name)
        outcomes = await members.ask_children(Translator.rmdir, call, loc, xflags)
        away = [outcome.child for outcome in outcomes if outcome.errno == errno.ENOTCONN]
        error = first_error(each for each in outcomes if each.errno not in ABSENT and each.child not in away)
        try:
            if error is not None:
                raise error
            await owe_for(members, found.gfid, away, loc)
            return await members.namespace.rmdir(call, loc, xflags)
        except OSError:
            with suppress(OSError):
                await heal_missing(members, loc, found.entry.iatt)
            raise

    return await change_names(members, (loc,), work)


# --- what they share ---------------------------------------------------------------------------------------------


async def _refuse_unsettled(members: Members, call: Call, loc: Loc) -> None:
    """For a new name that is taken. Raise `Unsettled` if the object there has an intent: after the change is completed
    or undone, the name may be free."""
    with suppress(FileNotFoundError):
        await entry_at(members, call.with_xdata(None), loc)


def _wanted_gfid(call: Call) -> Gfid:
    """The gfid that the caller has chosen for the new object. EINVAL if there is none."""
    gfid = call.asked("gfid-req")
    if not isinstance(gfid, bytes) or len(gfid) != 16 or gfid == NULL_GFID:
        raise fail(errno.EINVAL, "a new object needs a gfid-req")
    return Gfid(gfid)

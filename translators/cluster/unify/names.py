"""The fops that create and remove directory entries.

Each takes several steps on the namespace and the children, in this order:

- New file: the namespace entry first, then the file on one child (see `NewFile`).
- New directory: the namespace first, then all children.
- Removal: the holder first (for a directory, all children), then the namespace.

So they leave no name on a child that the namespace lacks, unless the backlog records it. Rename has its own order.

These fops raise ENOTCONN before the first step if the namespace, or a holder that they need, is down. An offline child
that misses a mkdir, rmdir or unlink gets a backlog entry. If a later step fails, the operation is rolled back where
that is safe. If the client crashes midway, the next client that sees the intent completes or rolls back the operation
(see `settle`).
"""

from __future__ import annotations

import errno
from contextlib import suppress

from volgraph.graph import Call, Gfid, Loc, Made, Removed, Translator, fail, fan_out
from volgraph.graph.missed import expected_by, refuse_others

from ..one_reply import first_error
from .debts import owe_for
from .directory_heal import explained, heal_missing
from .finishing import finish
from .holders import holders_at, lost, object_at, object_or_none, owe_file
from .intents import Intent, declare, withdraw
from .lost_namespace import is_empty
from .members import Members
from .missed import question_of, with_stood
from .new_files import refuse_unsettled, wanted_gfid
from .strays import in_free_place, put_directory
from .transaction import change_names
from .using import follow_open_files
from .verdict import ABSENT, NO_ROOM, merged

# --- files -------------------------------------------------------------------------------------------------------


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
        if members.before_new_name is not None and found.iatt.is_file:
            await members.before_new_name(found.holder, new.name)
        intent = Intent.of(new)
        await declare(members, found.gfid, intent)
        try:
            entry = await members.namespace.link(call, old, new)
            holder = found.holder
            made = await in_free_place(members, holder, new, lambda: holder.link(call, old, new))
        except OSError as error:
            with suppress(OSError):
                await finish(members, found.gfid, intent)
            raise await explained(members, found.holder, new.parent, error) from None
        await withdraw(members, found.gfid)
        return Made(merged(entry.iatt, made.iatt), entry.preparent, entry.postparent, made.xdata)

    return await change_names(members, (new,), work)


async def unlink(members: Members, call: Call, loc: Loc, xflags: int) -> Removed:
    """Remove a name of a file.

    This also works for a lost file, which counts as lost only while all children are up and certainly lack it. A file
    that is on two children is removed from both.
    """

    async def work() -> Removed:
        members.require_up(members.namespace)
        found = await object_at(members, call.with_xdata(None), loc)
        if found.is_dir:
            raise fail(errno.EISDIR, loc.name)
        refuse_others(expected_by(call), found.gfid)
        holders = holders_at(found)
        if found.trouble is not None and found.is_away and question_of(call) is not None:
            raise found.trouble  # an afr above needs the description of the removed file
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
        gfid = wanted_gfid(call)
        try:
            made = await members.namespace.mkdir(call, loc, mode, umask)
        except FileExistsError:
            await refuse_unsettled(members, call, loc)
            raise
        with_gfid = call.with_xdata({"gfid-req": gfid})
        outcomes = await members.ask_children(Translator.mkdir, with_gfid, loc, mode, umask)
        for outcome in outcomes:
            if outcome.errno == errno.EEXIST:
                await put_directory(members, outcome, with_gfid, loc, mode, umask)
        # A child that is offline or full, or lacks the parent directory, gets the directory later.
        missed = {errno.ENOTCONN, *ABSENT, *(NO_ROOM if any(each.ok for each in outcomes) else ())}
        later = [each for each in outcomes if each.errno in missed]
        error = first_error(each for each in outcomes if each not in later)
        if error is not None:
            with suppress(OSError):
                await _undo_mkdir(members, gfid, loc)
            raise error
        with suppress(OSError):  # a lookup also creates the directory
            await owe_for(members, gfid, [each.child for each in later], to=loc)
        members.remember_place(gfid, members.namespace, members.leases.number)
        members.inodes[gfid].compared = -1 if later else members.generation
        return made

    return await change_names(members, (loc,), work)


async def _undo_mkdir(members: Members, gfid: Gfid, loc: Loc) -> None:
    """Roll back a mkdir that failed on some children.

    If a child is down, the directory stays in the namespace, and a later lookup creates it on the children that lack
    it.
    """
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
        refuse_others(expected_by(call), found.gfid)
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

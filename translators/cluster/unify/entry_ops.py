"""Entry operations: the fops that create, remove and rename directory entries.

Each takes several steps on the namespace and the children, in this order:

- New file: the namespace entry first, then the file on one child (see `NewFile`).
- New directory: the namespace first, then all children.
- Removal: the data child first (for a directory, all children), then the namespace.

So they leave no name on a child that the namespace lacks, unless the backlog records it. Rename has its own order.

These fops raise ENOTCONN before the first step if the namespace, or a data child that they need, is down. An offline
child that misses a mkdir, rmdir or unlink gets a backlog entry. If a later step fails, the operation is rolled back
where that is safe. If the client crashes midway, the next client that sees the intent completes or rolls back the
operation (see `settle`). That can also happen to a live client that has lost its lock, so each step names the objects
that it may remove or move (see `only_for`).
"""

import errno
import os
import stat
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from functools import partial

from attrs import define

from volgraph.graph import (
    NULL_GFID,
    Call,
    Fd,
    Gfid,
    Loc,
    Made,
    Outcome,
    ReadyReply,
    Removed,
    Renamed,
    State,
    Translator,
    fail,
    fan_out,
)
from volgraph.graph.errors import outcome_unknown
from volgraph.graph.features import InlineFile, check_rename_condition
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.staging import is_staged
from volgraph.graph.xdata import CONTENTS_KEY, FRESH_GFID_KEY, IF_TARGET_KEY, LOST_KEY, fresh_gfid_xdata
from volgraph.translators.common.cluster import first_error, sync_replacement
from volgraph.translators.common.missed_changes import check_expected, expected_by

from .attrs import LACKING, NO_SPACE, merged
from .backlog import (
    add_for_children,
    displacing_orphan,
    free_names,
    is_at,
    mode_and_owner,
    new_file_location,
    put_directory,
    record_filled,
    write_location,
)
from .dir_heal import explained, heal_missing
from .intents import Intent, create_intent, is_overtaken, only_for, remove_intent, write_intent
from .leases import Lease
from .locate import (
    Found,
    backlog_file,
    children_with_name,
    entry_at,
    follow_open_files,
    lost,
    note_if_lost,
    object_at,
    object_or_none,
    opened_under,
)
from .members import Members, failed_as_offline
from .membership import read_draining
from .ondisk import is_empty
from .scheduler import Scheduler
from .transaction import change_names, finish, may_follow, undo_move
from .under_afr import forget_blame, pre_image_request, require_lost, with_pre_images

log = get_logger("unify")


# --- file creation ----------------------------------------------------------------------------------------------------
# The namespace entry is created first, so that only one client wins. The file then goes to the first child that accepts
# it.
#
# The entry is created together with its intent. Otherwise a client that saw the entry before the file exists would
# consider the file lost.

NEXT_CHILD = LACKING | {errno.EEXIST, errno.ENOSPC, errno.EDQUOT, errno.EROFS}
"""Errors after which the child has certainly not created the file, and the next child may succeed.

LACKING means that the child lacks the parent directory, which was created while it was offline.
"""
ENTRY_NOT_CREATED = NEXT_CHILD | {errno.EACCES, errno.EPERM, errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS}
"""Errors after which the namespace has certainly not created the entry."""


@define(eq=False)
class NewFile:
    """The creation of one file. Each fop that creates a file has a subclass."""

    members: Members
    scheduler: Scheduler
    call: Call
    loc: Loc

    def enter(self, call: Call) -> Awaitable[Made]:
        """Create the namespace entry."""
        raise NotImplementedError

    def put(self, child: Translator) -> Awaitable[Made]:
        """Create the file on a child."""
        raise NotImplementedError

    def when_made(self, gfid: Gfid, child: Translator, lease: Lease | None) -> None:
        """Called once the file exists. `lease` is the child's lease, if it was held when the operation began."""

    async def when_taken(self, error: OSError, since: int) -> Made:
        """Produce the reply if the name already exists."""
        raise error

    async def make(self) -> Made:
        """Run all steps. The caller holds the entry lock."""
        members, call, loc = self.members, self.call, self.loc
        since, journal = members.leases.number, members.journal
        if members.namespace.state is not State.UP:
            members.require_up(members.namespace)
        children = self.scheduler.known_order(loc) or await self.scheduler.order(loc)
        self.scheduler.placed(children[0])
        if LOST_KEY in (call.xdata or ()):
            return await self._recreate(children)
        child, gfid, intent = children[0], wanted_gfid(call), create_intent(loc)
        xdata: dict[str, bytes] = fresh_gfid_xdata(gfid) if call.asked(FRESH_GFID_KEY) == gfid else {"gfid-req": gfid}
        if not (members.is_exclusive and await journal.add(gfid, intent)):
            xdata[members.keys.intent] = intent
        if disk := members.disks.get(child.name):
            xdata[members.keys.location] = new_file_location(disk)
        try:
            entry = await self.enter(call.with_xdata(xdata))
        except OSError as error:
            if error.errno in ENTRY_NOT_CREATED:
                journal.drop(gfid)
            if error.errno != errno.EEXIST:
                raise
            await refuse_pending_intent(members, call, loc)
            return await self.when_taken(error, since)
        try:
            if not members.leases.has_all:
                children = await self._leased_first(children)
            try:
                data_child, made = children[0], await self._put_safely(children[0])
            except OSError as refusal:
                data_child, made = await self._put_elsewhere(children, gfid, refusal)
        except OSError as error:
            await self._undo(gfid, error)
            raise
        if CONTENTS_KEY in (call.xdata or ()):  # no flush follows
            await record_filled(members, gfid, data_child, made.iatt)
        elif data_child is not child:
            await write_location(members, gfid, data_child, made.iatt)
        await (journal.remove(gfid) if gfid in journal.in_progress else _commit_entry(members, gfid, data_child, loc))
        if data_child is not child:
            self.scheduler.placed(data_child)
        self.when_made(gfid, data_child, members.remember_place(gfid, data_child, since))
        return Made(merged(entry.iatt, made.iatt), entry.preparent, entry.postparent, made.xdata)

    async def _recreate(self, children: Sequence[Translator]) -> Made:
        """Create a lost file under its existing entry, for a mirror above. Until that succeeds, it remains lost."""
        members, call = self.members, self.call
        found = await object_at(members, call.with_xdata(None), self.loc)
        if wanted_gfid(call) != found.gfid:
            raise fail(errno.EBUSY, self.loc.name)
        if (data_child := await require_lost(members, call, found)) is not None:
            made = await self.put(data_child)
        else:
            self.call = call.with_xdata({key: value for key, value in (call.xdata or {}).items() if key != LOST_KEY})
            children = await self._leased_first(children)
            if disk := members.disk_of(children[0]):  # by the old record, the new file would be an outdated copy
                location = {members.keys.location: new_file_location(disk)}
                await members.namespace.setxattr(members.bare_call, Loc(found.gfid), location)
            try:
                data_child, made = children[0], await self._put_safely(children[0])
            except OSError as refusal:
                data_child, made = await self._put_elsewhere(children, found.gfid, refusal)
        await write_location(members, found.gfid, data_child, made.iatt)
        await forget_blame(members, found.gfid)
        if not made.iatt.is_symlink:
            await data_child.setattr(members.own_call(), Loc(found.gfid), mode_and_owner(found.entry.iatt))
        parent = found.entry.postparent
        return Made(merged(found.entry.iatt, made.iatt), parent, parent, made.xdata)

    async def _leased_first(self, children: Sequence[Translator]) -> Sequence[Translator]:
        """Order children without a lease last. A migration may be draining them, and must not miss the new file."""
        leased = [child for child in children if await self.members.leases.take(child)]
        return [*leased, *(child for child in children if child not in leased)]

    def _put_safely(self, child: Translator) -> Awaitable[Made]:
        """Call `put` so that no migration can miss the file. Raise ENOSPC if the child is being drained."""
        leases = self.members.leases
        lease = leases.known_since(child, leases.number)
        if lease is None:
            return self._put_without_lease(child)
        answer = self.put(child)
        if isinstance(answer, ReadyReply):
            return answer
        return lease.counted(answer, partial(self._put_safely, child))

    async def _put_without_lease(self, child: Translator) -> Made:
        await read_draining(self.members)
        if child.name in self.members.draining:
            raise fail(errno.ENOSPC, f"{child.name} is being drained")
        return await self.put(child)

    async def _put_elsewhere(
        self, children: Sequence[Translator], gfid: Gfid, refusal: OSError
    ) -> tuple[Translator, Made]:
        """Try the other children after the first has refused the file. If all refuse, raise the first one's error.

        If an orphan blocks the name on every child with free space, one such orphan is renamed.
        """
        refusals = {children[0]: refusal}
        await self._require_not_made(children[0], gfid, refusal)
        for child in children[1:]:
            try:
                return child, await self._put_safely(child)
            except OSError as error:
                refusals[child] = error
                await self._require_not_made(child, gfid, error)
        taken = next((child for child, each in refusals.items() if each.errno == errno.EEXIST), None)
        if taken is None:
            raise refusal
        return taken, await displacing_orphan(self.members, taken, self.loc, gfid, partial(self.put, taken))

    async def _require_not_made(self, child: Translator, gfid: Gfid, refusal: OSError) -> None:
        """Raise `refusal` unless it is certain that the child did not create the file despite the error."""
        if refusal.errno in NEXT_CHILD:
            return
        if refusal.errno == errno.EIO:
            try:
                await child.lookup(self.members.own_call(), Loc(gfid))
            except OSError as error:
                if error.errno in LACKING:
                    return
        raise refusal

    async def _undo(self, gfid: Gfid, error: OSError) -> None:
        members = self.members
        with best_effort(log):
            if error.errno in NEXT_CHILD:  # no child has the file, not even an offline one
                await members.namespace.unlink(only_for(members, gfid), self.loc)
                members.journal.drop(gfid)
            else:
                await finish(members, gfid, Intent.of(self.loc))


@define(eq=False)
class Create(NewFile):
    """The create fop. Without O_EXCL, an existing file is opened on its data child."""

    flags: int
    mode: int
    umask: int
    fd: Fd

    def enter(self, call: Call) -> Awaitable[Made]:
        return self.members.namespace.mknod(call, self.loc, stat.S_IFREG | stat.S_IMODE(self.mode), 0, self.umask)

    def put(self, child: Translator) -> Awaitable[Made]:
        return child.create(self.call, self.loc, self.flags | os.O_CREAT | os.O_EXCL, self.mode, self.umask, self.fd)

    def when_made(self, gfid: Gfid, child: Translator, lease: Lease | None) -> None:
        self.fd.gfid = gfid
        self.members.inodes[gfid].created_at = self.loc
        opened_under(self.members, self.fd, self.flags | os.O_CREAT, lease or Lease(child, held=False))

    async def when_taken(self, error: OSError, since: int) -> Made:
        if self.flags & os.O_EXCL:
            raise error
        members, call, loc, fd = self.members, self.call, self.loc, self.fd
        found = await object_at(members, call.with_xdata(None), loc)
        if found.is_dir:
            raise fail(errno.EISDIR, loc.name)
        if found.data_child is None:
            await note_if_lost(members, found)
            raise found.failure or lost(members, found.gfid)
        data_child, parent, xdata = found.data_child, found.entry.postparent, None
        if found.named:
            made = await data_child.create(call, loc, self.flags | os.O_CREAT, self.mode, self.umask, fd)
            held, xdata = made.iatt, made.xdata
        else:  # the child missed a rename, and has the old name until the backlog is replayed
            fd.gfid = found.gfid
            await data_child.open(call, Loc(found.gfid), self.flags & ~os.O_CREAT, fd)
            held = (await data_child.fstat(members.own_call(), fd)).iatt
        self.when_made(held.gfid, data_child, members.leases.known_since(data_child, since))
        return Made(merged(found.entry.iatt, held), parent, parent, xdata)


@define(eq=False)
class Mknod(NewFile):
    """The mknod fop. Inline contents go to the child only; the namespace entry gets just the owner."""

    mode: int
    rdev: int
    umask: int

    def enter(self, call: Call) -> Awaitable[Made]:
        if stat.S_ISREG(self.mode) and (file := InlineFile.of(self.call)) is not None:
            call = call.with_xdata({**(call.xdata or {}), **InlineFile(b"", file.uid, file.gid).xdata})
        return self.members.namespace.mknod(call, self.loc, self.mode, self.rdev, self.umask)

    def put(self, child: Translator) -> Awaitable[Made]:
        return child.mknod(self.call, self.loc, self.mode, self.rdev, self.umask)


@define(eq=False)
class Symlink(NewFile):
    target: bytes
    umask: int

    def enter(self, call: Call) -> Awaitable[Made]:
        return self.members.namespace.symlink(call, self.target, self.loc, self.umask)

    def put(self, child: Translator) -> Awaitable[Made]:
        return child.symlink(self.call, self.target, self.loc, self.umask)


async def _commit_entry(members: Members, gfid: Gfid, data_child: Translator, loc: Loc) -> None:
    """Remove the intent of a create or link. Raise ENOTCONN if another client has rolled the new entry back.

    One that gets the lock before the data child has the name takes this client for dead.
    """
    if await remove_intent(members, gfid) or members.is_exclusive:
        return
    try:
        if await is_at(members, members.namespace, gfid, loc):
            return
        if await _link_count(members, members.namespace, gfid) >= await _link_count(members, data_child, gfid):
            return  # the other client has kept the entry, and it has since been renamed or removed
    except OSError as error:
        raise _as_unknown(error, f"{members.name}: cannot confirm the new entry") from error
    with best_effort(log):
        await data_child.unlink(only_for(members, gfid), loc)
        await members.decisions.repair(data_child, loc, "removed", "another client has rolled back its new entry")
    raise fail(errno.ENOTCONN, f"{members.name}: the lock on the new entry was lost")


async def _link_count(members: Members, node: Translator, gfid: Gfid) -> int:
    (found,) = await fan_out((node,), Translator.lookup, members.own_call(), Loc(gfid))
    return 0 if found.errno in LACKING else found.reply.iatt.nlink


def _as_unknown(error: OSError, fact: str) -> OSError:
    """Return the error for a failure after the namespace has changed. ENOSPC or EROFS would claim that it has not."""
    return outcome_unknown(fail(errno.ENOTCONN if error.errno == errno.ENOTCONN else errno.EIO, fact))


async def refuse_pending_intent(members: Members, call: Call, loc: Loc) -> None:
    """Raise `IntentPending` if the object that occupies `loc` has an intent. After recovery the name may be free."""
    with suppress(FileNotFoundError):
        await entry_at(members, call.with_xdata(None), loc)


def wanted_gfid(call: Call) -> Gfid:
    """Return the gfid that the caller requests for the new object. Raise EINVAL if there is none."""
    gfid = call.xdata and call.xdata.get("gfid-req")
    if not isinstance(gfid, bytes) or len(gfid) != 16 or gfid == NULL_GFID:
        raise fail(errno.EINVAL, "a new object needs a gfid-req")
    return gfid if type(gfid) is Gfid else Gfid(gfid)


# --- link and unlink --------------------------------------------------------------------------------------------------


async def link(members: Members, call: Call, old: Loc, new: Loc) -> Made:
    async def work() -> Made:
        members.require_up(members.namespace)
        plain = call.with_xdata(None)
        existing = await object_or_none(members, plain, new)
        found = await object_at(members, plain, old)
        if found.is_dir:
            raise fail(errno.EPERM, old.name)
        if existing is not None:
            if call.asked(LOST_KEY) == existing.gfid == found.gfid and found.data_child is not None:
                return await found.data_child.link(call, old, new)
            raise fail(errno.EEXIST, new.name)
        if found.data_child is None:
            await note_if_lost(members, found)
            raise found.failure or lost(members, found.gfid)
        members.require_up(found.data_child)
        if members.before_new_name is not None and found.iatt.is_file:
            await members.before_new_name(found.data_child, new.name)
        intent, data_child = Intent.of(new), found.data_child
        source = Loc(found.gfid, old.parent, old.name)  # bricks link by gfid, whatever has the old name by then
        await write_intent(members, found.gfid, intent)
        try:
            entry = await members.namespace.link(call, source, new)
            linking = partial(data_child.link, call, source, new)
            made = await displacing_orphan(members, data_child, new, found.gfid, linking)
        except OSError as error:
            with best_effort(log):
                await finish(members, found.gfid, intent)
            raise await explained(members, data_child, new.parent, error) from None
        await _commit_entry(members, found.gfid, data_child, new)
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
        check_expected(expected_by(call), found.gfid)
        removing = only_for(members, found.gfid, call=call)
        if call.asked(LOST_KEY) is not None and (inner := await require_lost(members, call, found)) is not None:
            with suppress(FileNotFoundError):  # an earlier attempt was interrupted
                await inner.unlink(removing, loc, xflags)
            return await members.namespace.unlink(removing, loc, xflags)
        data_children = children_with_name(found)
        if found.failure is not None and found.is_offline and pre_image_request(call) is not None:
            raise found.failure  # an afr above needs the description of the removed file
        if found.gfid in members.open_files:
            await follow_open_files(members, found.gfid)
        for duplicate in found.duplicates:
            await duplicate.unlink(only_for(members, found.gfid), loc)
        if not found.named:
            await backlog_file(members, found, loc)
        if found.data_child is None or not data_children:
            return with_pre_images(await members.namespace.unlink(removing, loc, xflags))
        members.require_up(found.data_child)
        return await _remove(members, removing, loc, xflags, found, found.data_child)

    return await change_names(members, (loc,), work)


async def _remove(members: Members, call: Call, loc: Loc, xflags: int, found: Found, data_child: Translator) -> Removed:
    """Remove a name from the data child, which commits the unlink, and then from the namespace."""
    intent, held = Intent.of(loc), None
    await write_intent(members, found.gfid, intent)
    try:
        held = await data_child.unlink(call, loc, xflags)
        removed = await members.namespace.unlink(call, loc, xflags)
    except OSError as error:
        with best_effort(log):
            await finish(members, found.gfid, intent)
        if not is_overtaken(members, error.errno):
            raise
        if held is None:  # the file may have been replaced, so the caller must look the name up again
            raise fail(errno.ESTALE, loc.name) from error
        return held  # another client has completed it; a retry would remove the next file of this name too
    if found.iatt.nlink > 1:
        await remove_intent(members, found.gfid)
    else:
        members.journal.drop(found.gfid)
    return with_pre_images(removed, held)


# --- mkdir and rmdir --------------------------------------------------------------------------------------------------


async def mkdir(members: Members, call: Call, loc: Loc, mode: int, umask: int) -> Made:
    async def work() -> Made:
        members.require_up(members.namespace)
        gfid = wanted_gfid(call)
        try:
            made = await members.namespace.mkdir(call, loc, mode, umask)
        except FileExistsError:
            await refuse_pending_intent(members, call, loc)
            raise
        with_gfid = call.with_xdata({"gfid-req": gfid})
        outcomes = await members.ask_children(Translator.mkdir, with_gfid, loc, mode, umask)
        for outcome in outcomes:
            if outcome.errno == errno.EEXIST:
                await put_directory(members, outcome, with_gfid, loc, mode, umask)
        # A child that is offline or full, or lacks the parent directory, gets the directory later.
        missed = {errno.ENOTCONN, *LACKING, *(NO_SPACE if any(each.ok for each in outcomes) else ())}
        later = [each for each in outcomes if each.errno in missed]
        error = first_error(each for each in outcomes if each not in later)
        if error is not None:
            with best_effort(log):
                await _undo_mkdir(members, gfid, loc)
            raise error
        with best_effort(log):  # a lookup also creates the directory
            await add_for_children(members, gfid, [each.child for each in later], to=loc)
        members.remember_place(gfid, members.namespace, members.leases.number)
        members.inodes[gfid].compared = -1 if later else members.epoch
        return made

    return await change_names(members, (loc,), work)


async def _undo_mkdir(members: Members, gfid: Gfid, loc: Loc) -> None:
    """Roll back a mkdir that failed on some children.

    If a child is down, the directory stays in the namespace, and a later lookup creates it on the children that lack
    it.
    """
    call = only_for(members, gfid)
    outcomes = await members.ask_children(Translator.lookup, members.own_call(), loc)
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
        check_expected(expected_by(call), found.gfid)
        if not await is_empty(members.namespace, members.own_call(), found.gfid):
            raise fail(errno.ENOTEMPTY, loc.name)
        removing = only_for(members, found.gfid, call=call)
        outcomes = await members.ask_children(Translator.rmdir, removing, loc, xflags)
        offline = [outcome.child for outcome in outcomes if outcome.errno == errno.ENOTCONN]
        error = first_error(each for each in outcomes if each.errno not in LACKING and each.child not in offline)
        try:
            if error is not None:
                raise error
            await add_for_children(members, found.gfid, offline, loc)
            return await members.namespace.rmdir(removing, loc, xflags)
        except OSError:
            with best_effort(log):
                await heal_missing(members, loc, found.entry.iatt)
            raise

    return await change_names(members, (loc,), work)


# --- rename -----------------------------------------------------------------------------------------------------------
# A rename is applied first in the namespace, then on the data child (for a directory, on all children). A replaced file
# goes last, once the namespace's rename is durable.
#
# The intent has both names and the gfid of the replaced object. Once the namespace has applied the rename, every client
# sees the object under its new name. The data is found by gfid, whichever name it still has on the child.
#
# If a data child then fails and nothing was replaced, the rename is rolled back. A rename that replaced an object
# cannot be rolled back, as the namespace has lost the replaced entry. The next client that sees the intent completes
# it; a full data child applies it once it has free space.
#
# The namespace's rename is the commit. So it decides between rivals, and checks the condition of a conditional rename.


async def rename(members: Members, call: Call, old: Loc, new: Loc) -> Renamed:
    async def work() -> Renamed:
        members.require_up(members.namespace)
        plain = call.with_xdata(None)
        target = await object_or_none(members, plain, new)
        source = await object_at(members, plain, old)
        check_expected(expected_by(call), None if target is None else target.gfid, source.gfid)
        check_rename_condition(call, None if target is None else target.gfid)
        await note_if_lost(members, source)
        if target is not None and target.gfid == source.gfid:
            return await _stay(members, call, old, new, source, target)
        renaming = members.children_up if source.is_dir else children_with_name(source)
        members.require_up(*renaming, *(() if target is None else children_with_name(target)))
        for each in filter(None, (source, target)):
            if each.failure is not None and each.is_offline and pre_image_request(call) is not None:
                raise each.failure  # an afr above needs the description of the previous object
        if target is not None:
            await follow_open_files(members, target.gfid)
        await _sync_source(members, source, old, replaces=target is not None)
        ours = {source.gfid} if target is None else {source.gfid, target.gfid}
        await free_names(members, renaming, new, ours)
        await _backlog_rename(members, old, new, source, target)
        if members.before_new_name is not None and source.entry.iatt.is_file:
            data_child = source.data_child or members.child_with(source.location.disk if source.location else "")
            if data_child is not None:
                await members.before_new_name(data_child, new.name)
        return await _move(members, call, old, new, source, target, renaming)

    return await change_names(members, (old, new), work)


async def _sync_source(members: Members, source: Found, old: Loc, replaces: bool) -> None:
    """Make the data durable before its new name can be. An upload promises a whole file, even under a free name."""
    is_upload = is_staged(old.name)
    if is_upload and source.failure is not None:  # a power loss may have taken its data, so it must replace nothing
        raise source.failure
    if source.data_child is not None and (replaces or is_upload):
        await sync_replacement(source.data_child, members.own_call(), source.iatt, old)


async def _stay(members: Members, call: Call, old: Loc, new: Loc, source: Found, target: Found) -> Renamed:
    """Handle a rename between two names of one object, which changes nothing.

    The data child is still called if an afr requests a description of the file, as only the data child can supply it.
    """
    staying = only_for(members, target.gfid, source.gfid, call)
    moved, held = await members.namespace.rename(staying, old, new), list[Renamed]()
    if source.data_child is not None and source.named and target.named and pre_image_request(call) is not None:
        held.append(await source.data_child.rename(staying, old, new))
    reply = _reply(moved, source, held)
    return with_pre_images(reply) if source.held is None and not source.is_dir else reply


async def _backlog_rename(members: Members, old: Loc, new: Loc, source: Found, target: Found | None) -> None:
    """Add backlog entries for the offline children that miss the rename."""
    if source.is_dir:
        await add_for_children(members, source.gfid, members.children_offline, old, new)
    await backlog_file(members, source, old, new)
    if target is not None:
        if target.is_dir:
            await add_for_children(members, target.gfid, members.children_offline, new)
        await backlog_file(members, target, new)


async def _move(
    members: Members,
    call: Call,
    old: Loc,
    new: Loc,
    source: Found,
    target: Found | None,
    renaming: Sequence[Translator],
) -> Renamed:
    intent = Intent.move(old, new, NULL_GFID if target is None else target.gfid)
    await write_intent(members, source.gfid, intent)
    moving = only_for(members, intent.replaced, source.gfid, call)
    try:
        moved = await members.namespace.rename(moving, old, new)
    except OSError:
        with best_effort(log):
            await finish(members, source.gfid, intent)
        raise
    if source.is_dir:
        for moves in members.move_logs.values():
            moves[source.gfid] = new
    await _require_durable(members, source.gfid, intent)
    outcomes = await fan_out(renaming, Translator.rename, _without_condition(moving), old, new)
    is_committed = any(each.ok for each in outcomes) if source.is_dir else target is not None
    if is_committed or any(is_overtaken(members, each.errno) for each in outcomes):
        outcomes = await _defer_renames(members, source, old, new, outcomes)
    error = first_error(outcomes)
    held: list[Removed | Renamed] = [outcome.value for outcome in outcomes if outcome.value is not None]
    if error is not None:
        error = await explained(members, next(each.child for each in outcomes if not each.ok), new.parent, error)
        await _recover_move(members, source.gfid, intent, target is not None, error)
    elif target is not None and not target.is_dir:
        removing = only_for(members, target.gfid, call=members.own_call(pre_image_request(call)))
        for data_child in _left_with_name(target, outcomes):
            try:
                held.append(await data_child.unlink(removing, new))
            except OSError:
                return _reply(moved, source, held)  # the intent stays: the next client to see it removes the old file
    await remove_intent(members, source.gfid)
    return _reply(moved, source, held)


def _left_with_name(target: Found, renames: Sequence[Outcome[Renamed]]) -> list[Translator]:
    """Return the data children on which the rename has not replaced the target, because they took no part in it."""
    renamed_on = [each.child for each in renames]
    return [child for child in children_with_name(target) if child not in renamed_on]


def _without_condition(call: Call) -> Call:
    """Return the call for a data child, which cannot check the condition: the replaced file may be on another."""
    if call.xdata is None or IF_TARGET_KEY not in call.xdata:
        return call
    return call.with_xdata({key: value for key, value in call.xdata.items() if key != IF_TARGET_KEY} or None)


async def _require_durable(members: Members, gfid: Gfid, intent: Intent) -> None:
    """Raise unless the children may follow the namespace. The intent then stays, and the next access resolves it."""
    try:
        if await may_follow(members, gfid, intent):
            return
    except OSError as error:
        raise _as_unknown(error, f"{members.name}: the namespace cannot sync the rename") from error
    raise fail(errno.ENOTCONN, f"{members.name}: the namespace lost its power or its lock during the rename")


async def _defer_renames(
    members: Members, source: Found, old: Loc, new: Loc, outcomes: Sequence[Outcome[Renamed]]
) -> list[Outcome[Renamed]]:
    """Add a rename to the backlog of the children that can apply it later. Return the outcomes of the others.

    Those are the disks that are full, or have returned and still lack the old name. For a directory, they include
    disks that have just failed.
    """
    later = [each.child for each in outcomes if each.errno in {*NO_SPACE, *LACKING}]
    if source.is_dir:
        failed = await failed_as_offline([each for each in outcomes if each.errno != errno.ENOTCONN])
        later += [each.child for each in failed if each.errno == errno.ENOTCONN]
    await add_for_children(members, source.gfid, later, old, new)
    return [each for each in outcomes if each.child not in later]


async def _recover_move(members: Members, gfid: Gfid, intent: Intent, replaces: bool, error: OSError) -> None:
    """Undo a rename that a child has failed, and raise `error`. One that `replaces` an entry can only be completed."""
    if not replaces:
        with best_effort(log):
            await undo_move(members, gfid, intent)
        raise error
    try:
        await finish(members, gfid, intent)
    except OSError:
        raise outcome_unknown(error) from None


def _reply(moved: Renamed, source: Found, held: Sequence[Removed | Renamed]) -> Renamed:
    """Return the namespace's reply, completed for a file with data from the data children.

    They supply the attributes, and the descriptions of the files previously at the two names.
    """
    if source.held is None:
        if source.location is not None:
            moved.iatt = source.location.on(moved.iatt)
        return moved
    moved.iatt = merged(moved.iatt, source.held.iatt)
    return with_pre_images(moved, *held)

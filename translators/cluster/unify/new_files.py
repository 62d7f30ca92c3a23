"""File creation.

The namespace entry is created first, so that only one client wins. The file then goes to the first child that accepts
it.

The entry is created together with its intent. Otherwise a client that saw the entry before the file exists would
consider the file lost.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from functools import partial

from volgraph.graph import NULL_GFID, Call, Fd, Gfid, Loc, Made, ReadyReply, State, Translator, fail
from volgraph.graph.lazy_attrs import define
from volgraph.graph.whole_files import CONTENTS_KEY, WholeFile

from .finishing import finish
from .holders import entry_at, lost, object_at
from .intents import Intent, intent_to_make, withdraw
from .known_disks import read_draining
from .labels import label_filled, label_of_new_file, write_label
from .leases import Lease
from .members import Members
from .schedulers import Scheduler
from .strays import in_free_place
from .using import opened_under
from .verdict import ABSENT, merged

NEXT_CHILD = ABSENT | {errno.EEXIST, errno.ENOSPC, errno.EDQUOT, errno.EROFS}
"""Errors after which the child has certainly not created the file, and the next child may succeed.

ABSENT means that the child lacks the parent directory, which was created while it was offline.
"""
NOT_ENTERED = NEXT_CHILD | {errno.EACCES, errno.EPERM, errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS}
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
        child, gfid, intent = children[0], wanted_gfid(call), intent_to_make(loc)
        xdata: dict[str, bytes] = {"gfid-req": gfid}
        if not (members.is_alone and await journal.add(gfid, intent)):
            xdata[members.keys.intent] = intent
        if disk := members.disks.get(child.name):
            xdata[members.keys.label] = label_of_new_file(disk)
        try:
            entry = await self.enter(call.with_xdata(xdata))
        except OSError as error:
            if error.errno in NOT_ENTERED:
                journal.drop(gfid)
            if error.errno != errno.EEXIST:
                raise
            await refuse_unsettled(members, call, loc)
            return await self.when_taken(error, since)
        try:
            if not members.leases.has_all:
                children = await self._leased_first(children)
            try:
                holder, made = children[0], await self._put_safely(children[0])
            except OSError as refusal:
                holder, made = await self._put_elsewhere(children, gfid, refusal)
        except OSError as error:
            await self._undo(gfid, error)
            raise
        if CONTENTS_KEY in (call.xdata or ()):  # no flush follows
            await label_filled(members, gfid, holder, made.iatt)
        elif holder is not child:
            await write_label(members, gfid, holder, made.iatt)
        await (journal.remove(gfid) if gfid in journal.under_way else withdraw(members, gfid))
        if holder is not child:
            self.scheduler.placed(holder)
        self.when_made(gfid, holder, members.remember_place(gfid, holder, since))
        return Made(merged(entry.iatt, made.iatt), entry.preparent, entry.postparent, made.xdata)

    async def _leased_first(self, children: Sequence[Translator]) -> Sequence[Translator]:
        """Order children without a lease last. A migration may be draining them, and must not miss the new file."""
        leased = [child for child in children if await self.members.leases.take(child)]
        return [*leased, *(child for child in children if child not in leased)]

    def _put_safely(self, child: Translator) -> Awaitable[Made]:
        """Call `put` so that no migration can miss the file. Raise ENOSPC if the child is being drained."""
        leases = self.members.leases
        lease = leases.known_since(child, leases.number)
        if lease is None:
            return self._put_beside_mover(child)
        answer = self.put(child)
        if isinstance(answer, ReadyReply):
            return answer
        return lease.counted(answer, partial(self._put_safely, child))

    async def _put_beside_mover(self, child: Translator) -> Made:
        await read_draining(self.members)
        if child.name in self.members.draining:
            raise fail(errno.ENOSPC, f"{child.name} is being emptied")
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
        return taken, await in_free_place(self.members, taken, self.loc, partial(self.put, taken))

    async def _require_not_made(self, child: Translator, gfid: Gfid, refusal: OSError) -> None:
        """Raise `refusal` unless it is certain that the child did not create the file despite the error."""
        if refusal.errno in NEXT_CHILD:
            return
        if refusal.errno == errno.EIO:
            try:
                await child.lookup(self.members.own_call(), Loc(gfid))
            except OSError as error:
                if error.errno in ABSENT:
                    return
        raise refusal

    async def _undo(self, gfid: Gfid, error: OSError) -> None:
        members = self.members
        with suppress(OSError):
            if error.errno in NEXT_CHILD:  # no child has the file, not even an offline one
                await members.namespace.unlink(members.own_call(), self.loc)
                members.journal.drop(gfid)
            else:
                await finish(members, gfid, Intent.of(self.loc))


@define(eq=False)
class Create(NewFile):
    """The create fop. Without O_EXCL, an existing file is opened on its holder."""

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
        opened_under(self.members, self.fd, self.flags | os.O_CREAT, lease or Lease(child, held=False))

    async def when_taken(self, error: OSError, since: int) -> Made:
        if self.flags & os.O_EXCL:
            raise error
        members, call, loc, fd = self.members, self.call, self.loc, self.fd
        found = await object_at(members, call.with_xdata(None), loc)
        if found.is_dir:
            raise fail(errno.EISDIR, loc.name)
        if found.holder is None:
            raise found.trouble or lost(members, found.gfid)
        holder, parent, xdata = found.holder, found.entry.postparent, None
        if found.named:
            made = await holder.create(call, loc, self.flags | os.O_CREAT, self.mode, self.umask, fd)
            held, xdata = made.iatt, made.xdata
        else:  # the child missed a rename, and has the old name until the backlog is replayed
            fd.gfid = found.gfid
            await holder.open(call, Loc(found.gfid), self.flags & ~os.O_CREAT, fd)
            held = (await holder.fstat(members.own_call(), fd)).iatt
        self.when_made(held.gfid, holder, members.leases.known_since(holder, since))
        return Made(merged(found.entry.iatt, held), parent, parent, xdata)


@define(eq=False)
class Mknod(NewFile):
    """The mknod fop. Inline contents go to the child only; the namespace entry gets just the owner."""

    mode: int
    rdev: int
    umask: int

    def enter(self, call: Call) -> Awaitable[Made]:
        if stat.S_ISREG(self.mode) and (file := WholeFile.of(self.call)) is not None:
            call = call.with_xdata({**(call.xdata or {}), **WholeFile(b"", file.uid, file.gid).xdata})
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


async def refuse_unsettled(members: Members, call: Call, loc: Loc) -> None:
    """Raise `Unsettled` if the object that occupies `loc` has an intent. After recovery the name may be free."""
    with suppress(FileNotFoundError):
        await entry_at(members, call.with_xdata(None), loc)


def wanted_gfid(call: Call) -> Gfid:
    """Return the gfid that the caller requests for the new object. Raise EINVAL if there is none."""
    gfid = call.xdata and call.xdata.get("gfid-req")
    if not isinstance(gfid, bytes) or len(gfid) != 16 or gfid == NULL_GFID:
        raise fail(errno.EINVAL, "a new object needs a gfid-req")
    return gfid if type(gfid) is Gfid else Gfid(gfid)

"""Files that callers have open, on children that go and come.

An fd may not be open on a child that was away, or that refused to open it. It is opened there at its next use after a
child has come or gone. Until then the child acts on the gfid, and also while it lacks the file.

A child that goes and comes back opens its fds again by itself, together with its connection. That fails if it
comes back with an empty disk. So at the next use the child is asked whether the fd is good there. If not, the fd is
closed and opened anew. It counts as open only when its locks are taken there once more (see `application_locks`).
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Collection, Sequence
from typing import Any, ParamSpec, Protocol, TypeAlias, TypeVar

from volgraph.graph import (
    NULL_GFID,
    Acknowledged,
    Answers,
    Call,
    Fd,
    Flock,
    Fop,
    Gfid,
    Loc,
    LockCommand,
    Made,
    Outcome,
    ReadyReply,
    ReplyFuture,
    Translator,
    fail,
    wind,
)
from volgraph.graph.errors import CopiesDiffer
from volgraph.graph.lazy_attrs import define

from ..copies import Copies
from ..reads.inspecting import readable_copies
from ..reads.joined_listing import JoinedListing
from ..reads.reading import good_copies
from ..reads.strict import certain_copies
from ..replica_set import ReplicaSet
from ..verdict import combined_error

R = TypeVar("R")
P = ParamSpec("P")

NOT_FOR_CHILDREN = os.O_TRUNC | os.O_APPEND
"""Flags of open that the afr carries out itself. Emptying a file is a change like any other. Where a file ends must not
be left to each child."""
DONE_BY_OPENING = os.O_CREAT | os.O_EXCL
"""Flags of open that have done their work when a file is open."""
REOPENING = Call(pid=-1, attributes=False)
"""The call that opens an fd where it is missing. It is not the caller's: the caller's rights were checked at the first
open, and the mode of the file may have changed since."""


Missing: TypeAlias = frozenset[int]
"""The children where an fd is not open."""


@define
class OpenFd:
    """What the afr knows of an open fd: the flags with which it was opened, and for a directory the listing that has
    begun."""

    flags: int
    listing: JoinedListing | None = None
    missing: Missing = frozenset()
    """The children on which the fd is not open."""
    unsure: Missing = frozenset()
    """Those of `missing` that may have it open all the same, but without the locks that were taken through it."""
    generation: int = 0
    """The value of `Copies.generation` at the last attempt to open the fd where it is missing."""
    following: ReplyFuture[None] | None = None
    """Such an attempt is under way; settled when it is over."""
    lost: bool = False
    """Another client may hold what was locked through the fd: reads and writes through it fail."""
    were_away: Missing = frozenset()
    """The children that were away at any time since the file was opened."""
    of_other_version: bool = False
    """The file was in conflict, and the caller may know a version that has lost: reads, writes and locks fail."""

    def doubt(self, children: Collection[int]) -> None:
        """On these children the fd was open, and may still be. Its locks may be gone there."""
        self.unsure |= frozenset(children) - self.missing
        self.missing |= frozenset(children)


def not_open(copies: Copies, outcomes: Collection[Outcome[Any]]) -> Missing:
    """The children that have not opened an fd, or were not asked to."""
    return frozenset(range(len(copies.children))) - {copies.index[outcome.child] for outcome in outcomes if outcome.ok}


ANONYMOUS = OpenFd(os.O_RDWR)
"""For an fd that was not opened through this afr: it may read and write."""


class LocksOfFiles(Protocol):
    """What `OpenFiles` needs of `ApplicationLocks`."""

    async def retake(self, fd: Fd, children: frozenset[int]) -> frozenset[int]: ...
    def bad_on(self, fd: Fd, child: int) -> None: ...


class OpenFiles:
    """The fds of one afr that are open or being opened."""

    def __init__(self, afr: ReplicaSet) -> None:
        self._afr = afr
        self._answers: dict[Fd, Answers[Any]] = {}
        """For an fd that is being opened: the answers of the children."""
        self._pinned: dict[Fd, Gfid] = {}
        """The object of each open fd. What is known of its copies must not be forgotten: when it has lost its last
        name, the children can no longer be asked."""
        self._opened_late: dict[Fd, set[int]] = {}
        """For each fd the fenced children that were asked to open it. They may still do so at any time."""
        self.locks: LocksOfFiles
        """Set by `ApplicationLocks`."""

    def open(self, call: Call, loc: Loc, flags: int, fd: Fd) -> Awaitable[Acknowledged]:
        """If the good copies are known, and all children answer at once, the reply is ready: it costs no task."""
        afr, copies = self._afr, self._afr.copies
        good = copies.known_readable(loc.gfid)
        if not good or not copies.quorum.met(copies.up) or afr.strict_reads or flags & os.O_TRUNC:
            return self.opening(fd, flags, self._open(call, loc, flags, fd))
        since = copies.generation, dict(afr.laggards.fences)
        answers = wind(copies.children_up(), Translator.open, call, loc, flags & ~NOT_FOR_CHILDREN, fd)
        if answers.ready and all(outcome.ok for outcome in answers.outcomes):
            self._is_open(fd, OpenFd(flags, missing=not_open(copies, answers.outcomes), generation=since[0]))
            return ReadyReply(Acknowledged())
        self._answers[fd] = answers
        return self.opening(fd, flags, self._open_soon(answers, good), since)

    async def _open_soon(self, answers: Answers[Acknowledged], good: frozenset[int]) -> tuple[Acknowledged, Missing]:
        outcomes = await self._afr.laggards.gather(answers, frozenset(self._afr.copies.up))
        return self.opened(outcomes, good), not_open(self._afr.copies, outcomes)

    async def _open(self, call: Call, loc: Loc, flags: int, fd: Fd) -> tuple[Acknowledged, Missing]:
        afr = self._afr
        good = await good_copies(afr, call, loc.gfid)
        outcomes = await self._open_on_all(fd, Translator.open, call, loc, flags & ~NOT_FOR_CHILDREN, fd)
        reply = self.opened(outcomes, good)
        if flags & os.O_TRUNC:
            await afr.ftruncate(call, fd, 0)
        return reply, not_open(afr.copies, outcomes)

    async def opendir(self, call: Call, loc: Loc, fd: Fd) -> Acknowledged:
        return await self.opening(fd, os.O_DIRECTORY, self._opendir(call, loc, fd))

    async def _opendir(self, call: Call, loc: Loc, fd: Fd) -> tuple[Acknowledged, Missing]:
        """The copies are asked anew which of them are good, so that the listing shows all that other clients have
        changed until now."""
        afr = self._afr
        if afr.strict_reads:
            good = await certain_copies(afr, call, loc.gfid)
        else:
            good = await readable_copies(afr, call, loc.gfid, fresh=True)
        outcomes = await self._open_on_all(fd, Translator.opendir, call, loc, fd)
        return self.opened(outcomes, good), not_open(afr.copies, outcomes)

    def opened(self, outcomes: Sequence[Outcome[Acknowledged]], good: frozenset[int]) -> Acknowledged:
        """The reply to an open. Raises an error unless a quorum has opened the fd, and a good copy is among them. The
        error is that of a good copy, if one has failed: a stale one may lack the object."""
        index = self._afr.copies.index
        opened = {index[outcome.child] for outcome in outcomes if outcome.ok}
        if not self._afr.copies.quorum.met(opened) or not opened & good:
            refused = [outcome for outcome in outcomes if not outcome.ok and index[outcome.child] in good]
            raise combined_error(refused or outcomes)
        return Acknowledged()

    async def opening(
        self, fd: Fd, flags: int, work: Awaitable[tuple[R, Missing]], since: tuple[int, dict[int, Any]] | None = None
    ) -> R:
        """Run `work`, which opens `fd` and tells on which children that failed. If the work fails or its caller is
        cancelled, the fd is closed on all children; but not before the answers that are still on their way have
        come. `since`: the generation and the fences when the children were asked, if that was earlier."""
        afr = self._afr
        generation, fences = since or (afr.copies.generation, dict(afr.laggards.fences))
        try:
            reply, missing = await work
        except Exception:
            self.expect_late(fd, afr.laggards.fenced_since(fences))
            afr.release(fd)
            raise
        except BaseException:
            afr.tasks.start(self._give_back(fd, self._answers.get(fd)))
            raise
        finally:
            self._answers.pop(fd, None)
        if afr.laggards.fences:
            self.expect_late(fd, afr.laggards.fenced_since(fences))
        if isinstance(reply, Made):
            self._is_open(fd, OpenFd(flags, missing=missing, generation=generation), reply.iatt.gfid)
        else:
            self._is_open(fd, OpenFd(flags, missing=missing, generation=generation))
        return reply

    def _is_open(self, fd: Fd, slot: OpenFd, gfid: Gfid = NULL_GFID) -> None:
        """`gfid`: of a new file, as its fd does not have it yet."""
        fd.slots[self._afr], slot.were_away = slot, slot.missing
        self._pinned[fd] = fd.gfid if gfid == NULL_GFID else gfid
        self._afr.copies.inodes.pin(self._pinned[fd])

    async def _open_on_all(self, fd: Fd, fop: Fop[P, R], *args: P.args, **kwargs: P.kwargs) -> list[Outcome[R]]:
        """Wind a fop that opens `fd` to every child that is up. Laggards count as out of reach."""
        answers = wind(self._afr.copies.children_up(), fop, *args, **kwargs)
        self._answers[fd] = answers
        return await self._afr.laggards.gather(answers, frozenset(self._afr.copies.up))

    def expect_late(self, fd: Fd, children: Collection[int]) -> None:
        """These children are fenced, and may still open the fd."""
        if children:
            self._opened_late.setdefault(fd, set()).update(children)

    async def _give_back(self, fd: Fd, answers: Answers[Any] | None) -> None:
        """Close the fd after its caller was cancelled. First wait for the answers to the open, or for the change that
        creates the file. It is not known which unfinished change that is, so all are waited for: they are few and
        short."""
        try:
            if answers is not None:
                await answers.all()
            for over in list(self._afr.finishing):
                await over
        finally:
            self._afr.release(fd)

    def released(self, fd: Fd) -> None:
        if fd in self._pinned:
            self._afr.copies.inodes.unpin(self._pinned.pop(fd))
        for child in sorted(self._opened_late.pop(fd, ())):
            self._afr.laggards.release(child, fd)

    # --- children that go and come -----------------------------------------------------------------------------------

    def went(self, child: int) -> None:
        """A child is gone. When it is back, it may not have the files that were open there."""
        for fd in self._pinned:
            slot: OpenFd = fd.slots.get(self._afr, ANONYMOUS)
            if slot is not ANONYMOUS and not slot.flags & os.O_DIRECTORY:
                slot.doubt({child})
                slot.were_away |= {child}

    def opened_for(self, fd: Fd, access: int) -> OpenFd:
        """What is known of the fd. EBADF: it was not opened for this `access`. The children cannot check that: where
        the fd is not open, they let it do everything. EBADFD: a lock that was taken through it is lost. EIO: see
        `in_conflict`."""
        afr = self._afr
        slot: OpenFd = fd.slots.get(afr, ANONYMOUS)
        if slot.flags & os.O_ACCMODE not in (access, os.O_RDWR):
            raise fail(errno.EBADF, fd.gfid)
        if slot.lost:
            self.refuse_lost(fd)
        if slot.of_other_version:
            self.refuse_other_version(fd)
        return slot

    def refuse_other_version(self, fd: Fd) -> None:
        """EIO: see `in_conflict`."""
        if fd.slots.get(self._afr, ANONYMOUS).of_other_version:
            why = "the copies differed while it was open; open it again, and if that fails"
            raise CopiesDiffer(self._afr.name, why)

    def refuse_lost(self, fd: Fd) -> None:
        """EBADFD: a lock that was taken through this fd is lost."""
        afr = self._afr
        slot: OpenFd = fd.slots.get(afr, ANONYMOUS)
        if slot.lost:
            raise fail(
                errno.EBADFD, f"{afr.name}: a lock taken through this fd is lost: close the file and open it again"
            )

    async def usable(self, fd: Fd, access: int) -> None:
        """Before a read or write: check the access mode, and open the fd wherever it is missing."""
        self.opened_for(fd, access)
        await self.caught_up(fd)

    async def caught_up(self, fd: Fd) -> None:
        """Before a fop that needs no access mode: open the fd wherever it is missing. EBADFD if a lock is lost."""
        await self.followed(fd)
        self.refuse_lost(fd)

    async def followed(self, fd: Fd) -> None:
        """Before a fop that is allowed although a lock is lost: open the fd wherever it is missing."""
        afr = self._afr
        slot: OpenFd = fd.slots.get(afr, ANONYMOUS)
        if slot.missing and not slot.lost:
            await self.follow(fd, slot)

    async def follow(self, fd: Fd, slot: OpenFd, again: bool = False) -> None:
        """Open the fd on the children that are up and do not have it open. This is tried once after each coming or
        going of a child, and whenever `again` asks for it. If the caller is cancelled, the graph finishes the work."""
        afr = self._afr
        if slot.following is None and (again or slot.generation != afr.copies.generation):
            slot.generation = afr.copies.generation
            slot.following = afr.tasks.start(self._reopen(fd, slot))
        if slot.following is not None:
            await slot.following

    async def _reopen(self, fd: Fd, slot: OpenFd) -> None:
        """Open the fd where it is missing, and take its locks there once more."""
        afr = self._afr
        since = list(afr.copies.departures)
        try:
            there = await self._open_where_missing(fd, slot)
            there = await self.locks.retake(fd, there)
            stayed = {child for child in there if afr.copies.departures[child] == since[child]}
            slot.missing -= there if slot.flags & os.O_DIRECTORY else stayed
            slot.unsure &= slot.missing
        finally:
            slot.following = None
        if fd.slots.get(afr) is not slot:  # the caller has closed it meanwhile
            for node in afr.children:
                node.release(fd)
            self.released(fd)

    async def _open_where_missing(self, fd: Fd, slot: OpenFd) -> frozenset[int]:
        """Returns the children that are up and have the fd open now, of those where it was missing. The children that
        had it open count as having answered, so a laggard among the others is not waited for."""
        afr = self._afr
        wanted = slot.missing & afr.copies.up
        good, others = afr.copies.known_readable(fd.gfid) or frozenset(afr.copies.up), afr.copies.up - wanted
        unsure = slot.unsure & wanted
        asked = wind(self._children(unsure), Translator.lk, REOPENING, fd, LockCommand.GET, Flock())
        sure = frozenset[int]()
        for outcome in await afr.laggards.gather(asked, good, others):
            child = afr.copies.index[outcome.child]
            if outcome.errno == errno.EBADFD:
                outcome.child.release(fd)
                slot.unsure -= {child}
                self.locks.bad_on(fd, child)
            elif outcome.ok:
                sure |= {child}
        wanted, loc = (wanted & afr.copies.up) - slot.unsure, Loc(fd.gfid)
        if slot.flags & os.O_DIRECTORY:
            answers = wind(self._children(wanted), Translator.opendir, REOPENING, loc, fd)
        else:
            flags = slot.flags & ~(NOT_FOR_CHILDREN | DONE_BY_OPENING)
            answers = wind(self._children(wanted), Translator.open, REOPENING, loc, flags, fd)
        opened = wanted - not_open(afr.copies, await afr.laggards.gather(answers, good, others))
        self.expect_late(fd, wanted & afr.laggards.fenced)
        slot.unsure |= opened
        return opened | sure

    def _children(self, children: Collection[int]) -> list[Translator]:
        return [self._afr.children[child] for child in sorted(children)]

    # --- conflicts ---------------------------------------------------------------------------------------------------

    def in_conflict(self, gfid: Gfid) -> None:
        """The bytes of a file differ. A caller that has had it open without a copy knows one version, and must not go
        on with the other: it would write its cached pages into that. This cannot wait for the decision, as another
        program may take it."""
        for slot in self._slots_of(gfid):
            slot.of_other_version = slot.of_other_version or bool(slot.were_away)

    def decided(self, gfid: Gfid, right: frozenset[int]) -> None:
        """The version of these copies has won. Only callers that have never seen another one go on."""
        everyone = frozenset(range(len(self._afr.children)))
        for slot in self._slots_of(gfid):
            if not everyone - slot.were_away <= right:
                slot.were_away = everyone  # no later decision makes good what it has seen
            slot.of_other_version = slot.were_away == everyone

    def is_written(self, gfid: Gfid) -> bool:
        """Has a caller the file open for writing?"""
        return any(slot.flags & os.O_ACCMODE != os.O_RDONLY for slot in self._slots_of(gfid))

    def stop_writers(self, gfid: Gfid) -> None:
        """A copy of the file is about to take its name. What callers wrote from now on would be missing there."""
        for slot in self._slots_of(gfid):
            if slot.flags & os.O_ACCMODE != os.O_RDONLY:
                slot.of_other_version, slot.were_away = True, frozenset(range(len(self._afr.children)))

    def _slots_of(self, gfid: Gfid) -> list[OpenFd]:
        return [fd.slots[self._afr] for fd, of in self._pinned.items() if of == gfid and self._afr in fd.slots]

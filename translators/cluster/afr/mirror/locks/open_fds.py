"""Open fds, and reopening them on replicas that reconnect.

An fd may not be open on a replica that was offline or refused the open. It is opened there at its next use after a
membership change. Until then, and while the replica lacks the file, the replica acts on the gfid alone.

A child that reconnects reopens its fds by itself, which fails if it returns with an empty disk. So at the next use the
child is asked whether the fd is valid, and if not, the fd is closed and opened again. It counts as open only once its
locks have been reacquired there (see `ApplicationLocks`).
"""

import errno
import os
import stat
from collections.abc import Awaitable, Collection, Mapping
from typing import Any, Protocol

from attrs import define

from volgraph.graph import (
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
    ReplyFuture,
    Translator,
    fail,
    host,
    wind,
)
from volgraph.graph.errors import ReplicasDiffer
from volgraph.translators.common.descriptors import SHORTAGE

from ..replica_set import ReplicaSet
from ..replicas import Replicas

NOT_FOR_CHILDREN = os.O_TRUNC | os.O_APPEND
"""Open flags that afr implements itself.

Truncation is a change like any other, and the offset of an append must not be left to each replica.
"""
CREATION_FLAGS = os.O_CREAT | os.O_EXCL
"""Open flags that have no further effect once the file is open."""
REOPENING = Call(pid=-1, attributes=False)
"""The internal call that reopens an fd.

It does not use the caller's credentials: those were checked at the first open, and the file's mode may have changed
since.
"""


type Missing = frozenset[int]
"""The replicas on which an fd is not open."""


@define
class OpenFd:
    """The state of an open fd."""

    flags: int
    missing: Missing = frozenset()
    """The replicas on which the fd is not open."""
    unsure: Missing = frozenset()
    """The replicas in `missing` that may still have the fd open, but perhaps without its locks."""
    epoch: int = 0
    """The membership epoch of the last attempt to reopen the fd."""
    reopening: ReplyFuture[None] | None = None
    """The reopen attempt in progress, if any."""
    lost: str = ""
    """Why reads and writes fail, as when another client may hold a lock that was taken through this fd."""
    were_offline: Missing = frozenset()
    """The replicas that were offline at any time since the file was opened."""
    of_other_version: bool = False
    """Whether the file was in split-brain and the caller may have seen the losing version.

    Reads, writes and locks then fail.
    """

    def mark_unsure(self, children: Collection[int]) -> None:
        """Mark the fd as uncertain on these replicas: it may still be open, but its locks may be gone."""
        self.unsure |= frozenset(children) - self.missing
        self.missing |= frozenset(children)


def not_open(replicas: Replicas, outcomes: Collection[Outcome[Any]]) -> Missing:
    """Return the replicas that failed to open an fd or were not asked to."""
    return frozenset(range(len(replicas.children))) - {
        replicas.index[outcome.child] for outcome in outcomes if outcome.ok
    }


def short_of_descriptors(replicas: Replicas, outcomes: Mapping[int, Outcome[Any]]) -> list[int]:
    """Return the replicas that would miss a `create` only for lack of a descriptor (see `create_unopened`).

    Return none unless a quorum has opened the file, because only those can serve the fd once the file is unlinked.
    """
    short = [child for child, each in outcomes.items() if each.errno in SHORTAGE]
    if short and not replicas.quorum.met(
        {child for child, each in outcomes.items() if each.errno in (0, errno.EEXIST)}
    ):
        return []
    return short


ANONYMOUS = OpenFd(os.O_RDWR)
"""The state of an fd that was not opened through this afr. It may read and write."""


class LocksOfFiles(Protocol):
    """The interface of `ApplicationLocks` that `OpenFiles` uses."""

    async def reacquire(self, fd: Fd, children: frozenset[int]) -> frozenset[int]: ...
    def fd_rejected_by(self, fd: Fd, child: int) -> None: ...


class OpenFiles:
    """The fds of one afr that are open or being opened."""

    def __init__(self, afr: ReplicaSet) -> None:
        self._afr = afr
        self._answers: dict[Fd, Answers[Any]] = {}
        """The replicas' replies for each fd that is being opened."""
        self._pinned: dict[Fd, Gfid] = {}
        """The object of each open fd.

        Its cached state must not be evicted, because the replicas cannot be inspected once it has lost its last name.
        """
        self._opened_late: dict[Fd, set[int]] = {}
        """For each fd, the fenced replicas that were asked to open it and may still do so at any time."""
        self._unopened: dict[Fd, set[int]] = {}
        """For each fd that is being opened, the replicas on which `create_unopened` has replaced the `create`."""
        self.locks: LocksOfFiles
        """Set by `ApplicationLocks`."""

    async def opening[R](self, fd: Fd, flags: int, work: Awaitable[tuple[R, Missing]]) -> R:
        """Run `work`, which opens `fd` and returns the reply and the replicas on which the open failed.

        If it fails or the caller is cancelled, the fd is released on all replicas, but only after the outstanding
        replies have arrived.
        """
        afr = self._afr
        epoch, fences = afr.replicas.epoch, dict(afr.fencing.fences)
        try:
            reply, missing = await work
        except Exception:
            self.expect_late(fd, afr.fencing.fenced_since(fences))
            afr.release(fd)
            raise
        except BaseException:
            afr.tasks.start(self._release_after_cancel(fd, self._answers.get(fd)))
            raise
        finally:
            self._answers.pop(fd, None)
        if self._unopened:
            missing = missing.union(self._unopened.pop(fd, ()))
        if afr.fencing.fences:
            self.expect_late(fd, afr.fencing.fenced_since(fences))
        fd.slots[afr] = OpenFd(flags, missing=missing, epoch=epoch, were_offline=missing)
        self._pinned[fd] = reply.iatt.gfid if isinstance(reply, Made) else fd.gfid  # a new file's fd has no gfid yet
        afr.replicas.inodes.pin(self._pinned[fd])
        return reply

    async def open_on_all[**P, R](self, fd: Fd, fop: Fop[P, R], *args: P.args, **kwargs: P.kwargs) -> list[Outcome[R]]:
        """Send a fop that opens `fd` to every online replica. Stragglers count as unreachable."""
        answers = wind(self._afr.replicas.children_up(), fop, *args, **kwargs)
        self._answers[fd] = answers
        return await self._afr.fencing.gather(answers, frozenset(self._afr.replicas.up))

    async def create_unopened(
        self, node: Translator, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd
    ) -> Made:
        """Apply a `create` to a replica that cannot hold another open file, so that it misses no change.

        The fd is missing there, as after an `open` that only this replica has refused.
        """
        try:
            made = await node.mknod(call, loc, stat.S_IFREG | stat.S_IMODE(mode), 0, umask)
        except FileExistsError:
            if flags & os.O_EXCL:
                raise
            found = await node.lookup(call.with_xdata(None), Loc(parent=loc.parent, name=loc.name))
            made = Made(found.iatt, found.postparent, found.postparent)
        self._unopened.setdefault(fd, set()).add(self._afr.replicas.index[node])
        return made

    def expect_late(self, fd: Fd, children: Collection[int]) -> None:
        """Record fenced replicas that may still open the fd."""
        if children:
            self._opened_late.setdefault(fd, set()).update(children)

    async def _release_after_cancel(self, fd: Fd, answers: Answers[Any] | None) -> None:
        """Release an fd after its caller was cancelled.

        First wait for the replies to the open, or for the change that creates the file. It is not known which
        background change that is, so all are awaited; they are few and short.
        """
        try:
            if answers is not None:
                await answers.all()
            for over in list(self._afr.finishing):
                await over
        finally:
            self._afr.release(fd)

    def released(self, fd: Fd) -> None:
        if self._unopened:
            self._unopened.pop(fd, None)
        if fd in self._pinned:
            self._afr.replicas.inodes.unpin(self._pinned.pop(fd))
        for child in sorted(self._opened_late.pop(fd, ())):
            self._afr.fencing.release(child, fd)

    # --- child events ------------------------------------------------------------------------------------------------

    def child_down(self, child: int) -> None:
        """Mark open files as uncertain on a replica that disconnected, since it may return without them."""
        for fd in self._pinned:
            slot: OpenFd = fd.slots.get(self._afr, ANONYMOUS)
            if slot is not ANONYMOUS and not slot.flags & host.O_DIRECTORY:
                slot.mark_unsure({child})
                slot.were_offline |= {child}

    def opened_for(self, fd: Fd, access: int) -> OpenFd:
        """Return the fd's state after checking that it may be used for `access`.

        Raise EBADF if it was not opened for that access. The replicas cannot check this, because they allow everything
        where the fd is not open. Raise EBADFD if one of its locks was lost, and EIO as described in `in_conflict`.
        """
        afr = self._afr
        slot: OpenFd = fd.slots.get(afr, ANONYMOUS)
        if slot.flags & host.O_ACCMODE not in (access, os.O_RDWR):
            raise fail(errno.EBADF, fd.gfid)
        if slot.lost:
            self.refuse_lost(fd)
        if slot.of_other_version:
            self.refuse_other_version(fd)
        return slot

    def refuse_other_version(self, fd: Fd) -> None:
        """Raise EIO if the fd's caller may have seen a losing version (see `in_conflict`)."""
        if fd.slots.get(self._afr, ANONYMOUS).of_other_version:
            why = "the file was in split-brain while it was open; reopen it, and if that fails"
            raise ReplicasDiffer(self._afr.name, why)

    @property
    def open_fds(self) -> Collection[Fd]:
        return self._pinned.keys()

    def lose(self, fd: Fd, why: str) -> None:
        """Make an fd fail until it is closed."""
        if (slot := fd.slots.get(self._afr)) is not None:
            slot.lost = why
            self._afr.graph.node_changed()  # the `with` block of a lock then tries the fd

    def refuse_lost(self, fd: Fd) -> None:
        """Raise EBADFD after `lose`."""
        afr = self._afr
        slot: OpenFd = fd.slots.get(afr, ANONYMOUS)
        if slot.lost:
            raise fail(host.EBADFD, f"{afr.name}: {slot.lost}; close and reopen the file")

    async def usable(self, fd: Fd, access: int) -> None:
        """Prepare for a read or write: check the access mode and reopen the fd wherever it is missing."""
        self.opened_for(fd, access)
        await self.reopen_or_fail(fd)

    async def reopen_or_fail(self, fd: Fd) -> None:
        """Reopen the fd wherever it is missing, without an access check. Raise EBADFD if a lock was lost."""
        await self.ensure_open(fd)
        self.refuse_lost(fd)

    async def ensure_open(self, fd: Fd) -> None:
        """Reopen the fd wherever it is missing, for a fop that is allowed even after a lock was lost."""
        afr = self._afr
        slot: OpenFd = fd.slots.get(afr, ANONYMOUS)
        if slot.missing and not slot.lost:
            await self.reopen(fd, slot)

    async def reopen(self, fd: Fd, slot: OpenFd, again: bool = False) -> None:
        """Open the fd on the online replicas that lack it.

        This is attempted once per membership epoch, and whenever `again` is true. If the caller is cancelled, a task of
        the graph finishes the work.
        """
        afr = self._afr
        if slot.reopening is None and (again or slot.epoch != afr.replicas.epoch):
            slot.epoch = afr.replicas.epoch
            slot.reopening = afr.tasks.start(self._reopen_and_relock(fd, slot))
        if slot.reopening is not None:
            await slot.reopening

    async def reopen_all(self, gfid: Gfid) -> None:
        """Open a file's fds wherever they are missing, before the copies there are destroyed."""
        for fd in [fd for fd, of in self._pinned.items() if of == gfid]:
            slot: OpenFd = fd.slots.get(self._afr, ANONYMOUS)
            if slot.missing & self._afr.replicas.up and not slot.lost:
                await self.reopen(fd, slot, again=True)

    async def _reopen_and_relock(self, fd: Fd, slot: OpenFd) -> None:
        """Open the fd where it is missing, and reacquire its locks there."""
        afr = self._afr
        since = list(afr.replicas.departures)
        try:
            there = await self._open_where_missing(fd, slot)
            there = await self.locks.reacquire(fd, there)
            stayed = {child for child in there if afr.replicas.departures[child] == since[child]}
            slot.missing -= there if slot.flags & host.O_DIRECTORY else stayed
            slot.unsure &= slot.missing
        finally:
            slot.reopening = None
        if fd.slots.get(afr) is not slot:  # the caller closed it meanwhile
            for node in afr.children:
                node.release(fd)
            self.released(fd)

    async def _open_where_missing(self, fd: Fd, slot: OpenFd) -> frozenset[int]:
        """Open the fd on the online replicas where it is missing, and return those that now have it open.

        Replicas that already had it open count as having replied, so a straggler among the others is not waited for.
        """
        afr = self._afr
        wanted = slot.missing & afr.replicas.up
        good, others = afr.replicas.known_readable(fd.gfid) or frozenset(afr.replicas.up), afr.replicas.up - wanted
        unsure = slot.unsure & wanted
        asked = wind(self._children(unsure), Translator.lk, REOPENING, fd, LockCommand.GET, Flock())
        sure = frozenset[int]()
        for outcome in await afr.fencing.gather(asked, good, others):
            child = afr.replicas.index[outcome.child]
            if outcome.errno == host.EBADFD:
                outcome.child.release(fd)
                slot.unsure -= {child}
                self.locks.fd_rejected_by(fd, child)
            elif outcome.ok:
                sure |= {child}
        wanted, loc = (wanted & afr.replicas.up) - slot.unsure, Loc(fd.gfid)
        for node in self._children(wanted.intersection(self._opened_late.get(fd, ()))):
            node.release(fd)  # or the first open would leak
        if slot.flags & host.O_DIRECTORY:
            answers = wind(self._children(wanted), Translator.opendir, REOPENING, loc, fd)
        else:
            flags = slot.flags & ~(NOT_FOR_CHILDREN | CREATION_FLAGS)
            answers = wind(self._children(wanted), Translator.open, REOPENING, loc, flags, fd)
        opened = wanted - not_open(afr.replicas, await afr.fencing.gather(answers, good, others))
        self.expect_late(fd, wanted & afr.fencing.fenced)
        slot.unsure |= opened
        return opened | sure

    def _children(self, children: Collection[int]) -> list[Translator]:
        return [self._afr.children[child] for child in sorted(children)]

    # --- split-brain -------------------------------------------------------------------------------------------------

    def in_conflict(self, gfid: Gfid) -> None:
        """Fail the fds of a file in data split-brain that were open while a replica was offline.

        Such a caller knows one version and must not continue on the other, into which it would write its cached pages.
        This cannot wait for the resolution, which another client may perform.
        """
        for slot in self._slots_of(gfid):
            slot.of_other_version = slot.of_other_version or bool(slot.were_offline)

    def decided(self, gfid: Gfid, right: frozenset[int]) -> None:
        """Record that the version on `right` has won. Only fds that never saw another version stay usable."""
        everyone = frozenset(range(len(self._afr.children)))
        for slot in self._slots_of(gfid):
            if not everyone - slot.were_offline <= right:
                slot.were_offline = everyone  # no later resolution can undo what it has seen
            slot.of_other_version = slot.were_offline == everyone

    def is_written(self, gfid: Gfid) -> bool:
        """Return whether any caller has the file open for writing."""
        return any(slot.flags & host.O_ACCMODE != os.O_RDONLY for slot in self._slots_of(gfid))

    def stop_writers(self, gfid: Gfid) -> None:
        """Fail the file's writable fds, because a copy is about to take its name and would miss their later writes."""
        for slot in self._slots_of(gfid):
            if slot.flags & host.O_ACCMODE != os.O_RDONLY:
                slot.of_other_version, slot.were_offline = True, frozenset(range(len(self._afr.children)))

    def _slots_of(self, gfid: Gfid) -> list[OpenFd]:
        return [fd.slots[self._afr] for fd, of in self._pinned.items() if of == gfid and self._afr in fd.slots]

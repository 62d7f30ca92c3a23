"""Shared state for the members of a unify (its children and namespace): which are up, and which serves an object.

Most other modules of this package take a `Members`. This module imports only those that do not.
"""

import errno
import itertools
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import cached_property
from typing import Any, Concatenate

from attrs import define

from volgraph.graph import (
    Call,
    Fd,
    Gfid,
    Inodes,
    Loc,
    Outcome,
    ReplyFuture,
    State,
    Translator,
    Xdata,
    children_first,
    fail,
    fan_out,
)
from volgraph.graph.admin import LocalDisk, find
from volgraph.graph.graph import reached_only_through
from volgraph.graph.logs import get_logger
from volgraph.graph.runtime.seams import Clock
from volgraph.graph.runtime.tasks import Tasks
from volgraph.graph.status import Remedy, refusal
from volgraph.graph.status.diagnosis import causes
from volgraph.graph.walk import WalkCounter
from volgraph.translators.common.cluster import DecisionLog

from . import problems
from .leases import Lease, Leases
from .mirrors import staleness
from .ondisk import InternalKeys, Journal
from .problems import Quarantine

log = get_logger("unify")


# --- failed disks -----------------------------------------------------------------------------------------------------
# Treat a disk that has just failed as offline.
#
# A failed disk returns EIO until its next health check. Every directory is on every disk, so all changes to directories
# would fail until then.


async def failed_as_offline[R](outcomes: list[Outcome[R]]) -> list[Outcome[R]]:
    """Health-check each disk whose error suggests a failure. If it is then down, replace its error with ENOTCONN."""
    for number, outcome in enumerate(outcomes):
        child, error = outcome.child, outcome.error
        if error is not None and (disk := find(child, LocalDisk)) is not None and disk.calls_for_check(error):
            await child.tasks.start(disk.check_now())  # the check has a timeout, so it needs its own task
            if child.state is not State.UP:
                outcomes[number] = Outcome(child, error=fail(errno.ENOTCONN, f"{child.name}: {child.down_reason}"))
    return outcomes


# --- in-process entry locks, for exclusive access ---------------------------------------------------------------------

type Name = tuple[Gfid, bytes]
"""The gfid of a directory, and a name in it."""


class LocalEntryLocks:
    """The locked names, each with a FIFO queue of waiters."""

    def __init__(self) -> None:
        self._waiting: dict[Name, deque[ReplyFuture[None]] | None] = {}

    def take_if_free(self, name: Name) -> bool:
        if name in self._waiting:
            return False
        self._waiting[name] = None
        return True

    async def wait_for(self, name: Name) -> None:
        """Wait for a lock that is currently held, and acquire it."""
        waiting = self._waiting[name] = self._waiting[name] or deque()
        turn: ReplyFuture[None] = ReplyFuture()
        waiting.append(turn)
        try:
            await turn
        except BaseException:
            if turn.settled:  # cancelled just as the lock was granted
                self.release(name)
            else:
                waiting.remove(turn)
            raise

    def release(self, name: Name) -> None:
        """Release a lock, and pass it to the longest waiter, if any."""
        if waiting := self._waiting[name]:
            waiting.popleft().resolve(None)
        else:
            del self._waiting[name]


# --- member state -----------------------------------------------------------------------------------------------------


SHORT_ID = 12
"""The length of an abbreviated disk id. On ext4, all xattrs of a root share 4 KiB."""

OWN_PID = -6
"""The pid of a unify's internal calls. A negative pid tells bricks that the call is not from an application."""

NOT_FOR_ONE_NODE = frozenset(("gfid-req", "link-count"))
"""Lookup xdata keys that are not forwarded, because no single member can answer them.

For `gfid-req`, a member would assign the object a gfid on its own. For `link-count`, it would count only the objects in
its own heal index.
"""


@define
class InodeState:
    """Cached facts about one object, which save lookups in later fops."""

    lease: Lease | None = None
    """The lease on the node that serves the object: a file's data child, or the namespace for a directory.

    The location is valid only while the lease is held, as no file migrates during that time.
    """
    compared: int = -1
    """For a directory: the epoch in which the children were last compared with the namespace."""
    locations_known: bool = False
    """For a directory: the last page of a listing needed no location records, so the next one does not request them."""
    has_intent: bool = False
    """An operation on the object is in progress or was interrupted."""
    only_listed: bool = False
    """The location came from a listing, which does not check for intents."""
    created_at: Loc | None = None
    """For a file that this client created: its name at that time."""
    overflows: int = 0
    """How often this client has moved the file off a full disk."""
    stays_until: float = 0.0
    """After such a move has failed: the earliest time for another attempt."""


class Members:
    """The children and the namespace of one unify."""

    def __init__(self, unify: Translator, namespace: Translator) -> None:
        self.unify = unify
        """The translator. It is the key in `Fd.slots` for every fd that is opened through the unify."""
        self.name = unify.name
        self.children = unify.children
        self.by_name = {child.name: child for child in unify.children}
        self.namespace = namespace
        self.nodes = (*unify.children, namespace)
        """All members."""
        self.keys = InternalKeys(unify.name)
        self.inodes: Inodes[InodeState] = Inodes(InodeState)
        self.leases = Leases(unify, namespace, self.own_call)
        self.bare_call = Call(pid=OWN_PID, attributes=False)
        """The call for internal fops that take no lock and need no attributes in the reply."""
        self.journal = Journal(unify, namespace, self.bare_call)
        self.open_files: dict[Gfid, set[Fd]] = {}
        """The fds of each file that are open through the unify."""
        self.written: set[Gfid] = set()
        """Files with unflushed writes, whose location records may be out of date."""
        self.unsynced_entries: dict[Gfid, None] = {}
        """The files whose mode or owner has changed in the namespace since their last fsync, oldest first."""
        self.filled = Counter[Translator]()
        """Per child, the total size of the files written and flushed since the last free-space query."""
        self.filled_in_all = 0
        """The sum of `filled`, cached because every create reads it and there may be many children."""
        self.last_size = 0
        """The size of the last file that was written and flushed; an estimate for the next one."""
        self.change: ReplyFuture[None] = ReplyFuture()
        """Resolved by the first change since the generation number was last advanced (see `advance_generation`)."""
        self.epoch = 0
        """The epoch. Incremented whenever a member comes up, as it may have missed changes while it was down."""
        self.state_changes = 0
        """Incremented whenever a member goes up or down."""
        self.verification: ReplyFuture[None] | None = None
        """The latest run of `verify_members`, which may have finished."""
        self.verified_epoch = -1
        """The epoch in which that run began."""
        self.all_identified = False
        """Whether every child that was up then has reported its disk id. False while the run is in progress."""
        self.disks: dict[str, str] = {}
        """The disk id of each child by name, where known."""
        self.draining: set[str] = set()
        """The names of the children that are being drained, and so get no new files."""
        self.emptied: set[str] = set()
        """The names of the children whose drain has finished."""
        self.may_have_lost = False
        """A disk was given up or a file was found to be lost, and no heal has since found all files."""
        self.is_loss_unrecorded = False
        """The namespace could not store `may_have_lost`, for example because it is read-only."""
        self.has_too_few_copies = False
        """Some files are on a single disk although their pattern names a mirror: they predate it or were renamed."""
        self.before_new_name: Callable[[Translator, bytes], Awaitable[None]] | None = None
        """Called with the data child and the new name before a file is renamed or linked."""
        self.may_have_duplicates = False
        """A heal found different versions of a file on two children, and no later heal has found the volume clean."""
        self.adoption_unfinished = False
        """An adoption has begun or a disk with files has joined, and no heal has since found all files adopted."""
        self.unadopted: frozenset[str] = frozenset()
        """The disks that have joined with files, by the first `SHORT_ID` digits of their ids."""
        self.walks = WalkCounter()
        self.decisions = DecisionLog(log, unify)
        self.move_logs: dict[object, dict[Gfid, Loc]] = {}
        """For each running check, the new location of every directory that this client has renamed meanwhile."""
        self.quarantined: dict[str, Quarantine] = {}
        """The reason for each quarantine, by child name. A quarantined child is up but not used."""
        self.readers: dict[Translator, Translator] = {}
        """For each offline child whose files are being rescued, the node that reads its disk."""
        self.maybe_outdated: Collection[str] = ()
        """During a namespace rebuild: the names of the children that may be outdated."""
        self.older: Collection[str] | None = None
        """The children that are known to be outdated. None unless this process has rebuilt a lost namespace."""
        self.namespace_trusted = False
        """True once the namespace is known not to be lost (see `refuse_lost_namespace`)."""
        self.owner_salt = b""
        """Random, so that the lock owners of two clients differ."""
        self._owners = itertools.count(1)
        self.own_locks = LocalEntryLocks()

    @cached_property
    def is_exclusive(self) -> bool:
        """Whether all changes to the members go through this unify. If so, its cached state is never stale."""
        return reached_only_through(self.unify) and not any(node.remote for node in children_first(self.unify))

    @cached_property
    def own_disks(self) -> Collection[Translator]:
        """The children that consist of a single disk. Empty unless access is exclusive."""
        single = {child for child in self.children if all(len(node.below) < 2 for node in children_first(child))}
        return single if self.is_exclusive else ()

    @cached_property
    def tasks(self) -> Tasks:
        return self.unify.tasks

    @cached_property
    def clock(self) -> Clock:
        return self.unify.seams.clock

    @property
    def is_verified(self) -> bool:
        return self.verified_epoch == self.epoch and self.all_identified and self.namespace_trusted

    def take_change(self) -> bool:
        """Return whether anything has changed since the last call."""
        if not self.change.settled:
            return False
        self.change = ReplyFuture()
        return True

    def without_own(self, xdata: Xdata | None) -> Xdata | None:
        """Return the xdata of a reply without the unify's internal xattrs."""
        if not xdata or self.keys.all.isdisjoint(xdata):
            return xdata
        return {key: value for key, value in xdata.items() if key not in self.keys.all}

    # --- member state -------------------------------------------------------------------------------------------------

    @property
    def children_up(self) -> list[Translator]:
        """The active children: up and not quarantined."""
        return [child for child in self.children if child.state is State.UP and child.name not in self.quarantined]

    @property
    def children_offline(self) -> list[Translator]:
        """The offline children: down or quarantined."""
        return [child for child in self.children if child.state is not State.UP or child.name in self.quarantined]

    def disk_of(self, child: Translator) -> str:
        """Return the child's disk id, or "" if it has none."""
        return self.disks.get(child.name, "")

    def is_unadopted(self, child: Translator) -> bool:
        return self.disk_of(child)[:SHORT_ID] in self.unadopted

    def child_with(self, disk: str) -> Translator | None:
        """Return the child that has, or should have, the disk with this id."""
        return next((child for child in self.children if disk and self.disks.get(child.name) == disk), None)

    @property
    def left_out(self) -> set[str]:
        """The names of the disks that may have files but are not in the spec."""
        in_spec = {child.name for child in self.children}
        return {name for name, id in self.disks.items() if id} - in_spec - self.emptied

    def is_offline(self, disk: str) -> bool:
        """Return whether the disk with this id is offline, and so may return. For "", whether any child is."""
        offline = self.children_offline
        return bool(offline) if not disk else self.child_with(disk) in offline

    def is_active(self, node: Translator) -> bool:
        return node.state is State.UP and node.name not in self.quarantined

    def require_up(self, *nodes: Translator) -> None:
        """Raise ENOTCONN unless all these nodes are active. Operations check this before their first step."""
        for node in nodes:
            if not self.is_active(node):
                raise self.offline_error([each for each in nodes if not self.is_active(each)])

    def require_current(self, *nodes: Translator) -> None:
        """Raise ENOTCONN unless all these nodes are active and none is a mirror that may be stale."""
        self.require_up(*nodes)
        for problem in filter(None, map(staleness, nodes)):
            raise problems.as_error(errno.ENOTCONN, problem)

    def require_every_disk(self) -> None:
        """Raise ENOTCONN unless every disk that may have files is available, including those not in the spec."""
        self.require_current(*self.nodes)
        if self.left_out:
            raise problems.as_error(errno.ENOTCONN, problems.left_out(min(self.left_out)))

    def why_offline(self, node: Translator) -> str:
        """State that a member is offline or quarantined, and why."""
        if (quarantine := self.quarantined.get(node.name)) is not None:
            return f"{node.name} is quarantined: {quarantine.problem(node.name).message}"
        return f"{node.name} is offline{f' ({node.down_reason})' if node.down_reason else ''}"

    def offline_error(self, nodes: Sequence[Translator], fact: str = "", *more: Remedy) -> OSError:
        """Return ENOTCONN for offline members, with the remedies that bring them back. `fact` is what has failed."""
        found = [self.quarantined[node.name].problem(node.name) for node in nodes if node.name in self.quarantined]
        found += [problem for node in nodes for problem in causes(node)]
        remedies = [remedy for problem in found for remedy in problem.remedies]
        return refusal(
            errno.ENOTCONN, f"{fact or self.name}: {', '.join(map(self.why_offline, nodes))}", *remedies, *more
        )

    def set_quarantined(self, reasons: dict[str, Quarantine]) -> None:
        """Quarantine exactly these children, and invalidate the cached locations on them."""
        for name, reason in reasons.items():
            if reason != self.quarantined.get(name):
                self.decisions.child(name, "is quarantined", reason.problem(name).message)
        for name in sorted(self.quarantined.keys() - reasons.keys()):
            if self.by_name[name].state is State.UP:
                self.decisions.child(name, "has left quarantine", "its disk has passed verification")
        self.quarantined = reasons
        for child in self.children:
            if child.name in reasons:
                self.leases.lose(child)

    async def ask_children[**P, R](
        self, fop: Callable[Concatenate[Any, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> list[Outcome[R]]:
        """Call a fop on every child.

        A quarantined child is not called, and yields ENOTCONN like one that is down. Its empty disk would claim to have
        no files.
        """
        if not self.quarantined:
            return await failed_as_offline(await fan_out(self.children, fop, *args, **kwargs))
        offline = {
            child: self.why_offline(child) for child in self.children if child.name in self.quarantined
        }  # a snapshot
        asked = [child for child in self.children if child not in offline]
        answers = iter(await failed_as_offline(await fan_out(asked, fop, *args, **kwargs)))
        return [
            Outcome(child, error=fail(errno.ENOTCONN, offline[child])) if child in offline else next(answers)
            for child in self.children
        ]

    # --- cached locations ---------------------------------------------------------------------------------------------

    def known_place(self, gfid: Gfid) -> Translator | None:
        """Return the node that serves an object, or None if it is not cached or is down, so that a lookup is needed."""
        lease = self.known_lease(gfid)
        return None if lease is None else lease.place

    def known_lease(self, gfid: Gfid) -> Lease | None:
        """Like `known_place`, but return the lease under which the location is cached."""
        state = self.inodes.known(gfid)
        if state is None or (lease := state.lease) is None or not lease.held or lease.place.state is not State.UP:
            return None
        return lease

    def settled_place(self, gfid: Gfid) -> Translator | None:
        """Like `known_place`, but only for an object that certainly has no intent.

        That is the case if its last operation completed and no other process can have started one since.
        """
        state = self.inodes.known(gfid)
        is_settled = state is not None and not (state.has_intent or state.only_listed) and self.is_exclusive
        return self.known_place(gfid) if is_settled else None

    def remember_place(self, gfid: Gfid, place: Translator | None, since: int) -> Lease | None:
        """Cache an object's location. Return the lease on `place`, if it was held when the search began.

        `since` is the number of the newest lease at that time.
        """
        state = self.inodes[gfid]
        state.lease, state.only_listed = self.leases.known_since(place, since), False
        return state.lease

    def count_filled(self, data_child: Translator, size: int) -> None:
        """Count a newly written file against the free space of its data child."""
        self.filled[data_child] += size
        self.filled_in_all += size
        self.last_size = size

    def new_id(self) -> str:
        """Return a new disk id, in hexadecimal."""
        return self.unify.seams.new_gfid().hex()

    # --- calls -------------------------------------------------------------------------------------------------------

    def own_call(self, xdata: Xdata | None = None) -> Call:
        """Return a call for an internal fop, with a unique lock owner."""
        return Call(pid=OWN_PID, lk_owner=self.owner_salt + next(self._owners).to_bytes(8, "big"), xdata=xdata)


def for_one_node(call: Call) -> Call:
    """Return `call` without the xdata keys in `NOT_FOR_ONE_NODE`."""
    if not call.xdata or NOT_FOR_ONE_NODE.isdisjoint(call.xdata):
        return call
    return call.with_xdata({key: value for key, value in call.xdata.items() if key not in NOT_FOR_ONE_NODE})

"""The sync with which a client ends, so that what was closed is on disk.

A local brick syncs when it stops. A server, or the process that owns local bricks, keeps running. So a client tracks
its acknowledged changes until its own syncs cover them, and syncs the rest when it closes.

- Each object is synced through the whole stack, as the application would. The stack then reports what it has lost.
- Many objects share one sync of each brick instead, but only if that proves as much (`_sync_bricks`).
- The table is bounded by a checkpoint, which is the same sync in the background.
"""

import errno
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from enum import Enum, auto
from functools import partial
from typing import Any
from weakref import ref

import anyio
from attrs import define, evolve, field

from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Call,
    Fd,
    Gfid,
    Graph,
    Loc,
    ReadyReply,
    ReplyFuture,
    State,
    Translator,
    XattropKind,
    fail,
    fan_out,
    host,
)
from volgraph.graph.attempt import current_attempt
from volgraph.graph.errors import ABSENT, errno_of
from volgraph.graph.features import overrides
from volgraph.graph.graph import note_failed_close
from volgraph.graph.helpers import INTERNAL_PID
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.plugins.class_checks import is_plugin
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.xdata import BATCH_FSYNC_KEY, CONTENTS_KEY, SYNC_FAILED_KEY, SYNC_FOR_KEY
from volgraph.translators.common.data_loss import ATTRIBUTE_CHANGES, FILES_MAX, bricks_without_sync, loss_state_of
lazy from volgraph.translators.storage.strict.mode import BrickKind, kind_of
lazy from volgraph.translators.storage.strict.parking import Request

from .errors import duplicate
from .vfs.client import down_reasons
from .vfs.front import Front

log = get_logger()

SEPARATE_MAX = 16
"""Up to this number of objects are synced separately, because a syncfs also waits for all unrelated writes."""
CONCURRENCY = 128
CHECKPOINT_CHANGES = FILES_MAX // 2
"""The size of the table at which a checkpoint starts. The stack must still track each object, to report its loss."""
STALL_SECONDS = 300.0
"""How long a sync may make no progress. This is for a peer without a ping timeout; a slow disk may need minutes."""
CANNOT_SYNC = (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL)
"""The errors of a store that has no such sync, as some network file systems have none for directories."""


class Part(Enum):
    DATA = auto()
    ATTRIBUTES = auto()


_DATA_CHANGES = frozenset(("truncate", "ftruncate", "fallocate", "discard", "zerofill"))
_ENTRY_CHANGES = frozenset(("create", "mknod", "mkdir", "symlink", "link", "unlink", "rmdir", "rename"))
_CHANGES = _DATA_CHANGES | ATTRIBUTE_CHANGES | _ENTRY_CHANGES | {"writev", "copy_file_range", "open"}


def _changed_parts(fop: str, args: Sequence[Any], reply: Any) -> list[tuple[Gfid, Part | Gfid]]:
    """Return what a successful fop has left unsynced. A directory entry is given as the object that it refers to."""
    call, target = args[:2]
    if fop in _DATA_CHANGES:
        return [(target.gfid, Part.DATA)]
    if fop in ATTRIBUTE_CHANGES:
        return [(target.gfid, Part.ATTRIBUTES)]
    match fop:
        case "writev":
            return [] if target.flags & host.O_SYNC else [(target.gfid, Part.DATA)]
        case "copy_file_range":
            return [(args[3].gfid, Part.DATA)]
        case "open":
            return [(target.gfid, Part.DATA)] if args[2] & os.O_TRUNC else []
        case "mknod" if call.asked(CONTENTS_KEY) is not None:
            return [(target.parent, reply.iatt.gfid), (reply.iatt.gfid, Part.DATA)]
        case "create" | "mknod" | "mkdir":
            return [(target.parent, reply.iatt.gfid)]
        case "symlink" | "link":
            return [(args[2].parent, reply.iatt.gfid)]
        case "rename":
            return [(target.parent, target.gfid), (args[2].parent, target.gfid)]
    assert fop in ("unlink", "rmdir")
    return [(target.parent, target.gfid)]


@define(eq=False)
class Unsynced:
    """The unsynced changes to one object."""

    call: Call
    """That of the first change. A mount has many users, and its own process may lack access."""
    parts: dict[Part | Gfid, int] = field(factory=dict)
    """The serial number of the last change to each part."""

    @property
    def entries(self) -> list[Gfid]:
        return [part for part in self.parts if not isinstance(part, Part)]


class UnsyncedChanges:
    """The changes of one client that no sync has covered. A change that has failed is not among them."""

    def __init__(self, front: Front, name: str) -> None:
        """Follow the fops of `front` from now on. Errors have `name` as their file name."""
        self._graph, self._stalls, self._name = front.graph, front.stalls, name
        self._objects: dict[Gfid, Unsynced] = {}
        self._serial = 0
        self._size = 0
        """The number of parts in `_objects`."""
        self._checkpoint_at = CHECKPOINT_CHANGES
        self._turn = anyio.Lock()
        self._losses: dict[Gfid, OSError] = {}
        """The losses that a sync has reported, but not to the application's fsync of that object."""
        self._withheld: set[Gfid] = set()
        """Those of them that a checkpoint has taken from the stack, which reports each only once."""
        self._verifiers = loss_state_of(self._graph.top).verifiers
        """The write verifiers of the bricks, from before the oldest change."""
        self._were_online: set[str] = set()
        """The nodes that may have received a change."""
        self._state_change: ReplyFuture[None] | None = None
        front.follow = self._follow
        weak = ref(self)

        def reloaded(_: Graph) -> None:
            if (alive := weak()) and alive._objects:  # the new nodes could not report a loss of the earlier changes
                alive._start_checkpoint()

        self._graph.each_generation(reloaded)

    # --- tracking -----------------------------------------------------------------------------------------------------

    def _follow(self, fop: str, args: Sequence[Any], reply: Awaitable[Any]) -> Awaitable[Any]:
        if fop in ("fsync", "fsyncdir"):
            return self._follow_sync(args, reply, self._serial)
        if fop not in _CHANGES:
            return reply
        if self._state_change is None or self._state_change.settled:
            self._state_change = self._graph.upcoming_change()
            self._were_online.update(node.name for node in self._graph.nodes if node.state is State.UP)
        if isinstance(reply, ReplyFuture):  # the caller relies on that type, to finish it after a cancellation
            reply.when_settled(partial(self._track_settled, fop, args, reply))
        elif isinstance(reply, ReadyReply):
            self._track(fop, args, reply.value)
        else:
            return self._track_awaited(fop, args, reply)
        return reply

    def _track_settled(self, fop: str, args: Sequence[Any], reply: ReplyFuture[Any]) -> None:
        if reply.error is None:
            self._track(fop, args, reply.result())

    async def _track_awaited(self, fop: str, args: Sequence[Any], reply: Awaitable[Any]) -> Any:
        value = await reply
        self._track(fop, args, value)
        return value

    def _track(self, fop: str, args: Sequence[Any], reply: Any) -> None:
        self._serial += 1
        for gfid, part in _changed_parts(fop, args, reply):
            if (changed := self._objects.get(gfid)) is None:
                call = args[0]
                plain = Call(call.uid, call.gid, call.groups, call.pid, call.lk_owner, call.client, attributes=False)
                changed = self._objects[gfid] = Unsynced(plain)
            self._size += part not in changed.parts
            changed.parts[part] = self._serial
        if self._size >= self._checkpoint_at:
            self._start_checkpoint()

    async def _follow_sync(self, args: Sequence[Any], reply: Awaitable[Any], serial: int) -> Any:
        """Stop tracking what an application's sync covers, once it has succeeded or has reported the loss."""
        call, fd, *datasync = args
        only_for = call.asked(SYNC_FOR_KEY) if fd.is_dir else None
        parts: list[Part | Gfid] | None = None
        if only_for is not None:  # a pool may skip the children that lack this file
            parts = [Gfid(only_for)]
        elif any(datasync) and not fd.is_dir:
            parts = [Part.DATA]
        try:
            value = await reply
        except OSError as error:
            if error.errno == errno.EIO:
                self._forget(fd.gfid, serial, parts)
                if only_for is not None and fd.gfid in self._objects:  # `put` deals only with its own entry
                    self._losses[fd.gfid] = duplicate(error)
            raise
        self._forget(fd.gfid, serial, parts)
        if only_for is None and (loss := self._losses.pop(fd.gfid, None)) and fd.gfid in self._withheld:
            self._withheld.remove(fd.gfid)
            raise loss
        return value

    def _forget(self, gfid: Gfid, serial: int, parts: Sequence[Part | Gfid] | None = None) -> None:
        """Stop tracking parts of an object, by default all, unless they have changed after `serial`."""
        if (changed := self._objects.get(gfid)) is None:
            return
        for part in list(changed.parts) if parts is None else parts:
            if part in changed.parts and changed.parts[part] <= serial:
                del changed.parts[part]
                self._size -= 1
        if not changed.parts:
            del self._objects[gfid]

    # --- syncing ------------------------------------------------------------------------------------------------------

    async def sync(self) -> None:
        """Make all changes durable, without waiting for a quorum. Raise OSError if some are not, or may be lost."""
        top = self._graph.top
        is_tracked = top.listens or any(node.remote for node in self._graph.nodes)  # a server's clients track theirs
        if not is_tracked and (names := bricks_without_sync(top)):  # their stop will sync nothing
            fact = f"changes may not be on disk: the disk of {', '.join(names)} has failed or was unplugged"
            raise OSError(errno.EIO, fact, self._name)
        if not self._objects and not self._losses:
            return
        failure = await self._sync_all()
        if error := next(iter(self._losses.values()), failure):
            reasons = down_reasons(self._graph) if error.errno == errno.ENOTCONN else ""
            reason = reasons or error.strerror or host.strerror(errno_of(error))
            raise OSError(errno_of(error), f"changes may not be on disk: {reason}", self._name) from error

    def _start_checkpoint(self) -> None:
        async def checkpoint() -> None:
            current_attempt.set(None)  # it is no step of the call that has started it
            if error := await self._sync_all():
                log.debug("%s: a checkpoint has failed, and will be repeated: %s", self._name, error)
            self._checkpoint_at = self._size + CHECKPOINT_CHANGES

        self._checkpoint_at = self._size + CHECKPOINT_CHANGES
        self._graph.tasks.start_daemon(checkpoint())

    async def _sync_all(self) -> OSError | None:
        """Sync the table, and move losses to `_losses`. Return the error of an object that remains, if any."""
        errors: list[OSError] = []

        async def sync(gfid: Gfid) -> None:
            try:
                await self._sync_object(gfid, is_batch)
            except OSError as error:
                if error.errno == errno.EIO:
                    self._losses[gfid] = duplicate(error)
                    self._withheld.add(gfid)
                elif error.errno not in ABSENT:  # if the object was lost, the sync of its directory reports that
                    errors[:] = [error]
                    return
            self._forget(gfid, serial)
            stall.deadline = anyio.current_time() + STALL_SECONDS

        async with self._turn:
            serial, gfids, verifiers = self._serial, list(self._objects), loss_state_of(self._graph.top).verifiers
            is_batch = len(gfids) > SEPARATE_MAX
            with anyio.move_on_after(STALL_SECONDS) as stall:
                await self._stalls.wait()
                if is_batch and await self._sync_bricks():
                    for gfid in gfids:
                        self._forget(gfid, serial)
                else:
                    await run_concurrently(sync, gfids, CONCURRENCY)
            if stall.cancelled_caught:
                return fail(errno.ETIMEDOUT)
            if not errors:
                self._verifiers = verifiers
        return errors[0] if errors else None

    async def _sync_bricks(self) -> bool:
        """Try to sync all objects with one request to each brick. Return whether that has made every change durable.

        It has not if a brick has lost power or failed a sync. A mirror must also record each sync that a replica has
        missed, and a filter may hold changes until it sees theirs.
        """
        async with self._graph.stable():
            nodes = self._graph.nodes
            bricks = [node for node in nodes if not node.below]
            if any(node.state is not State.UP or _must_see_syncs(node) for node in nodes):
                return False
            call = Call(pid=INTERNAL_PID, xdata=Request.SYNC_ALL.xdata)
            outcomes = await fan_out(bricks, Translator.xattrop, call, ROOT_LOC, XattropKind.ADD_ARRAY, {})
            are_synced = all(each.ok and (each.reply.xdata or {}).get(SYNC_FAILED_KEY) == 0 for each in outcomes)
            return are_synced and loss_state_of(self._graph.top).verifiers == self._verifiers

    async def _sync_object(self, gfid: Gfid, is_batch: bool) -> None:
        if (changed := self._objects.get(gfid)) is None:  # the application has synced it meanwhile
            return
        call = changed.call.with_xdata({BATCH_FSYNC_KEY: 1} if is_batch else None)
        with ignoring(log, *CANNOT_SYNC):
            for uid in dict.fromkeys((call.uid, 0)):  # a change needs no permission to read, but a sync does
                with ignoring(log, errno.EACCES, errno.EPERM):
                    await self._sync_as(evolve(call, uid=uid), gfid, changed)  # an internal call would get no losses
                    return
            await sync_file_systems(self._graph, call)  # a server without root cannot open it either

    async def _sync_as(self, call: Call, gfid: Gfid, changed: Unsynced) -> None:
        top = self._graph.front
        is_dir, is_file = bool(changed.entries), Part.DATA in changed.parts
        if not is_dir and not is_file:
            iatt = (await top.stat(evolve(call, xdata=None, attributes=True), Loc(gfid))).iatt
            is_dir, is_file = iatt.is_dir, iatt.is_file
        if is_file:
            await top.fsync(call, Fd(gfid), 0)
        elif is_dir:
            await self._sync_directory(call, gfid, changed)
        else:  # a symlink or a device cannot be opened
            await sync_file_systems(self._graph, call)

    async def _sync_directory(self, call: Call, gfid: Gfid, changed: Unsynced) -> None:
        """A pool fails this while a child is offline. That is no failure if the child has none of the changes."""
        top, fd = self._graph.front, Fd(gfid, is_dir=True)
        try:
            await top.fsyncdir(call, fd, 0)
        except OSError as error:
            if error.errno != errno.ENOTCONN:
                raise
            offline = {node.name for node in self._graph.nodes if node.state is not State.UP}
            were_unused = bool(offline) and offline.isdisjoint(self._were_online)
            for each in [ROOT_GFID] if were_unused else changed.entries or [gfid]:  # every child has the root
                await top.fsyncdir(call.with_xdata({SYNC_FOR_KEY: bytes(each)}), fd, 0)


def _must_see_syncs(node: Translator) -> bool:
    """Return whether a sync of the bricks that bypasses this node may leave changes unsynced."""
    cls = type(node)
    if not node.below:
        return kind_of(node) is BrickKind.OTHER or not loss_state_of(node).verifiers
    if is_plugin(cls.__module__) and overrides(cls, Translator, ("fsync", "fsyncdir")):
        return True
    return getattr(node, "defers_changes", False) or (len(node.below) == 1 and cls.fsync is not Translator.fsync)


async def sync_file_systems(graph: Graph, call: Call) -> None:
    """Sync the root as part of a batch, for which each online storage/posix syncs its whole file system."""
    with ignoring(log, *CANNOT_SYNC):
        batch = evolve(call, uid=0, xdata={BATCH_FSYNC_KEY: 1, SYNC_FOR_KEY: bytes(ROOT_GFID)})
        await graph.front.fsyncdir(batch, Fd(ROOT_GFID, is_dir=True), 0)


def is_interruption(error: BaseException | None) -> bool:
    """Return whether a block was cancelled or interrupted. It then ends without waiting for a sync."""
    return error is not None and not isinstance(error, Exception | SystemExit)


@asynccontextmanager
async def synced_at_end(sync: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
    """Call `sync` at the end of a block, unless that is interrupted. An exception of the block takes precedence."""
    try:
        yield
    except BaseException as error:
        if not is_interruption(error):
            try:
                await sync()
            except OSError as failure:
                note_failed_close(error, failure)
        raise
    await sync()

"""Calls that outlive the owner: they wait for the next one, and are sent again where that does no harm.

A call that was cut off may have been carried out. So it is repeated only if twice is as good as once. A name that was
made or removed the first time is recognised: the object there has the gfid that this call was to give it.
"""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, ClassVar, Concatenate, ParamSpec, TypeVar

import anyio
import attrs

from volgraph.graph import (
    Acknowledged,
    ChildDown,
    ChildUp,
    Event,
    Gfid,
    Graph,
    Loc,
    Made,
    ParentDown,
    Removed,
    Renamed,
    ReplyFuture,
    State,
    Translator,
)
from volgraph.graph.errors import CopiesDiffer

from .attached import Attached
from .next_owner import Successor
from .owners_volume import ATTACHED, OwnersVolume

log = logging.getLogger("volgraph")

R = TypeVar("R")
P = ParamSpec("P")

OWNER_SECONDS = 10.0
"""How long calls wait for the next owner, from the last sign that one is about to come."""
OWNER_SECONDS_MAX = 300.0
"""A slow disk needs minutes to write down what a killed owner has left in memory."""
STARTS_MAX = 5
"""So often a client starts a next owner that ends before it has the disks, such as one that cannot read the spec."""
LOOK_SECONDS = 0.3
DISK_SECONDS = 1.0
"""How often a client without an owner looks whether a disk is back."""
REASON_SECONDS = 2.0
"""How long a call that has failed waits for the owner to say why."""

COUNTERS = frozenset(("xattrop", "fxattrop"))
NEW_NAMES = frozenset(("mknod", "mkdir", "symlink", "link", "create"))


@attrs.define(eq=False, repr=False)
class Outliving(Translator):
    """Stands above `Attached`, and stays up while one owner follows another."""

    children_allowed: ClassVar[tuple[int, int | None]] = (1, 1)

    _back: ReplyFuture[None] = attrs.field(init=False, factory=ReplyFuture)
    """Settled when there is an owner, and when none has come in time."""
    _successor: Successor | None = attrs.field(init=False, default=None)
    _closing: bool = attrs.field(init=False, default=False)
    """This program closes the volume, and so the connection: the owner has not gone."""

    @classmethod
    def instead_of(cls, graph: Graph, pid: str) -> Graph:
        """A graph that uses the volume of process `pid` in the place of this one, which has not been started."""
        client = Attached.of(graph, pid)
        node = cls(client.remote_subvolume, [client])
        node.type_name, node._successor = ATTACHED, Successor.of(graph)
        attached = Graph(node, graph.seams)
        attached.spec = graph.spec
        return attached

    @property
    def client(self) -> Attached:
        client = self.child
        assert isinstance(client, Attached)
        return client

    # --- owners come and go ------------------------------------------------------------------------------------------

    def notify(self, event: Event) -> None:
        self._closing = self._closing or isinstance(event, ParentDown)
        if isinstance(event, ChildUp):
            if self.state is not State.UNKNOWN:  # at the first start, `volgraph.open` warns
                self.tasks.start_daemon(self._warn_of_missing_replicas())
            self._back.resolve(None)
            if self.state is not State.UP:
                self.rise(event)
        elif isinstance(event, ChildDown) and self._waits_for_owner:
            if self._back.settled:
                self._back = ReplyFuture()
            self.tasks.start_daemon(self._wait_for_owner(self._back))
        else:
            if isinstance(event, ChildDown):
                self._back.resolve(None)
                if self.client.has_owner:
                    self.tasks.start_daemon(self._wait_for_disks())
            super().notify(event)
        if isinstance(event, ParentDown) and not self._back.settled:  # no owner is looked for any more
            self.rise(ChildDown(self, "the volume was closed while it waited for the next program to take the disks"))
            self._back.resolve(None)

    async def _warn_of_missing_replicas(self) -> None:
        """The next owner may have other replicas than the last one, and the log of `volgraph keep` is discarded."""
        if missing := await OwnersVolume(self.client).missing():
            log.warning("%s", "; ".join(missing))

    @property
    def _waits_for_owner(self) -> bool:
        return not self._closing and not self.client.has_owner and self.state is not State.DOWN

    async def _wait_for_owner(self, back: ReplyFuture[None]) -> None:
        """One of the clients starts a process that takes the disks, unless a program has them already. They look
        several times: the last one may be ending, and still count as the next one."""
        clock = self.seams.clock
        await clock.within(LOOK_SECONDS, back)  # the owner may only have closed one of its doors
        last = clock.monotonic() + OWNER_SECONDS_MAX
        until, starts = clock.monotonic() + OWNER_SECONDS, 0
        while not back.settled and clock.monotonic() < min(until, last):
            if self._successor is not None and starts < STARTS_MAX:
                if self._successor.start():
                    until = clock.monotonic() + OWNER_SECONDS
                else:
                    starts += 1
            await clock.within(LOOK_SECONDS, back)
            if self.client.is_down_at_owner and not back.settled:  # the client was down already, and reports no event
                self.notify(ChildDown(self.client, self.client.down_reason))
        if back.settled:
            return
        why = self.client.down_reason
        reason = f"the program that had the disks has ended, and no other one lets this one in ({why})"
        self.rise(ChildDown(self, f"{reason}: open the volume again"))
        back.resolve(None)
        if self._successor is not None and not self._successor.finds_a_disk():
            await self._wait_for_disks()

    async def _wait_for_disks(self) -> None:
        """The volume is down. If its owner ends meanwhile, the next one is started as soon as a disk is there."""
        starts = 0
        while self._successor is not None and starts < STARTS_MAX:
            await self.seams.clock.sleep(DISK_SECONDS)
            if self.state is State.UP:
                return
            if not self.client.has_owner and self._successor.finds_a_disk() and not self._successor.start():
                starts += 1

    # --- calls -------------------------------------------------------------------------------------------------------

    async def relay(self, fop: Callable[Concatenate[Any, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs) -> R:
        cut_off = False
        while True:
            connection = self.client.connection
            if connection is None:
                await self._back
                if self.state is not State.UP:
                    raise OSError(errno.ENOTCONN, await self._why_unreachable() or self.down_reason)
                continue
            try:
                return await getattr(self.client, fop.__name__)(*args, **kwargs)  # type: ignore[no-any-return]
            except OSError as error:
                # ENOTCONN is also what a program answers that is just closing its disks: its connection ends soon.
                if error.errno != errno.ENOTCONN or not await self.seams.clock.within(LOOK_SECONDS, connection.ended):
                    if cut_off and (done := await self._done_before(fop.__name__, error, args)) is not None:
                        return done  # type: ignore[return-value]
                    if error.errno == errno.EIO:  # only the number comes over a connection, and no reason
                        raise CopiesDiffer(self.name, "if the copies differ") from None
                    if error.errno == errno.ENOTCONN and (why := await self._why_unreachable()):
                        raise OSError(errno.ENOTCONN, why) from None
                    raise
            if not _may_be_repeated(fop.__name__, args):
                raise OSError(errno.EIO, "the program that had the disks has ended: this may have been written, or not")
            cut_off = True

    async def _why_unreachable(self) -> str:
        """The words for ENOTCONN that the owner's own callers get; "" if it does not tell, as an older one does not."""
        with anyio.move_on_after(REASON_SECONDS), suppress(OSError):
            if self.client.has_owner and (reasons := await self.client.ask("down")):
                return f"{os.strerror(errno.ENOTCONN)} ({reasons})"
        return ""

    async def _done_before(self, fop: str, error: OSError, args: tuple[Any, ...]) -> object | None:
        """The reply of a change of names that the last owner has carried out, as the next one finds. None: it is
        another one's."""
        call = args[0]
        if fop in ("unlink", "rmdir") and error.errno == errno.ENOENT:
            return Removed()
        if fop in ("removexattr", "fremovexattr") and error.errno == errno.ENODATA:
            return Acknowledged()
        if fop == "rename" and error.errno == errno.ENOENT:
            moved = await self._at(call, args[2], args[1].gfid)
            return None if moved is None else Renamed(moved.iatt)
        if fop in NEW_NAMES and error.errno == errno.EEXIST:
            loc = args[2] if fop in ("symlink", "link") else args[1]
            wanted = args[1].gfid if fop == "link" else call.asked("gfid-req")
            made = await self._at(call, loc, wanted)
            if made is not None and fop == "create":
                await self.client.open(call, Loc(made.iatt.gfid), args[2] & ~(os.O_CREAT | os.O_EXCL), args[5])
            return made
        return None

    async def _at(self, call: Any, loc: Loc, wanted: Gfid | None) -> Made | None:
        """What stands at a name, if it is this object."""
        found = await self.client.lookup(call.with_xdata(None), Loc(parent=loc.parent, name=loc.name))
        return Made(found.iatt, None, found.postparent) if found.iatt.gfid == wanted else None


def _may_be_repeated(fop: str, args: tuple[Any, ...]) -> bool:
    """Is doing it twice as good as doing it once?"""
    if fop == "writev":
        return not args[1].flags & os.O_APPEND
    if fop == "copy_file_range":
        return bool(args[1].gfid != args[3].gfid)
    if fop in ("setxattr", "fsetxattr"):
        return not (args[3:] and args[3])  # with flags, the second time fails because of the first
    return fop not in COUNTERS

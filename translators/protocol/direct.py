"""A client and a server for simulations, which run in one process and skip the encoding of most calls.

Such a call goes straight to the server's dispatcher, and no timer runs while it is all that happens. Any other message,
and any reply that is not ready, is encoded and sent as usual.
"""

from collections.abc import Callable, Sequence
from typing import Any, Protocol, cast

import anyio
import attrs

from volgraph.graph import Call, Fd, Made, ReadyReply, ReplyFuture, fail
from volgraph.graph.errors import errno_of

from .client.client import Client
from .client.connection import Calls, Pending
from .server.dispatch import Dispatcher
from .server.server import Server
from .server.session import Session
from .wire.procedures import Procedure


class Shortcut(Protocol):
    """What a client's connection offers besides `send`."""

    def reach_peer(self) -> object:
        """Return the receiver at the other end, if a request may reach it now. Otherwise return None."""

    @property
    def is_delaying(self) -> bool:
        """Whether the reply to that request must take time."""


class DirectCalls(Calls):
    _has_work: ReplyFuture[None] | None = None

    def fop(
        self, procedure: Procedure, call: Call, owner: bytes, args: Sequence[Any], number: Callable[[Fd], int]
    ) -> Pending:
        shortcut = cast(Shortcut, self.connection)
        session = cast(Session | None, shortcut.reach_peer())
        if session is None or (serving := session.serving) is None or serving.notifier is not None:
            return super().fop(procedure, call, owner, args, number)
        values = procedure.request_values(args, number, call.xdata)
        decode = procedure.decode_opened if procedure.opens else procedure.decode_reply
        pending = Pending(decode, 0.0)
        if procedure.releases:
            serving.fds.release(values[1])
            pending.resolve(None)
            return pending
        served = call.owned_by(owner, call.xdata)
        served.client = serving.client
        lease, serving.lease = serving.lease, None  # see `DirectServer.watch_leases`
        try:
            arguments = procedure.arguments(values, serving.fds.resolve)
            answer = serving.start(procedure, served, arguments)
        except OSError as error:
            if shortcut.is_delaying:
                serving._fail(self._await_reply(pending), procedure, error)
            else:
                pending.reject(fail(errno_of(error), self._owner.name))
            return pending
        finally:
            serving.lease = lease
        if type(answer) is not ReadyReply or shortcut.is_delaying:
            pending.waits_for_lock = procedure.blocks(args)
            serving._reply_later(self._await_reply(pending), procedure, arguments, answer)
        else:
            pending.resolve(_opened(serving, arguments[-1], answer.value) if procedure.opens else answer.value)
        return pending

    def _await_reply(self, pending: Pending) -> int:
        pending.sent_at = self._now()
        return self._register(pending)

    def _register(self, pending: Pending) -> int:
        self._wake_watcher()
        return super()._register(pending)

    def end(self, reason: str) -> None:
        super().end(reason)
        self._wake_watcher()

    def _wake_watcher(self) -> None:
        if self._has_work is not None:
            self._has_work.resolve(None)

    async def watch(self) -> None:
        """Enforce the timeouts, with no timer while no call is in flight. A simulated process never stalls."""
        while not self.ended.settled:
            if not self._calls:
                self._has_work = self._has_work if self._has_work and not self._has_work.settled else ReplyFuture()
                await self._has_work
            with anyio.move_on_after(self._seconds_to_next_check()):
                await self.ended
            self._check_time_limits()


def _opened(serving: Dispatcher, fd: Fd, reply: object) -> tuple[object, int]:
    if isinstance(reply, Made):
        fd.gfid = reply.iatt.gfid
    return reply, serving.fds.add(fd)


@attrs.define(eq=False, repr=False)
class DirectClient(Client):
    """A protocol/client whose network has connections with a `Shortcut`."""

    def _new_calls(self) -> Calls:
        self._tried = DirectCalls(self, self.seams.clock.monotonic, self.ping_timeout, self.frame_timeout, self._lease)
        return self._tried


@attrs.define(eq=False, repr=False)
class DirectServer(Server):
    """A protocol/server without periodic checks."""

    def start_daemons(self) -> None:
        self.tasks.start_daemon(self._watch_volumes())

    def watch_leases(self) -> None:
        """Call this when a client falls silent, because a direct call starts no lease."""
        for session in self._sessions:
            if session.serving is not None and session.serving.lease is not None:
                session.serving.lease.watch()

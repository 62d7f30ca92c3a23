"""The client's side of one connection: it sends calls, matches answers to them, and keeps the time limits."""

from __future__ import annotations

import errno
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

import anyio

from volgraph.graph import Buffer, Call, Fd, Outcome, ProtocolError, ReplyFuture, Translator, fail
from volgraph.graph.chains import Step
from volgraph.graph.glances import Paths
from volgraph.graph.network import Connection
from volgraph.graph.types import as_buffer

from .wire import handshake, rpc
from .wire.chain import CHAIN, encode_calls, read_results
from .wire.glances import GLANCES, encode_paths, read_seen
from .wire.handshake import Limits
from .wire.procedures import BY_FOP, Procedure
from .wire.records import Records
from .wire.xdr import Reader

LOCKS_MAX = 65536
"""How many calls may be on their way when a blocking lock is to be sent."""
LATE_MAX = 65536
"""How many answers may be overdue."""
PAYLOAD_BYTES_MAX = 16 * 1024 * 1024
"""The most bytes of a file in one message: the longest record has room for them."""
HEAD_BYTES_MAX = 1024
"""The most that stands in a message before the arguments of the call."""
CALLS_AT_ONCE = 1024
BYTES_AT_ONCE = PAYLOAD_BYTES_MAX
"""How many file operations may be on their way, without blocking locks, and how many bytes these may write and read.
Further ones wait here for their turn. A server of volgraph takes more than this. So it never has to stop reading, and
it gets every ping."""
FOLLOWED = frozenset((BY_FOP["create"].number, BY_FOP["release"].number, BY_FOP["releasedir"].number, CHAIN))
"""Another message mostly follows these at once: replication locks a file that it makes, and flushes one that it has
unlocked. Nobody waits for the answer to a release."""
SLACK_SECONDS = 0.001
FOREVER = float("inf")

ACCEPT_ERRNO = {
    rpc.Accept.DENIED: errno.EACCES,
    rpc.Accept.PROCEDURE_UNKNOWN: errno.EOPNOTSUPP,
    rpc.Accept.GARBAGE_ARGUMENTS: errno.EINVAL,
}
"""The errno for a call that the server has not carried out, by its accept status; EPROTO for any other status."""


class Pending(ReplyFuture[Any]):
    """A call on its way.

    `waits_for_lock`: a blocking lock, which has no time limit. `size`: how many bytes of a file the call writes or
    reads; None for a call that never waits for its turn.
    """

    __slots__ = ("decode", "sent_at", "size", "waits_for_lock")

    def __init__(
        self, decode: Callable[[Reader], Any], sent_at: float, waits_for_lock: bool = False, size: int | None = None
    ) -> None:
        self.settled = False  # these four are ReplyFuture's: calling its __init__ would cost time with each call
        self._value = None
        self._error = None
        self._wakers = []
        self.decode = decode
        self.sent_at = sent_at
        self.waits_for_lock = waits_for_lock
        self.size = size


Request = tuple[Pending, int, Call, bytes, bytes, Buffer]
"""A call that waits for its turn: the procedure's number, the call, its lock owner, its arguments, a write's data."""


class Owner(Protocol):
    """What a connection needs of the client that has opened it."""

    name: str

    def connection_ended(self, calls: Calls, reason: str) -> None: ...
    def called_back(self, procedure: int, reader: Reader) -> None: ...


class Calls:
    """A `Receiver`.

    `ping_timeout`: the server counts as dead after so many seconds without a byte, while calls are on their way. It
    gets a ping after half of them. `frame_timeout`: how many seconds one call may take. 0 stands for no limit in both.
    """

    def __init__(self, owner: Owner, now: Callable[[], float], ping_timeout: float, frame_timeout: float) -> None:
        self.ended: ReplyFuture[str] = ReplyFuture()
        self.connection: Connection | None = None
        self.limits = Limits()
        self._owner = owner
        self._now = now
        self._ping_timeout = ping_timeout
        self._frame_timeout = frame_timeout
        self._records = Records()
        self._calls: dict[int, Pending] = {}
        self._late: set[int] = set()
        """Calls that have failed because their answers took too long. The answers may still come."""
        self._waiting: deque[Request] = deque()
        self._calls_under_way = 0
        self._bytes_under_way = 0
        self._unsent = 0
        """Bytes that the connection had yet to send at the last check."""
        self._xid = 0
        self._heard_at = now()
        self._pinged_at = -FOREVER
        self.fell_silent = False
        """The connection has ended because the server did not answer in time."""

    # --- what arrives ------------------------------------------------------------------------------------------------

    def received(self, data: Buffer) -> None:
        self._heard_at = self._now()
        self._pinged_at = -FOREVER  # the ping is answered, even if the clock shows the same time as then
        try:
            for record in self._records.feed(data):
                if self.ended.settled:
                    return
                self._take_record(record)
        except ProtocolError as error:
            self.end(f"the server does not follow the protocol: {error}")

    def drained(self) -> None:
        """Nothing to do: calls wait for answers, not for room in the socket."""

    def lost(self, error: OSError | None) -> None:
        self.end(str(error.strerror) if error is not None else "the server closed the connection")

    def _take_record(self, record: Buffer) -> None:
        reader = Reader(record)
        xid, kind, accepted = rpc.parse_reply(reader)
        if kind == rpc.CALL:
            header = rpc.parse_call(reader := Reader(record))
            if header.program == rpc.CALLBACK_PROGRAM:
                self._owner.called_back(header.procedure, reader)
            return
        pending = self._calls.pop(xid, None)
        if pending is None:
            if xid not in self._late:
                raise ProtocolError(f"an answer to call {xid}, which was not sent")
            self._late.discard(xid)
            return
        self._uncount(pending)
        try:
            if accepted:
                raise fail(ACCEPT_ERRNO.get(rpc.Accept(min(accepted, 5)), errno.EPROTO))
            value = pending.decode(reader)
        except OSError as error:
            error.filename = self._owner.name
            pending.reject(error.with_traceback(None))  # it would refer to the call, which refers to the error
        except ProtocolError:
            self._calls[xid] = pending  # the connection ends now, and this call with it
            raise
        else:
            pending.resolve(value)
        if self._waiting:
            self._send_waiting()

    # --- what is sent ------------------------------------------------------------------------------------------------

    def fop(
        self, procedure: Procedure, call: Call, owner: bytes, args: Sequence[Any], number: Callable[[Fd], int]
    ) -> Pending:
        """Send a file operation. If enough are on their way, it waits for its turn. They are sent in order.

        `owner` is the lock owner. `number` tells the server's number of an fd.

        Every fop comes through here. So `_check_size` and `_send_in_turn` are called only if they have something to do.
        """
        if procedure.asks_for_bytes and args[1] > PAYLOAD_BYTES_MAX:
            args = (args[0], PAYLOAD_BYTES_MAX, *args[2:])  # a read may return less than was asked for
        elif procedure.data_at is not None and type(args[procedure.data_at]) is not bytes:
            args = self._sendable(args, procedure.data_at)
        body = procedure.encode_request(args, number, call.xdata)
        if procedure.opens:
            decode = procedure.decode_opened
        else:
            decode = procedure.decode_reply if call.attributes else procedure.decode_brief
        payload: Buffer = b"" if procedure.data_at is None else args[procedure.data_at]
        if len(payload) > PAYLOAD_BYTES_MAX:
            most = f"one write has {PAYLOAD_BYTES_MAX} bytes at most"
            raise fail(errno.EMSGSIZE, f"{self._owner.name}: {procedure.fop} with {len(payload)} bytes: {most}")
        if len(body) + len(payload) + HEAD_BYTES_MAX > self.limits.record_bytes or self.ended.settled:
            self._check_size(procedure.fop, body, payload)
        if procedure.locks and procedure.blocks(args):
            if len(self._calls) >= LOCKS_MAX:
                raise fail(errno.ENOLCK, f"{self._owner.name}: {LOCKS_MAX} calls wait for locks")
            pending = Pending(decode, self._now(), True)
        else:
            pending = Pending(decode, self._now(), False, args[1] if procedure.asks_for_bytes else len(payload))
        if self._bytes_under_way or self._waiting or self._calls_under_way >= CALLS_AT_ONCE:
            self._send_in_turn(pending, procedure.number, call, owner, body, payload)
        else:
            self._send_request(pending, procedure.number, call, owner, body, payload)
        return pending

    def _sendable(self, args: Sequence[Any], at: int) -> Sequence[Any]:
        """The arguments of a write, with bytes as its data. After half a message, the server would write the next one
        into the file."""
        data = as_buffer(args[at])
        if data is None:
            raise TypeError(f"{self._owner.name}: the data of writev is a {type(args[at]).__name__}: it must be bytes")
        return args if data is args[at] else (*args[:at], data, *args[at + 1 :])

    def chain(
        self, node: Translator, call: Call, owner: bytes, steps: Sequence[Step], number: Callable[[Fd], int]
    ) -> Pending:
        """Send several file operations in one message. The answer has the outcomes of those that were carried out."""
        procedures = [BY_FOP[fop] for fop, _ in steps]
        bodies = [
            procedure.encode_request(args, number, each.xdata)
            for procedure, (_, (each, *args)) in zip(procedures, steps, strict=True)
        ]
        body = encode_calls(procedures, bodies)
        self._check_size("a chain", body)

        def decode(reader: Reader) -> list[Outcome[Any]]:
            outcomes = [Outcome(node, *result) for result in read_results(reader, procedures)]
            if outcomes[-1].error is not None:
                outcomes[-1].error.filename = node.name
            return outcomes

        pending = Pending(decode, self._now(), size=0)
        self._send_in_turn(pending, CHAIN, call, owner, body, b"")
        return pending

    def glances(self, call: Call, owner: bytes, paths: Paths) -> Pending:
        """Ask what stands at these paths."""
        body = encode_paths(call.xdata, paths)
        self._check_size("glances", body)
        pending = Pending(partial(read_seen, len(paths)), self._now(), size=0)
        self._send_in_turn(pending, GLANCES, call, owner, body, b"")
        return pending

    def _check_size(self, what: str, body: bytes, payload: Buffer = b"") -> None:
        """May this be sent? EMSGSIZE, and ENOTCONN."""
        if len(body) + len(payload) + HEAD_BYTES_MAX > self.limits.record_bytes:
            most = f"the server's record-size-max is {self.limits.record_bytes} bytes"
            raise fail(errno.EMSGSIZE, f"{self._owner.name}: {what} with {len(payload) or len(body)} bytes: {most}")
        if self.ended.settled:
            raise fail(errno.ENOTCONN, f"{self._owner.name}: {self.ended.result()}")

    def _send_in_turn(
        self, pending: Pending, procedure: int, call: Call, owner: bytes, body: bytes, payload: Buffer
    ) -> None:
        """Send a call now, or behind those that wait for their turn."""
        if self._waiting or not self._has_room(pending):
            self._waiting.append((pending, procedure, call, owner, body, payload))
        else:
            self._send_request(pending, procedure, call, owner, body, payload)

    def _has_room(self, pending: Pending) -> bool:
        """May this call be sent now? Even the largest one may, while no other bytes are on their way."""
        if pending.size is None:
            return True
        free = not self._bytes_under_way or self._bytes_under_way + pending.size <= BYTES_AT_ONCE
        return free and self._calls_under_way < CALLS_AT_ONCE

    def _send_request(
        self, pending: Pending, procedure: int, call: Call, owner: bytes, body: bytes, payload: Buffer
    ) -> None:
        if pending.size is not None:
            self._calls_under_way += 1
            self._bytes_under_way += pending.size
        assert self.connection is not None
        if self._calls or procedure in FOLLOWED:
            self.connection.hold()
        xid = self._register(pending)
        brief = self.limits.brief and not call.attributes
        head = rpc.fop_call(xid, procedure, call, owner, len(body) + len(payload), brief)
        self.connection.send((head, body, payload) if payload else (head + body,))

    def _uncount(self, pending: Pending) -> None:
        """This call is no longer on its way."""
        if pending.size is not None:
            self._calls_under_way -= 1
            self._bytes_under_way -= pending.size

    def _send_waiting(self) -> None:
        """Send as many waiting calls as have room. Their time limits begin now."""
        while self._waiting and not self.ended.settled and self._has_room(self._waiting[0][0]):
            request = self._waiting.popleft()
            request[0].sent_at = self._now()
            self._send_request(*request)

    def ask(
        self,
        program: int,
        version: int,
        procedure: int,
        body: bytes,
        decode: Callable[[Reader], Any],
        flavour: int = rpc.AUTH_V3,
    ) -> Pending:
        """Send a call that is no file operation: handshake, port map, ping."""
        if self.ended.settled:
            raise fail(errno.ENOTCONN, f"{self._owner.name}: {self.ended.result()}")
        pending = Pending(decode, self._now())
        xid = self._register(pending)
        assert self.connection is not None
        self.connection.send((rpc.plain_call(xid, program, version, procedure, body, flavour),))
        return pending

    def ping(self) -> None:
        if not self.ended.settled:
            self.ask(rpc.DUMP_PROGRAM, rpc.DUMP_VERSION, handshake.PING, b"", _ignore)

    def request_changes(self) -> None:
        """From now on, the server tells what other clients change."""
        if not self.ended.settled:
            self.ask(rpc.HANDSHAKE_PROGRAM, rpc.HANDSHAKE_VERSION, handshake.TELL_CHANGES, b"", _ignore)

    def _register(self, pending: Pending) -> int:
        xid = self._xid = self._xid % 0xFFFFFFFF + 1
        while xid in self._calls or xid in self._late:
            xid = self._xid = self._xid % 0xFFFFFFFF + 1
        self._calls[xid] = pending
        return xid

    # --- the end -----------------------------------------------------------------------------------------------------

    def end(self, reason: str) -> None:
        """Close the connection. First the owner is told, then every call on its way fails with ENOTCONN."""
        if self.ended.settled:
            return
        self.ended.resolve(reason)
        if self.connection is not None:
            self.connection.close()
        calls, self._calls = self._calls, {}
        self._owner.connection_ended(self, reason)
        waiting, self._waiting = self._waiting, deque()
        for pending in (*calls.values(), *(request[0] for request in waiting)):
            pending.reject(fail(errno.ENOTCONN, f"{self._owner.name}: {reason}"))

    # --- time --------------------------------------------------------------------------------------------------------

    async def watch(self) -> None:
        """Keep the time limits until the connection ends. One timer is enough: it is set for the earliest of them."""
        while not self.ended.settled:
            with anyio.move_on_after(self._seconds_to_next_check()):
                await self.ended
            self._check_time_limits()

    @property
    def silent_seconds(self) -> float:
        """How long the server has said nothing, though a call waits for its answer."""
        oldest = next((pending for pending in self._calls.values() if not pending.waits_for_lock), None)
        return 0.0 if oldest is None else self._now() - max(self._heard_at, oldest.sent_at)

    def _silent_since(self) -> float:
        """Since when the server has been silent. FOREVER, which is never reached, if no call waits for an answer."""
        if not self._ping_timeout or not self._calls:
            return FOREVER
        return max(self._heard_at, next(iter(self._calls.values())).sent_at)

    def _seconds_to_next_check(self) -> float | None:
        """Until the first limit of a call on its way, or of one that is sent right after this."""
        now = self._now()
        due = [now + limit for limit in (self._ping_timeout / 2, self._frame_timeout) if limit]
        since = self._silent_since()
        due.append(since + self._ping_timeout / (1 if self._pinged_at >= since else 2))
        oldest = next((pending for pending in self._calls.values() if not pending.waits_for_lock), None)
        if oldest is not None and self._frame_timeout:
            due.append(oldest.sent_at + self._frame_timeout)
        earliest = min(due)
        return None if earliest == FOREVER else max(earliest - now, 0) + SLACK_SECONDS

    def _check_time_limits(self) -> None:
        if self.ended.settled:
            return
        now = self._now()
        if self.connection is not None:
            unsent, self._unsent = self._unsent, self.connection.unsent
            if self._unsent < unsent:  # the line is slow, but the server still takes bytes: it is alive
                self._heard_at = now
        since = self._silent_since()
        if now >= since + self._ping_timeout:
            self.fell_silent = True
            self.end(f"no answer for {self._ping_timeout:g} s")
            return
        if now >= since + self._ping_timeout / 2 and self._pinged_at < since:
            self._pinged_at = now
            self.ping()
        if self._frame_timeout:
            self._give_up_calls(now - self._frame_timeout)

    def _give_up_calls(self, sent_before: float) -> None:
        """Fail the calls that were sent too long ago. If their answers still come, they are dropped."""
        overdue = [
            (xid, pending)
            for xid, pending in self._calls.items()
            if not pending.waits_for_lock and pending.sent_at <= sent_before
        ]
        if len(self._late) + len(overdue) > LATE_MAX:
            self.end(f"{LATE_MAX} answers are overdue")
            return
        for xid, pending in overdue:
            del self._calls[xid]
            self._late.add(xid)
            self._uncount(pending)
            pending.reject(fail(errno.ENOTCONN, f"{self._owner.name}: no answer in {self._frame_timeout:g} s"))
        self._send_waiting()


def _ignore(reader: Reader) -> None:
    """The answer to a ping has no content that matters: its arrival is the sign of life."""

"""Server-side execution of a `chain` message: its calls run in order until one fails."""

from __future__ import annotations

import errno
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NoReturn, Protocol

from volgraph.graph import Buffer, Call, Fd, ProtocolError, ReadyReply, ReplyFuture, fail
from volgraph.graph.lazy_attrs import define, field

from .nested_mirrors import NestedNames
from .served_fds import ServedFds
from .wire import rpc
from .wire.chain import encode_results, read_calls
from .wire.procedures import Procedure
from .wire.rpc import Accept, CallHeader
from .wire.xdr import Reader


class Owner(Protocol):
    """The part of `Serving` that a chain needs."""

    client_gone: bool
    fds: ServedFds
    names: NestedNames | None
    send: Callable[[Sequence[Buffer]], None]

    def caller(self, header: CallHeader) -> Call | None: ...
    def start(self, procedure: Procedure, call: Call, args: list[Any]) -> Awaitable[Any]: ...
    def follow(
        self,
        procedure: Procedure,
        args: list[Any],
        answer: Awaitable[Any],
        answered: Callable[[ReplyFuture[Any]], None],
    ) -> None: ...
    def failure(self, procedure: Procedure, error: Exception) -> bytes: ...


@define(eq=False)
class ServedChain:
    """One compound request. It resolves and holds the fds of all its calls up front.

    The client may release an fd right after sending the chain, and the server may then reuse the number for another
    file.
    """

    serving: Owner
    header: CallHeader
    left: deque[tuple[Procedure, Callable[[], Awaitable[Any]], list[Any]]] = field(init=False, factory=deque)
    """The remaining calls: the procedure, a function that starts it, and its arguments."""
    held: list[Fd] = field(init=False, factory=list)
    results: list[bytes] = field(init=False, factory=list)

    def begin(self, reader: Reader) -> None:
        """Parse the whole message, and start its first call only if parsing succeeds."""
        try:
            calls, caller = read_calls(reader), self.serving.caller(self.header)
        except ProtocolError:
            self.serving.send((rpc.reply(self.header.xid, 0, Accept.GARBAGE_ARGUMENTS),))
            return
        if caller is None:
            self.serving.send((rpc.denied(self.header.xid),))
            return
        for procedure, request in calls:
            self._decode(procedure, caller, request)
        self._go_on()

    def _decode(self, procedure: Procedure, caller: Call, request: Reader) -> None:
        """Queue one call. A call that cannot be decoded fails when its turn comes."""
        fds = self.serving.fds
        try:
            values = procedure.decode_request(request)
            call, args = caller.with_xdata(procedure.xdata(values)), [*procedure.arguments(values, fds.resolve)]
        except Exception as error:
            refusal = fail(errno.EINVAL) if isinstance(error, ProtocolError) else error
            self.left.append((procedure, partial(_raise, refusal), []))
        else:
            self.held += [arg for arg in args if type(arg) is Fd and fds.begin_use(arg)]
            self.left.append((procedure, partial(self.serving.start, procedure, call, args), args))

    def _go_on(self) -> None:
        while self.left and not self.serving.client_gone:
            procedure, start, args = self.left.popleft()
            try:
                answer = start()
            except Exception as error:
                self._fail(procedure, error)
            else:
                if type(answer) is not ReadyReply:
                    self.serving.follow(procedure, args, answer, partial(self._answered, procedure))
                    return
                self._succeed(procedure, answer.value)
        body = encode_results(self.results)
        self.serving.send((rpc.reply(self.header.xid, len(body)), body))
        while self.held:
            self.serving.fds.end_use(self.held.pop())

    def _answered(self, procedure: Procedure, future: ReplyFuture[Any]) -> None:
        try:
            answer = future.result()
        except Exception as error:
            self._fail(procedure, error)
        else:
            self._succeed(procedure, answer)
        self._go_on()

    def _succeed(self, procedure: Procedure, answer: Any) -> None:
        try:
            if self.serving.names is not None:
                self.serving.names.rename_answer(answer)
            self.results.append(procedure.encode_reply(answer, 0))
        except Exception as error:  # the fop returned an invalid reply
            self._fail(procedure, error)

    def _fail(self, procedure: Procedure, error: Exception) -> None:
        self.results.append(self.serving.failure(procedure, error))
        self.left.clear()


def _raise(error: Exception) -> NoReturn:
    raise error

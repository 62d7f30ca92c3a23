"""One `chain` message at the server: its calls are carried out one after the other, until one fails."""

from __future__ import annotations

import errno
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Protocol

from volgraph.graph import Buffer, ProtocolError, ReadyReply, ReplyFuture, fail
from volgraph.graph.lazy_attrs import define, field

from .nested_mirrors import NestedNames
from .wire import rpc
from .wire.chain import encode_results, read_calls
from .wire.procedures import Procedure
from .wire.rpc import Accept, CallHeader
from .wire.xdr import Reader


class Owner(Protocol):
    """What a chain needs of `Serving`."""

    client: str
    client_gone: bool
    names: NestedNames | None
    send: Callable[[Sequence[Buffer]], None]

    def wind(
        self, header: CallHeader, procedure: Procedure, reader: Reader, args: list[Any]
    ) -> Awaitable[Any] | None: ...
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
    serving: Owner
    header: CallHeader
    left: deque[tuple[Procedure, Reader]] = field(init=False, factory=deque)
    """The calls that are still to be carried out."""
    results: list[bytes] = field(init=False, factory=list)

    def begin(self, reader: Reader) -> None:
        """Read the whole message. Only if it can be read, its first call is carried out."""
        try:
            self.left += read_calls(reader)
            known = rpc.read_credential(self.header, self.serving.client) is not None
        except ProtocolError:
            self.serving.send((rpc.reply(self.header.xid, 0, Accept.GARBAGE_ARGUMENTS),))
            return
        if known:
            self._go_on()
        else:
            self.serving.send((rpc.denied(self.header.xid),))

    def _go_on(self) -> None:
        while self.left and not self.serving.client_gone:
            procedure, reader = self.left.popleft()
            args: list[Any] = []
            try:
                answer = self.serving.wind(self.header, procedure, reader, args)
                assert answer is not None
            except ProtocolError:
                self._fail(procedure, fail(errno.EINVAL))
            except Exception as error:
                self._fail(procedure, error)
            else:
                if type(answer) is not ReadyReply:
                    self.serving.follow(procedure, args, answer, partial(self._answered, procedure))
                    return
                self._succeed(procedure, answer.value)
        body = encode_results(self.results)
        self.serving.send((rpc.reply(self.header.xid, len(body)), body))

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
        except Exception as error:  # it is no reply
            self._fail(procedure, error)

    def _fail(self, procedure: Procedure, error: Exception) -> None:
        self.results.append(self.serving.failure(procedure, error))
        self.left.clear()

"""A network between far hosts, in virtual time: each way takes half a second, however much is sent. So the seconds that
an operation takes are the rounds that its caller waits for."""

from collections import deque
from collections.abc import Callable, Sequence

import attrs

from volgraph.graph import Buffer, fail
from volgraph.graph.net.base import Connection, Listener, Receiver
from volgraph.testing.runtime.loop import call_later

ONE_WAY_SECONDS = 0.5


@attrs.define(eq=False)
class End:
    """One end of a connection."""

    peer: str
    process: None = None
    receiver: Receiver = attrs.field(init=False)
    far: "End" = attrs.field(init=False)
    unsent: int = 0
    over: bool = False
    _coming: deque[bytes | None] = attrs.field(factory=deque)

    def send(self, buffers: Sequence[Buffer]) -> None:
        self.far.expect(b"".join(buffers))

    def expect(self, data: bytes | None) -> None:
        self._coming.append(data)
        call_later(ONE_WAY_SECONDS, self._arrived)

    def _arrived(self) -> None:
        data = self._coming.popleft()
        if self.over:
            return
        if data is None:
            self.close()
        else:
            self.receiver.received(data)

    def hold(self) -> None:
        pass

    def stop_reading(self) -> None:
        raise NotImplementedError

    def read_on(self) -> None:
        raise NotImplementedError

    def finish(self) -> None:
        self.close()

    def close(self) -> None:
        if not self.over:
            self.over = True
            self.far.expect(None)
            call_later(0, lambda: self.receiver.lost(None))


@attrs.define(eq=False)
class Listening:
    port: int

    def close(self) -> None:
        pass


class FarHosts:
    """The network seam of all hosts. Every host listens on one port at most."""

    def __init__(self) -> None:
        self._accept: dict[int, Callable[[Connection], Receiver]] = {}

    async def listen(self, host: str, port: int, accept: Callable[[Connection], Receiver]) -> Listener:
        self._accept[port] = accept
        return Listening(port)

    async def connect(self, host: str, port: int, receiver: Receiver) -> Connection:
        if port not in self._accept:
            raise fail(111, f"{host}:{port}")
        near, far = End(f"{host}:{port}"), End("client")
        near.far, far.far = far, near
        near.receiver, far.receiver = receiver, self._accept[port](far)
        return near

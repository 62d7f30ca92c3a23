"""A simulated network with a round trip of exactly one second and unlimited bandwidth.

The virtual duration of an operation therefore equals its number of round trips.
"""

from collections import deque
from collections.abc import Callable, Sequence

import attrs

from volgraph.graph import Buffer, fail
from volgraph.graph.net.base import Connection, Listener, Receiver
from volgraph.testing.runtime.loop import call_later

ONE_WAY_SECONDS = 0.5


@attrs.define(eq=False)
class Endpoint:
    """One end of a connection."""

    peer: str
    process: None = None
    receiver: Receiver = attrs.field(init=False)
    remote: Endpoint = attrs.field(init=False)
    unsent: int = 0
    closed: bool = False
    _in_flight: deque[bytes | None] = attrs.field(factory=deque)

    def send(self, buffers: Sequence[Buffer]) -> None:
        self.remote.expect(b"".join(buffers))

    def expect(self, data: bytes | None) -> None:
        self._in_flight.append(data)
        call_later(ONE_WAY_SECONDS, self._arrived)

    def _arrived(self) -> None:
        data = self._in_flight.popleft()
        if self.closed:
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
        if not self.closed:
            self.closed = True
            self.remote.expect(None)
            call_later(0, lambda: self.receiver.lost(None))


@attrs.define(eq=False)
class FakeListener:
    port: int

    def close(self) -> None:
        pass


class FixedLatencyNetwork:
    """The network seam of all hosts. Every host listens on one port at most."""

    def __init__(self) -> None:
        self._accept: dict[int, Callable[[Connection], Receiver]] = {}

    async def listen(self, host: str, port: int, accept: Callable[[Connection], Receiver]) -> Listener:
        self._accept[port] = accept
        return FakeListener(port)

    async def connect(self, host: str, port: int, receiver: Receiver) -> Connection:
        if port not in self._accept:
            raise fail(111, f"{host}:{port}")
        local, remote = Endpoint(f"{host}:{port}"), Endpoint("client")
        local.remote, remote.remote = remote, local
        local.receiver, remote.receiver = receiver, self._accept[port](remote)
        return local

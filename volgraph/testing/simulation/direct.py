"""The stage of the search, on which most calls reach their brick and return within one step of the event loop.

That needs no encoding, packet or timer. Whatever takes time still uses the network: a partition, a blocked lock, a held
call, a callback. Connections, sessions and leases are those of `Stage`, so the two differ only in their timing. Still,
a violation counts only if `Stage` shows it too.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import cast

from volgraph.graph import Buffer
from volgraph.graph.net.base import Receiver
from volgraph.translators.protocol import DirectClient, DirectServer

from ..runtime.loop import now
from ..runtime.network import SimConnection, SimNetwork
from .scene import DISKS, Line
from .stage import Stage

BURST_MAX = 400
"""The requests that may pass at one instant. A later one takes time, so that a retry loop ends as on a network."""


class DirectNetwork(SimNetwork):
    is_receiving = False
    """Whether a receiver is running. It must not be entered again."""
    _instant = 0.0
    _left = BURST_MAX

    def _new_end(self, host: str, peer: str) -> SimConnection:
        return _End(self, host, peer)

    def delay_all(self) -> None:
        """Let every message of this instant take time."""
        self._instant, self._left = now(), 0

    def admits(self, client: _End) -> bool:
        """Return whether a request may pass now."""
        if (seconds := now()) != self._instant:
            self._instant, self._left = seconds, BURST_MAX
        if not self._left or (self._partitions and self.apart(client.host, client.far.host)):
            return False
        self._left -= 1
        return True


class _End(SimConnection):
    """An end of a connection. That of a client is a `Shortcut`."""

    far: _End
    _network: DirectNetwork
    _replies: list[Buffer] | None = None
    """What a server sends while it handles a request."""

    def reach_peer(self) -> Receiver | None:
        is_clear = not (self._arriving or self.far._arriving or self.over or self.far.over)
        return self.far.receiver if is_clear and self._network.admits(self) else None

    @property
    def is_delaying(self) -> bool:
        return not self._network._left

    def send(self, buffers: Sequence[Buffer]) -> None:
        if self._replies is not None:
            self._replies += buffers
        elif self.host in DISKS or self._network.is_receiving or self.reach_peer() is None:
            super().send(buffers)
        else:
            with self._receiving():
                self._exchange(b"".join(buffers))

    def _exchange(self, request: bytes) -> None:
        self.far._replies = replies = list[Buffer]()
        self.far.receiver.received(request)
        self.far._replies = None
        if replies and self.is_delaying:
            self.far.send(replies)
        elif replies:
            self.receiver.received(b"".join(replies))

    def _deliver(self) -> None:
        with self._receiving():
            super()._deliver()

    @contextmanager
    def _receiving(self) -> Iterator[None]:
        self._network.is_receiving = True
        try:
            yield
        finally:
            self._network.is_receiving = False


class DirectStage(Stage):
    network_type = DirectNetwork
    client_type, server_type = DirectClient, DirectServer
    network: DirectNetwork

    @cached_property
    def _strikes(self) -> list[asyncio.Task[None]]:
        return []

    def arm(self, line: Line) -> None:
        """The task that injects the fault starts only when it strikes, and must run before the call's reply arrives."""

        def strike() -> None:
            if strikes.result():
                self.network.delay_all()
                self._strikes.append(asyncio.create_task(self._inject_line(line)))

        strikes = self.triggers.arm(line)
        strikes.when_settled(strike)

    async def _inject_line(self, line: Line) -> None:
        if line.does == "silent" and (server := self.hosts[line.what].server) is not None:
            cast(DirectServer, server).watch_leases()
        await super()._inject_line(line)

    async def _summarize_disk(self, name: str, values: Sequence[str]) -> str:
        return ""  # only a report needs it

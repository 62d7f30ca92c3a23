"""Both ends of a connection enable TCP keepalive, on both event loops, to detect a peer that vanishes."""

import socket
from typing import Any

import anyio
import pytest

from tests.support.waiting import HANG_SECONDS
from volgraph.graph.net.asyncio import Sockets
from volgraph.graph.net.sockopts import keep_alive

pytestmark = [pytest.mark.anyio, pytest.mark.both_loops]


class NullReceiver:
    def received(self, data: Any) -> None: ...

    def drained(self) -> None: ...

    def lost(self, error: OSError | None) -> None: ...


async def test_both_ends_enable_keepalive(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[Any] = []
    for module in ("asyncio", "trio"):
        monkeypatch.setattr(f"volgraph.graph.net.{module}.keep_alive", seen.append)
    accepted: list[Any] = []
    taken = anyio.Event()

    def accept(connection: Any) -> NullReceiver:
        accepted.append(connection)
        taken.set()
        return NullReceiver()

    listener = await Sockets().listen("127.0.0.1", 0, accept)
    connection = await Sockets().connect("127.0.0.1", listener.port, NullReceiver())

    with anyio.fail_after(HANG_SECONDS):
        await taken.wait()
    connection.close()
    accepted[0].close()
    listener.close()

    assert len(seen) == 2


def test_keep_alive_sets_options_and_tolerates_closed_socket() -> None:

    with socket.socket() as one:
        keep_alive(one)
        assert one.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        if hasattr(socket, "TCP_USER_TIMEOUT"):
            assert one.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 42_000
    keep_alive(one)

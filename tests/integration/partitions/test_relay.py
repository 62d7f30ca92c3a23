"""The relay's faults, between plain sockets."""

import select
import socket

import pytest

from tests.support.partitions.relay import LOOPBACK, Direction, Relay
from tests.support.waiting import HANG_SECONDS, wait_until


def connect(relay):
    return socket.create_connection((LOOPBACK, relay.port), HANG_SECONDS)


def has_input(sock):
    return bool(select.select([sock], [], [], 0.05)[0])


@pytest.fixture
def link():
    with (
        socket.create_server((LOOPBACK, 0)) as listener,
        Relay(listener.getsockname()[1]) as relay,
        connect(relay) as client,
        listener.accept()[0] as server,
    ):
        server.settimeout(HANG_SECONDS)
        yield client, relay, server


def test_cut_closes_open_and_new_connections(link):
    client, relay, server = link
    relay.cut()
    with connect(relay) as second:
        assert client.recv(9) == server.recv(9) == second.recv(9) == b""


def test_silence_holds_back_data_and_eof_until_restored(link):
    client, relay, server = link
    relay.silence()
    client.sendall(b"late")
    client.close()
    assert not has_input(server)
    relay.restore()
    assert (server.recv(9), server.recv(9)) == (b"late", b"")


def test_cut_on_matches_a_pattern_that_spans_two_segments(link):
    client, relay, server = link
    relay.cut_on(b"record")
    client.sendall(b"rec")
    assert server.recv(9) == b"rec"
    assert not relay.triggered
    client.sendall(b"ord")
    assert server.recv(9) == b""
    wait_until(lambda: relay.triggered)


@pytest.mark.parametrize("direction", [Direction.REQUESTS, Direction.REPLIES])
def test_stall_on_silences_only_one_direction(link, direction):
    client, relay, server = link
    relay.stall_on(b"record", direction)
    client.sendall(b"record")
    wait_until(lambda: relay.triggered)
    server.sendall(b"record")
    silenced, other = (server, client) if direction is Direction.REQUESTS else (client, server)
    assert other.recv(9) == b"record"
    assert not has_input(silenced)
    relay.restore()
    assert silenced.recv(9) == b"record"

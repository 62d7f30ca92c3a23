"""The TLS layer delivers exactly the bytes that were sent, however the network splits them."""

import errno
import random
from unittest.mock import Mock

import pytest

from tests.support.protocol.authority import Authority
from volgraph.graph.net.base import RECEIVE_BYTES
from volgraph.graph.net.tls import PIECE_BYTES, RECORD_BYTES, STALLED_MAX, AcceptedTls, TlsConnection
from volgraph.translators.protocol.auth import tls_context


class Side:
    """A TLS layer, with the ciphertext that it has sent and the chunks that it has delivered."""

    def __init__(self, context, host, tls=None):
        self.sent, self.chunks = bytearray(), []
        self.below = Mock(send=lambda buffers: self.sent.extend(b"".join(buffers)))
        self.tls = tls or TlsConnection(context, host)
        self.tls.receiver = Mock(received=lambda data: self.chunks.append(bytes(data)))
        self.tls.begin(self.below)

    def transmit(self, peer, size=1 << 30):
        sent, self.sent = self.sent, bytearray()
        for offset in range(0, len(sent), size):
            peer.tls.received(sent[offset : offset + size])


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    options = Authority(tmp_path_factory.mktemp("certificates")).issue("host", "IP:127.0.0.1")
    return options["own-cert"], options["private-key"], options["ca-list"]


@pytest.fixture
def sides(files):
    client, server = Side(tls_context(False, *files), "127.0.0.1"), Side(tls_context(True, *files), None)
    while client.sent:
        client.transmit(server)
        server.transmit(client)
    return client, server


@pytest.mark.parametrize("split", [97, RECORD_BYTES, RECEIVE_BYTES, 1 << 30])
@pytest.mark.parametrize("size", [0, RECORD_BYTES - 1, RECORD_BYTES, PIECE_BYTES, 2 * RECEIVE_BYTES])
def test_every_byte_is_delivered_without_further_input(sides, size, split):
    client, server = sides
    data = random.Random(size).randbytes(size)

    client.tls.send([b"!"])
    client.tls.send([data[:5], b"", memoryview(data)[5:]])
    client.transmit(server, split)

    assert b"".join(server.chunks) == b"!" + data
    assert all(0 < len(chunk) <= RECEIVE_BYTES for chunk in server.chunks)


def test_records_that_arrive_together_are_delivered_together_even_before_a_close(sides):
    client, server = sides
    for data in (b"a", b"b", b"c"):
        client.tls.send([data])
    client.tls.finish()
    client.transmit(server)

    assert server.chunks == [b"abc"]


def test_long_message_is_sent_while_it_is_encrypted(sides):
    client, _ = sides
    pieces_sent = []
    client.below.send_now = lambda: pieces_sent.append(len(client.sent) // PIECE_BYTES)

    client.tls.send([b"short messages are still batched"])
    client.tls.send([b"header", bytes(3 * PIECE_BYTES)])

    assert pieces_sent == [1, 2, 3]


def test_damaged_record_is_not_delivered_and_ends_the_connection(sides):
    client, server = sides
    client.tls.send([b"damaged"])
    client.sent[-1] ^= 1
    client.tls.send([b"intact"])
    client.transmit(server)
    server.tls.lost(None)

    assert server.chunks == []
    server.below.finish.assert_called_once()
    assert server.tls.receiver.lost.call_args.args[0].errno == errno.EPROTO


def test_send_now_reaches_the_socket(sides):
    """Otherwise an eager lock would stay held while the client's event loop is blocked."""
    client, _ = sides
    client.tls.send_now()

    client.below.send_now.assert_called_once()


# --- peers without a login --------------------------------------------------------------------------------------------


def accepted(files, stalled):
    """Return a client that has written its hello, and a server that limits its input."""
    context = tls_context(True, *files)
    client, server = Side(tls_context(False, *files), "127.0.0.1"), Side(context, None, AcceptedTls(context, stalled))
    server.tls.received_bytes_max = RECORD_BYTES
    return client, server


def test_only_the_oldest_stalled_handshakes_are_closed(files):
    stalled = {}
    waiting, complete, *others = (accepted(files, stalled) for _ in range(STALLED_MAX + 3))
    for client, server in (waiting, complete, *others):
        client.transmit(server, 7)
        server.transmit(client)
    complete[0].transmit(complete[1], 7)
    for client, server in others:
        server.tls.received(client.sent[:-1])

    assert [server for _, server in (waiting, complete, *others) if server.below.close.called] == [others[0][1]]
    assert complete[1].tls.certified_name == "host"


@pytest.mark.parametrize("data", [b"\x16\x03\x01\x00\x04\x01\x02\x00\x00", bytes(RECORD_BYTES + 1)], ids=len)
def test_peer_that_announces_or_sends_too_much_is_closed_and_leaves_no_cycle(files, data):
    _, server = accepted(files, {})
    receiver = server.tls.receiver
    server.tls.received(data)
    server.tls.lost(None)

    server.below.close.assert_called_once()
    assert receiver.lost.call_args.args[0].errno == errno.EMSGSIZE
    assert not {id(receiver), id(server.below)} & set(map(id, vars(server.tls).values()))

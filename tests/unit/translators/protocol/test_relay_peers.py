"""Relays and shared payloads with peers that send what they like."""

import errno
from contextlib import asynccontextmanager

import anyio
import pytest

from tests.support.protocol.relays import NEW, OLD, link, strict_link, tree_of
from tests.support.protocol.simulated import CALL, RawPeer, create_file, fails
from volgraph.graph import ROOT_LOC, Fd, Graph, ProtocolError
from volgraph.graph.runtime.seams import Clock
from volgraph.translators import Memory
from volgraph.translators.protocol import payloads
from volgraph.translators.protocol.payloads import CHANNEL_ID, TRAILER, Outbox, Request, Sender
from volgraph.translators.protocol.server import relay, session
from volgraph.translators.protocol.wire import handshake, rpc
from volgraph.translators.protocol.wire.extensions import SHARED, SUPPLY
from volgraph.translators.protocol.wire.procedures import ANONYMOUS, BY_FOP
from volgraph.translators.protocol.wire.xdr import WORD, Reader

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

SECRET = b"s" * 16
WRITEV = BY_FOP["writev"]


class Channel(RawPeer):
    """A connection that writes to the file `fd`."""

    fd = None

    def write(self, data, channel, serial=1, carries=False, uses=1, xid=7, procedure=WRITEV.number, offset=None):
        body = WRITEV.encode_request((self.fd, data, 0, 0), lambda fd: ANONYMOUS, None)
        sent = data if carries else b""
        head = rpc.fop_call(xid, SHARED, CALL, b"", len(body) + len(sent) + TRAILER.size) + body
        offset = len(head) - WORD.size if offset is None else offset
        self.send(head + sent + TRAILER.pack(procedure, offset, len(data), uses, channel, serial))

    def supply(self, data, xid=7):
        self.send(rpc.plain_call(xid, rpc.FOPS_PROGRAM, rpc.FOPS_VERSION, SUPPLY, data, rpc.AUTH_NULL))

    async def is_asked_for_data(self):
        """Return whether the next record asks for data. Otherwise it is a reply."""
        record = await self.next_record()
        is_call = rpc.parse_reply(Reader(record))[1] == rpc.CALL
        return is_call and rpc.parse_call(Reader(record)).procedure == handshake.PAYLOAD_WANTED


@asynccontextmanager
async def relay_with_file():
    """Yield the tree, and a function that attaches a channel to the relay `server`."""
    async with tree_of({"server": ("a",)}) as tree:
        fd = await create_file(tree.bricks["a"], contents=b"-")

        async def attach(number, secret=SECRET, host="client", **options):
            peer = await Channel(tree.network, host).connect()
            peer.fd = fd
            options.setdefault("volgraph_strict_writes", "1")
            _, _, peer.advertised = await peer.attach("a", volgraph_payloads=CHANNEL_ID.pack(secret, number), **options)
            return peer

        yield tree, attach


def kept(tree):
    return sum(each.payloads.size for each in tree.servers["server"]._receivers)


@pytest.mark.parametrize("carrier_first", [True, False])
async def test_reference_gets_the_data_of_its_carrier_once(carrier_first):
    async with relay_with_file() as (tree, attach):
        one, two = await attach(1), await attach(2)
        steps = [lambda: one.write(OLD, 1, carries=True), lambda: two.write(OLD, 1)]
        for step in steps if carrier_first else reversed(steps):
            step()
            await anyio.sleep(0.05)
        assert not await two.is_asked_for_data()
        assert kept(tree) == 0
        two.write(OLD, 1)
        assert await two.is_asked_for_data()


OTHERS = {"secret": {"secret": b"t" * 16}, "address": {"host": "other"}, "user": {"username": "bob", "password": "x"}}


@pytest.mark.parametrize("other", OTHERS.values(), ids=OTHERS)
async def test_another_client_can_neither_read_nor_poison_a_payload(other):
    async with relay_with_file() as (tree, attach):
        one, two = await attach(1), await attach(2)
        thief, poisoner = await attach(3, **other), await attach(1, **other)
        one.write(OLD, 1, carries=True)
        await one.next_record()
        thief.write(OLD, 1)
        assert await thief.is_asked_for_data()
        poisoner.write(NEW, 1, serial=2, carries=True)
        await poisoner.next_record()
        two.write(OLD, 1, serial=2)
        assert await two.is_asked_for_data()
        two.supply(OLD)
        await two.next_record()
        assert tree.contents("/f") == OLD


async def test_channel_in_use_or_beyond_the_limit_is_not_accepted(monkeypatch):
    monkeypatch.setattr(payloads, "CHANNELS_MAX", 2)
    async with relay_with_file() as (_, attach):
        accepted = [handshake.PAYLOADS_KEY in (await attach(number)).advertised for number in (1, 1, 2, 3)]
        assert accepted == [True, False, True, False]


async def test_unused_payloads_are_bounded_and_expire(monkeypatch):
    monkeypatch.setattr(payloads, "KEPT_BYTES_MAX", 3 * len(OLD))
    async with relay_with_file() as (tree, attach):
        one, two = await attach(1), await attach(2)
        for serial in range(1, 6):
            one.write(OLD, 1, serial, carries=True)
            await one.next_record()
        assert kept(tree) == 3 * len(OLD)
        two.write(OLD, 1, 1)
        assert await two.is_asked_for_data()
        await anyio.sleep(2 * payloads.KEPT_SECONDS + 1)
        assert kept(tree) == 0
        for each in one, two:
            each.close()
        await anyio.sleep(1)
        assert not list(tree.servers["server"]._receivers)


async def test_ping_passes_a_waiting_request_and_its_session_ends_in_time():
    async with relay_with_file() as (tree, attach):
        two = await attach(2)
        two.write(OLD, 1)
        assert await two.is_asked_for_data()
        assert await two.call(rpc.DUMP_PROGRAM, rpc.DUMP_VERSION, handshake.PING, b"") == (0, handshake.PONG)
        with anyio.fail_after(payloads.WAIT_SECONDS + 1):
            await two.wait_closed()
        assert tree.contents("/f") == b"-"


async def test_server_stops_reading_behind_a_waiting_request(monkeypatch):
    monkeypatch.setattr(session, "HELD_BYTES_MAX", 4 * len(OLD))
    async with relay_with_file() as (tree, attach):
        two = await attach(2)
        for xid in range(20):
            two.write(OLD, 1, xid=xid)
            await anyio.sleep(0.05)
        ((inbox,),) = (each.inboxes.values() for each in tree.servers["server"]._receivers)
        assert inbox.held_bytes < 6 * len(OLD)


MALFORMED = {
    "nested": lambda peer: peer.write(OLD, 1, procedure=SHARED),
    "offset in the header": lambda peer: peer.write(OLD, 1, offset=8),
    "offset beyond the end": lambda peer: peer.write(OLD, 1, offset=1 << 20),
    "carrier without data": lambda peer: peer.write(OLD, 2),
    "oversized": lambda peer: peer.write(bytes(17 << 20), 1),
    "old serial": lambda peer: peer.write(OLD, 2, serial=0, carries=True),
    "repeated xid": lambda peer: [peer.write(OLD, 1) for _ in range(2)],
    "too many": lambda peer: [peer.write(OLD, 1, xid=xid) for xid in range(5)],
    "short supply": lambda peer: (peer.write(OLD, 1), peer.supply(OLD[1:])),
    "no trailer": lambda peer: peer.send(rpc.plain_call(1, rpc.FOPS_PROGRAM, 400, SHARED, b"", rpc.AUTH_NULL)),
    "no header": lambda peer: peer.send(WORD.pack(0x80000004) + bytes(4)),
}


@pytest.mark.parametrize("send", MALFORMED.values(), ids=MALFORMED)
async def test_malformed_request_ends_only_its_session(send, monkeypatch):
    monkeypatch.setattr(payloads, "INCOMPLETE_MAX", 4)
    async with relay_with_file() as (tree, attach):
        one, two = await attach(1), await attach(2)
        send(two)
        with anyio.fail_after(1):
            await two.wait_closed()
        assert tree.contents("/f") == b"-"
        assert (await one.fop("stat", ROOT_LOC))[:2] == (0, 0)


async def test_client_supplies_data_once_and_only_for_its_own_references():
    sender = Sender(Clock())
    first, second = Outbox(sender), Outbox(sender)
    head, buffer = rpc.fop_call(7, WRITEV.number, CALL, b"", 0)[WORD.size :], bytearray(OLD)
    for each in first, second:
        each.open()
    first.encode(Request(head, buffer, b""))
    buffer[:] = NEW
    assert NEW in b"".join(second.encode(Request(head, buffer, b"")))
    assert OLD not in b"".join(second.encode(Request(head, OLD, b"")))
    assert b"".join(second.supply(7)).endswith(OLD)
    for each in first, second:
        with pytest.raises(ProtocolError):
            each.supply(7)


async def test_relay_does_not_fetch_the_spec_of_a_leaf(tmp_path):
    (tmp_path / "client.vol").write_text("volume site\n type storage/memory\nend-volume\n")
    async with tree_of({"b": ("a",)}, without="a") as tree:
        await tree.serve("a", Memory("a"), volume_filename=str(tmp_path / "client.vol"))
        await anyio.sleep(5)
        async with Graph(node := strict_link("a", "b"), tree.seams("x")) as graph:
            assert await graph.up(10)
            assert node._ready.limits.relayable
            with fails(errno.ENOENT):
                await node.getspec(CALL, "any")


async def test_relay_advertises_the_smaller_record_size():
    async with tree_of({"b": ("a",)}, without="b") as tree:
        await tree.serve("b", link("a", "a"), record_size_max=1 << 16)
        async with Graph(node := strict_link("a", "b"), tree.seams("x")) as graph:
            assert await graph.up(10)
            fd = await create_file(node)
            tree.bricks["a"].crash("none")  # the leaf sends its limits again
            tree.bricks["a"].restart()
            await anyio.sleep(10)
            with fails(errno.EMSGSIZE):
                await node.writev(CALL, Fd(fd.gfid), bytes(1 << 16), 0)


async def test_relay_reads_replies_only_as_fast_as_its_client(monkeypatch):
    monkeypatch.setattr(relay, "UNSENT_BYTES_MAX", 1 << 20)
    async with relay_with_file() as (tree, attach):
        peer, readv = await attach(1), BY_FOP["readv"]
        await tree.bricks["a"].writev(CALL, peer.fd, bytes(1 << 19), 0)
        peer.stop_reading()
        body = readv.encode_request((peer.fd, 1 << 19, 0, 0), lambda fd: ANONYMOUS, None)
        peer.send(b"".join(rpc.fop_call(xid, readv.number, CALL, b"", len(body)) + body for xid in range(12)))
        await anyio.sleep(5)
        assert peer._connection.bytes_to_come < 2 << 20
        peer.resume_reading()
        await anyio.sleep(5)
        assert len(peer.records) == 12

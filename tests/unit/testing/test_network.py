"""The simulated network: order, delay, and each kind of fault, in virtual time."""

import errno
from collections.abc import Awaitable, Callable

import anyio
import attrs
import pytest

from volgraph.graph import Buffer, ReplyFuture
from volgraph.graph.net.base import Connection
from volgraph.testing.runtime.loop import BACKENDS, run
from volgraph.testing.runtime.network import SimNetwork

both_backends = pytest.mark.parametrize("backend", BACKENDS)


@attrs.define(eq=False)
class Recorder:
    """A receiver that records its data and its disconnection."""

    buffer: bytearray = attrs.field(factory=bytearray)
    pieces: int = 0
    lost_with: list[OSError | None] = attrs.field(factory=list)
    ended: ReplyFuture[None] = attrs.field(factory=ReplyFuture)

    def received(self, data: Buffer) -> None:
        self.buffer += data
        self.pieces += 1

    def drained(self) -> None:
        pass

    def lost(self, error: OSError | None) -> None:
        self.lost_with.append(error)
        self.ended.resolve(None)


@attrs.define(eq=False)
class Link:
    """One connection from host `c` to host `s`."""

    network: SimNetwork
    near: Connection
    near_receiver: Recorder
    far: Connection
    far_receiver: Recorder


async def connected(network: SimNetwork) -> Link:
    near_receiver, far_receiver, taken = Recorder(), Recorder(), list[Connection]()

    def accept(connection: Connection) -> Recorder:
        taken.append(connection)
        return far_receiver

    listener = await network.at("s").listen("0.0.0.0", 0, accept)
    near = await network.at("c").connect("s", listener.port, near_receiver)
    return Link(network, near, near_receiver, taken[0], far_receiver)


def run_on_link(test: Callable[[Link], Awaitable[None]], backend: str, seed: int = 1) -> float:
    async def main() -> None:
        await test(await connected(SimNetwork(seed)))

    return run(main, seed, backend).seconds


@both_backends
def test_bytes_arrive_in_order_in_both_directions(backend: str) -> None:
    async def test(link: Link) -> None:
        for number in range(200):
            link.near.send([b"%d," % number, b"a;"])
            link.far.send([b"%d;" % number])
            if number % 10 == 0:
                await anyio.sleep(0.001)
        await anyio.sleep(10)

        assert link.far_receiver.buffer == b"".join(b"%d,a;" % number for number in range(200))
        assert link.near_receiver.buffer == b"".join(b"%d;" % number for number in range(200))
        assert link.far_receiver.pieces > 200  # some in two pieces

    run_on_link(test, backend)


@both_backends
def test_delivery_is_never_synchronous(backend: str) -> None:
    async def test(link: Link) -> None:
        link.near.send([b"x"])
        assert not link.far_receiver.buffer
        await anyio.sleep(1)
        assert link.far_receiver.buffer == b"x"

    assert run_on_link(test, backend) > 1


@both_backends
def test_receive_buffer_is_poisoned_after_callback(backend: str) -> None:
    class Retaining(Recorder):
        kept: Buffer = b""

        def received(self, data: Buffer) -> None:
            self.kept = data

    async def main() -> None:
        network, retaining = SimNetwork(1), Retaining()
        listener = await network.at("s").listen("", 0, lambda _: retaining)
        connection = await network.at("c").connect("s", listener.port, Recorder())
        connection.send([b"x"])
        await anyio.sleep(1)
        assert bytes(retaining.kept) == b"\xdd"

    run(main, 1, backend)


@both_backends
def test_close_delivers_sent_data_then_ends_both_sides(backend: str) -> None:
    async def test(link: Link) -> None:
        link.near.send([b"last words"])
        link.near.close()
        link.near.send([b"too late"])
        await link.far_receiver.ended
        await link.near_receiver.ended

        assert link.far_receiver.buffer == b"last words"
        assert link.far_receiver.lost_with == [None]
        assert link.near_receiver.lost_with == [None]

    run_on_link(test, backend)


@both_backends
def test_cut_resets_both_sides_and_drops_data_in_flight(backend: str) -> None:
    async def test(link: Link) -> None:
        link.near.send([b"lost"])
        link.network.cut("s", "c")
        await link.near_receiver.ended
        await link.far_receiver.ended

        assert not link.far_receiver.buffer
        assert [error.errno for error in (*link.near_receiver.lost_with, *link.far_receiver.lost_with) if error] == [
            errno.ECONNRESET
        ] * 2

    run_on_link(test, backend)


@both_backends
def test_cut_leaves_other_hosts_alone(backend: str) -> None:
    async def test(link: Link) -> None:
        link.network.cut("c", "another")
        link.near.send([b"x"])
        await anyio.sleep(1)
        assert link.far_receiver.buffer == b"x"

    run_on_link(test, backend)


@both_backends
def test_black_hole_stays_silent_but_new_connections_work(backend: str) -> None:
    async def test(link: Link) -> None:
        link.network.black_hole("c", "s")
        link.near.send([b"x"])
        link.far.send([b"y"])
        link.network.mend()
        await anyio.sleep(59)
        assert not link.far_receiver.buffer
        assert not link.near_receiver.buffer
        assert not link.near_receiver.lost_with

        again = await connected(link.network)
        again.near.send([b"z"])
        await anyio.sleep(1)
        assert again.far_receiver.buffer == b"z"

    run_on_link(test, backend)


@both_backends
def test_partition_delays_data_until_repaired(backend: str) -> None:
    async def test(link: Link) -> None:
        link.near.send([b"before "])
        link.network.partition("c", "s")
        link.near.send([b"during "])
        await anyio.sleep(59)
        assert not link.far_receiver.buffer

        link.network.mend("c", "s")
        link.near.send([b"after"])
        await anyio.sleep(1)
        assert link.far_receiver.buffer == b"before during after"

    run_on_link(test, backend)


@both_backends
@pytest.mark.parametrize("fault", ["partition", "black_hole"])
def test_silent_connection_times_out_on_both_sides(backend: str, fault: str) -> None:
    async def test(link: Link) -> None:
        getattr(link.network, fault)("c", "s")
        await anyio.sleep(61)
        for receiver in (link.near_receiver, link.far_receiver):
            assert [error.errno for error in receiver.lost_with if error] == [errno.ETIMEDOUT]

    run_on_link(test, backend)


@both_backends
def test_connection_survives_short_partitions(backend: str) -> None:
    async def test(link: Link) -> None:
        for _ in range(3):
            link.network.partition("c", "s")
            await anyio.sleep(40)
            link.network.mend()
        link.near.send([b"x"])
        await anyio.sleep(61)
        assert link.far_receiver.buffer == b"x"

    run_on_link(test, backend)


@both_backends
def test_connect_blocks_during_partition(backend: str) -> None:
    async def test(link: Link) -> None:
        listener = await link.network.at("s").listen("", 0, lambda _: Recorder())
        link.network.partition("c", "s")
        with anyio.move_on_after(60) as waited:
            await link.network.at("c").connect("s", listener.port, Recorder())
        assert waited.cancelled_caught

        link.network.mend()
        await link.network.at("c").connect("s", listener.port, Recorder())

    run_on_link(test, backend)


@both_backends
def test_partition_matrix_controls_reachability(backend: str) -> None:
    async def main() -> None:
        network = SimNetwork(1)
        ports = {name: (await network.at(name).listen("", 0, lambda _: Recorder())).port for name in ("s0", "s1")}
        network.partition_matrix({"c0": ["s0"], "c1": ["s1"]}, ["s0", "s1"])
        reached = set()
        for client in ("c0", "c1"):
            for server in ("s0", "s1"):
                with anyio.move_on_after(1):
                    await network.at(client).connect(server, ports[server], Recorder())
                    reached.add((client, server))
        assert reached == {("c0", "s0"), ("c1", "s1")}

    run(main, 1, backend)


@both_backends
def test_connect_to_refusing_host_or_closed_port_fails(backend: str) -> None:
    async def test(link: Link) -> None:
        listener = await link.network.at("s").listen("", 1234, lambda _: Recorder())
        link.network.refuse("s")
        for port in (1234, 4321):
            with pytest.raises(ConnectionRefusedError):
                await link.network.at("c").connect("s", port, Recorder())
        link.network.accept_again("s")
        await link.network.at("c").connect("s", 1234, Recorder())

        listener.close()
        with pytest.raises(ConnectionRefusedError):
            await link.network.at("c").connect("s", 1234, Recorder())

    run_on_link(test, backend)


@both_backends
def test_listen_on_used_port_fails_with_eaddrinuse(backend: str) -> None:
    async def test(link: Link) -> None:
        await link.network.at("s").listen("", 1234, lambda _: Recorder())
        with pytest.raises(OSError) as caught:
            await link.network.at("s").listen("", 1234, lambda _: Recorder())
        assert caught.value.errno == errno.EADDRINUSE

    run_on_link(test, backend)


@both_backends
def test_crashed_host_loses_its_connections_and_listeners(backend: str) -> None:
    async def test(link: Link) -> None:
        await link.network.at("s").listen("", 1234, lambda _: Recorder())
        link.network.crash("s")
        await link.near_receiver.ended
        with pytest.raises(ConnectionRefusedError):
            await link.network.at("c").connect("s", 1234, Recorder())

    run_on_link(test, backend)


@both_backends
def test_delays_follow_the_seed(backend: str) -> None:
    async def test(link: Link) -> None:
        link.near.send([b"x" * 100])
        await link.network.at("s").listen("", 1234, lambda _: Recorder())

    assert run_on_link(test, backend, seed=1) == run_on_link(test, backend, seed=1)
    assert run_on_link(test, backend, seed=1) != run_on_link(test, backend, seed=2)


@both_backends
def test_messages_sent_together_are_in_flight_together(backend: str) -> None:
    async def main() -> None:
        link = await connected(SimNetwork(1, delay=(0.03, 0.03)))
        for _ in range(20):
            link.near.send([b"ab"])
        await anyio.sleep(0.029)
        assert not link.far_receiver.buffer
        await anyio.sleep(0.002)
        assert link.far_receiver.buffer == b"ab" * 20

    run(main, 1, backend)


@both_backends
def test_latency_applies_to_one_link_and_may_differ_by_direction(backend: str) -> None:
    async def test(link: Link) -> None:
        link.network.set_latency("c", "s", 1, back=3)
        link.network.set_latency("c", "another", 100)
        link.near.send([b"request"])
        link.far.send([b"reply"])
        received = []
        for pause in (0.9, 0.2, 1.8, 0.2):
            await anyio.sleep(pause)
            received.append(bytes(link.far_receiver.buffer + link.near_receiver.buffer))
        assert received == [b"", b"request", b"request", b"requestreply"]

    run_on_link(test, backend)


@both_backends
def test_fast_message_does_not_overtake_slow_one(backend: str) -> None:
    async def test(link: Link) -> None:
        link.network.set_latency("c", "s", 2)
        link.near.send([b"slow "])
        link.network.set_latency("c", "s", 0)
        link.near.send([b"fast"])
        await anyio.sleep(1.9)
        assert not link.far_receiver.buffer
        await anyio.sleep(0.2)
        assert link.far_receiver.buffer == b"slow fast"

    run_on_link(test, backend)


@both_backends
def test_frozen_host_receives_and_sends_when_it_thaws(backend: str) -> None:
    async def test(link: Link) -> None:
        link.near.send([b"in flight, "])
        link.far.send([b"before"])
        link.network.freeze("s", 3)
        link.near.send([b"during"])
        link.far.send([b", during"])
        await anyio.sleep(2.9)
        assert (link.far_receiver.buffer, link.near_receiver.buffer) == (b"", b"before")
        await anyio.sleep(0.2)
        assert (link.far_receiver.buffer, link.near_receiver.buffer) == (b"in flight, during", b"before, during")
        assert not link.near_receiver.lost_with

    run_on_link(test, backend)


@both_backends
def test_bytes_are_counted_for_the_sender(backend: str) -> None:
    async def test(link: Link) -> None:
        link.near.send([b"abc", b"de"])
        link.far.send([b"f"])
        assert link.network.bytes_sent == {"c": 5, "s": 1}

    run_on_link(test, backend)

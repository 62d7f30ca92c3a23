"""State notifications, call scheduling and flow control. In virtual time."""

import errno
import traceback
from collections.abc import Sequence
from typing import Any

import anyio
import anyio.lowlevel
import attrs
import pytest

from tests.support.protocol.simulated import (
    CALL,
    RawPeer,
    ServedBrick,
    both_backends,
    client_of,
    create_file,
    fails,
    run_with_server,
)
from volgraph.graph import (
    ROOT_LOC,
    Buffer,
    Call,
    ChildDown,
    ChildUp,
    Fd,
    Flock,
    Graph,
    Loc,
    LockCommand,
    LockType,
    State,
)
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import SimClock, simulated
from volgraph.translators import Memory, Server
from volgraph.translators.protocol.client import connection as calls_module
from volgraph.translators.protocol.client.connection import Calls
from volgraph.translators.protocol.server import session as session_module
from volgraph.translators.protocol.server.session import Session
from volgraph.translators.protocol.wire import handshake, rpc
from volgraph.translators.protocol.wire.procedures import BY_FOP
from volgraph.translators.protocol.wire.xdr import Reader

pytestmark = both_backends

MIB = 1 << 20
DOMAIN = "domain"
WRITE = Flock(LockType.WRITE)
UNLOCK = Flock(LockType.UNLOCK)


def test_client_follows_state_of_served_volume(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (graph, client):
            world.brick.rise(ChildDown(world.brick, "its disk is gone"))
            await anyio.sleep(1)
            assert client.state is State.DOWN
            with fails(errno.ENOTCONN):
                client.stat(CALL, ROOT_LOC)
            async with world.client("late") as late:
                await late.heard_from_top(10)
                assert client_of(late).state is State.DOWN
                world.brick.rise(ChildUp(world.brick))
                assert await graph.up(1)
                assert await late.up(1)
            assert (await client.stat(CALL, ROOT_LOC)).iatt.is_dir

    run_with_server(test, backend)


def test_server_is_up_while_one_of_its_volumes_is(backend: str) -> None:
    async def main() -> list[State]:
        bricks = [Memory("a"), Memory("b")]
        async with Graph(Server("server", bricks, auth={}), simulated(1)) as graph:
            states = [graph.top.state]
            for event in (ChildDown(bricks[0], "gone"), ChildDown(bricks[1], "gone"), ChildUp(bricks[1])):
                event.source.rise(event)
                states.append(graph.top.state)
            return states

    assert run(main, 1, backend).value == [State.UP, State.UP, State.DOWN, State.UP]


# --- dispatch and flow control ------------- -------------------------------------------------------------------------


def test_call_stack_from_socket_to_fop_stays_shallow(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each extra frame adds time to every call, and is one more function to read."""
    stacks: list[list[str]] = []
    stat = Memory.stat

    def noted(self: Memory, *args: Any) -> Any:
        names = [frame.name for frame in traceback.extract_stack()]
        stacks.append(names[names.index("received") : -1])
        return stat(self, *args)

    async def test(world: ServedBrick) -> None:
        async with world.connected() as (_, client):
            await client.stat(CALL, ROOT_LOC)

    noted.__module__ = Memory.__module__  # otherwise it would be wrapped like a plugin's fop
    monkeypatch.setattr(Memory, "stat", noted)
    run_with_server(test, backend)

    assert stacks == [["received", "resume", "_process_slice", "_answer", "take", "wind", "start"]]


def test_burst_of_calls_yields_to_other_tasks(backend: str) -> None:
    """Of 300 calls that arrive together, 64 are served before other tasks run."""

    async def test(world: ServedBrick) -> None:
        connection = CountingConnection()
        session = Session(world.server, connection, 77)
        session.is_anonymous = False
        ping = rpc.plain_call(1, rpc.DUMP_PROGRAM, rpc.DUMP_VERSION, handshake.PING, b"")
        session.received(ping * 300)
        assert connection.count == 64
        await anyio.sleep(1)
        assert connection.count == 300
        session.received(ping * 20000)
        assert not connection.reading  # too many records wait
        await anyio.sleep(1)
        assert connection.count == 20300
        assert connection.reading

    run_with_server(test, backend)


@attrs.define(eq=False)
class CountingConnection:
    """A connection that counts what is sent."""

    peer: str = "10.0.0.1:1"
    process: None = None
    count: int = 0
    unsent: int = 0
    reading: bool = True

    def send(self, buffers: Sequence[Buffer]) -> None:
        self.count += 1

    def stop_reading(self) -> None:
        self.reading = False

    def read_on(self) -> None:
        self.reading = True

    def finish(self) -> None:
        pass

    def close(self) -> None:
        pass


def test_calls_beyond_outstanding_limit_are_queued(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_module, "OUTSTANDING_MAX", 3)

    async def test(world: ServedBrick) -> None:
        resume = anyio.Event()
        real = world.brick.stat
        begun = 0

        async def slow(call: Call, loc: Loc) -> object:
            nonlocal begun
            begun += 1
            await resume.wait()
            return await real(call, loc)

        world.brick.__dict__["stat"] = slow
        async with world.connected() as (_, client):
            one = CALL.owned_by(b"one")
            await client.inodelk(one, DOMAIN, ROOT_LOC, LockCommand.SET, WRITE)
            waiting = [
                client.inodelk(CALL.owned_by(b"%d" % number), DOMAIN, ROOT_LOC, LockCommand.WAIT, WRITE)
                for number in range(10)
            ]
            await client.inodelk(one, DOMAIN, ROOT_LOC, LockCommand.SET, UNLOCK)  # blocking locks do not count
            await waiting[0]
            busy = [client.stat(CALL, ROOT_LOC) for _ in range(8)]
            await anyio.sleep(1)
            assert begun == 3
            resume.set()
            for answer in busy:
                assert (await answer).iatt.is_dir

    run_with_server(test, backend)


def test_unread_replies_apply_backpressure(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_module, "HELD_BYTES_MAX", 3 * MIB)

    async def test(world: ServedBrick) -> None:
        async with world.connected() as (_, client):
            fd = await create_file(client, contents=bytes(MIB))
            peer = await RawPeer(world.network).connect()
            await peer.attach()
            (session,) = [each for each in world.server._sessions if "raw" in each.client]
            peer.stop_reading()
            procedure = BY_FOP["readv"]
            body = procedure.encode_request((Fd(fd.gfid), MIB, 0, 0), lambda fd: -2, None)
            for _ in range(50):
                peer.send(rpc.plain_call(9, rpc.FOPS_PROGRAM, rpc.FOPS_VERSION, procedure.number, body))
            await anyio.sleep(1)
            assert 3 * MIB < session.connection.unsent < 5 * MIB
            peer.resume_reading()
            for _ in range(50):
                assert len(await peer.next_record()) > MIB

    run_with_server(test, backend)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0, 0.01])
def test_client_throttles_burst_below_server_buffer_limit(
    backend: str, seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a fast or a slow brick, the client never sends enough to make the server stop reading."""
    monkeypatch.setattr(calls_module, "IN_FLIGHT_BYTES_MAX", 2 * MIB)
    monkeypatch.setattr(session_module, "HELD_BYTES_MAX", 4 * MIB)
    paused: list[Session] = []

    async def test(world: ServedBrick) -> None:
        real = world.brick.writev

        async def slow(*args: Any) -> object:
            await anyio.sleep(seconds)
            return await real(*args)

        if seconds:
            world.brick.__dict__["writev"] = slow
        async with world.connected() as (_, client):
            fd = await create_file(client)
            (session,) = world.server._sessions
            monkeypatch.setattr(session.connection, "stop_reading", lambda: paused.append(session))
            data = [bytes([number]) * MIB for number in range(40)]
            writes = [client.writev(CALL, fd, each, number * MIB) for number, each in enumerate(data)]
            for write in writes:
                assert (await write).count == MIB
            reads = [client.readv(CALL, fd, MIB, number * MIB) for number in range(40)]
            assert [(await read).data for read in reads] == data
            assert not paused

    run_with_server(test, backend)


def test_queued_calls_fail_on_disconnect(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls_module, "IN_FLIGHT_MAX", 2)

    async def test(world: ServedBrick) -> None:
        async def never(call: Call, loc: Loc) -> None:
            await anyio.sleep_forever()

        world.brick.__dict__["stat"] = never
        async with world.connected() as (_, client):
            replies = [client.stat(CALL, ROOT_LOC) for _ in range(5)]
            await anyio.sleep(1)
            world.cut()
            for answer in replies:
                with fails(errno.ENOTCONN):
                    await answer

    run_with_server(test, backend)


def test_slow_link_with_progress_does_not_time_out(backend: str) -> None:
    """One write takes longer than `ping-timeout` to send. The client gives up only when no more bytes leave."""

    async def main() -> list[str]:
        ends: list[str] = []
        for line_speed in (100_000, 0):
            line = SlowConnection(bytes_a_second=line_speed)
            calls = Calls(NullOwner(), SimClock().monotonic, 10.0, 0)
            calls.connection = line
            line.unsent = 2 * MIB
            calls.ask(rpc.DUMP_PROGRAM, rpc.DUMP_VERSION, handshake.PING, b"", lambda _: None)
            with anyio.move_on_after(20):
                async with anyio.create_task_group() as group:
                    group.start_soon(line.carry)
                    await calls.watch()
                    group.cancel_scope.cancel()
            ends.append(calls.ended.result() if calls.ended.settled else "lives")
        return ends

    assert run(main, 1, backend).value == ["lives", "no reply for 10 s"]


class NullOwner:
    """A connection owner that ignores all events."""

    name = "nobody"

    def connection_ended(self, calls: Calls, reason: str) -> None: ...
    def called_back(self, procedure: int, reader: Reader) -> None: ...


@attrs.define(eq=False)
class SlowConnection(CountingConnection):
    """A connection that sends a fixed number of bytes per second, and gets no reply."""

    bytes_a_second: int = 0

    async def carry(self) -> None:
        while True:
            await anyio.sleep(1)
            self.unsent = max(0, self.unsent - self.bytes_a_second)

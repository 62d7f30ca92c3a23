"""A client whose server or network fails. In virtual time."""

import errno
import os
import random
import socket
from contextlib import suppress

import anyio
import pytest

import volgraph
from tests.support.protocol.simulated import (
    CALL,
    PORT,
    ServedBrick,
    both_backends,
    client_of,
    create_file,
    fails,
    run_with_server,
    serving,
)
from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Buffer,
    Call,
    Fd,
    Flock,
    Gfid,
    Graph,
    Loc,
    LockCommand,
    LockType,
    NewAttributes,
    State,
)
from volgraph.graph.host import EBADFD
from volgraph.graph.runtime.seams import Clock
from volgraph.graph.status import Code
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Client, Memory

pytestmark = both_backends


def test_disconnect_fails_calls_in_flight_then_client_reconnects(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (graph, client):
            reply = client.stat(CALL, ROOT_LOC)
            world.cut()
            with fails(errno.ENOTCONN):
                await reply
            assert client.state is State.DOWN
            with fails(errno.ENOTCONN):
                client.stat(CALL, ROOT_LOC)

            assert await graph.up(10)
            assert (await client.stat(CALL, ROOT_LOC)).iatt.is_dir

    assert 3 < run_with_server(test, backend) < 4  # the reconnect interval, and the latency of a few messages


@pytest.mark.parametrize(
    ("interval", "age", "pause"), [(3, 4, 0), (3, 2, 3), (20, 10, 20), (20, 21, 0), (1, 2, 1), (1, 4, 0)]
)
def test_only_stable_connection_is_retried_immediately(backend, interval, age, pause):
    async def test(world):
        async with world.connected(reconnect_interval=interval) as (graph, client):
            await anyio.sleep(age)
            for expected in (pause, interval):  # the second connection is young
                began = anyio.current_time()
                world.cut()
                with fails(errno.ENOTCONN):
                    await client.stat(CALL, ROOT_LOC)
                assert await graph.up(30)
                assert anyio.current_time() - began == pytest.approx(expected, abs=0.1)

    run_with_server(test, backend)


def obstructed(world, obstacle):
    """Return a client's seams. For five seconds, a connection raises `obstacle`, or is accepted and closed."""
    seams, until = simulated(1, "client", world.network), anyio.current_time() + 5
    connect = seams.network.connect

    async def connect_later(*args):
        is_early = anyio.current_time() < until
        if is_early and obstacle != "closed":
            raise obstacle()
        connection = await connect(*args)
        if is_early:
            connection.far.close()
        return connection

    seams.network.connect = connect_later
    return seams


def unresolved():
    return socket.gaierror(socket.EAI_NONAME, "no such name")


@pytest.mark.parametrize(
    ("obstacle", "code"),
    [(RuntimeError, "attach-failed"), (unresolved, Code.UNREACHABLE), ("closed", Code.UNREACHABLE)],
)
def test_failed_attempt_is_diagnosed_and_retried(backend, obstacle, code):
    async def test(world):
        client = Client("client", remote_host="server", remote_port=PORT, remote_subvolume="brick")
        async with Graph(client, obstructed(world, obstacle)) as graph:
            await graph.heard_from_top(1)
            assert [problem.code for problem in client.diagnose()] == [code]
            assert await graph.up(10)

    run_with_server(test, backend)


@pytest.mark.parametrize("obstacle", [unresolved, "closed"])
@pytest.mark.parametrize("is_fetched", [False, True], ids=["text", "url"])
def test_explicit_wait_covers_starting_container(backend, tmp_path, obstacle, is_fetched):
    text = f"volume c\ntype protocol/client option remote-host server:{PORT} option remote-subvolume brick end-volume"
    (published := tmp_path / "client.vol").write_text(text)
    source = f"gluster://server:{PORT}/c" if is_fetched else text

    async def test(world):
        seams = obstructed(world, obstacle)
        for wait in (None, 2):
            with pytest.raises(OSError):
                async with volgraph.open(source, wait=wait, seams=seams):
                    pass
        async with volgraph.open(source, wait=15, seams=seams) as vol:
            assert await vol.listdir("/") == []

    assert 5 < run_with_server(test, backend, volume_filename=published) < 6


def test_files_and_directories_are_reopened_after_reconnect(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (graph, client):
            fd = await create_file(client, flags=os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_TRUNC)
            directory = Fd(ROOT_GFID, is_dir=True)
            await client.opendir(CALL, ROOT_LOC, directory)
            world.cut()
            await anyio.sleep(1)
            assert client.state is State.DOWN
            assert await graph.up(10)

            asked = CALL.with_xdata({"glusterfs.open-fd-count": 0})
            assert (await client.fstat(asked, fd)).xdata == {"glusterfs.open-fd-count": 1}
            assert bytes((await client.readv(CALL, fd, 100, 0)).data) == b"contents"
            assert [entry.name for entry in (await client.readdir(CALL, directory, 4096, 0)).entries] == [b"f"]
            client.release(fd)
            client.release(directory)
            assert not fd.slots

    run_with_server(test, backend)


def test_writable_fd_is_reopened_despite_lost_permission(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (graph, client):
            await client.setattr(CALL, ROOT_LOC, NewAttributes(mode=0o777))
            maker = Call(1234, 1234, xdata={"gfid-req": Gfid(b"r" * 16)})
            fd, flags = Fd(Gfid(b"r" * 16), os.O_RDWR), os.O_RDWR | os.O_CREAT | os.O_EXCL
            await client.create(maker, Loc(parent=ROOT_GFID, name=b"r"), flags, 0o400, 0, fd)
            await client.setattr(CALL, Loc(fd.gfid), NewAttributes(uid=0))  # now the caller does not even own the file
            world.cut()
            await anyio.sleep(1)
            assert await graph.up(10)

            assert (await client.writev(Call(1234, 1234), fd, b"more", 0)).count == 4
            with fails(errno.EACCES):
                await client.open(Call(1234, 1234), Loc(fd.gfid), os.O_WRONLY, Fd(fd.gfid))
            client.release(fd)

    run_with_server(test, backend)


@pytest.mark.parametrize("seed", range(12))
def test_client_state_matches_connection_under_random_disconnects(backend: str, seed: int) -> None:
    async def test(world: ServedBrick) -> None:
        rng = random.Random(seed)
        async with world.connected(reconnect_interval=0.001) as (graph, client):
            fd = await create_file(client)
            for _ in range(60):
                await anyio.sleep(rng.uniform(0, 0.012))
                world.cut()
                assert (client.state is State.UP) is (client._ready is not None)
                await anyio.sleep(rng.uniform(0, 0.004))
                if client.state is State.UP:
                    with suppress(OSError):
                        await client.fstat(CALL, fd)
            assert await graph.up(10)
            assert bytes((await client.readv(CALL, fd, 100, 0)).data) == b"contents"

    run_with_server(test, backend, seed)


def test_failed_reopen_gives_ebadfd_on_next_use(backend: str) -> None:
    """The server comes back with another brick."""

    async def main() -> None:
        network = SimNetwork(1)
        stopped = anyio.Event()

        async def serve_the_first() -> None:
            async with serving(network, Memory("brick")):
                await stopped.wait()

        client = Client("client", remote_host="server", remote_port=PORT, remote_subvolume="brick")
        async with anyio.create_task_group() as tasks, Graph(client, simulated(1, "client", network)) as graph:
            tasks.start_soon(serve_the_first)
            assert await graph.up(10)
            fd = await create_file(client)
            stopped.set()
            await anyio.sleep(1)
            assert client.state is State.DOWN
            async with serving(network, Memory("brick")):
                assert await graph.up(10)
                with fails(EBADFD):
                    await client.readv(CALL, fd, 100, 0)
                assert (await client.stat(CALL, ROOT_LOC)).iatt.is_dir
                client.release(fd)

    run(main, 1, backend)


def test_strict_locks_invalidate_locked_fd_on_disconnect(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected(strict_locks=True) as (graph, client):
            locked, other = await create_file(client, b"locked"), await create_file(client, b"other")
            await client.lk(CALL, locked, LockCommand.SET, Flock(LockType.WRITE, 0, 10))
            world.cut()
            await anyio.sleep(1)
            assert await graph.up(10)

            with fails(EBADFD):
                await client.fstat(CALL, locked)
            assert (await client.fstat(CALL, other)).iatt.size == 8

    run_with_server(test, backend)


def test_silent_server_is_detected_after_one_ping_timeout(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected(ping_timeout=8.0) as (graph, client):
            await anyio.sleep(101.3)  # silence alone is no fault
            assert client.state is State.UP
            world.network.black_hole("client", "server")
            began = client.seams.clock.monotonic()
            with fails(errno.ENOTCONN):
                await client.stat(CALL, ROOT_LOC)
            assert 8.0 <= client.seams.clock.monotonic() - began < 8.1
            assert "no reply for 8 s" in client.down_reason
            assert await graph.up(10)

    run_with_server(test, backend)


def test_silent_server_is_detected_during_lock_wait(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.client(ping_timeout=8.0) as graph, world.client("other") as others:
            client, other = client_of(graph), client_of(others)
            assert await graph.up(10)
            assert await others.up(10)
            fd = await create_file(other)
            mine = CALL.owned_by(b"one")
            await other.inodelk(mine, "domain", _loc(fd), LockCommand.SET, Flock(LockType.WRITE))
            waiting = client.inodelk(mine, "domain", _loc(fd), LockCommand.WAIT, Flock(LockType.WRITE))
            await anyio.sleep(61.7)  # the server answers pings meanwhile
            assert client.state is State.UP
            world.network.black_hole("client", "server")
            began = client.seams.clock.monotonic()
            with fails(errno.ENOTCONN):
                await waiting
            assert client.seams.clock.monotonic() - began < 8.1

    run_with_server(test, backend)


class CoarseClock(Clock):
    """A tick is longer than a call, as a millisecond is for a server on the same machine."""

    def monotonic(self) -> float:
        return super().monotonic() // 0.1 * 0.1


def test_coarse_clock_causes_no_false_ping_timeout(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.client(ping_timeout=8.0) as graph, world.client("other") as others:
            graph.seams.clock = CoarseClock()
            client, other = client_of(graph), client_of(others)
            assert await graph.up(10)
            assert await others.up(10)
            fd = await create_file(other)
            mine = CALL.owned_by(b"one")
            await other.inodelk(mine, "domain", _loc(fd), LockCommand.SET, Flock(LockType.WRITE))
            waiting = client.inodelk(mine, "domain", _loc(fd), LockCommand.WAIT, Flock(LockType.WRITE))
            await anyio.sleep(100)
            assert client.state is State.UP
            await other.inodelk(mine, "domain", _loc(fd), LockCommand.SET, Flock(LockType.UNLOCK))
            await waiting

    run_with_server(test, backend)


def _loc(fd: Fd) -> Loc:
    return Loc(fd.gfid)


def test_frame_timeout_fails_only_overdue_call(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        world.brick.__dict__["fsync"] = lambda *_: never()
        async with world.connected(frame_timeout=30.0) as (_, client):
            fd = await create_file(client)
            began = client.seams.clock.monotonic()
            overdue = client.fsync(CALL, fd)
            await anyio.sleep(20)
            assert (await client.fstat(CALL, fd)).iatt.size == 8
            with fails(errno.ENOTCONN):
                await overdue
            assert 30.0 <= client.seams.clock.monotonic() - began < 30.1
            assert client.state is State.UP

    run_with_server(test, backend)


async def never() -> None:
    await anyio.sleep_forever()


def test_blocking_lock_is_exempt_from_frame_timeout(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected(frame_timeout=30.0) as (_, client):
            fd = await create_file(client)
            one, two = CALL.owned_by(b"one"), CALL.owned_by(b"two")
            await client.inodelk(one, "domain", _loc(fd), LockCommand.SET, Flock(LockType.WRITE))
            waiting = client.inodelk(two, "domain", _loc(fd), LockCommand.WAIT, Flock(LockType.WRITE))
            await anyio.sleep(500)
            await client.inodelk(one, "domain", _loc(fd), LockCommand.SET, Flock(LockType.UNLOCK))
            await waiting

    run_with_server(test, backend)


def test_client_reports_unreachable_after_first_failed_connect(backend: str) -> None:
    async def main() -> None:
        client = Client("client", remote_host="server", remote_port=PORT, remote_subvolume="brick")
        async with Graph(client, simulated(1, "client", SimNetwork(1))) as graph:
            await graph.heard_from_top(10)
            assert client.state is State.DOWN
            assert client.down_reason.startswith(f"server:{PORT}: ")
            (problem,) = client.diagnose()
            start, check_port = problem.remedies
            assert (problem.code, start.argv, start.host) == (Code.UNREACHABLE, ("volgraph", "serve", "SPEC"), "server")
            assert "remote-port" in check_port.purpose
            with fails(errno.ENOTCONN):
                client.stat(CALL, ROOT_LOC)

    assert run(main, 1, backend).seconds < 1


def test_unresponsive_host_is_reported_down_within_timeout(backend: str) -> None:
    async def main() -> None:
        network = SimNetwork(1)
        network.partition("client", "server")
        client = Client("client", remote_host="server", remote_port=PORT, remote_subvolume="brick", ping_timeout=5.0)
        async with Graph(client, simulated(1, "client", network)) as graph:
            await graph.heard_from_top(10)
            assert client.state is State.DOWN

    assert run(main, 1, backend).seconds < 5.5


def test_refused_client_reports_reason_and_backs_off(backend: str) -> None:
    network_attempts: list[float] = []

    async def test(world: ServedBrick) -> None:
        admitted = world.server.admitted

        def counting(peer: str, options: dict[str, bytes]) -> object:
            network_attempts.append(world.server.seams.clock.monotonic())
            return admitted(peer, options)

        world.server.__dict__["admitted"] = counting
        async with world.client() as graph:
            client = client_of(graph)
            await graph.heard_from_top(10)
            assert client.state is State.DOWN
            assert "auth.addr.brick.allow" in client.down_reason
            assert [problem.code for problem in client.diagnose()] == [Code.MISCONFIGURED]
            await anyio.sleep(300)
        assert 5 <= len(network_attempts) <= 6

    run_with_server(test, backend, auth={})


def test_failed_connect_is_retried_every_reconnect_interval(backend: str) -> None:
    async def main() -> None:
        network = SimNetwork(1)
        client = Client(
            "client", remote_host="server", remote_port=PORT, remote_subvolume="brick", reconnect_interval=2.0
        )
        async with Graph(client, simulated(1, "client", network)) as graph:
            await graph.heard_from_top(10)
            await anyio.sleep(7)
            async with serving(network, Memory("brick")):
                assert await graph.up(2.1)

    run(main, 1, backend)


def test_cancelled_call_leaves_connection_usable(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (_, client):
            fd = await create_file(client)
            with anyio.move_on_after(0.0001) as scope:
                await client.writev(CALL, fd, b"CONTENTS", 0)
            assert scope.cancelled_caught
            assert bytes((await client.readv(CALL, fd, 100, 0)).data) == b"CONTENTS"
            assert client.state is State.UP

    run_with_server(test, backend)


def test_fd_released_before_open_reply_is_closed_on_server(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (_, client):
            fd = await create_file(client)
            client.release(fd)
            again = Fd(fd.gfid)
            reply = client.open(CALL, Loc(fd.gfid), 0, again)
            client.release(again)  # before the server has answered
            await reply
            await anyio.sleep(1)
            asked = CALL.with_xdata({"glusterfs.open-fd-count": 0})
            assert (await client.stat(asked, Loc(fd.gfid))).xdata == {"glusterfs.open-fd-count": 0}

    run_with_server(test, backend)


def test_closing_graph_fails_calls_in_flight(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (_, client):
            reply = client.stat(CALL, ROOT_LOC)
        with fails(errno.ENOTCONN):
            await reply

    run_with_server(test, backend)


@pytest.mark.parametrize(
    ("options", "corrects"),
    [
        ({"username": "u", "password": "q"}, "correct username and password"),
        ({}, "set username and password"),
        ({"remote_subvolume": "none"}, "remote-subvolume"),
    ],
)
def test_wrong_login_or_subvolume_is_diagnosed_as_misconfigured(
    backend: str, options: dict[str, str], corrects: str
) -> None:
    async def test(world: ServedBrick) -> None:
        how = {"remote_host": "server", "remote_port": PORT, "remote_subvolume": "brick", **options}
        async with Graph(Client("far", **how), simulated(1, "client", world.network)) as graph:
            await graph.heard_from_top(10)
            (problem,) = client_of(graph).diagnose()
            assert problem.code == Code.MISCONFIGURED
            assert corrects in problem.remedies[0].purpose

    run_with_server(test, backend, auth={}, auth_login={"brick": "u"}, auth_password={"u": "p"})


def test_each_failed_standby_gets_its_own_remedy(backend: str) -> None:
    async def main() -> None:
        client = Client("client", remote_host=f"east:{PORT},west:{PORT}", remote_subvolume="brick")
        async with Graph(client, simulated(1, "client", SimNetwork(1))) as graph:
            await graph.heard_from_top(60)
            (problem,) = client.diagnose()
            assert problem.code == Code.UNREACHABLE
            assert sorted(remedy.host for remedy in problem.remedies) == ["east", "west"]

    run(main, 1, backend)


def test_server_that_accepts_but_never_replies_is_diagnosed_hung(backend: str) -> None:
    async def main() -> None:
        network = SimNetwork(1)
        await network.at("server").listen("server", PORT, lambda connection: StoppedServer())
        client = Client("client", remote_host="server", remote_port=PORT, remote_subvolume="brick", ping_timeout=5.0)
        async with Graph(client, simulated(1, "client", network)) as graph:
            await graph.heard_from_top(10)
            assert [problem.code for problem in client.diagnose()] == ["server-hung"]

    run(main, 1, backend)


class StoppedServer:
    """Behaves like a stopped process, whose kernel still accepts data."""

    def received(self, data: Buffer) -> None: ...
    def drained(self) -> None: ...
    def lost(self, error: OSError | None) -> None: ...

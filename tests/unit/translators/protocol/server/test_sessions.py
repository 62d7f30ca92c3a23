"""The open files and the locks of a server's clients. In virtual time."""

import errno
import os
from typing import Any

import anyio
import anyio.lowlevel
import pytest

from tests.support.protocol.simulated import (
    CALL,
    PORT,
    RawPeer,
    ServedBrick,
    both_backends,
    client_of,
    create_file,
    fails,
    run_with_server,
)
from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Call,
    Contention,
    EntryLockCommand,
    Fd,
    Flock,
    Graph,
    Loc,
    LockCommand,
    LockType,
    State,
)
from volgraph.testing.runtime.network import simulated
from volgraph.translators import Client, Memory, Server
from volgraph.translators.protocol.server import session as session_module

pytestmark = both_backends

DOMAIN = "domain"
WRITE = Flock(LockType.WRITE)
UNLOCK = Flock(LockType.UNLOCK)


def brick_of(world: ServedBrick) -> Memory:
    assert isinstance(world.brick, Memory)
    return world.brick


# --- open files ------------------------------------------------------------------------------------------------------


def test_server_assigns_lowest_free_fd_and_rejects_unknown_ones(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        peer = await RawPeer(world.network).connect()
        await peer.attach()

        async def opened() -> int:
            _, _, result = await peer.fop("opendir", ROOT_LOC)
            return int.from_bytes(result[-8:], "big")

        assert [await opened() for _ in range(3)] == [0, 1, 2]
        for number in (1, 2, 0):
            assert (await peer.fop("releasedir", Fd(ROOT_GFID), number=number))[0] == 0
        assert [await opened() for _ in range(3)] == [0, 1, 2]
        for number in (-1, 3, -3, 1 << 40):
            assert (await peer.fop("fstat", Fd(ROOT_GFID), number=number))[:2] == (-1, errno.EBADF)
            assert (await peer.fop("release", Fd(ROOT_GFID), number=number))[:2] == (-1, errno.EBADF)
        assert (await peer.fop("fstat", Fd(ROOT_GFID), number=-2))[0] == 0

    run_with_server(test, backend)


def test_fd_number_of_another_connection_is_rejected(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        one, two = await RawPeer(world.network).connect(), await RawPeer(world.network, "two").connect()
        await one.attach()
        await two.attach()
        assert (await one.fop("opendir", ROOT_LOC))[0] == 0
        assert (await two.fop("fstat", Fd(ROOT_GFID), number=0))[:2] == (-1, errno.EBADF)

    run_with_server(test, backend)


def test_fds_are_released_when_client_disconnects(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.client("watcher") as watching:
            watcher = client_of(watching)
            assert await watching.up(10)
            async with world.client() as graph:
                assert await graph.up(10)
                fd = await create_file(client_of(graph))
                asked = CALL.with_xdata({"glusterfs.open-fd-count": 0})
                assert (await watcher.stat(asked, Loc(fd.gfid))).xdata == {"glusterfs.open-fd-count": 1}
            await anyio.sleep(1)
            assert (await watcher.stat(asked, Loc(fd.gfid))).xdata == {"glusterfs.open-fd-count": 0}

    run_with_server(test, backend)


def test_release_waits_for_fops_in_flight(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        released: list[Fd] = []
        resume = anyio.Event()
        real, real_release = world.brick.fstat, world.brick.release

        async def slow(call: Call, fd: Fd) -> object:
            await resume.wait()
            assert not released
            return await real(call, fd)

        def releasing(fd: Fd) -> None:
            released.append(fd)
            real_release(fd)

        world.brick.__dict__.update(fstat=slow, release=releasing)
        async with world.connected() as (_, client):
            fd = await create_file(client)
            reply = client.fstat(CALL, fd)
            client.release(fd)
            await anyio.sleep(1)
            assert not released
            resume.set()
            assert (await reply).iatt.size == 8
            assert len(released) == 1

    run_with_server(test, backend)


@pytest.mark.parametrize("fop", ["open", "opendir", "create"])
def test_asynchronously_opened_fd_is_released(backend: str, fop: str) -> None:
    """A mirror replies asynchronously, unlike a memory brick."""

    async def test(world: ServedBrick) -> None:
        opened: list[Fd] = []
        released: list[Fd] = []
        real, real_release = getattr(world.brick, fop), world.brick.release

        async def slow(*args: Any) -> object:
            await anyio.sleep(0.1)
            opened.append(args[-1])
            return await real(*args)

        def releasing(fd: Fd) -> None:
            released.append(fd)
            real_release(fd)

        world.brick.__dict__["release"] = releasing
        async with world.connected() as (_, client):
            file = await create_file(client)
            world.brick.__dict__[fop] = slow
            fd = Fd(flags=os.O_RDWR)
            if fop == "create":
                call = CALL.with_xdata({"gfid-req": client.seams.new_gfid()})
                await client.create(call, Loc(parent=ROOT_GFID, name=b"new"), os.O_RDWR, 0o644, 0, fd)
            elif fop == "open":
                await client.open(CALL, Loc(file.gfid), os.O_RDWR, fd)
            else:
                await client.opendir(CALL, ROOT_LOC, fd)
            client.release(fd)
            await anyio.sleep(1)
            assert released == opened
            assert len(opened) == 1

    run_with_server(test, backend)


@pytest.mark.slow
def test_oversized_read_is_shortened_and_oversized_write_refused(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (_, client):
            fd = await create_file(client)
            most = 16 * 1024 * 1024
            assert (await client.writev(CALL, fd, bytes(most), 0)).count == most
            with fails(errno.EMSGSIZE):
                client.writev(CALL, fd, bytes(most + 1), 0)
            await client.ftruncate(CALL, fd, 2 * most)
            assert len((await client.readv(CALL, fd, 2 * most, 0)).data) == most
            assert client.state is State.UP

    run_with_server(test, backend)


def test_server_limit_errors_name_the_limit(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_module, "FDS_MAX", 3)

    async def test(world: ServedBrick) -> None:
        async with world.connected() as (_, client):
            fd = await create_file(client)
            assert (await client.writev(CALL, fd, bytes(60_000), 0)).count == 60_000
            with fails(errno.EMSGSIZE) as too_long:
                client.writev(CALL, fd, bytes(65_536), 0)
            assert "the server's record-size-max is 65536 bytes" in str(too_long.value)
            others = [Fd(ROOT_GFID, is_dir=True) for _ in range(3)]
            await client.opendir(CALL, ROOT_LOC, others[0])
            await client.opendir(CALL, ROOT_LOC, others[1])
            with fails(errno.EMFILE) as too_many:
                await client.opendir(CALL, ROOT_LOC, others[2])
            assert "3 open files" in str(too_many.value)
            client.release(fd)
            await client.opendir(CALL, ROOT_LOC, others[2])
            assert client.state is State.UP

    run_with_server(test, backend, record_size_max=65_536)


# --- locks -----------------------------------------------------------------------------------------------------------


def test_locks_are_released_when_client_disconnects(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.client("other") as others:
            other = client_of(others)
            assert await others.up(10)
            fd = await create_file(other)
            async with world.connected() as (_, client):
                await client.inodelk(CALL, DOMAIN, Loc(fd.gfid), LockCommand.SET, WRITE)
                await client.entrylk(CALL, DOMAIN, ROOT_LOC, b"f", EntryLockCommand.TRY, LockType.WRITE)
                await client.lk(CALL, Fd(fd.gfid), LockCommand.SET, WRITE)
                with fails(errno.EAGAIN):  # the same lock owner, but another client
                    await other.inodelk(CALL, DOMAIN, Loc(fd.gfid), LockCommand.SET, WRITE)
                waiting = other.inodelk(CALL, DOMAIN, Loc(fd.gfid), LockCommand.WAIT, WRITE)
                world.cut("client")
            await waiting
            await other.entrylk(CALL, DOMAIN, ROOT_LOC, b"f", EntryLockCommand.TRY, LockType.WRITE)
            await other.lk(CALL, fd, LockCommand.SET, WRITE)

    run_with_server(test, backend)


def test_lock_granted_after_disconnect_is_released(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        started, resume = anyio.Event(), anyio.Event()
        real = world.brick.inodelk

        async def slow(*args: Any) -> object:
            started.set()
            await resume.wait()
            return await real(*args)

        async with world.connected() as (_, client):
            fd = await create_file(client)
            world.brick.__dict__["inodelk"] = slow
            lost = client.inodelk(CALL, DOMAIN, Loc(fd.gfid), LockCommand.SET, WRITE)
            await started.wait()
            world.cut("client")
            with fails(errno.ENOTCONN):
                await lost
            await anyio.sleep(1)
            resume.set()
            await anyio.sleep(1)
            assert brick_of(world).locks.holders(fd.gfid) == []

    run_with_server(test, backend)


def test_lock_holder_is_notified_of_contention(backend: str) -> None:
    events: list[Contention] = []

    async def test(world: ServedBrick) -> None:
        async with world.client("other") as others, world.client() as graph:
            client, other = client_of(graph), client_of(others)
            assert await graph.up(10)
            assert await others.up(10)
            fd = await create_file(client)
            client.__dict__["rise"] = events.append
            await client.inodelk(CALL, DOMAIN, Loc(fd.gfid), LockCommand.SET, WRITE)
            await client.entrylk(CALL, DOMAIN, ROOT_LOC, b"f", EntryLockCommand.TRY, LockType.WRITE)
            one = other.inodelk(CALL, DOMAIN, Loc(fd.gfid), LockCommand.WAIT, WRITE)
            two = other.entrylk(CALL, DOMAIN, ROOT_LOC, b"f", EntryLockCommand.LOCK, LockType.WRITE)
            await anyio.sleep(1)
            assert [(each.gfid, each.domain, each.name) for each in events] == [
                (fd.gfid, DOMAIN, None),
                (ROOT_GFID, DOMAIN, b"f"),
            ]
            await client.inodelk(CALL, DOMAIN, Loc(fd.gfid), LockCommand.SET, UNLOCK)
            await client.entrylk(CALL, DOMAIN, ROOT_LOC, b"f", EntryLockCommand.UNLOCK, LockType.WRITE)
            await one
            await two
            del client.__dict__["rise"]

    run_with_server(test, backend)


def test_proxy_releases_locks_of_disconnected_client(backend: str) -> None:
    """The proxy's own connection to the brick's server stays up."""

    async def test(world: ServedBrick) -> None:
        inner = Client("inner", remote_host="server", remote_port=PORT, remote_subvolume="brick")
        proxy = Server("between", [inner], listen_port=PORT, auth={"inner": "*"})

        def outer(host: str) -> Graph:
            client = Client(host, remote_host="between", remote_port=PORT, remote_subvolume="inner")
            return Graph(client, simulated(1, host, world.network))

        async with Graph(proxy, simulated(1, "between", world.network)) as graph:
            assert await graph.up(10)
            async with outer("two") as seconds:
                two = client_of(seconds)
                assert await seconds.up(10)
                fd = await create_file(two)
                async with outer("one") as firsts:
                    one = client_of(firsts)
                    assert await firsts.up(10)
                    await one.inodelk(CALL, DOMAIN, Loc(fd.gfid), LockCommand.SET, WRITE)
                    await one.inodelk(
                        CALL, DOMAIN, Loc(fd.gfid), LockCommand.SET, WRITE
                    )  # a lock can be taken several times
                    await one.entrylk(CALL, DOMAIN, ROOT_LOC, None, EntryLockCommand.LOCK, LockType.WRITE)
                    await one.lk(CALL, Fd(fd.gfid), LockCommand.SET, Flock(LockType.WRITE, 5, 10))
                    with fails(errno.EAGAIN):
                        await two.inodelk(CALL, DOMAIN, Loc(fd.gfid), LockCommand.SET, WRITE)
                    third = two.inodelk(CALL.owned_by(b"third"), "third", Loc(fd.gfid), LockCommand.SET, WRITE)
                    await third
                    waits = one.inodelk(CALL, "third", Loc(fd.gfid), LockCommand.WAIT, WRITE)
                with fails(errno.ENOTCONN):
                    await waits
                await anyio.sleep(1)
                await two.inodelk(CALL, DOMAIN, Loc(fd.gfid), LockCommand.SET, WRITE)
                await two.entrylk(CALL, DOMAIN, ROOT_LOC, b"x", EntryLockCommand.TRY, LockType.WRITE)
                await two.lk(CALL, fd, LockCommand.SET, WRITE)
                await two.inodelk(CALL.owned_by(b"third"), "third", Loc(fd.gfid), LockCommand.SET, UNLOCK)
                await two.inodelk(CALL, "third", Loc(fd.gfid), LockCommand.SET, WRITE)  # no request is left that waits

    run_with_server(test, backend)


def test_proxy_forwards_contention_to_lock_holder(backend: str) -> None:
    events: list[Contention] = []

    async def test(world: ServedBrick) -> None:
        inner = Client("inner", remote_host="server", remote_port=PORT, remote_subvolume="brick")
        proxy = Server("between", [inner], listen_port=PORT, auth={"inner": "*"})
        outer = Client("outer", remote_host="between", remote_port=PORT, remote_subvolume="inner")
        async with (
            Graph(proxy, simulated(1, "between", world.network)) as graph,
            Graph(outer, simulated(1, "outer", world.network)) as outside,
            world.client("other") as others,
        ):
            assert await graph.up(10)
            assert await outside.up(10)
            assert await others.up(10)
            outer.__dict__["rise"] = events.append
            await outer.entrylk(CALL, DOMAIN, ROOT_LOC, b"f", EntryLockCommand.TRY, LockType.WRITE)
            other = client_of(others)
            waiting = other.entrylk(CALL, DOMAIN, ROOT_LOC, None, EntryLockCommand.LOCK, LockType.WRITE)
            await anyio.sleep(1)
            assert [(each.gfid, each.domain, each.name) for each in events] == [(ROOT_GFID, DOMAIN, b"f")]
            del outer.__dict__["rise"]
            await outer.entrylk(CALL, DOMAIN, ROOT_LOC, b"f", EntryLockCommand.UNLOCK, LockType.WRITE)
            await waiting

    run_with_server(test, backend)


def test_proxy_withdraws_lock_request_of_disconnected_client(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        inner = Client("inner", remote_host="server", remote_port=PORT, remote_subvolume="brick")
        proxy = Server("between", [inner], listen_port=PORT, auth={"inner": "*"})
        outer = Client("outer", remote_host="between", remote_port=PORT, remote_subvolume="inner")
        async with Graph(proxy, simulated(1, "between", world.network)) as graph, world.client("other") as others:
            assert await graph.up(10)
            assert await others.up(10)
            other = client_of(others)
            fd = await create_file(other)
            await other.lk(CALL, fd, LockCommand.SET, Flock(LockType.WRITE, 5, 5))
            async with Graph(outer, simulated(1, "outer", world.network)) as outside:
                assert await outside.up(10)
                await outer.lk(CALL, Fd(fd.gfid), LockCommand.SET, Flock(LockType.WRITE, 0, 5))
                outer.lk(CALL, Fd(fd.gfid), LockCommand.WAIT, Flock(LockType.WRITE, 5, 5))
                await anyio.sleep(1)
                assert brick_of(world).locks.lk_count(fd.gfid) == 3
            await anyio.sleep(1)
            assert [(lock.start, lock.end) for lock in brick_of(world).locks.holders(fd.gfid)] == [(5, 10)]
            assert brick_of(world).locks.lk_count(fd.gfid) == 1

    run_with_server(test, backend)


@pytest.mark.parametrize("holds_another", [False, True])
def test_forwarded_lock_request_survives_whole_file_unlock_by_its_owner(backend: str, holds_another: bool) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (_, client):
            fd, served = await create_file(client), Call(client="served", lk_owner=b"owner")
            await client.lk(CALL, fd, LockCommand.SET, Flock(LockType.WRITE, 5, 5))
            if holds_another:
                await client.lk(served, fd, LockCommand.SET, Flock(LockType.WRITE, 0, 5))
            blocked = client.lk(served, fd, LockCommand.WAIT, Flock(LockType.WRITE, 5, 5))
            await client.lk(served, fd, LockCommand.SET, UNLOCK)
            await client.lk(CALL, fd, LockCommand.SET, UNLOCK)
            await blocked
            await anyio.sleep(1)
            assert [(lock.start, lock.end) for lock in brick_of(world).locks.holders(fd.gfid)] == [(5, 10)]
            client.disconnect("served")
            await anyio.sleep(1)
            assert brick_of(world).locks.lk_count(fd.gfid) == 0

    run_with_server(test, backend)

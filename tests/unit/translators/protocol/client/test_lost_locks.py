"""Locks are lost with their connection. Every later use of an fd that held one fails."""

import errno
import os
from collections.abc import Awaitable

import anyio
import pytest

from tests.support.protocol.simulated import (
    CALL,
    ServedBrick,
    both_backends,
    client_of,
    create_file,
    fails,
    run_with_server,
)
from volgraph.graph import Call, ChildDown, ChildUp, Fd, Flock, Graph, Loc, LockCommand, LockType, State
from volgraph.graph.host import EBADFD
from volgraph.translators import Client, Memory

pytestmark = both_backends

ONE, TWO = CALL.owned_by(b"one"), CALL.owned_by(b"two")
WHOLE = Flock(LockType.WRITE)


def unlocked(start: int = 0, length: int = 0) -> Flock:
    return Flock(LockType.UNLOCK, start, length)


async def reconnect(world: ServedBrick, graph: Graph, host: str = "client") -> None:
    world.cut(host)
    await anyio.sleep(1)
    assert client_of(graph).state is State.DOWN
    assert await graph.up(10)


async def contend(first: Graph, second: Graph) -> tuple[Fd, Fd, Awaitable[object]]:
    """Return the fd of the lock holder, the fd of the waiter, and the waiter's pending reply."""
    assert await first.up(10)
    assert await second.up(10)
    one, two = client_of(first), client_of(second)
    mine = await create_file(one)
    theirs = Fd(mine.gfid, os.O_RDWR)
    await two.open(TWO, Loc(mine.gfid), os.O_RDWR, theirs)
    await one.lk(ONE, mine, LockCommand.SET, WHOLE)
    return mine, theirs, two.lk(TWO, theirs, LockCommand.WAIT, WHOLE)


async def is_bad(client: Client, fd: Fd, call: Call = ONE) -> bool:
    """Return whether every use of the fd fails with EBADFD."""
    errnos = set()
    for fop in (
        lambda: client.readv(call, fd, 1, 0),
        lambda: client.writev(call, fd, b"c", 0),
        lambda: client.fstat(call, fd),
        lambda: client.lk(call, fd, LockCommand.SET, Flock(LockType.WRITE, 50, 1)),
        lambda: client.lk(call, fd, LockCommand.SET, unlocked(50, 1)),
    ):
        try:
            await fop()
        except OSError as error:
            errnos.add(error.errno)
        else:
            errnos.add(0)
    assert errnos in ({0}, {EBADFD})
    return errnos == {EBADFD}


def test_client_cannot_write_after_losing_its_lock(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.client("one") as first, world.client("two") as second:
            one, two = client_of(first), client_of(second)
            mine, theirs, waiting = await contend(first, second)
            world.cut("one")
            await waiting
            assert await first.up(10)

            with fails(EBADFD):
                await one.writev(ONE, mine, b"I still hold it", 0)
            assert await is_bad(one, mine)
            await two.writev(TWO, theirs, b"mine now", 0)
            assert bytes((await two.readv(TWO, theirs, 100, 0)).data) == b"mine now"

    run_with_server(test, backend)


def test_file_with_lost_locks_can_be_reopened_and_locked(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (graph, client):
            lost = await create_file(client)
            await client.lk(ONE, lost, LockCommand.SET, WHOLE)
            await reconnect(world, graph)
            assert await is_bad(client, lost)
            client.release(lost)
            assert not lost.slots

            fd = Fd(lost.gfid, os.O_RDWR)
            await client.open(ONE, Loc(fd.gfid), os.O_RDWR, fd)
            await client.lk(ONE, fd, LockCommand.SET, WHOLE)
            assert not await is_bad(client, fd)

    run_with_server(test, backend)


def test_fd_without_locks_survives_reconnect(backend: str) -> None:
    """This includes fds whose locks were released, refused or only queried."""

    async def test(world: ServedBrick) -> None:
        async with world.connected() as (graph, client):
            holder = await create_file(client, b"locked")
            await client.lk(TWO, holder, LockCommand.SET, Flock(LockType.WRITE, 0, 10))
            fds = [Fd(holder.gfid, os.O_RDWR) for _ in range(5)]
            for fd in fds:
                await client.open(ONE, Loc(fd.gfid), os.O_RDWR, fd)
            plain, released, flushed, refused, asked = fds
            await client.lk(ONE, released, LockCommand.SET, Flock(LockType.READ, 20, 10))
            await client.lk(ONE, released, LockCommand.SET, Flock(LockType.WRITE, 30, 10))
            await client.lk(ONE, released, LockCommand.SET, unlocked(15, 30))
            owner = CALL.owned_by(b"three")
            await client.lk(owner, flushed, LockCommand.SET, Flock(LockType.WRITE, 60, 10))
            await client.flush(owner, flushed)
            with fails(errno.EAGAIN):
                await client.lk(ONE, refused, LockCommand.SET, WHOLE)
            await client.lk(ONE, asked, LockCommand.GET, WHOLE)
            await reconnect(world, graph)

            assert [await is_bad(client, fd) for fd in (plain, released, flushed, refused, asked)] == [False] * 5
            assert await is_bad(client, holder)

    run_with_server(test, backend)


@pytest.mark.parametrize("left", [(0, 10), (90, 10)])
def test_partly_released_lock_still_invalidates_fd_on_disconnect(backend: str, left: tuple[int, int]) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (graph, client):
            fd = await create_file(client)
            await client.lk(ONE, fd, LockCommand.SET, Flock(LockType.WRITE, 0, 100))
            for start in range(0, 100, 10):
                if start != left[0]:
                    await client.lk(ONE, fd, LockCommand.SET, unlocked(start, 10))
            await reconnect(world, graph)

            assert await is_bad(client, fd)

    run_with_server(test, backend)


def test_disconnect_invalidates_only_fd_that_took_lock_last(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (graph, client):
            first = await create_file(client)
            second = Fd(first.gfid, os.O_RDWR)
            await client.open(ONE, Loc(first.gfid), os.O_RDWR, second)
            await client.lk(ONE, first, LockCommand.SET, Flock(LockType.WRITE, 0, 10))
            await client.lk(
                ONE, second, LockCommand.SET, Flock(LockType.WRITE, 0, 10)
            )  # the same lock: it now belongs to this fd
            await reconnect(world, graph)

            assert not await is_bad(client, first)
            assert await is_bad(client, second)

    run_with_server(test, backend)


def test_disconnect_cancels_waiting_lock_request(backend: str) -> None:
    """The caller gets ENOTCONN. No lock was taken through the fd, so it still works."""

    async def test(world: ServedBrick) -> None:
        async with world.client("one") as first, world.client("two") as second:
            one, two = client_of(first), client_of(second)
            mine, theirs, waiting = await contend(first, second)
            await anyio.sleep(1)
            world.cut("two")
            with fails(errno.ENOTCONN):
                await waiting
            assert await second.up(10)
            await one.lk(ONE, mine, LockCommand.SET, unlocked())

            assert not await is_bad(two, theirs, TWO)
            await one.lk(ONE, mine, LockCommand.SET, WHOLE)
            assert not await is_bad(one, mine)

    run_with_server(test, backend)


def test_locks_are_lost_when_served_volume_goes_down(backend: str) -> None:
    """A brick goes down like this when its disk hangs. The connection stays up."""

    async def test(world: ServedBrick) -> None:
        async with world.connected() as (graph, client):
            locked, plain = await create_file(client, b"locked"), await create_file(client, b"plain")
            await client.lk(ONE, locked, LockCommand.SET, WHOLE)
            assert isinstance(world.brick, Memory)
            world.brick.locks.close()
            world.brick.rise(ChildDown(world.brick, "it hangs"))
            await anyio.sleep(1)
            assert client.state is State.DOWN
            world.brick.rise(ChildUp(world.brick))
            assert await graph.up(10)

            assert await is_bad(client, locked)
            assert not await is_bad(client, plain)
            client.release(locked)
            await anyio.sleep(1)
            asked = CALL.with_xdata({"glusterfs.open-fd-count": 0})
            assert (await client.stat(asked, Loc(locked.gfid))).xdata == {"glusterfs.open-fd-count": 0}

    run_with_server(test, backend)


def test_fd_is_reopened_without_strict_locks(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected(strict_locks=False) as (graph, client):
            fd = await create_file(client)
            await client.lk(ONE, fd, LockCommand.SET, WHOLE)
            await reconnect(world, graph)

            assert not await is_bad(client, fd)

    run_with_server(test, backend)

"""Loss and fairness of replicated fcntl locks (the sound-locks invariant), in virtual time.

A lock is lost once another client could have acquired it, and its fd then fails. Every waiter is eventually granted.
"""

import errno

import anyio
import pytest

from tests.proofs.mutants.clients import MirrorClient, mirror_clients
from tests.support.cluster.lock_clients import (
    SET,
    UNLOCK,
    WAIT,
    WHOLE_FILE,
    disconnect,
    errno_of,
    in_virtual_time,
    is_lost,
    lock,
    locks_held_by,
    open_on_both,
    reconnect,
    start_blocking_lock,
)
from volgraph.graph import Fd, Flock, LockType, host
from volgraph.testing.runtime.loop import BACKENDS, run


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("first_back", [0, 1, 2])
def test_lock_dropped_by_quorum_is_lost_even_if_uncontended(first_back: int, backend: str) -> None:
    async def main() -> None:
        async with mirror_clients(3, clients=2) as (one, two):
            mine, plain = await open_on_both(one, two), await one.open(b"f")
            fd, theirs = mine
            await lock(one, fd)
            left = {0, 1, 2} - {first_back}
            for child in left:
                await disconnect(child, one)
            assert await errno_of(one.afr.writev(one.call, fd, b"x", 0)) in (errno.ENOTCONN, host.EBADFD)
            for child in left:
                await reconnect(child, one)

            assert await is_lost(one, fd)
            assert not await is_lost(one, plain)
            assert one.locks == 0, "the remaining replica must release the lost lock"
            assert await lock(two, theirs) == 0
            assert await errno_of(one.afr.flush(one.call, fd)) == host.EBADFD
            one.afr.release(fd)
            assert locks_held_by(two, theirs) == [1, 1, 1]
            again = await one.open(b"f")
            assert await lock(one, again) == errno.EAGAIN
            assert not await is_lost(two, theirs)

    run(main, 0, backend)


@in_virtual_time
async def test_lock_survives_on_one_replica_when_quorum_needs_both() -> None:
    async with mirror_clients(2, clients=2, quorum_type="fixed", quorum_count=2) as (one, two):
        mine, theirs = await open_on_both(one, two)
        await lock(one, mine)
        await disconnect(1, one, two)
        assert await errno_of(one.afr.writev(one.call, mine, b"x", 0)) == errno.ENOTCONN
        assert await lock(one, mine, Flock(LockType.WRITE, 0, 1)) == errno.ENOTCONN
        await reconnect(1, one, two)
        assert await lock(two, theirs) == errno.EAGAIN
        assert not await is_lost(one, mine)
        assert locks_held_by(one, mine) == [1, 1]

        await disconnect(0, one)
        await disconnect(1, one)
        await reconnect(0, one)
        await reconnect(1, one)
        assert await is_lost(one, mine)


@in_virtual_time
async def test_without_quorum_lock_survives_until_last_replica_drops_it() -> None:
    async with mirror_clients(2, clients=2, quorum_type="none") as (one, two):
        mine, theirs = await open_on_both(one, two)
        await lock(one, mine)
        for child in (0, 1, 0):
            await disconnect(child, one, two)
            await reconnect(child, one, two)
            assert await lock(two, theirs) == errno.EAGAIN
        assert not await is_lost(one, mine)
        await disconnect(0, one, two)
        await disconnect(1, one, two)
        await reconnect(1, two)
        assert await lock(two, theirs) == 0
        await reconnect(1, one)

        assert await is_lost(one, mine)
        assert locks_held_by(two, theirs) == [0, 1]


@in_virtual_time
async def test_without_quorum_lock_is_lost_on_meeting_conflicting_holder() -> None:
    """Each client holds the lock on one side of a partition. The one that reaches the other's replica loses it."""
    async with mirror_clients(2, clients=2, quorum_type="none") as (one, two):
        mine, theirs = await open_on_both(one, two)
        await disconnect(1, two)
        await disconnect(0, one)
        assert await lock(two, theirs) == 0
        assert await lock(one, mine) == 0
        await reconnect(0, one)
        await anyio.sleep(30)

        assert await is_lost(one, mine)
        assert not await is_lost(two, theirs)
        assert locks_held_by(one, mine) == [0, 0]


@in_virtual_time
async def test_lock_holder_cannot_write_while_deciding_replica_hangs() -> None:
    """The brick may have restarted and granted the lock to another client long before the connection times out."""
    async with mirror_clients(3, clients=2, laggard_timeout=1.0) as (one, two):
        mine, theirs = await open_on_both(one, two)
        await disconnect(2, one)
        assert await lock(one, mine) == 0
        one.connections[1].lose_locks()
        await disconnect(0, two)
        assert await lock(two, theirs) == 0
        await reconnect(2, one)
        for fop in ("writev", "ftruncate", "finodelk", "fxattrop", "lk", "flush"):
            one.connections[1].before[fop] = 300.0
        assert await errno_of(one.afr.writev(one.call, mine, b"mine", 0)) == errno.ENOTCONN
        assert await errno_of(one.afr.ftruncate(one.call, mine, 0)) == errno.ENOTCONN
        assert await errno_of(two.afr.writev(two.call, theirs, b"text", 0)) == 0
        await disconnect(1, one)

        assert await is_lost(one, mine)
        assert await errno_of(two.afr.writev(two.call, theirs, b"text", 0)) == 0


@in_virtual_time
async def test_lock_holder_can_write_while_redundant_replica_hangs() -> None:
    async with mirror_clients(3, clients=2, laggard_timeout=1.0) as (one, two):
        mine, theirs = await open_on_both(one, two)
        assert await lock(one, mine) == 0
        one.connections[1].before["writev"] = 300.0

        assert await errno_of(one.afr.writev(one.call, mine, b"mine", 0)) == 0
        assert await lock(two, theirs) == errno.EAGAIN


@in_virtual_time
async def test_failed_trylock_on_reconnected_replica_does_not_evict_holder() -> None:
    async with mirror_clients(2, clients=2, quorum_type="none") as (one, two):
        mine, theirs = await open_on_both(one, two)
        await lock(one, mine)
        await disconnect(0, one, two)
        await reconnect(0, two)
        two.connections[1].before["lk"] = 0.5
        async with anyio.create_task_group() as group:
            group.start_soon(lock, two, theirs)
            await anyio.sleep(0.1)
            assert locks_held_by(two, theirs) == [1, 0]
            await reconnect(0, one)
            assert locks_held_by(one, mine) == [0, 1]
        await anyio.sleep(5)

        assert locks_held_by(one, mine) == [1, 1]
        assert not await is_lost(one, mine)


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("copies", [2, 3])
def test_lock_waiter_holds_nothing_on_reconnected_replica(copies: int, backend: str) -> None:
    """If the waiter kept that grant while it blocks on the next replica, the holder could never reacquire it."""

    async def main() -> None:
        async with mirror_clients(copies, clients=2) as (one, two):
            mine, theirs = await open_on_both(one, two)
            await lock(one, mine)
            await disconnect(0, one, two)
            await reconnect(0, two)
            reply = start_blocking_lock(two, theirs)
            await anyio.sleep(1)
            assert locks_held_by(two, theirs) == [0] * copies
            await reconnect(0, one)
            await anyio.sleep(60)
            assert locks_held_by(one, mine) == [1] * copies
            assert not await is_lost(one, mine)
            await lock(one, mine, UNLOCK)

            assert await reply == 0
            assert locks_held_by(two, theirs) == [1] * copies

    run(main, 0, backend)


@pytest.mark.slow
@in_virtual_time
async def test_every_contending_client_eventually_gets_the_lock() -> None:
    async with mirror_clients(3, clients=3) as (one, two, three):
        fds = [(one, await one.make(b"f")), (two, await two.open(b"f")), (three, await three.open(b"f"))]
        finished = []

        async def lock_repeatedly(client: MirrorClient, fd: Fd) -> None:
            for _ in range(10):
                for connection in client.connections:
                    connection.before["lk"] = 0.01
                assert await lock(client, fd, WHOLE_FILE, WAIT) == 0
                assert all(each.locks.held == 1 for each in client.bricks)
                await anyio.sleep(1)
                assert await lock(client, fd, UNLOCK) == 0
            finished.append(client)

        async with anyio.create_task_group() as group:
            for client, fd in fds:
                group.start_soon(lock_repeatedly, client, fd)
        assert len(finished) == 3
        assert one.locks == 0


@in_virtual_time
async def test_deadlock_between_two_clients_fails_with_edeadlk() -> None:
    async with mirror_clients(3, clients=2) as (one, two):
        mine, theirs = await open_on_both(one, two)
        first, second = Flock(LockType.WRITE, 0, 1), Flock(LockType.WRITE, 1, 1)
        await lock(one, mine, first)
        await lock(two, theirs, second)
        reply = start_blocking_lock(one, mine, second)
        await anyio.sleep(1)
        assert await lock(two, theirs, first, WAIT) == errno.EDEADLK
        await lock(two, theirs, UNLOCK)

        assert await reply == 0
        assert locks_held_by(one, mine) == [1] * 3
        assert two.afr.caller_locks.waiters._waiters == {}


@in_virtual_time
async def test_failed_lock_upgrade_keeps_original_read_lock() -> None:
    """The replica that granted the upgrade must return to the read lock, not unlock."""
    async with mirror_clients(3, clients=2) as (one, two):
        mine, theirs = await open_on_both(one, two)
        assert await lock(one, mine, Flock(LockType.READ, 0, 10)) == 0
        await two.connections[1].lk(two.call, theirs, SET, Flock(LockType.READ, 5, 10, 0, two.call.lk_owner))
        assert await lock(one, mine, Flock(LockType.WRITE, 0, 20)) == errno.EAGAIN

        for number, brick in enumerate(one.bricks):
            found = [(x.start, x.end, x.exclusive) for x in brick.locks.holders(mine.gfid) if x.owner == b"client-0"]
            assert found == [(0, 10, False)], number
        assert not await is_lost(one, mine)

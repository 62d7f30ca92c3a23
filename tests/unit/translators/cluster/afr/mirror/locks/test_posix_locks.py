"""Replicated fcntl locks survive rolling outages (the sound-locks invariant), in virtual time."""

import errno
import os

import anyio
import pytest

from tests.proofs.mutants.clients import mirror_clients
from tests.support.cluster.lock_clients import (
    GET,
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
from volgraph.graph import Fd, Flock, LockType
from volgraph.testing.runtime.loop import BACKENDS, run
from volgraph.testing.sweeps.injection import REQUEST_LOST
from volgraph.translators.cluster.afr.mirror.locks.forwarded import HANDOVER_SECONDS

# --- rolling outages -------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("copies", [2, 3])
def test_lock_is_reacquired_on_each_reconnected_replica(copies: int, backend: str) -> None:
    async def main() -> None:
        async with mirror_clients(copies, clients=2) as (one, two):
            mine, theirs = await open_on_both(one, two)
            assert await lock(one, mine, Flock(LockType.WRITE, 0, 10)) == 0
            assert await lock(one, mine, Flock(LockType.READ, 20, 10)) == 0
            for child in [*range(copies)] * 2:
                await disconnect(child, one, two)
                assert await lock(two, theirs, Flock(LockType.READ, 5, 1)) == errno.EAGAIN
                await reconnect(child, two)  # the contender reconnects first
                assert await lock(two, theirs, Flock(LockType.READ, 5, 1)) == errno.EAGAIN
                await reconnect(child, one)
                assert locks_held_by(one, mine) == [2] * copies
                assert await lock(two, theirs, Flock(LockType.READ, 5, 1)) == errno.EAGAIN
                assert await lock(two, theirs, Flock(LockType.WRITE, 25, 1)) == errno.EAGAIN
                assert await lock(two, theirs, Flock(LockType.READ, 25, 1)) == 0
                assert await lock(two, theirs, UNLOCK) == 0
            assert not await is_lost(one, mine)

            assert await lock(one, mine, UNLOCK) == 0
            assert await lock(two, theirs) == 0
            assert locks_held_by(one, mine) == [0] * copies

    run(main, 0, backend)


@in_virtual_time
async def test_getlk_reports_lock_that_one_replica_has_dropped() -> None:
    async with mirror_clients(3, clients=2, read_subvolume="b0") as (one, two):
        mine, theirs = await open_on_both(one, two)
        await lock(one, mine, Flock(LockType.WRITE, 3, 4))
        await disconnect(0, one)
        reply = (await two.afr.lk(two.call, theirs, GET, WHOLE_FILE)).flock

        assert (reply.type, reply.start, reply.length) == (LockType.WRITE, 3, 4)
        assert (await one.afr.lk(one.call, mine, GET, WHOLE_FILE)).flock.type == LockType.UNLOCK


@in_virtual_time
async def test_reconnect_reacquires_only_ranges_still_locked() -> None:
    async with mirror_clients(3, clients=2) as (one, two):
        mine, theirs = await open_on_both(one, two)
        await lock(one, mine, Flock(LockType.WRITE, 0, 100))
        await disconnect(2, one, two)
        await lock(one, mine, Flock(LockType.UNLOCK, 10, 80))
        await lock(one, mine, Flock(LockType.READ, 95, 5))
        await reconnect(2, one, two)

        found = [sorted((x.start, x.end, x.exclusive) for x in brick.locks.holders(mine.gfid)) for brick in one.bricks]
        assert found == [[(0, 10, True), (90, 95, True), (95, 100, False)]] * 3
        assert await lock(two, theirs, Flock(LockType.WRITE, 10, 80)) == 0


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("how", ["flush", "release", "disconnect"])
def test_implicitly_released_lock_is_not_reacquired(how: str, backend: str) -> None:
    async def main() -> None:
        async with mirror_clients(3, clients=2) as (one, two):
            mine, theirs = await open_on_both(one, two)
            await lock(one, mine)
            await disconnect(1, one, two)
            if how == "flush":
                await one.afr.flush(one.call, mine)
            elif how == "release":
                one.afr.release(mine)
            else:
                one.afr.disconnect(one.call.client)
            await reconnect(1, one, two)

            assert one.locks == 0
            assert len(one.afr.application_locks.held) == 0
            assert await lock(two, theirs) == 0

    run(main, 0, backend)


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("how", ["unlock", "flush", "release", "disconnect"])
def test_lock_released_during_reacquisition_is_not_leaked(how: str, backend: str) -> None:
    async def main() -> None:
        async with mirror_clients(3, clients=2) as (one, two):
            mine, theirs = await open_on_both(one, two)
            await lock(one, mine)
            await disconnect(1, one, two)
            one.connections[1].before["lk"] = 5.0
            await reconnect(1, one, two)
            if how == "unlock":
                assert await lock(one, mine, UNLOCK) == 0
            elif how == "flush":
                await one.afr.flush(one.call, mine)
            elif how == "release":
                one.afr.release(mine)
            else:
                one.afr.disconnect(one.call.client)
            await anyio.sleep(30)

            assert one.locks == 0
            assert await lock(two, theirs) == 0

    run(main, 0, backend)


@in_virtual_time
async def test_fd_opened_during_outage_is_locked_on_reconnected_replica() -> None:
    async with mirror_clients(3, clients=2) as (one, two):
        _, theirs = await open_on_both(one, two)
        await disconnect(0, one)
        mine = await one.open(b"f")
        assert await lock(one, mine) == 0
        await reconnect(0, one)
        assert locks_held_by(one, mine) == [1, 1, 1]

        one.afr.release(mine)  # releases its locks, including those on the replica where it was reopened
        assert one.locks == 0
        assert await lock(two, theirs) == 0


@in_virtual_time
async def test_lock_extends_to_replica_once_heal_creates_the_file() -> None:
    async with mirror_clients(3, clients=1) as (one,):
        await disconnect(2, one)
        fd = await one.make(b"f", b"text")
        assert await lock(one, fd) == 0
        await reconnect(2, one)
        assert locks_held_by(one, fd) == [1, 1, 0]
        assert (await one.afr.heal()).clean
        await anyio.sleep(100)

        assert locks_held_by(one, fd) == [1, 1, 1]


@in_virtual_time
async def test_write_on_locked_fd_reaches_just_reconnected_replica() -> None:
    """A replica is not blamed for a write that coincides with its reconnect."""
    async with mirror_clients(3, clients=1) as (one,):
        fd = await one.make(b"f", b"text")
        await lock(one, fd)
        await disconnect(1, one)
        one.connections[1].come_up()
        await one.write_and_flush(fd, b"TEXT")

        assert one.alike
        assert not one.marked


# --- outages during a lock request -----------------------------------------------------------------------------------


@in_virtual_time
async def test_waiter_reacquires_dropped_grants_before_lock_returns() -> None:
    """Two of three replicas grant the lock, and reconnect while the client waits for the third."""
    async with mirror_clients(3, clients=2) as (one, two):
        mine, theirs = await open_on_both(one, two)
        for connection in one.connections:
            await connection.lk(one.call, mine, SET, WHOLE_FILE)
        reply = start_blocking_lock(two, theirs)
        await anyio.sleep(1)
        for connection in one.connections[:2]:
            await connection.lk(one.call, mine, SET, UNLOCK)
        await anyio.sleep(HANDOVER_SECONDS / 2)
        assert locks_held_by(two, theirs) == [1, 1, 0]
        for child in (0, 1):
            await disconnect(child, two)
            await reconnect(child, two)
        await one.connections[2].lk(one.call, mine, SET, UNLOCK)

        assert await reply == 0
        assert locks_held_by(two, theirs) == [1, 1, 1]


@in_virtual_time
async def test_lock_granted_by_quorum_later_extends_to_reconnected_replica() -> None:
    async with mirror_clients(3, clients=2) as (one, two):
        mine, theirs = await open_on_both(one, two)
        await lock(one, mine)
        reply = start_blocking_lock(two, theirs)
        await anyio.sleep(1)
        await disconnect(0, two)
        await reconnect(0, two)
        await anyio.sleep(1)
        await lock(one, mine, UNLOCK)

        assert await reply == 0
        await anyio.sleep(5)
        assert locks_held_by(two, theirs) == [1, 1, 1]


@in_virtual_time
async def test_lost_lock_request_is_retried_in_background() -> None:
    async with mirror_clients(3, clients=2) as (one, two):
        mine, theirs = await open_on_both(one, two)
        one.connections[1].refuses["lk"] = REQUEST_LOST
        assert await lock(one, mine) == 0
        assert locks_held_by(one, mine) == [1, 0, 1]
        one.connections[1].refuses.clear()
        await anyio.sleep(5)

        assert locks_held_by(one, mine) == [1, 1, 1]
        assert await lock(two, theirs) == errno.EAGAIN


# --- many locks, several owners, and errors --------------------------------------------------------------------------


@pytest.mark.slow
@in_virtual_time
async def test_hundreds_of_locked_ranges_are_reacquired_after_reconnect() -> None:
    async with mirror_clients(3, clients=1) as (one,):
        fd = await one.make(b"f", b"text")
        for number in range(200):
            assert await lock(one, fd, Flock(LockType.WRITE, 2 * number, 1)) == 0
        await disconnect(1, one)
        await reconnect(1, one)
        await anyio.sleep(5)

        assert locks_held_by(one, fd) == [200] * 3
        await lock(one, fd, Flock(LockType.WRITE, 0, 400))
        assert locks_held_by(one, fd) == [1] * 3
        assert len(one.afr.application_locks.held) == 1


@pytest.mark.slow
@in_virtual_time
async def test_locks_on_hundreds_of_files_are_reacquired_after_reconnect() -> None:
    async with mirror_clients(3, clients=1) as (one,):
        fds = [await one.make(b"%d" % number) for number in range(200)]
        for fd in fds:
            await lock(one, fd)
        await disconnect(1, one)
        await reconnect(1, one)
        await anyio.sleep(5)

        assert one.locks == 600
        for fd in fds:
            await one.afr.flush(one.call, fd)
            one.afr.release(fd)
        assert one.locks == 0
        assert not one.afr.application_locks._users


@in_virtual_time
async def test_locks_of_two_owners_stay_separate_after_reconnect() -> None:
    async with mirror_clients(3, clients=1) as (one,):
        first = await one.make(b"f", b"text")
        second = await one.open(b"f", os.O_RDWR)
        other = one.call.owned_by(b"other")
        await lock(one, first, Flock(LockType.READ, 0, 10))
        await one.afr.lk(other, second, SET, Flock(LockType.READ, 5, 10))
        await disconnect(1, one)
        await reconnect(1, one)
        assert one.locks == 6
        one.afr.release(second)
        await one.afr.flush(other, Fd(first.gfid))

        assert locks_held_by(one, first) == [1, 1, 1]
        assert one.locks == 3
        assert not await is_lost(one, first)


@in_virtual_time
async def test_invalid_lock_request_fails_with_einval() -> None:
    async with mirror_clients(3, clients=1) as (one,):
        fd = await one.make(b"f", b"text")
        null_owner = one.call.owned_by(bytes(8))
        assert await errno_of(one.afr.lk(null_owner, fd, SET, WHOLE_FILE)) == errno.EINVAL
        assert await errno_of(one.afr.lk(null_owner, fd, WAIT, WHOLE_FILE)) == errno.EINVAL
        assert await errno_of(one.afr.lk(one.call, fd, SET, Flock(LockType.WRITE, -1))) == errno.EINVAL
        assert one.locks == 0

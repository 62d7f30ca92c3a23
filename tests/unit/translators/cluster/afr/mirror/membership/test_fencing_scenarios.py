"""Fencing with concurrent clients: a straggler's late fops do no harm, and its late opens are released."""

import errno
import os
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import anyio.lowlevel
import pytest

from tests.proofs.mutants.clients import MirrorClient, mirror_clients
from tests.support.cluster.bench import Bench, afr_of, awaiting, clients, heal_and_check, lock_count, mirror
from tests.support.cluster.stragglers import LONG_TIMEOUT, SHORT_TIMEOUT, heal_within_timeout, hold_replies
from volgraph.graph import (
    ROOT_GFID,
    Call,
    Fd,
    Flock,
    Loc,
    LockCommand,
    LockType,
    ReplyFuture,
    fail,
)
from volgraph.testing.runtime.loop import BACKENDS, run
from volgraph.testing.sweeps.injection import failing
from volgraph.translators.cluster.afr.mirror.lock_types import METADATA_RANGE_START

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def write(bench: Bench) -> None:
    fd = await bench.open("f")
    await bench.top.writev(bench.call, fd, b"new", 0)
    await bench.top.flush(bench.call, fd)


# --- other clients and locks -----------------------------------------------------------------------------------------

LATE_SECONDS = 30.0


@pytest.mark.parametrize("straggler", range(3))
@pytest.mark.parametrize("backend", BACKENDS)
def test_late_write_does_not_overwrite_other_clients_newer_write(straggler: int, backend: str) -> None:
    """The late writer keeps its lock. The other client waits for that replica once, and then skips it."""

    async def main() -> None:
        async with mirror_clients(3, clients=2, laggard_timeout=1.0) as (one, two):
            fd = await one.make(b"f", b"-----")
            other = await two.open(b"f")
            one.connections[straggler].before["writev"] = LATE_SECONDS
            began = anyio.current_time()
            await one.write_and_flush(fd, b"late!")
            await two.write_and_flush(other, b"newer")
            assert anyio.current_time() - began < 5
            assert two.on_disk(straggler, b"f") == b"-----"
            assert not two.afr.fencing.fenced  # the replica does reply to this client
            await anyio.sleep(LATE_SECONDS)
            assert not one.afr.fencing.fenced
            assert two.on_disk(straggler, b"f") == b"late!"
            assert await one.read(fd) == await two.read(other) == b"newer"
            assert (await two.afr.heal()).clean
            assert two.alike
            assert not two.marked
            assert two.locks == 0

    run(main, 0, backend)


@pytest.mark.parametrize("backend", BACKENDS)
def test_heal_during_late_write_does_not_block_writers(backend: str) -> None:
    async def main() -> None:
        async with mirror_clients(3, clients=2, laggard_timeout=1.0) as (one, two):
            fd = await one.make(b"f", b"-----")
            one.connections[1].before["writev"] = LATE_SECONDS
            await one.write_and_flush(fd, b"late!")
            began = anyio.current_time()
            async with anyio.create_task_group() as group:
                group.start_soon(awaiting, two.afr.heal)
                await anyio.lowlevel.checkpoint()
                await one.write_and_flush(fd, b"newer")
            assert anyio.current_time() - began < 10
            assert two.marked
            await anyio.sleep(LATE_SECONDS)
            assert (await two.afr.heal()).clean
            assert two.alike
            assert two.on_disk(1, b"f") == b"newer"

    run(main, 0, backend)


@pytest.mark.both_loops
async def test_lock_granted_late_by_straggler_is_released() -> None:
    async with mirror(laggard_timeout=SHORT_TIMEOUT) as bench:
        await bench.write("f", b"old")
        gate = hold_replies(bench, "finodelk")
        with anyio.fail_after(LONG_TIMEOUT):
            await write(bench)
        assert [brick.locks.held for brick in bench.bricks] == [0, 1]
        gate.open()

        assert lock_count(bench) == 0
        assert afr_of(bench).replicas.up == {0, 1}


@pytest.mark.both_loops
async def test_fence_persists_while_cleanup_unlock_hangs() -> None:
    async with mirror(laggard_timeout=SHORT_TIMEOUT) as bench:
        await bench.write("f", b"old")
        write_gate = hold_replies(bench, "writev")
        with anyio.fail_after(LONG_TIMEOUT):
            await write(bench)
        unlock_gate = hold_replies(bench, "finodelk")
        write_gate.release_held()

        assert unlock_gate.busy
        assert set(afr_of(bench).fencing.fenced) == {1}
        unlock_gate.open()
        assert not afr_of(bench).fencing.fenced
        await heal_within_timeout(bench)


@pytest.mark.parametrize("backend", BACKENDS)
def test_fenced_replica_does_not_delay_writes_to_other_files(backend: str) -> None:
    async def main() -> None:
        async with mirror_clients(3, laggard_timeout=1.0) as (one,):
            fds = [await one.make(name, b"old") for name in (b"f", b"g", b"h")]
            one.connections[1].before["writev"] = LATE_SECONDS
            began = anyio.current_time()
            for fd in fds:
                await one.write_and_flush(fd, b"new")
            await one.make(b"i", b"new")

            assert anyio.current_time() - began == pytest.approx(1.0)

    run(main, 0, backend)


@pytest.mark.both_loops
async def test_write_cancelled_while_awaiting_straggler_still_blames_it() -> None:
    async with mirror(laggard_timeout=SHORT_TIMEOUT) as bench:
        await bench.write("f", b"old")
        gate = hold_replies(bench, "writev")
        async with gate.holding(write, bench) as group:
            group.cancel_scope.cancel()
        with anyio.fail_after(LONG_TIMEOUT):
            while not afr_of(bench).fencing.fenced:  # noqa: ASYNC110 (no event to wait for)
                await anyio.sleep(0.01)
            await bench.top.flush(bench.call, await bench.open("f"))

        assert "trusted.afr.b1" in bench.pending_counters()[0]
        gate.open()
        await heal_within_timeout(bench)


@pytest.mark.both_loops
async def test_error_from_all_responsive_replicas_is_raised_and_leaves_changelog() -> None:
    async with mirror(3, laggard_timeout=SHORT_TIMEOUT) as bench:
        await bench.write("f", b"old")
        gate = hold_replies(bench, "writev")
        for number in (0, 2):
            bench.links[number].refuse = lambda name, args: fail(errno.ENOSPC) if name == "writev" else None
        with anyio.fail_after(LONG_TIMEOUT), pytest.raises(OSError) as caught:
            await write(bench)

        assert caught.value.errno == errno.ENOSPC
        assert any(bench.pending_counters())
        gate.open()
        for number in (0, 2):
            bench.links[number].refuse = lambda name, args: None
        await heal_within_timeout(bench)


@pytest.mark.both_loops
async def test_application_lock_skips_straggler_and_is_released_everywhere() -> None:
    async with mirror(3, laggard_timeout=SHORT_TIMEOUT) as bench:
        gfid = await bench.mkdir("d")
        gate = hold_replies(bench, "inodelk")
        with anyio.fail_after(LONG_TIMEOUT):
            await bench.top.inodelk(bench.call, "app", Loc(gfid), LockCommand.SET, Flock())
            await bench.top.inodelk(bench.call, "app", Loc(gfid), LockCommand.SET, Flock(LockType.UNLOCK))
        assert [brick.locks.held for brick in bench.bricks] == [0, 1, 0]
        gate.open()

        assert lock_count(bench) == 0


@pytest.mark.both_loops
async def test_transaction_lock_queued_on_straggler_does_not_prolong_fence() -> None:
    """Two changes of one entry: the first hangs on the straggler, where the second waits for its lock."""
    async with mirror(laggard_timeout=SHORT_TIMEOUT) as bench:
        gate = hold_replies(bench, "mkdir", child=0)
        async with anyio.create_task_group() as group:
            with anyio.fail_after(LONG_TIMEOUT):
                group.start_soon(bench.mkdir, "d")
                while not gate.busy:
                    await anyio.lowlevel.checkpoint()
                with pytest.raises(FileExistsError):
                    await bench.mkdir("d")
        assert set(afr_of(bench).fencing.fenced) == {0}
        gate.open()

        assert not afr_of(bench).fencing.fenced
        assert lock_count(bench) == 0


@pytest.mark.both_loops
async def test_application_lock_queued_on_straggler_does_not_prolong_fence() -> None:
    async with mirror(3, laggard_timeout=SHORT_TIMEOUT) as bench:
        gfid = await bench.mkdir("d")
        first, second = Call(client="a", lk_owner=b"a"), Call(client="b", lk_owner=b"b")
        lock, unlock = Flock(), Flock(LockType.UNLOCK)
        await bench.top.inodelk(first, "app", Loc(gfid), LockCommand.SET, lock)
        async with anyio.create_task_group() as group:
            with anyio.fail_after(LONG_TIMEOUT):
                await bench.links[0].inodelk(first, "app", Loc(gfid), LockCommand.SET, unlock)
                group.start_soon(awaiting, bench.top.inodelk, second, "app", Loc(gfid), LockCommand.WAIT, lock)
                while not bench.bricks[1].locks.waiting:
                    await anyio.lowlevel.checkpoint()
                gate = hold_replies(bench, "mkdir")
                await bench.mkdir("e")
                assert set(afr_of(bench).fencing.fenced) == {1}
                await bench.top.inodelk(first, "app", Loc(gfid), LockCommand.SET, unlock)
        gate.open()
        assert not afr_of(bench).fencing.fenced
        await bench.top.inodelk(second, "app", Loc(gfid), LockCommand.SET, unlock)

        assert lock_count(bench) == 0


@pytest.mark.both_loops
async def test_lock_granted_just_before_cancellation_does_not_count_as_held() -> None:
    """The grant is still in flight when the lock is released."""
    async with clients(copies=2, laggard_timeout=SHORT_TIMEOUT) as (one, two):
        await one.write("f", b"base")
        fd, other = await one.open("f"), await two.open("f")
        holder, whole = Call(client="somebody", lk_owner=b"somebody"), METADATA_RANGE_START
        brick, link = one.bricks[0], one.links[0]
        await brick.inodelk(holder, "mirror", Loc(fd.gfid), LockCommand.SET, Flock(length=whole))
        grant: ReplyFuture[Any] = ReplyFuture()
        waits: list[ReplyFuture[Any]] = []
        relay = link.relay

        def slow(fop: Any, *args: Any, **kwargs: Any) -> Any:
            reply = relay(fop, *args, **kwargs)
            if fop.__name__ == "finodelk" and args[3] == LockCommand.WAIT:
                waits.append(reply)
                return grant
            return reply

        link.relay = slow  # type: ignore[method-assign]
        link.received.clear()
        async with anyio.create_task_group() as group:
            group.start_soon(awaiting, one.top.writev, one.call, fd, b"AAAA", 0)
            with anyio.fail_after(LONG_TIMEOUT):
                while not waits:
                    await anyio.lowlevel.checkpoint()
                await brick.inodelk(
                    holder, "mirror", Loc(fd.gfid), LockCommand.SET, Flock(LockType.UNLOCK, length=whole)
                )
                assert brick.locks.held == 1, "granted"
                while brick.locks.held:
                    await anyio.lowlevel.checkpoint()
            grant.resolve(waits[0].result())

        assert "writev" not in link.received
        await one.top.flush(one.call, fd)
        await two.top.writev(two.call, other, b"CC", 0)
        await two.top.flush(two.call, other)
        await heal_and_check(one)
        assert await two.read("f") == b"CCAA"


@pytest.mark.both_loops
async def test_two_clients_fencing_same_replica_both_make_progress() -> None:
    async with clients(copies=3, laggard_timeout=SHORT_TIMEOUT, post_op_delay=0) as (one, two):
        await one.write("f", b"old")
        await two.open("f")
        gates = [hold_replies(bench, "writev") for bench in (one, two)]
        with anyio.fail_after(LONG_TIMEOUT):
            await write(one)
            await two.write("f", b"two")
            await one.write("f", b"one")
        for gate in gates:
            gate.open()

        with anyio.fail_after(LONG_TIMEOUT):
            while not (await afr_of(one).heal()).clean:
                await anyio.lowlevel.checkpoint()
        assert one.images_equal()
        assert lock_count(one) == 0
        assert await two.read("f") == b"one"


# --- files that a straggler opens late -------------------------------------------------------------------------------


async def opened(one: MirrorClient) -> Fd:
    return await one.open(b"f")


async def opened_as_directory(one: MirrorClient) -> Fd:
    fd = Fd(ROOT_GFID, is_dir=True)
    await one.afr.opendir(one.call, Loc(ROOT_GFID), fd)
    return fd


async def created(one: MirrorClient) -> Fd:
    fd = Fd(one.afr.seams.new_gfid(), os.O_RDWR)
    create_call = one.call.with_xdata({"gfid-req": fd.gfid})
    await one.afr.create(create_call, one.at(b"new"), os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o644, 0, fd)
    return fd


async def reopened(one: MirrorClient) -> Fd:
    """Open the file while the replica is offline, so that the next read reopens it there."""
    one.connections[2].go_down()
    fd = await one.open(b"f")
    one.connections[2].come_up()
    await one.read(fd)
    return fd


async def failed_open(one: MirrorClient) -> Fd:
    """Fail the open on all other replicas, so that the caller gets no open fd."""
    fd = Fd((await one.find(b"f")).gfid, os.O_RDWR)
    for connection in one.connections[:2]:
        connection.refuses["open"] = failing(errno.EMFILE)
    with pytest.raises(OSError) as caught:
        await one.afr.open(one.call, Loc(fd.gfid), os.O_RDWR, fd)
    assert caught.value.errno == errno.EMFILE
    return fd


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize(
    ("fop", "opens"),
    [
        ("open", opened),
        ("opendir", opened_as_directory),
        ("create", created),
        ("open", reopened),
        ("open", failed_open),
    ],
)
@pytest.mark.parametrize("after", [0.0, 60.0], ids=["released before the late open", "released after it"])
def test_fd_opened_late_by_straggler_is_not_leaked(
    fop: str, opens: Callable[[MirrorClient], Awaitable[Fd]], after: float, backend: str
) -> None:
    async def main() -> None:
        async with mirror_clients(3, laggard_timeout=1.0, post_op_delay=0) as (one,):
            one.afr.release(await one.make(b"f", b"text"))
            one.connections[2].before[fop] = 30.0
            fd = await opens(one)
            assert one.afr.fencing.fenced == {2}
            await anyio.sleep(after)
            if opens is not failed_open:
                one.afr.release(fd)
            await anyio.sleep(60.0)

            assert not one.afr.fencing.fenced
            stores = [brick.store for brick in one.bricks]
            left = [inode.open_fds for store in stores for inode in (*store.inodes.values(), *store.unlinked.values())]
            assert not any(left)

    run(main, seed=0, backend=backend)

"""storage/posix: a disk that hangs or fails takes only its own brick down, and the brick comes back."""

import errno
import os
import signal
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import anyio
import anyio.to_thread
import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import HangingDisk, InterceptingDisk
from tests.support.clock import jump
from tests.support.rules import blame_mirror
from tests.support.scenarios.brick_contents import contents, differences, pending_heals
from tests.support.storage.bricks import PosixBench, condition, fails, running
from tests.support.storage.disk_faults import (
    SECONDS,
    TIMEOUT,
    outcome,
    outcomes,
    seams_with,
    timing_out,
    wait_for_state,
    wait_until_hung,
)
from volgraph.graph import (
    ROOT_GFID,
    Call,
    EntryLockCommand,
    Fd,
    Flock,
    Graph,
    Loc,
    LockCommand,
    LockType,
    ReplyFuture,
    Seams,
    State,
)
from volgraph.graph.runtime.seams import Pool
from volgraph.translators import Posix
from volgraph.translators.storage.posix.disk.health import GRACE_SECONDS
from volgraph.translators.storage.posix.lifecycle import LAST_SYNC_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time(autojump=False)]

_WORKER: dict[str, Any] = {"io_mode": "worker", "io_timeout": TIMEOUT, "health_check_interval": 0}


# --- a disk that hangs ------------------------------------------------------------------------------------------------


async def test_mirror_survives_hung_disk_and_heals_it_afterwards(tmp_path: Path) -> None:
    for name in ("sick", "well", "other"):
        (tmp_path / name).mkdir()
    disk = HangingDisk(tmp_path / "sick")
    failing = Posix("sick", directory=str(tmp_path / "sick"), **_WORKER)
    healthy = Posix("well", directory=str(tmp_path / "well"))
    other = Posix("other", directory=str(tmp_path / "other"))
    async with (
        volgraph.open(blame_mirror("mirror", [failing, healthy]), seams=seams_with(disk)) as volume,
        volgraph.open(other) as unrelated,
    ):
        await volume.write_bytes("/f", b"before")
        with disk.hanging():
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(volume.write_bytes, "/f", b"while it hangs")
                await wait_until_hung(disk)
                await unrelated.write_bytes("/g", b"g")
                assert failing.state is State.UP, "another brick waited for the timeout"
                jump(TIMEOUT)
            await wait_for_state(failing, State.DOWN)
            assert "io-timeout" in failing.fault.message
            with anyio.fail_after(TIMEOUT):  # later writes do not wait for another timeout
                await volume.write_bytes("/more", b"more")
        await wait_for_state(failing, State.UP)
        assert (await volume.heal()).clean
        assert (tmp_path / "sick/f").read_bytes() == b"while it hangs"
        assert differences(*(contents(tmp_path / name) for name in ("sick", "well"))) == []
        assert pending_heals(tmp_path / "sick") == pending_heals(tmp_path / "well") == []
    assert failing.fault.message == "stopped"


async def test_io_timeout_fails_queued_fops_and_never_runs_them(tmp_path: Path) -> None:
    disk = HangingDisk(tmp_path)
    async with running(tmp_path, "auto", seams_with(disk), **_WORKER) as bench:
        brick = bench.brick
        fd = await bench.opened(await bench.file(b"f", b"----"))
        results: list[object] = []
        async with timing_out(disk, "pwrite"):
            replies = [brick.writev(Call(), fd, b"x", at) for at in range(4)]
            results = await outcomes(replies)
            assert results == [errno.ENOTCONN] * 4
            with fails(errno.ENOTCONN):
                brick.readv(Call(), fd, 4, 0)
        await wait_for_state(brick, State.UP)
        assert bytes((await brick.readv(Call(), fd, 4, 0)).data) == b"x---"  # only the running write completed


@pytest.mark.both_loops
async def test_io_timeout_keeps_open_fds_but_drops_locks(tmp_path: Path) -> None:
    disk = HangingDisk(tmp_path)
    async with running(tmp_path, "auto", seams_with(disk), **_WORKER) as bench:
        brick = bench.brick
        gfid = await bench.file(b"f", b"data")
        fd = await bench.opened(gfid)
        closed = await bench.opened(gfid)
        await brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"f"))
        await brick.lk(Call(client="a", lk_owner=b"a"), fd, LockCommand.SET, Flock())
        await brick.entrylk(
            Call(client="a", lk_owner=b"a"), "d", Loc(ROOT_GFID), b"n", EntryLockCommand.LOCK, LockType.WRITE
        )
        results: list[object] = []
        async with timing_out(disk):
            async with anyio.create_task_group() as tasks:
                waiting = brick.lk(Call(client="b", lk_owner=b"b"), fd, LockCommand.WAIT, Flock())
                tasks.start_soon(outcome, results, lambda: waiting)
                tasks.start_soon(outcome, results, lambda: brick.stat(Call(), Loc(ROOT_GFID)))
            assert results == [errno.ENOTCONN] * 2
            with fails(errno.ENOTCONN):
                brick.lk(Call(client="b", lk_owner=b"b"), fd, LockCommand.SET, Flock())
            brick.disconnect("a")
            brick.release(closed)
        await wait_for_state(brick, State.UP)
        assert bytes((await brick.readv(Call(), fd, 4, 0)).data) == b"data"
        await brick.lk(Call(client="b", lk_owner=b"b"), fd, LockCommand.SET, Flock())
        await brick.entrylk(
            Call(client="b", lk_owner=b"b"), "d", Loc(ROOT_GFID), b"n", EntryLockCommand.TRY, LockType.WRITE
        )
        reply = await brick.fstat(Call(xdata={"glusterfs.open-fd-count": 1}), fd)
        assert reply.xdata == {"glusterfs.open-fd-count": 1}


@pytest.mark.both_loops
async def test_worker_mode_grants_blocked_inodelk_after_unlock(tmp_path: Path) -> None:
    async with running(tmp_path, io_mode="worker") as bench:
        gfid = await bench.file(b"f")
        await bench.brick.inodelk(Call(client="a", lk_owner=b"a"), "d", Loc(gfid), LockCommand.SET, Flock())
        results: list[object] = []
        async with anyio.create_task_group() as tasks:
            waiting = bench.brick.inodelk(Call(client="b", lk_owner=b"b"), "d", Loc(gfid), LockCommand.WAIT, Flock())
            tasks.start_soon(outcome, results, lambda: waiting)
            await bench.names()  # the thread has found the object before this
            assert results == []
            await bench.brick.inodelk(
                Call(client="a", lk_owner=b"a"), "d", Loc(gfid), LockCommand.SET, Flock(type=LockType.UNLOCK)
            )
        assert len(results) == 1
        with fails(errno.ESTALE):
            await bench.brick.inodelk(Call(client="a", lk_owner=b"a"), "d", Loc(bench.gfid()), LockCommand.SET, Flock())


@pytest.mark.both_loops
async def test_long_queue_of_short_calls_does_not_trigger_io_timeout(tmp_path: Path) -> None:
    begun, may_return = threading.Semaphore(0), threading.Semaphore(0)

    class SlowSyncDisk(InterceptingDisk):
        is_slow = False

        def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
            if self.is_slow and name == "fdatasync":
                begun.release()
                may_return.acquire(timeout=SECONDS)
            return call(*args, **kwargs)

    disk = SlowSyncDisk()
    async with running(tmp_path, "xattr" if os.geteuid() == 0 else "auto", seams_with(disk), **_WORKER) as bench:
        fd = await bench.opened(await bench.file(b"f"))
        disk.is_slow = True
        replies = [bench.brick.fsync(Call(attributes=False), fd, 1) for _ in range(5)]
        for reply in replies:  # together they take longer than the timeout
            assert await anyio.to_thread.run_sync(begun.acquire, True, SECONDS)
            jump(TIMEOUT / 3)
            await anyio.sleep(2 * GRACE_SECONDS)  # the watchdog may run
            may_return.release()
            await reply
        disk.is_slow = False
        assert condition(bench.brick) == ["up"]


async def test_fd_released_during_hung_open_is_not_leaked(tmp_path: Path) -> None:
    """A caller that cancels an open releases the fd while the open is still running."""
    disk = HangingDisk(tmp_path)
    async with running(tmp_path, "auto", seams_with(disk), io_mode="worker") as bench:
        gfid = await bench.file(b"f")
        fd = Fd(gfid, os.O_RDONLY)
        with disk.hanging("open"):
            opening = bench.brick.open(Call(), Loc(gfid), os.O_RDONLY, fd)
            await wait_until_hung(disk)
            bench.brick.release(fd)
        await opening
        await bench.names()
        assert not bench.brick._open_slots


# --- starting and stopping while it hangs -----------------------------------------------------------------------------


async def test_replica_hanging_at_startup_is_down_and_comes_up_later(tmp_path: Path) -> None:
    for name in ("sick", "well"):
        (tmp_path / name).mkdir()
    disk = HangingDisk(tmp_path / "sick")
    failing = Posix("sick", directory=str(tmp_path / "sick"), **_WORKER)
    healthy = Posix("well", directory=str(tmp_path / "well"))
    async with timing_out(disk), Graph(blame_mirror("mirror", [failing, healthy]), seams_with(disk)):
        reason = failing.down_reason
        disk.resume()
        await wait_for_state(failing, State.UP)
        await failing.stat(Call(), Loc(ROOT_GFID))
    assert f"{tmp_path}/sick" in reason
    assert "io-timeout" in reason


async def test_lone_hung_brick_fails_startup_and_later_releases_directory(
    tmp_path: Path,
) -> None:
    disk = HangingDisk(tmp_path)
    async with timing_out(disk):
        with pytest.raises(OSError, match="io-timeout") as caught:
            async with running(tmp_path, "auto", seams_with(disk), **_WORKER):
                pass
    assert caught.value.errno == errno.ENOTCONN
    await _join_pool_threads()
    async with running(tmp_path) as bench:
        assert await bench.names() == []


async def test_hung_brick_stops_immediately_and_later_releases_directory(tmp_path: Path) -> None:
    disk = HangingDisk(tmp_path)
    with disk.hanging("fsync"):
        async with running(tmp_path, "auto", Seams(), io_mode="inline"):
            pass  # the owner file is there now, and nothing else will hang at the start
    async with running(tmp_path, "auto", seams_with(disk), **_WORKER) as bench:
        fd = await bench.opened(await bench.file(b"f", b"data"))
        results: list[object] = []
        hanging = disk.hanging()
        hanging.__enter__()
        reply = bench.brick.fsync(Call(), fd)
        await wait_until_hung(disk)
        jump(TIMEOUT)
        await outcome(results, lambda: reply)
        start = anyio.current_time()
    assert anyio.current_time() - start < TIMEOUT, "stopping waited for another timeout"
    with fails(errno.EBUSY):
        async with running(tmp_path):
            pass
    hanging.__exit__(None, None, None)
    await _join_pool_threads()
    assert results == [errno.ENOTCONN]
    async with running(tmp_path) as bench:
        assert await bench.read(await bench.find(b"f")) == b"data"
        assert not bench.brick.suspect


async def _join_pool_threads() -> None:
    """Wait until the hung call has returned and the pool threads have exited."""
    threads = [each for each in threading.enumerate() if each.name.startswith("volgraph-pool")]
    for thread in threads:
        await anyio.to_thread.run_sync(thread.join, SECONDS)
        assert not thread.is_alive()


# --- inline: a call that blocks affects only its own brick ------------------------------------------------------------


@pytest.mark.both_loops
async def test_hung_fsync_does_not_block_fsync_on_another_brick(tmp_path: Path) -> None:
    for name in ("sick", "well"):
        (tmp_path / name).mkdir()
    disk = HangingDisk(tmp_path / "sick")
    failing, healthy = (Posix(name, directory=str(tmp_path / name), io_mode="inline") for name in ("sick", "well"))
    async with Graph(blame_mirror("mirror", [failing, healthy]), seams_with(disk)):
        benches = [PosixBench(brick, tmp_path / brick.name) for brick in (failing, healthy)]
        one, two = [await bench.opened(await bench.file(b"f")) for bench in benches]
        results: list[object] = []
        with disk.hanging("fsync"):
            async with anyio.create_task_group() as tasks:
                for _ in range(8):
                    tasks.start_soon(outcome, results, lambda: failing.fsync(Call(), one))
                await wait_until_hung(disk, 4)
                with anyio.fail_after(SECONDS):
                    await healthy.fsync(Call(), two)
                assert results == []
                disk.resume()
        assert len(results) == 8


async def test_brick_stop_waits_for_running_thread_calls(tmp_path: Path) -> None:
    disk = HangingDisk(tmp_path)
    async with running(tmp_path, "auto", seams_with(disk), io_mode="inline") as bench:
        fd = await bench.opened(await bench.file(b"f", b"data"))
        waits = disk.hanging("fdatasync")
        waits.__enter__()
        synced = bench.brick.fsync(Call(), fd, 1)
        await wait_until_hung(disk)
        threading.Timer(0.2, disk.resume).start()
    assert isinstance(synced, ReplyFuture)
    assert synced.settled


async def stop_during_sync(directory: Path, io_mode: str, seconds: float, resumes: bool) -> int | None:
    """Stop a brick whose last sync hangs while the clock advances. Return the errno of the stop, if it fails."""
    disk = HangingDisk(directory)

    async def advance() -> None:
        await wait_until_hung(disk)
        jump(seconds)
        await anyio.wait_all_tasks_blocked()
        if resumes:
            disk.resume()

    with ExitStack() as hanging:
        async with anyio.create_task_group() as tasks:
            try:
                async with running(directory, "auto", seams_with(disk), **_WORKER | {"io_mode": io_mode}) as bench:
                    await bench.file(b"f", b"data")
                    hanging.enter_context(disk.hanging("syncfs"))
                    tasks.start_soon(advance)
            except OSError as error:
                return error.errno
    return None


@pytest.mark.parametrize(("io_mode", "seconds"), [("inline", LAST_SYNC_SECONDS), ("worker", TIMEOUT)])
async def test_stop_reports_a_last_sync_that_hangs(tmp_path: Path, io_mode: str, seconds: float) -> None:
    assert await stop_during_sync(tmp_path, io_mode, seconds, resumes=False) == errno.ETIMEDOUT
    for thread in threading.enumerate():  # they resume, and release the brick
        if thread.name.startswith("volgraph-pool"):
            await anyio.to_thread.run_sync(thread.join, SECONDS)


async def test_inline_brick_waits_for_a_slow_last_sync(tmp_path: Path) -> None:
    assert await stop_during_sync(tmp_path, "inline", 2 * TIMEOUT, resumes=True) is None
    async with running(tmp_path) as bench:
        assert not bench.brick.was_interrupted


async def test_pool_threads_block_asynchronous_signals() -> None:
    """Some file systems end a call that a signal interrupts with EINTR, which Python does not retry for every call."""
    pool = Pool(1)
    blocked = await pool.run(signal.pthread_sigmask, signal.SIG_BLOCK, ())
    pool.close()
    assert {signal.SIGTERM, signal.SIGINT, signal.SIGALRM, signal.SIGUSR1, signal.SIGCHLD} <= blocked
    assert signal.SIGSEGV not in blocked

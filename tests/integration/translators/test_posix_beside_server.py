"""A local brick in a mirror with a server: neither a slow sync nor a hung disk holds up other work."""

import errno
import os
import threading
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import HangingDisk
from tests.support.clock import jump
from tests.support.storage.bricks import fails
from tests.support.storage.disk_faults import TIMEOUT, seams_with, wait_for_state, wait_until_hung
from tests.support.waiting import HANG_SECONDS, until
from volgraph.graph import ROOT_GFID, Call, Fd, Loc, State
from volgraph.graph.xdata import BATCH_FSYNC_KEY
from volgraph.sharing import control_socket
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Memory, Posix

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time(autojump=False)]

both_protocols = pytest.mark.parametrize("strict", [False, True], ids=["blame", "strict"])


class CountingDisk(HangingDisk):
    def __init__(self, directory):
        super().__init__(directory)
        self.calls = []

    def intercept(self, name, call, args, kwargs):
        self.calls.append(name)
        return super().intercept(name, call, args, kwargs)


@pytest.fixture
def disk(tmp_path, monkeypatch):
    monkeypatch.setattr(Posix, "_is_mirrored_to_server", lambda _: True)  # a real one would time out in a clock jump
    return CountingDisk(tmp_path)


def brick_in(directory):
    return Posix("near", directory=directory, io_timeout=TIMEOUT, health_check_interval=0)


def mirror_of(brick, strict):
    return Afr("mirror", [brick, Memory("b"), Memory("c")], strict_writes=strict, self_heal_daemon=False)


@asynccontextmanager
async def brick_with_file(directory, disk):
    async with volgraph.open(brick := brick_in(directory), seams=seams_with(disk)) as vol:
        await vol.write_bytes("f", b"data")
        found = await brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"f"))
        yield brick, Fd(found.iatt.gfid)


@pytest.mark.parametrize("attributes", [False, True])
async def test_batched_fsyncs_share_one_syncfs(tmp_path, disk, attributes):
    async with brick_with_file(tmp_path, disk) as (brick, fd):
        disk.calls.clear()
        call = Call(xdata={BATCH_FSYNC_KEY: 1}, attributes=attributes)
        for reply in [brick.fsync(call, fd) for _ in range(200)]:
            await reply
        assert disk.calls.count("syncfs") == 1


@pytest.mark.both_loops
async def test_slow_fsync_neither_blocks_reads_nor_takes_brick_down(tmp_path, disk):
    async with brick_with_file(tmp_path, disk) as (brick, fd):
        with disk.hanging("fsync"):
            syncing = brick.fsync(Call(), fd)
            await wait_until_hung(disk)
            for _ in range(2):
                brick.space = None
                jump(TIMEOUT)
                await until(lambda: brick.space is not None)  # a health check has passed
                assert (await brick.readv(Call(), fd, 4, 0)).data == b"data"
        assert (await syncing).post.size == 4


async def test_sync_of_abandoned_fop_never_starts_and_leaks_no_descriptor(tmp_path, disk):
    async with brick_with_file(tmp_path, disk) as (brick, fd):
        disk.calls.clear()
        with disk.hanging("dup"):
            syncing = brick.fsync(Call(), fd)
            await wait_until_hung(disk)
            brick.go_down("the test")
            with fails(errno.ENOTCONN):
                await syncing
        await wait_for_state(brick, State.UP)
        assert "fsync" not in disk.calls
        assert disk.calls.count("close") == disk.calls.count("open") + disk.calls.count("dup")


@both_protocols
async def test_mirror_continues_when_disk_hangs_in_fsync(tmp_path, disk, strict):
    brick = brick_in(tmp_path)
    async with volgraph.open(mirror_of(brick, strict), seams=seams_with(disk)) as vol:
        await write_in_place(vol, "f", b"old")
        with disk.hanging("fsync", "fdatasync", "syncfs"):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(vol.fsync, "f")
                await wait_until_hung(disk)
                for _ in range(100):
                    if brick.state is State.UP:
                        jump(TIMEOUT)
                        await anyio.sleep(0.05)
                assert brick.state is State.DOWN
            await write_in_place(vol, "f", b"new")
        await wait_for_state(brick, State.UP)
        assert (await vol.heal()).clean
    assert (tmp_path / "f").read_bytes() == b"new"


@both_protocols
@pytest.mark.both_loops
async def test_mirror_continues_when_creation_of_control_socket_hangs(tmp_path, disk, strict, monkeypatch):
    listen_at, unlink, thawed, threads = control_socket.listen_at, os.unlink, threading.Event(), []

    def listen_when_thawed(*args):
        threads.append(threading.current_thread())
        assert thawed.wait(HANG_SECONDS)
        listen_at(*args)

    def watched_unlink(path, **options):
        if path == str(socket):
            assert threading.current_thread() is not loop_thread
        unlink(path, **options)

    brick, socket, loop_thread = brick_in(tmp_path), tmp_path / ".glusterfs/volgraph.sock", threading.current_thread()
    monkeypatch.setattr(control_socket, "listen_at", listen_when_thawed)
    monkeypatch.setattr(os, "unlink", watched_unlink)

    async def time_out():
        await until(lambda: threads)
        jump(TIMEOUT)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(time_out)
        async with volgraph.open(mirror_of(brick, strict), wait=2 * TIMEOUT) as vol:
            await wait_for_state(brick, State.DOWN)
            await write_in_place(vol, "f", b"data")
            thawed.set()
            await until(socket.exists)
            assert (await vol.heal()).clean
    assert loop_thread not in threads
    assert not socket.exists()

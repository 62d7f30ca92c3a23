"""storage/posix: where system calls are made, which must not change the answers."""

import os
import sys
import threading
from pathlib import Path
from typing import Any

import anyio
import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import SickDisk
from tests.support.storage.bricks import Hand
from tests.support.storage.sick import seams_with
from volgraph.graph import ROOT_GFID, Call, Flock, Graph, Loc, LockCommand
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators import Posix

pytestmark = pytest.mark.anyio


# --- worker mode: the same answers ------------------------------------------------------------------------------------


async def test_every_call_of_a_worker_brick_is_made_on_its_own_thread(tmp_path: Path) -> None:
    class Where(SickDisk):
        def __init__(self) -> None:
            self._threads: set[int] = set()

        def called(self, name: str, call: Any, args: Any, more: Any) -> Any:
            self._threads.add(threading.get_ident())
            return call(*args, **more)

    disk = Where()
    brick = Posix("brick", directory=str(tmp_path), io_mode="worker")
    graph = Graph(brick, seams_with(disk))  # here the mount table may be read
    disk._threads.clear()
    async with graph:
        hand = Hand(brick, tmp_path)
        await brick.fsync(Call(), await hand.opened(await hand.file(b"f", b"x" * 5000)))
        await brick.setattr(Call(), Loc(await hand.find(b"f")), volgraph.graph.NewAttributes(size=1, mode=0o600))
        await hand.names()
        await brick.inodelk(Call(lk_owner=b"o"), "d", Loc(ROOT_GFID), LockCommand.SET, Flock())
    assert len(disk._threads) == 1
    assert threading.get_ident() not in disk._threads


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_a_subclass_may_override_a_fop_and_call_others(tmp_path: Path, io_mode: str) -> None:
    class Doubling(Posix):
        def readlink(self, call: Call, loc: Loc, size: int) -> Any:
            self.stat(call, loc)
            reply = super().readlink(call, loc, size)
            reply.value.target *= 2
            return reply

    brick = Doubling("brick", directory=str(tmp_path), io_mode=io_mode)
    async with Graph(brick):
        hand = Hand(brick, tmp_path)
        await hand.symlink(b"s", b"ab")
        assert (await brick.readlink(Call(), Loc(await hand.find(b"s")), 100)).target == b"abab"


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_async_and_lock_overrides_run_on_the_event_loop(tmp_path: Path, io_mode: str) -> None:
    loop, threads = threading.get_ident(), {}

    class Recording(SickDisk):
        def __init__(self) -> None:
            pass

        def called(self, name: str, call: Any, args: Any, more: Any) -> Any:
            threads[name] = threading.get_ident()
            return call(*args, **more)

    class Watching(Posix):
        async def writev(self, call: Call, fd: Any, data: Any, offset: int, flags: int = 0) -> Any:
            threads["async override"] = threading.get_ident()
            await anyio.lowlevel.checkpoint()
            return await super().writev(call, fd, data.upper(), offset, flags)

        def readv(self, *args: Any) -> Any:
            return self._read_later(*args)

        async def _read_later(self, *args: Any) -> Any:
            threads["returned coroutine"] = threading.get_ident()
            return await super().readv(*args)

        def inodelk(self, *args: Any) -> Any:
            threads["lock override"] = threading.get_ident()
            return super().inodelk(*args)

    brick = Watching("brick", directory=str(tmp_path), io_mode=io_mode, health_check_interval=0)
    async with Graph(brick, seams_with(Recording())):
        hand = Hand(brick, tmp_path)
        fd = await hand.opened(await hand.file(b"f"))
        await brick.writev(Call(), fd, b"ab", 0)
        assert (threads["pwrite"] == loop) == (io_mode == "inline")
        assert (await brick.readv(Call(), fd, 9, 0)).data == b"AB"
        await brick.inodelk(Call(lk_owner=b"o"), "d", Loc(ROOT_GFID), LockCommand.SET, Flock())
        assert brick.locks.has_inodelk(ROOT_GFID)
    assert {threads[name] for name in ("async override", "returned coroutine", "lock override")} == {loop}


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_a_debugger_stops_in_the_fops_of_posix(tmp_path: Path, io_mode: str) -> None:
    entered = set()
    async with Graph(brick := Posix("brick", directory=str(tmp_path), io_mode=io_mode)):
        tracer = sys.gettrace()
        sys.settrace(lambda frame, event, arg: entered.add(frame.f_code))
        try:
            reply = brick.lookup(Call(), Loc(ROOT_GFID))
        finally:
            sys.settrace(tracer)
        await reply
    assert Posix.lookup.__code__ in entered


# --- which mode -------------------------------------------------------------------------------------------------------


class Mounted(Disk):
    """A machine with these mounts. The test fails if a path on a file system that may hang is touched."""

    def __init__(self, table: str, untouchable: Path) -> None:
        self._table, self._untouchable = table, os.fsencode(untouchable)

    def mounts(self) -> bytes:
        return self._table.encode()

    def readlink(self, path: Any, *, dir_fd: int | None = None) -> Any:
        assert not os.fsencode(path).startswith(self._untouchable), path
        return os.readlink(path, dir_fd=dir_fd)


@pytest.mark.parametrize(
    ("kind", "worker"),
    [("ext4", False), ("nfs4", True), ("fuse.glusterfs", True), ("fuseblk", False), ("cifs", True), ("9p", True)],
)
@pytest.mark.parametrize("through", ["the mount", "a symlink"])
async def test_auto_goes_by_the_mount_table_and_touches_nothing(
    tmp_path: Path, kind: str, worker: bool, through: str
) -> None:
    mount = tmp_path / "with space"
    brick_directory = mount / "deep" / "brick"
    brick_directory.mkdir(parents=True)
    (tmp_path / "link").symlink_to("with space/deep")
    directory = brick_directory if through == "the mount" else tmp_path / "link" / "brick"
    escaped = str(mount).replace(" ", "\\040")
    table = f"20 1 0:5 / / rw - ext4 /dev/root rw\n33 20 0:9 / {escaped} rw,relatime shared:1 - {kind} server:/x rw\n"
    disk = Mounted(table, mount if worker else tmp_path / "nowhere")
    brick = Posix("brick", directory=str(directory))
    async with Graph(brick, seams_with(disk)):
        assert brick._on_worker is worker


@pytest.mark.parametrize(("option", "worker"), [("inline", False), ("worker", True)])
async def test_a_mode_that_is_given_counts_whatever_is_mounted(tmp_path: Path, option: str, worker: bool) -> None:
    table = f"33 20 0:9 / {tmp_path} rw - {'ext4' if worker else 'nfs'} x rw\n"
    brick = Posix("brick", directory=str(tmp_path), io_mode=option)
    async with Graph(brick, seams_with(Mounted(table, tmp_path / "nowhere"))):
        assert brick._on_worker is worker

"""storage/posix: the I/O mode selects the thread for system calls, and must not change the replies."""

import os
import shutil
import sys
import threading
from pathlib import Path
from typing import Any

import anyio
import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import InterceptingDisk
from tests.support.protocol.wired import wired
from tests.support.rules import blame_mirror
from tests.support.storage.bricks import PosixBench, running
from tests.support.storage.disk_faults import seams_with, wait_for_state
from volgraph.graph import ROOT_GFID, Call, Flock, Graph, Loc, LockCommand, State
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators import Afr, Client, Memory, Posix, Unify

pytestmark = pytest.mark.anyio


# --- worker mode -----------------------------------------------------------------------------------------------------


async def test_worker_mode_makes_all_system_calls_on_one_worker_thread(tmp_path: Path) -> None:
    class ThreadRecordingDisk(InterceptingDisk):
        def __init__(self) -> None:
            self._threads: set[int] = set()

        def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
            self._threads.add(threading.get_ident())
            return call(*args, **kwargs)

    disk = ThreadRecordingDisk()
    brick = Posix("brick", directory=str(tmp_path), io_mode="worker")
    graph = Graph(brick, seams_with(disk))  # here the mount table may be read
    disk._threads.clear()
    async with graph:
        bench = PosixBench(brick, tmp_path)
        await brick.fsync(Call(), await bench.opened(await bench.file(b"f", b"x" * 5000)))
        await brick.setattr(Call(), Loc(await bench.find(b"f")), volgraph.graph.NewAttributes(size=1, mode=0o600))
        await bench.names()
        await brick.inodelk(Call(lk_owner=b"o"), "d", Loc(ROOT_GFID), LockCommand.SET, Flock())
    assert len(disk._threads) == 1
    assert threading.get_ident() not in disk._threads


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_subclass_fop_override_may_call_other_fops(tmp_path: Path, io_mode: str) -> None:
    class Doubling(Posix):
        def readlink(self, call: Call, loc: Loc, size: int) -> Any:
            self.stat(call, loc)
            reply = super().readlink(call, loc, size)
            reply.value.target *= 2
            return reply

    brick = Doubling("brick", directory=str(tmp_path), io_mode=io_mode)
    async with Graph(brick):
        bench = PosixBench(brick, tmp_path)
        await bench.symlink(b"s", b"ab")
        assert (await brick.readlink(Call(), Loc(await bench.find(b"s")), 100)).target == b"abab"


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_async_and_lock_overrides_run_on_the_event_loop(tmp_path: Path, io_mode: str) -> None:
    loop, threads = threading.get_ident(), {}

    class Recording(InterceptingDisk):
        def __init__(self) -> None:
            pass

        def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
            threads[name] = threading.get_ident()
            return call(*args, **kwargs)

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
        bench = PosixBench(brick, tmp_path)
        fd = await bench.opened(await bench.file(b"f"))
        await brick.writev(Call(), fd, b"ab", 0)
        assert (threads["pwrite"] == loop) == (io_mode == "inline")
        assert (await brick.readv(Call(), fd, 9, 0)).data == b"AB"
        await brick.inodelk(Call(lk_owner=b"o"), "d", Loc(ROOT_GFID), LockCommand.SET, Flock())
        assert brick.locks.has_inodelk(ROOT_GFID)
    assert {threads[name] for name in ("async override", "returned coroutine", "lock override")} == {loop}


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_trace_function_sees_posix_fops_in_both_io_modes(tmp_path: Path, io_mode: str) -> None:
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


# --- selecting the mode ----------------------------------------------------------------------------------------------


class MountTableDisk(Disk):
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
async def test_auto_io_mode_uses_mount_table_without_touching_mount(
    tmp_path: Path, kind: str, worker: bool, through: str
) -> None:
    mount = tmp_path / "with space"
    brick_directory = mount / "deep" / "brick"
    brick_directory.mkdir(parents=True)
    (tmp_path / "link").symlink_to("with space/deep")
    directory = brick_directory if through == "the mount" else tmp_path / "link" / "brick"
    escaped = str(mount).replace(" ", "\\040")
    table = f"20 1 0:5 / / rw - ext4 /dev/root rw\n33 20 0:9 / {escaped} rw,relatime shared:1 - {kind} server:/x rw\n"
    disk = MountTableDisk(table, mount if worker else tmp_path / "nowhere")
    brick = Posix("brick", directory=str(directory))
    async with Graph(brick, seams_with(disk)):
        assert brick._on_worker is worker


@pytest.mark.parametrize(("option", "worker"), [("inline", False), ("worker", True)])
async def test_explicit_io_mode_overrides_mount_type(tmp_path: Path, option: str, worker: bool) -> None:
    table = f"33 20 0:9 / {tmp_path} rw - {'ext4' if worker else 'nfs'} x rw\n"
    brick = Posix("brick", directory=str(tmp_path), io_mode=option)
    async with Graph(brick, seams_with(MountTableDisk(table, tmp_path / "nowhere"))):
        assert brick._on_worker is worker


class Subclass(Posix):
    pass


STACKS = {
    "server": lambda brick, server: blame_mirror("top", [brick, server]),
    "strict": lambda brick, server: Afr("top", [brick, server, Memory("m")], strict_writes=True),
    "nested": lambda brick, server: blame_mirror("top", [blame_mirror("inner", [brick, Memory("m")]), server]),
    "local": lambda brick, server: blame_mirror("top", [brick, Memory("m")]),
    "served": lambda brick, server: blame_mirror("top", [wired(brick), server]),
    "pool": lambda brick, server: Unify("top", [brick, server], namespace=Memory("m")),
}


@pytest.mark.parametrize(
    ("stack", "kind", "io_mode", "worker"),
    [
        *((stack, Posix, "auto", stack not in ("local", "served", "pool")) for stack in STACKS),
        ("server", Subclass, "auto", False),
        ("server", Posix, "inline", False),
    ],
)
def test_auto_io_mode_uses_worker_below_mirror_with_server(tmp_path: Path, stack, kind, io_mode, worker) -> None:
    brick = kind("brick", directory=str(tmp_path), io_mode=io_mode)
    Graph(STACKS[stack](brick, Client("far", remote_host="127.0.0.1", remote_subvolume="brick"))).enter()
    assert brick.uses_worker is worker
    assert not brick.may_hang, "it is locked and shared like any local brick"


async def test_fop_on_worker_detects_removed_directory(tmp_path: Path) -> None:
    (directory := tmp_path / "brick").mkdir()
    async with running(directory, io_mode="worker", health_check_interval=0) as bench:
        shutil.rmtree(directory)
        with pytest.raises(OSError):
            await bench.file(b"f")
        await wait_for_state(bench.brick, State.DOWN)

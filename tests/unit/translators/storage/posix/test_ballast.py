"""storage/posix: a ballast file reserves space for afr's changelog on a full disk."""

import errno
import os
import struct
from pathlib import Path
from typing import Any

import pytest

from tests.support.storage.bricks import PosixBench, fails, in_both_modes, running
from tests.support.storage.disk_faults import seams_with
from tests.support.waiting import until
from volgraph.graph import Call, Gfid, Loc, XattropKind
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.storage.posix.disk.space import BYTES_MIN, FILE, PIECES, SPARE_INODES, Ballast

pytestmark = [pytest.mark.anyio, in_both_modes]

BLOCK = 4096
BLAME = "trusted.afr.other"


class SmallDisk(Disk):
    """A disk of 4000 blocks. Each link uses one, as a heal index entry does when its directory must grow."""

    total, free = 4000, 1000

    def fstatvfs(self, fd: int) -> os.statvfs_result:
        return os.statvfs_result((BLOCK, BLOCK, self.total, self.free, self.free, 100, 100, 100, 0, 255))

    def fallocate(self, fd: int, mode: int, offset: int, length: int) -> None:
        if not mode:
            self.ftruncate(fd, max(os.fstat(fd).st_size, offset + length))

    def ftruncate(self, fd: int, size: int) -> None:
        self.free += (os.fstat(fd).st_size - size) // BLOCK
        os.ftruncate(fd, size)

    def link(self, *args: Any, **more: Any) -> None:
        if not self.free:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        os.link(*args, **more)
        self.free -= 1

    def unlink(self, *args: Any, **more: Any) -> None:
        os.unlink(*args, **more)
        self.free += 1


async def add_blame(bench: PosixBench, gfid: Gfid, change: int) -> None:
    values = {BLAME: struct.pack(">3i", change, 0, 0)}
    await bench.brick.xattrop(Call(pid=-1), Loc(gfid), XattropKind.ADD_ARRAY, values)


async def test_ballast_lets_full_disk_record_and_clear_blame(tmp_path: Path, mode: str) -> None:
    disk = SmallDisk()
    async with running(tmp_path, mode, seams_with(disk)) as bench:
        files = [await bench.file(b"%d" % number) for number in range(100)]
        ballast_blocks = os.stat(tmp_path / ".glusterfs" / os.fsdecode(FILE)).st_size // BLOCK
        disk.free = 0  # another process has filled it
        blamed = list[Gfid]()
        with fails(errno.ENOSPC):
            for gfid in files:
                await add_blame(bench, gfid, 1)
                blamed.append(gfid)
        assert 0 < len(blamed) <= ballast_blocks // 2
        disk.free = 0
        for gfid in blamed:
            await add_blame(bench, gfid, -1)
        await add_blame(bench, files[-1], 1)  # there is free space again


async def test_zeroed_counter_is_removed_on_full_disk(tmp_path: Path, mode: str) -> None:
    disk = SmallDisk()
    async with running(tmp_path, mode, seams_with(disk)) as bench:
        gfid = await bench.file(b"f")
        disk.free = 0
        await add_blame(bench, gfid, 1)
        assert BLAME in bench.brick.brick.metadata.counters(gfid, os.fsencode(tmp_path / "f"))
        await add_blame(bench, gfid, -1)
        assert BLAME not in bench.brick.brick.metadata.counters(gfid, os.fsencode(tmp_path / "f"))


async def test_ballast_is_small_until_the_disk_fills(tmp_path: Path, mode: str) -> None:
    disk, ballast = SmallDisk(), tmp_path / ".glusterfs" / os.fsdecode(FILE)
    disk.total = disk.free = 10**9
    async with running(tmp_path, mode, seams_with(disk), io_mode="inline", health_check_interval=0.02):
        assert ballast.stat().st_size == BYTES_MIN
        disk.free = 10**6
        await until(lambda: ballast.stat().st_size > BYTES_MIN)


@pytest.mark.parametrize(("reserve", "is_held"), [("1%", True), ("0", False)])
async def test_only_brick_with_a_reserve_holds_ballast(tmp_path: Path, mode: str, reserve: str, is_held: bool) -> None:
    async with running(tmp_path, mode, reserve=reserve):
        names = os.listdir(os.fsencode(tmp_path / ".glusterfs"))
    assert {name in names for name in (FILE, *SPARE_INODES)} == {is_held}


async def test_log_that_keeps_filling_the_disk_does_not_use_up_ballast(tmp_path: Path, mode: str) -> None:
    disk, log = SmallDisk(), [BLOCK] * 50

    def allocate() -> None:
        if disk.free <= 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        disk.free -= 1

    def append() -> None:
        allocate()
        log.append(BLOCK)

    def checkpoint() -> None:
        allocate()  # the database grows first
        disk.free += len(log)
        log.clear()

    async with running(tmp_path, mode, seams_with(disk)) as bench:
        ballast = Ballast(disk, bench.brick.brick.fd, checkpoint)
        ballast.hold(80 * BLOCK, 1000 * BLOCK, 4000 * BLOCK)
        disk.free = 0
        for _ in range(2 * PIECES * len(log)):
            ballast.lend(append, is_new=True)
        assert ballast.held == 80 * BLOCK

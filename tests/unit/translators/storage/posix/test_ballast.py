"""storage/posix: on a full disk there is still room for the marks of replication."""

import errno
import os
import struct
from pathlib import Path
from typing import Any

import pytest

from tests.support.storage.bricks import Hand, fails, in_both_modes, running
from tests.support.storage.sick import seams_with
from tests.support.waiting import until
from volgraph.graph import Call, Gfid, Loc, XattropKind
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.storage.posix.disk.space import FILE

pytestmark = [pytest.mark.anyio, in_both_modes]

BLOCK = 4096
BLAME = "trusted.afr.other"


class SmallDisk(Disk):
    """A disk of 4000 blocks. Each link takes one, as an entry of a heal index does where its folder has to grow."""

    free = 1000

    def fstatvfs(self, fd: int) -> os.statvfs_result:
        return os.statvfs_result((BLOCK, BLOCK, 4000, self.free, self.free, 100, 100, 100, 0, 255))

    def fallocate(self, fd: int, mode: int, offset: int, length: int) -> None:
        self.ftruncate(fd, length)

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


async def count(hand: Hand, gfid: Gfid, change: int) -> None:
    values = {BLAME: struct.pack(">3i", change, 0, 0)}
    await hand.brick.xattrop(Call(pid=-1), Loc(gfid), XattropKind.ADD_ARRAY, values)


async def test_a_full_disk_takes_blame_and_all_of_it_can_be_taken_back(tmp_path: Path, mode: str) -> None:
    disk = SmallDisk()
    async with running(tmp_path, mode, seams_with(disk)) as hand:
        files = [await hand.file(b"%d" % number) for number in range(100)]
        held = os.stat(tmp_path / ".glusterfs" / os.fsdecode(FILE)).st_size // BLOCK
        disk.free = 0  # another program has filled it
        blamed = list[Gfid]()
        with fails(errno.ENOSPC):
            for gfid in files:
                await count(hand, gfid, 1)
                blamed.append(gfid)
        assert 0 < len(blamed) <= held // 2
        disk.free = 0
        for gfid in blamed:
            await count(hand, gfid, -1)
        await count(hand, files[-1], 1)  # there is room for more now


async def test_a_counter_that_becomes_zero_on_a_full_disk_takes_no_room(tmp_path: Path, mode: str) -> None:
    disk = SmallDisk()
    async with running(tmp_path, mode, seams_with(disk)) as hand:
        gfid = await hand.file(b"f")
        disk.free = 0
        await count(hand, gfid, 1)
        assert BLAME in hand.brick.brick.metadata.counters(gfid, os.fsencode(tmp_path / "f"))
        await count(hand, gfid, -1)
        assert BLAME not in hand.brick.brick.metadata.counters(gfid, os.fsencode(tmp_path / "f"))


async def test_a_brick_at_rest_takes_the_room_when_another_program_fills_the_disk(tmp_path: Path, mode: str) -> None:
    disk = SmallDisk()
    disk.free = 4 * 10**9  # there is much room at the start
    async with running(tmp_path, mode, seams_with(disk), io_mode="inline", health_check_interval=0.02):
        spare = tmp_path / ".glusterfs" / os.fsdecode(FILE)
        assert not spare.exists()
        disk.free = 1000
        await until(spare.exists)


async def test_a_disk_with_much_room_loses_none_of_it(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as hand:
        space = os.statvfs(tmp_path)
        if space.f_bavail < space.f_blocks // 20:
            pytest.skip("the disk of this machine is nearly full")
        await hand.file(b"f", b"1")
        assert not (tmp_path / ".glusterfs" / os.fsdecode(FILE)).exists()

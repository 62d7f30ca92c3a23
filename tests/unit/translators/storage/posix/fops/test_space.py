"""storage/posix: sizes, preallocation, holes, range copies and the reserve, in both metadata modes."""

import errno
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.storage.bricks import PosixBench, condition, fails, in_both_modes, running
from tests.support.storage.disk_faults import SlowPool, seams_with
from volgraph.graph import ROOT_GFID, SEEK_DATA, SEEK_HOLE, Call, Fd, Loc, ReadyReply, Seams
from volgraph.graph.runtime.syscalls import KEEP_SIZE, ZERO_RANGE, Disk
from volgraph.translators.storage.base import OFFSET_MAX
from volgraph.translators.storage.posix.fops.attr_ops import INLINE_MAX

pytestmark = [pytest.mark.anyio, in_both_modes]

MIB = 1 << 20


async def size_of(bench: PosixBench, fd: Fd) -> int:
    return (await bench.brick.fstat(Call(), fd)).iatt.size


# --- the size ---------------------------------------------------------------------------------------------------------


async def test_truncate_shrinks_extends_and_rejects_invalid_sizes(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid = await bench.file(b"f", b"0123456789")
        changed = await bench.brick.truncate(Call(), Loc(gfid), 4)
        assert (changed.pre and changed.pre.size, changed.post and changed.post.size) == (10, 4)
        fd = await bench.opened(gfid)
        await bench.brick.ftruncate(Call(), fd, 6)
        assert await bench.read(gfid) == b"0123\0\0"
        with fails(errno.EINVAL):
            bench.brick.truncate(Call(), Loc(gfid), -1)
        with fails(errno.EFBIG):
            bench.brick.ftruncate(Call(), fd, OFFSET_MAX)
        with fails(errno.ESTALE):
            bench.brick.truncate(Call(), Loc(bench.gfid()), 0)
        bench.brick.release(fd)


# --- a range of a file ------------------------------------------------------------------------------------------------


async def test_fallocate_allocates_blocks_and_honors_keep_size(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid = await bench.file(b"f", b"0123456789")
        fd = await bench.opened(gfid)
        changed = await bench.brick.fallocate(Call(), fd, KEEP_SIZE, 0, MIB)
        assert changed.pre is not None
        assert changed.post is not None
        assert (changed.pre.size, changed.post.size) == (10, 10)
        assert os.stat(tmp_path / "f").st_blocks * 512 >= MIB
        assert await bench.read(gfid) == b"0123456789"
        await bench.brick.fallocate(Call(), fd, 0, 4, 8192)
        assert await size_of(bench, fd) == 8196
        with fails(errno.EOPNOTSUPP):
            bench.brick.fallocate(Call(), fd, 2 | KEEP_SIZE, 0, 8192)
        assert (await bench.read(gfid))[:12] == b"0123456789\0\0"
        bench.brick.release(fd)


async def test_discard_frees_blocks_and_reads_as_zeros(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid = await bench.file(b"f", b"D" * MIB)
        fd = await bench.opened(gfid)
        before = os.stat(tmp_path / "f").st_blocks
        await bench.brick.discard(Call(), fd, 65536, MIB)
        assert os.stat(tmp_path / "f").st_blocks < before
        assert await bench.read(gfid) == b"D" * 65536 + bytes(MIB - 65536)
        assert (await bench.brick.seek(Call(), fd, 0, SEEK_HOLE)).offset == 65536
        with fails(errno.ENXIO):
            bench.brick.seek(Call(), fd, 65536, SEEK_DATA)
        await bench.brick.discard(Call(), fd, 2 * MIB, MIB)  # past EOF: nothing to do
        assert await size_of(bench, fd) == MIB
        bench.brick.release(fd)


class NoZeroRange(Disk):
    """Like tmpfs: allocates and punches holes, but lacks ZERO_RANGE."""

    def fallocate(self, fd: int, mode: int, offset: int, length: int) -> None:
        if mode & ZERO_RANGE:
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
        super().fallocate(fd, mode, offset, length)


@pytest.mark.parametrize("disk", [Disk, NoZeroRange])
async def test_zerofill_writes_zeros_and_extends_the_file(tmp_path: Path, mode: str, disk: type[Disk]) -> None:
    async with running(tmp_path, mode, seams_with(disk())) as bench:
        gfid = await bench.file(b"f", b"D" * 10_000)
        fd = await bench.opened(gfid, os.O_WRONLY | os.O_APPEND)
        changed = await bench.brick.zerofill(Call(), fd, 100, 1000)
        assert (changed.pre and changed.pre.size, changed.post and changed.post.size) == (10_000, 10_000)
        assert await bench.read(gfid) == b"D" * 100 + bytes(1000) + b"D" * 8900
        await bench.brick.zerofill(Call(attributes=False), fd, 9000, 100_000)
        assert await bench.read(gfid) == b"D" * 100 + bytes(1000) + b"D" * 7900 + bytes(100_000)
        assert os.stat(tmp_path / "f").st_blocks * 512 >= 100_000
        bench.brick.release(fd)


async def test_unsupported_range_operations_fail_with_eopnotsupp(tmp_path: Path, mode: str) -> None:
    class NoRangeOpsDisk(Disk):
        def fallocate(self, fd: int, mode: int, offset: int, length: int) -> None:
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))

        def copy_file_range(self, *args: Any) -> int:
            raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    async with running(tmp_path, mode, seams_with(NoRangeOpsDisk())) as bench:
        gfid = await bench.file(b"f", b"0123456789")
        fd = Fd(gfid)
        for refused in (
            lambda: bench.brick.fallocate(Call(), fd, 0, 0, 100),
            lambda: bench.brick.discard(Call(), fd, 0, 5),
            lambda: bench.brick.zerofill(Call(), fd, 0, 5),
            lambda: bench.brick.copy_file_range(Call(), fd, 0, fd, 10, 5),
        ):
            with fails(errno.EOPNOTSUPP):
                refused()
        assert await bench.read(gfid) == b"0123456789"


async def test_invalid_range_operations_fail_without_changing_file(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid, directory = await bench.file(b"f", b"0123456789"), await bench.dir(b"d")
        reader = await bench.opened(gfid, os.O_RDONLY)
        brick = bench.brick
        change: Callable[[Fd, int, int], object]
        for change in (
            lambda fd, offset, length: brick.fallocate(Call(), fd, 0, offset, length),
            lambda fd, offset, length: brick.discard(Call(), fd, offset, length),
            lambda fd, offset, length: brick.zerofill(Call(), fd, offset, length),
        ):
            for offset, length in ((-1, 5), (0, 0), (0, -5)):
                with fails(errno.EINVAL):
                    change(Fd(gfid), offset, length)
            for offset, length in ((OFFSET_MAX, 1), (1, OFFSET_MAX), (1 << 64, 1)):
                with fails(errno.EFBIG):
                    change(Fd(gfid), offset, length)
            with fails(errno.EBADF):
                change(reader, 0, 5)
            with fails(errno.EISDIR):
                change(Fd(directory), 0, 5)
        assert await bench.read(gfid) == b"0123456789"
        brick.release(reader)


async def test_large_range_operations_run_in_pool_and_survive_release(tmp_path: Path, mode: str) -> None:
    pool = SlowPool()
    async with running(tmp_path, mode, Seams(blocking=pool)) as bench:
        brick = bench.brick
        source, target = await bench.file(b"source", b"S" * 3 * MIB), await bench.file(b"target")
        one, two = await bench.opened(source), await bench.opened(target)
        assert isinstance(brick.zerofill(Call(), two, 0, INLINE_MAX), ReadyReply)
        assert isinstance(brick.copy_file_range(Call(), one, 0, two, 0, 5), ReadyReply)
        descriptors = len(os.listdir("/proc/self/fd"))
        futures: list[Awaitable[Any]] = [
            brick.zerofill(Call(), two, 0, 4 * MIB),
            brick.fallocate(Call(), two, 0, 0, 5 * MIB),
            brick.discard(Call(), one, 0, INLINE_MAX + 1),
            brick.copy_file_range(Call(), one, 0, two, MIB, 2 * MIB),
        ]
        brick.release(one)
        brick.release(two)
        assert len(pool.held) == 4
        pool.resume()
        replies = [await future for future in futures]
        assert (replies[1].post.size, replies[3].count) == (5 * MIB, 2 * MIB)
        assert await bench.read(target, 3 * MIB) == bytes(2 * MIB + 1) + b"S" * (MIB - 1)
        assert len(os.listdir("/proc/self/fd")) == descriptors - 2  # the two that were released


# --- copies -----------------------------------------------------------------------------------------------------------


async def test_copy_file_range_copies_between_files_and_within_one(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        source, target = await bench.file(b"source", b"0123456789"), await bench.file(b"target", b"abcdefghij")
        copied = await bench.brick.copy_file_range(Call(), Fd(source), 2, Fd(target), 8, 5)
        assert copied.pre is not None
        assert copied.post is not None
        assert (copied.count, copied.pre.size, copied.post.size, copied.post.gfid) == (5, 10, 13, target)
        assert await bench.read(target) == b"abcdefgh23456"
        fd = await bench.opened(target)
        assert (await bench.brick.copy_file_range(Call(attributes=False), fd, 0, fd, 20, 3)).count == 3
        assert await bench.read(target) == b"abcdefgh23456" + bytes(7) + b"abc"
        assert (await bench.brick.copy_file_range(Call(), Fd(source), 8, fd, 0, 100)).count == 2
        assert (await bench.brick.copy_file_range(Call(), Fd(source), 10, fd, 0, 100)).count == 0
        bench.brick.release(fd)


async def test_copy_file_range_rejects_invalid_ranges_and_fds(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid, directory = await bench.file(b"f", b"0123456789"), await bench.dir(b"d")
        fd, brick = Fd(gfid), bench.brick
        reader, appender = await bench.opened(gfid, os.O_RDONLY), await bench.opened(gfid, os.O_WRONLY | os.O_APPEND)
        for offset_in, offset_out, length, flags in ((-1, 0, 5, 0), (0, -1, 5, 0), (0, 0, -5, 0), (0, 20, 5, 1)):
            with fails(errno.EINVAL):
                brick.copy_file_range(Call(), fd, offset_in, fd, offset_out, length, flags)
        with fails(errno.EINVAL):
            brick.copy_file_range(Call(), fd, 0, fd, 4, 5)  # they overlap
        with fails(errno.EFBIG):
            brick.copy_file_range(Call(), fd, 0, fd, OFFSET_MAX, 5)
        with fails(errno.EBADF):
            brick.copy_file_range(Call(), fd, 0, reader, 20, 5)
        with fails(errno.EBADF):
            brick.copy_file_range(Call(), fd, 0, appender, 20, 5)
        with fails(errno.EISDIR):
            brick.copy_file_range(Call(), Fd(directory), 0, fd, 20, 5)
        with fails(errno.ESTALE):
            brick.copy_file_range(Call(), Fd(bench.gfid()), 0, fd, 20, 5)
        assert await bench.read(gfid) == b"0123456789"
        brick.release(reader)
        brick.release(appender)


# --- the reserve ------------------------------------------------------------------------------------------------------


class FillingDisk(Disk):
    """A disk of 1000 blocks, of which the test sets the free count. Counts the statvfs calls."""

    free = 1000
    statvfs_calls = 0

    def fstatvfs(self, fd: int) -> os.statvfs_result:
        self.statvfs_calls += 1
        return os.statvfs_result((4096, 4096, 1000, self.free, self.free, 100, 100, 100, 0, 255))


class ManualClock:
    """A clock that advances only when the test sets `now`."""

    now = 100.0

    def monotonic(self) -> float:
        return self.now


def filling_seams() -> tuple[Seams, FillingDisk, ManualClock]:
    disk, clock = FillingDisk(), ManualClock()
    seams = seams_with(disk)
    seams.clock.monotonic = clock.monotonic  # type: ignore[method-assign]
    return seams, disk, clock


async def test_below_reserve_only_allocating_client_fops_get_enospc(tmp_path: Path, mode: str) -> None:
    seams, disk, clock = filling_seams()
    async with running(tmp_path, mode, seams) as bench:
        brick = bench.brick
        gfid = await bench.file(b"f", b"0123456789")
        await bench.dir(b"d")
        fd = Fd(gfid)
        disk.free, clock.now = 9, 102.0  # the reserve is 1 percent: 10 blocks
        new = Loc(parent=ROOT_GFID, name=b"new")
        allocating_fops: list[Callable[[Call], object]] = [
            lambda call: brick.create(call, new, os.O_RDWR, 0o644, 0, Fd()),
            lambda call: brick.mkdir(call, new, 0o755, 0),
            lambda call: brick.mknod(call, new, 0o644, 0, 0),
            lambda call: brick.symlink(call, b"target", new, 0),
            lambda call: brick.writev(call, fd, b"X", 0),
            lambda call: brick.fallocate(call, fd, 0, 0, 100),
            lambda call: brick.zerofill(call, fd, 0, 100),
            lambda call: brick.copy_file_range(call, fd, 0, fd, 10, 5),
        ]
        for allocate in allocating_fops:
            with fails(errno.ENOSPC):
                allocate(bench.call())
        assert await bench.read(gfid) == b"0123456789"
        assert await bench.names() == [b"d", b"f"]
        await brick.setxattr(Call(), Loc(gfid), {"trusted.afr.other": b"\0\0\0\1" * 3})
        await brick.truncate(Call(), Loc(gfid), 5)
        await brick.discard(Call(), fd, 0, 5)
        await brick.rename(Call(), Loc(parent=ROOT_GFID, name=b"d"), Loc(parent=ROOT_GFID, name=b"e"))
        await brick.rmdir(Call(), Loc(parent=ROOT_GFID, name=b"e"))
        await brick.writev(Call(pid=-6), fd, b"healed", 0)
        assert await bench.read(gfid) == b"healed"
        assert await bench.names() == [b"f"]
        with fails(errno.ENOSPC):  # the brick was below its reserve throughout
            brick.writev(bench.call(), fd, b"X", 0)


async def test_brick_full_at_startup_reports_full_immediately(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode):
        pass
    seams, disk, _ = filling_seams()
    disk.free = 9
    async with running(tmp_path, mode, seams) as bench:
        assert condition(bench.brick) == ["up", "full"]


async def test_statfs_refreshes_the_full_status(tmp_path: Path, mode: str) -> None:
    """`volgraph status` relies on this when other processes fill or free the disk."""
    seams, disk, _ = filling_seams()
    async with running(tmp_path, mode, seams) as bench:
        for disk.free, health in ((0, ["up", "full"]), (900, ["up"])):
            await bench.brick.statfs(Call(), Loc(ROOT_GFID))
            assert condition(bench.brick) == health


async def test_free_space_is_polled_at_most_once_per_second(tmp_path: Path, mode: str) -> None:
    seams, disk, clock = filling_seams()
    async with running(tmp_path, mode, seams, reserve="40960") as bench:
        await bench.file(b"f")
        gfid = await bench.file(b"g")
        for number in range(100):
            await bench.brick.writev(Call(), Fd(gfid), bytes(100_000), number)
        assert disk.statvfs_calls == 1
        disk.free = 9
        await bench.file(b"h")
        clock.now += 1.0
        with fails(errno.ENOSPC):
            bench.brick.mkdir(bench.call(), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)
        disk.free = 10
        with fails(errno.ENOSPC):
            bench.brick.writev(Call(), Fd(gfid), b"X", 0)
        assert disk.statvfs_calls == 2
        clock.now += 1.0
        await bench.brick.writev(Call(), Fd(gfid), b"X", 0)
        assert disk.statvfs_calls == 3


async def test_space_freed_by_unlink_is_usable_immediately(tmp_path: Path, mode: str) -> None:
    seams, disk, clock = filling_seams()
    async with running(tmp_path, mode, seams, reserve="40960") as bench:
        await bench.file(b"large")
        disk.free = 9
        clock.now += 1.0
        with fails(errno.ENOSPC):
            await bench.file(b"small")
        await bench.brick.unlink(bench.call(), Loc(parent=ROOT_GFID, name=b"large"))
        disk.free = 10
        await bench.file(b"small")


async def test_writes_notice_a_full_disk_within_a_mebibyte(tmp_path: Path, mode: str) -> None:
    seams, disk, clock = filling_seams()
    async with running(tmp_path, mode, seams, reserve="1%") as bench:
        gfid = await bench.file(b"f")
        fd = await bench.opened(gfid)
        disk.free, clock.now = 9, 200.0
        done = 0
        with fails(errno.ENOSPC):
            while done < 2 * MIB:
                done += (await bench.brick.writev(Call(), fd, bytes(4096), done)).count
        assert done <= MIB
        bench.brick.release(fd)


@pytest.mark.parametrize("zero", ["0", "0%", "0KB"])
async def test_zero_reserve_disables_free_space_polling(tmp_path: Path, mode: str, zero: str) -> None:
    seams, disk, _ = filling_seams()
    disk.free = 0
    async with running(tmp_path, mode, seams, reserve=zero) as bench:
        await bench.file(b"f", b"data")
        assert disk.statvfs_calls == 0


# --- the descriptors of a long copy -----------------------------------------------------------------------------------


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_failed_large_copy_closes_no_descriptor_twice(tmp_path: Path, mode: str, io_mode: str) -> None:
    closed_twice: list[int] = []

    class FullDisk(Disk):
        def copy_file_range(self, *args: Any) -> int:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        def close(self, fd: int) -> None:
            try:
                os.close(fd)
            except OSError:
                closed_twice.append(fd)

    async with running(tmp_path, mode, seams_with(FullDisk()), io_mode=io_mode) as bench:
        assert await bench.brick.graph.up(30)
        source, target = await bench.file(b"source", b"S"), await bench.file(b"target")
        with fails(errno.ENOSPC):
            await bench.brick.copy_file_range(Call(), Fd(source), 0, Fd(target), 0, 2 * MIB)
    assert closed_twice == []


async def test_large_copy_abandoned_in_queue_leaks_no_descriptor(tmp_path: Path, mode: str) -> None:
    pool = SlowPool()
    async with running(tmp_path, mode, Seams(blocking=pool)) as bench:
        source, target = await bench.file(b"source", b"S"), await bench.file(b"target")
        one, two = await bench.opened(source), await bench.opened(target)
        descriptors = len(os.listdir("/proc/self/fd"))
        reply = bench.brick.copy_file_range(Call(), one, 0, two, 0, 2 * MIB)
        bench.brick._worker.give_up("the disk hangs")
        future, call, args = pool.held.pop()
        pool.resume()
        with pytest.raises(OSError, match="went down") as caught:
            call(*args)
        future.reject(caught.value)
        with fails(errno.ENOTCONN):
            await reply
        assert len(os.listdir("/proc/self/fd")) == descriptors

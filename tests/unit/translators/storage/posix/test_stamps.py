"""The stamp table of storage/posix: its format, its cost, and disks on which it cannot be used."""

import errno
import os
import shutil
import struct
import threading
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import anyio
import pytest

from tests.support.storage.bricks import AS_ROOT, fails, running
from tests.support.storage.stamps import AFR_KEYS, GFID, LONG, MIRROR, OTHER, create, drift, old_file
from volgraph.graph import ROOT_LOC, Fd, Flock, Loc, LockCommand, LockType, NewAttributes, Seams
from volgraph.graph.runtime.seams import Clock
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.xdata import CHANGED, UNCHANGED
from volgraph.translators import Posix
from volgraph.translators.storage.drift import WINDOW_NS
from volgraph.translators.storage.posix.disk.diagnose import ReadOnlyDisk

pytestmark = pytest.mark.anyio

TABLE = ".glusterfs/volgraph.stamps"
START_NS = 10**18


class ManualDisk(Disk, Clock):
    """A disk and a clock that agree on the time, which passes only when a test sets `now`."""

    def __init__(self) -> None:
        self.now = START_NS
        self.calls = Counter[str]()
        self.write_takes_ns = 0

    def time_ns(self) -> int:
        return self.now

    def fstat(self, fd: int) -> os.stat_result:  # type: ignore[override]
        self.calls["fstat"] += 1
        return os.fstat(fd)

    def pwrite(self, fd: int, data: Any, offset: int) -> int:  # type: ignore[override]
        self.calls["pwrite"] += 1
        count = os.pwrite(fd, data, offset)
        self.now += self.write_takes_ns
        os.utime(fd, ns=(self.now, self.now))
        return count


@asynccontextmanager
async def mirrored(directory: Path, disk: Disk | None = None, mode: str = "auto") -> AsyncIterator[Posix]:
    seams = Seams(clock=disk) if isinstance(disk, Clock) else Seams()
    seams.blocking.disk = disk or Disk()
    async with running(directory, mode, seams, health_check_interval=0, io_mode="inline") as bench:
        await bench.brick.lookup(MIRROR.with_xdata(AFR_KEYS), ROOT_LOC)
        yield bench.brick


def append(path: Path, mtime_ns: int | None = None) -> None:
    with path.open("ab") as file:
        file.write(b"edit")
    if mtime_ns is not None:
        os.utime(path, ns=(mtime_ns, mtime_ns))


async def test_stamp_record_has_documented_format(tmp_path: Path) -> None:
    async with mirrored(tmp_path) as brick:
        await old_file(brick)
    inode = (tmp_path / "f").stat().st_ino
    segment = (tmp_path / TABLE / f"{inode // 4096:x}").read_bytes()
    assert struct.unpack_from(">B15sQq", segment, inode % 4096 * 32) == (1, GFID[1:], 4, 10**18)


async def test_edit_while_brick_is_stopped_is_reported_as_drift(tmp_path: Path) -> None:
    async with mirrored(tmp_path) as brick:
        await create(brick)  # still open when the brick stops
    async with mirrored(tmp_path) as brick:
        assert await drift(brick) == UNCHANGED
    append(tmp_path / "f", (tmp_path / "f").stat().st_mtime_ns)
    async with mirrored(tmp_path) as brick:
        assert await drift(brick) == CHANGED


async def test_unmirrored_brick_has_no_stamp_table(tmp_path: Path) -> None:
    async with running(tmp_path) as bench:
        await bench.file(b"f", b"data")
    assert not (tmp_path / TABLE).exists()


async def test_writes_within_stamp_window_cost_no_extra_system_call(tmp_path: Path) -> None:
    disk, terse = ManualDisk(), MIRROR.with_xdata(None)
    terse.attributes = False
    async with mirrored(tmp_path, disk) as brick:
        fd = await create(brick)
        disk.calls.clear()
        for number in range(99):
            disk.now += WINDOW_NS // 100
            await brick.writev(terse, fd, b"data", 4 * number)
        assert disk.calls == {"pwrite": 99}
        assert await drift(brick) == UNCHANGED


async def test_write_outlasting_stamp_window_is_stamped_before_reply(tmp_path: Path) -> None:
    disk = ManualDisk()
    async with mirrored(tmp_path, disk) as brick:
        fd = await create(brick)
        disk.write_takes_ns = 2 * WINDOW_NS
        await brick.writev(MIRROR, fd, b"slow", 4)
        assert await drift(brick) == UNCHANGED


async def test_edit_of_open_file_after_stamp_window_is_drift(tmp_path: Path) -> None:
    disk = ManualDisk()
    async with mirrored(tmp_path, disk) as brick:
        fd = await create(brick)
        disk.now += WINDOW_NS + 1
        append(tmp_path / "f", disk.now)
        assert await drift(brick) == CHANGED
        await brick.writev(MIRROR, fd, b"more", 0)
        brick.release(fd)
        assert await drift(brick) == CHANGED


@pytest.mark.parametrize("skew_ns", [-(10**10), 10**10])
async def test_file_system_with_skewed_clock_gets_exact_stamps(tmp_path: Path, skew_ns: int) -> None:
    class Skewed(ManualDisk):
        def time_ns(self) -> int:
            return self.now + skew_ns

    disk = Skewed()
    async with mirrored(tmp_path, disk) as brick:
        fd = await create(brick)
        disk.now += 2 * WINDOW_NS
        await brick.writev(MIRROR, fd, b"more", 4)
        assert await drift(brick) == UNCHANGED
        append(tmp_path / "f", disk.now)
        assert await drift(brick) == CHANGED


@pytest.mark.both_loops
@pytest.mark.parametrize(("writer", "expected"), [(MIRROR, UNCHANGED), (OTHER, CHANGED)], ids=["mirror", "other"])
async def test_write_during_threaded_fallocate_is_drift_unless_from_mirror(
    tmp_path: Path, writer: Any, expected: bytes
) -> None:
    changed, proceed = threading.Event(), threading.Event()

    class Slow(Disk):
        def fallocate(self, fd: int, mode: int, offset: int, length: int) -> None:
            super().fallocate(fd, mode, offset, length)
            if length == LONG:  # not the ballast
                changed.set()
                proceed.wait()

    async with mirrored(tmp_path, Slow()) as brick:
        await old_file(brick)
        reply = brick.fallocate(MIRROR, Fd(GFID, os.O_RDWR), 0, 0, LONG)
        try:
            await anyio.to_thread.run_sync(changed.wait)
            await brick.writev(writer, Fd(GFID, os.O_RDWR), b"more", LONG)
        finally:
            proceed.set()
        await reply
        assert await drift(brick) == expected


async def test_failed_truncate_does_not_hide_an_edit(tmp_path: Path) -> None:
    class Refusing(Disk):
        def ftruncate(self, fd: int, length: int) -> None:  # type: ignore[override]
            if not length:
                raise OSError(errno.EPERM, "append-only")
            os.ftruncate(fd, length)

    async with mirrored(tmp_path, Refusing()) as brick:
        await old_file(brick)
        append(tmp_path / "f")
        with fails(errno.EPERM):
            await brick.truncate(MIRROR, Loc(GFID), 0)
        assert await drift(brick) == CHANGED


async def test_mtime_overflowing_stamp_record_is_set_and_reported_changed(tmp_path: Path) -> None:
    async with mirrored(tmp_path) as brick:
        await old_file(brick)
        await brick.setattr(MIRROR, Loc(GFID), NewAttributes(mtime_ns=1 << 63))
        fits = (tmp_path / "f").stat().st_mtime_ns < 1 << 63  # the file system may have clamped it
        assert await drift(brick) == (UNCHANGED if fits else CHANGED)


@pytest.mark.parametrize("damage", ["deleted", "emptied", "garbage", "not a directory"])
async def test_damaged_stamp_table_gives_unknown_drift_and_allows_writes(tmp_path: Path, damage: str) -> None:
    async with mirrored(tmp_path) as brick:
        await old_file(brick)
    (segment,) = (tmp_path / TABLE).iterdir()
    segment.write_bytes(b"\1" * (1 << 17) if damage == "garbage" else b"")
    if damage in ("deleted", "not a directory"):
        shutil.rmtree(tmp_path / TABLE)
    if damage == "not a directory":
        (tmp_path / TABLE).touch()
    async with mirrored(tmp_path) as brick:
        assert await drift(brick) is None
        await brick.writev(MIRROR, Fd(GFID, os.O_RDWR), b"more", 4)
        assert await drift(brick) == (None if damage == "not a directory" else UNCHANGED)


async def test_read_only_brick_reads_its_stamp_table(tmp_path: Path) -> None:
    async with mirrored(tmp_path) as brick:
        await old_file(brick)
    async with mirrored(tmp_path, ReadOnlyDisk(Disk())) as brick:
        assert brick.read_only
        assert await drift(brick) == UNCHANGED
        append(tmp_path / "f")
        assert await drift(brick) == CHANGED


@pytest.mark.skipif(not AS_ROOT, reason="needs root")
async def test_stamp_table_belongs_to_brick_owner(tmp_path: Path) -> None:
    os.chown(tmp_path, 4711, 4711)
    async with mirrored(tmp_path) as brick:
        await old_file(brick)
    table = [tmp_path / TABLE, *(tmp_path / TABLE).iterdir()]
    assert [path.stat().st_uid for path in table] == [4711, 4711]
    for path in table:
        os.chown(path, 0, 0)  # as if root had been killed before the chown
    async with mirrored(tmp_path):
        assert [path.stat().st_uid for path in table] == [4711, 4711]


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_edit_right_after_an_unlock_is_reported_as_drift(tmp_path, io_mode):
    """A mount releases the fd of a closed file up to half a second later."""
    seams = Seams(clock=(disk := ManualDisk()))
    seams.blocking.disk = disk
    async with running(tmp_path, "auto", seams, health_check_interval=0, io_mode=io_mode) as bench:
        brick = bench.brick
        await brick.lookup(MIRROR.with_xdata(AFR_KEYS), ROOT_LOC)
        fd = await create(brick)
        await brick.finodelk(MIRROR.owned_by(b"owner"), "mirror", fd, LockCommand.SET, Flock(LockType.WRITE))
        await brick.writev(MIRROR, fd, b"more", 0)
        await brick.finodelk(MIRROR.owned_by(b"owner"), "mirror", fd, LockCommand.SET, Flock(LockType.UNLOCK))
        assert await drift(brick) == UNCHANGED
        append(tmp_path / "f", disk.now + 1)
        assert await drift(brick) == CHANGED

"""storage/posix keeps the times of GlusterFS's clients (`trusted.glusterfs.mdata`) on a brick that has them."""

import os
import stat
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.storage.bricks import MODES, PosixBench, running
from volgraph.graph import NOW_NS, ROOT_GFID, Attributes, Call, Fd, Gfid, Loc, NewAttributes
from volgraph.graph.fops import PARENT_SHIFT, Stamp
from volgraph.graph.xdata import PRE_IMAGE_KEY
from volgraph.translators.common.missed_changes import PreImage, unpack
from volgraph.translators.storage.posix.fops.times import KEY, Times

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.skipif("xattr" not in MODES, reason="NOT RUN: GlusterFS's brick format (needs root)"),
]

ROOT_TIME = 10**18
"""One hour before the first timestamp in these tests."""
T = ROOT_TIME + 3600 * 10**9
CREATED = Stamp.ALL | Stamp.CONTENTS << PARENT_SHIFT
WRITTEN = Stamp.CONTENTS
ENTRY_CHANGED = Stamp.CTIME | Stamp.CONTENTS << PARENT_SHIFT


def stamped(flags: int, at: int, **xdata: Any) -> Call:
    return Call(xdata=xdata or None, stamp_ns=at, stamp_flags=flags)


@asynccontextmanager
async def brick_of_glusterfs(directory: Path, **options: Any) -> AsyncIterator[PosixBench]:
    """Yield a brick whose root has mdata, as it does after the first lookup by a client that sends timestamps."""
    os.setxattr(directory, KEY, Times(ROOT_TIME, ROOT_TIME, ROOT_TIME).packed())
    async with running(directory, "xattr", **options) as bench:
        yield bench


@pytest.fixture(params=["inline", "worker"])
async def bench(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[PosixBench]:
    async with brick_of_glusterfs(tmp_path, io_mode=request.param) as bench:
        yield bench


def on_disk(bench: PosixBench, name: str = "f") -> Times | None:
    try:
        return Times.unpacked(os.getxattr(bench.directory / name, KEY, follow_symlinks=False))
    except OSError:
        return None


async def reported(bench: PosixBench, gfid: Gfid) -> Times:
    reply: Attributes = await bench.brick.stat(Call(), Loc(gfid))
    return Times.of_stat(reply.iatt.st)


async def create(bench: PosixBench, name: bytes = b"f", at: int = T) -> Fd:
    """Create a file as a client that sends timestamps, and return its open fd."""
    fd, gfid = Fd(flags=os.O_RDWR), bench.gfid()
    call = stamped(CREATED, at, **{"gfid-req": gfid})
    await bench.brick.create(call, Loc(parent=ROOT_GFID, name=name), os.O_RDWR | os.O_EXCL, 0o644, 0, fd)
    fd.gfid = gfid
    return fd


def test_mdata_encoding_matches_glusterfs() -> None:
    written = "01" + "00" * 8 + "000000006b031a640000000009a81457" + 2 * "000000003b9aca00000000001dcd6500"
    times = Times.unpacked(bytes.fromhex(written))

    assert times == Times(1795365476_162010199, 1000000000_500000000, 1000000000_500000000)
    assert times.packed().hex() == written
    assert Times.unpacked(b"\2" + times.packed()[1:]) is None
    assert Times.unpacked(times.packed()[:-1]) is None


async def test_brick_without_root_mdata_stores_none(tmp_path: Path) -> None:
    async with running(tmp_path, "xattr") as bench:
        fd = await create(bench)
        await bench.brick.writev(stamped(WRITTEN, T + 5), fd, b"x", 0)

        assert on_disk(bench) is None
        assert on_disk(bench, ".") is None
        assert bench.brick._dispatch == bench.brick._run_inline, "unused mdata support must add no dispatch overhead"


async def test_client_timestamp_is_reported_for_new_file_and_parent(bench: PosixBench) -> None:
    fd = await create(bench)

    assert on_disk(bench) == await reported(bench, fd.gfid) == Times(T, T, T)
    assert on_disk(bench, ".") == await reported(bench, ROOT_GFID) == Times(T, T, ROOT_TIME)
    looked_up = await bench.brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"f"))
    assert looked_up.postparent is not None
    assert Times.of_stat(looked_up.iatt.st) == Times(T, T, T)
    assert Times.of_stat(looked_up.postparent.st) == Times(T, T, ROOT_TIME)
    (entry,) = await bench.entries()
    assert entry.iatt is not None
    assert Times.of_stat(entry.iatt.st) == Times(T, T, T)


async def test_unlink_pre_image_uses_mdata_mtime(bench: PosixBench) -> None:
    fd = await create(bench)

    removed = await bench.brick.unlink(Call(xdata={PRE_IMAGE_KEY: 1}), Loc(parent=ROOT_GFID, name=b"f"))

    assert removed.xdata is not None
    assert [entry.pre_image for entry in unpack(removed.xdata[PRE_IMAGE_KEY])] == [PreImage(fd.gfid, 0, T)]


async def test_write_reply_has_mdata_times_before_and_after(bench: PosixBench) -> None:
    fd = await create(bench)

    written = await bench.brick.writev(stamped(WRITTEN, T + 7), fd, b"x", 0)

    assert written.pre is not None
    assert written.post is not None
    assert Times.of_stat(written.pre.st) == Times(T, T, T)
    assert Times.of_stat(written.post.st) == Times(T + 7, T + 7, T)
    assert (written.pre.size, written.post.size, written.post.nlink) == (0, 1, 1)


async def test_write_without_reply_attributes_still_updates_mdata(bench: PosixBench) -> None:
    fd = await create(bench)
    call = stamped(WRITTEN, T + 7)
    call.attributes = False

    await bench.brick.writev(call, fd, b"x", 0)

    assert on_disk(bench) == Times(T + 7, T + 7, T)


async def test_resize_updates_mdata_mtime_without_client_timestamp(bench: PosixBench) -> None:
    fd = await create(bench)

    await bench.brick.setattr(Call(), Loc(fd.gfid), NewAttributes(size=5))
    by_gfid = on_disk(bench)
    await bench.brick.fsetattr(Call(), fd, NewAttributes(size=7))
    by_fd = on_disk(bench)

    assert by_gfid is not None
    assert by_fd is not None
    assert T < by_gfid.mtime_ns < by_fd.mtime_ns
    assert by_fd.ctime_ns >= by_fd.mtime_ns


async def test_write_without_client_timestamp_advances_mdata_times(bench: PosixBench) -> None:
    fd = await create(bench)
    before = bench.brick.seams.clock.time_ns()

    await bench.brick.writev(Call(), fd, b"x", 0)
    await bench.file(b"unstamped")

    times = await reported(bench, fd.gfid)
    assert times.mtime_ns >= before
    assert (times.ctime_ns, times.atime_ns) == (times.mtime_ns, T)
    assert (await reported(bench, ROOT_GFID)).mtime_ns >= before
    assert on_disk(bench, "unstamped") is None, "the file system's times suffice"


async def test_healer_changes_mdata_only_through_setattr(bench: PosixBench) -> None:
    fd = await create(bench)
    healer = Call(pid=-6)

    await bench.brick.writev(healer, fd, b"x", 0)
    assert on_disk(bench) == Times(T, T, T)
    await bench.brick.setattr(healer, Loc(fd.gfid), NewAttributes(mtime_ns=T - 9))
    assert on_disk(bench) == await reported(bench, fd.gfid) == Times(T, T - 9, T)


async def test_later_client_timestamp_wins_regardless_of_arrival_order(bench: PosixBench) -> None:
    fd = await create(bench)

    for at in (T + 9, T + 5):
        await bench.brick.writev(stamped(WRITTEN, at), fd, b"x", 0)

    assert on_disk(bench) == Times(T + 9, T + 9, T)


async def test_setattr_can_move_mdata_mtime_backwards(bench: PosixBench) -> None:
    fd = await create(bench)

    reply = await bench.brick.fsetattr(stamped(Stamp.CTIME, T + 3), fd, NewAttributes(mtime_ns=123, atime_ns=NOW_NS))

    times = on_disk(bench)
    assert times is not None
    assert (times.ctime_ns, times.mtime_ns) == (T + 3, 123)
    assert times.atime_ns == (bench.directory / "f").stat().st_atime_ns > T
    assert reply.post is not None
    assert Times.of_stat(reply.post.st) == times


async def test_times_before_1970_are_kept(bench: PosixBench) -> None:
    fd = await create(bench)
    await bench.brick.setattr(Call(), Loc(fd.gfid), NewAttributes(atime_ns=-1, mtime_ns=-3 * 10**9 + 5))
    times = await reported(bench, fd.gfid)

    assert (times.atime_ns, times.mtime_ns) == (-1, -3 * 10**9 + 5)
    assert on_disk(bench) == times


async def test_entry_operations_update_mdata_of_object_and_parents(bench: PosixBench) -> None:
    fd = await create(bench)
    call = stamped(CREATED, T, **{"gfid-req": bench.gfid()})
    directory = (await bench.brick.mkdir(call, Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)).iatt.gfid

    await bench.brick.link(stamped(ENTRY_CHANGED, T + 1), Loc(fd.gfid), Loc(parent=directory, name=b"second"))
    assert (on_disk(bench), on_disk(bench, "d")) == (Times(T + 1, T, T), Times(T + 1, T + 1, T))
    old, new = Loc(parent=directory, name=b"second"), Loc(parent=ROOT_GFID, name=b"third")
    renamed = await bench.brick.rename(stamped(ENTRY_CHANGED, T + 2), old, new)
    assert Times.of_stat(renamed.iatt.st) == on_disk(bench) == Times(T + 2, T, T)
    assert (on_disk(bench, "d"), on_disk(bench, ".")) == (Times(T + 2, T + 2, T), Times(T + 2, T + 2, ROOT_TIME))
    await bench.brick.unlink(stamped(ENTRY_CHANGED, T + 3), new)
    assert (on_disk(bench), on_disk(bench, ".")) == (Times(T + 3, T, T), Times(T + 3, T + 3, ROOT_TIME))
    await bench.brick.rmdir(stamped(ENTRY_CHANGED, T + 4), Loc(parent=ROOT_GFID, name=b"d"))
    assert on_disk(bench, ".") == Times(T + 4, T + 4, ROOT_TIME)


@pytest.mark.parametrize("kind", [stat.S_IFIFO, stat.S_IFLNK])
async def test_fifos_and_symlinks_store_mdata_times(bench: PosixBench, kind: int) -> None:
    call, loc = stamped(CREATED, T, **{"gfid-req": bench.gfid()}), Loc(parent=ROOT_GFID, name=b"f")
    if kind == stat.S_IFLNK:
        reply = await bench.brick.symlink(call, b"target", loc, 0)
    else:
        reply = await bench.brick.mknod(call, loc, kind | 0o644, 0, 0)

    assert Times.of_stat(reply.iatt.st) == on_disk(bench) == Times(T, T, T)
    assert stat.S_IFMT(reply.iatt.mode) == kind


async def test_unlinked_open_file_keeps_tracking_mdata_times(bench: PosixBench) -> None:
    fd = await create(bench)
    await bench.brick.unlink(stamped(ENTRY_CHANGED, T + 1), Loc(parent=ROOT_GFID, name=b"f"))

    written = await bench.brick.writev(stamped(WRITTEN, T + 2), fd, b"x", 0)

    assert written.post is not None
    assert Times.of_stat(written.post.st) == Times(T + 2, T + 2, T)
    bench.brick.release(fd)


async def test_recreated_gfid_does_not_inherit_cached_times(bench: PosixBench) -> None:
    fd = await create(bench)
    bench.brick.release(fd)
    loc = Loc(parent=ROOT_GFID, name=b"f")
    await bench.brick.unlink(Call(), loc)

    again = Call(xdata={"gfid-req": fd.gfid})
    reply = await bench.brick.mknod(again, loc, stat.S_IFREG | 0o644, 0, 0)

    assert reply.iatt.mtime_ns > T
    assert on_disk(bench) is None


async def test_read_updates_atime_once_per_modification(bench: PosixBench) -> None:
    fd = await create(bench)
    await bench.brick.writev(stamped(WRITTEN, T + 1), fd, b"x", 0)

    for at in (T + 5, T + 6):
        await bench.brick.readv(stamped(Stamp.ATIME, at), fd, 1, 0)

    assert on_disk(bench) == Times(T + 1, T + 1, T + 5)


async def test_create_of_existing_file_changes_no_times(bench: PosixBench) -> None:
    first = await create(bench)
    call = stamped(CREATED, T + 9, **{"gfid-req": bench.gfid()})

    fd = Fd(flags=os.O_RDWR)
    await bench.brick.create(call, Loc(parent=ROOT_GFID, name=b"f"), os.O_RDWR, 0o644, 0, fd)

    assert on_disk(bench) == await reported(bench, first.gfid) == Times(T, T, T)
    assert on_disk(bench, ".") == Times(T, T, ROOT_TIME)


async def test_ctime_off_reports_file_system_times(tmp_path: Path) -> None:
    async with brick_of_glusterfs(tmp_path, ctime=False) as bench:
        fd = await create(bench)

        assert (await reported(bench, fd.gfid)).mtime_ns == (tmp_path / "f").stat().st_mtime_ns
        assert on_disk(bench) is None


async def test_mdata_times_survive_brick_restart(tmp_path: Path) -> None:
    async with brick_of_glusterfs(tmp_path) as bench:
        gfid = (await create(bench)).gfid
    async with running(tmp_path) as bench:
        assert await reported(bench, gfid) == Times(T, T, T)

"""Writes through afr: each replica either applies a write or is blamed for missing it."""

import errno
import os
from typing import Any

import pytest

from tests.support.cluster.bench import FaultyLink, ReplyGate, afr_of, awaiting, create_open_file, mirror
from volgraph.graph import NOW_NS, Fd, Loc, NewAttributes, fail

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def test_write_reaches_every_replica_and_leaves_clean_changelog() -> None:
    async with mirror() as bench:
        await bench.mkdir("d")
        await bench.write("d/f", b"hello")

        assert await bench.read("d/f") == b"hello"
        assert bench.images_equal()
        assert bench.pending_counters() == [{}, {}]


async def test_replica_offline_during_write_is_blamed_and_not_read() -> None:
    async with mirror() as bench:
        await bench.write("f", b"old")
        with bench.offline(1):
            await bench.write("f", b"new!")

        assert await bench.read("f") == b"new!"
        assert bench.pending_counters() == [{"trusted.afr.b1": (1, 0, 0)}, {}]


async def test_replica_failing_a_write_is_blamed_and_flagged_incomplete() -> None:
    async with mirror() as bench:
        await bench.write("f", b"old")
        bench.links[0].refuse = lambda name, args: fail(errno.EIO) if name == "writev" else None
        fd = await bench.open("f")
        await bench.top.writev(bench.call, fd, b"new", 0)
        bench.links[0].refuse = lambda name, args: None
        await bench.top.flush(bench.call, fd)

        itself = {"trusted.afr.dirty": (1, 0, 0), "trusted.afr.mirror.volgraph-incomplete": (1, 0, 0)}
        assert bench.pending_counters() == [itself, {"trusted.afr.b0": (1, 0, 0)}]
        assert await bench.read("f") == b"new"


async def test_create_failing_everywhere_with_eexist_records_no_blame() -> None:
    async with mirror() as bench:
        await bench.create("f")
        with pytest.raises(FileExistsError):
            await bench.create("f")

        assert bench.pending_counters() == [{}, {}]


async def test_missed_create_records_data_and_metadata_blame() -> None:
    async with mirror() as bench:
        bench.links[1].go_down()
        await bench.create("f")

        assert bench.bricks[0].marks()[(await bench.find("f")).gfid]["trusted.afr.b1"] == (1, 1, 0)


async def test_below_quorum_nothing_is_written() -> None:
    async with mirror(quorum_type="fixed", quorum_count=2) as bench:
        await bench.write("f", b"old")
        fd = await bench.open("f")
        bench.links[1].go_down()
        with pytest.raises(OSError) as caught:
            await bench.top.writev(bench.call, fd, b"new", 0)

        assert caught.value.errno == errno.ENOTCONN
        bench.links[1].come_up()
        assert await bench.read("f") == b"old"


async def test_mutual_blame_is_split_brain_and_reads_fail_with_eio() -> None:
    async with mirror() as bench:
        await bench.write("f", b"old")
        gfid = (await bench.find("f")).gfid
        with bench.offline(1):
            await bench.write("f", b"only on 0")
        with bench.offline(0):
            await bench.write("f", b"and only on 1")
        with pytest.raises(OSError) as caught:
            await bench.read("f")
        assert caught.value.errno == errno.EIO
        report = await bench.top.heal()  # type: ignore[attr-defined]

        assert [item.gfid for item in report.split_brain] == [gfid]
        assert {brick.image()["/f"].content for brick in bench.bricks} == {b"only on 0", b"and only on 1"}


async def test_setting_times_to_now_gives_identical_timestamps_on_replicas() -> None:
    async with mirror() as bench:
        await bench.write("f", b"x")
        gfid = (await bench.find("f")).gfid
        await bench.top.setattr(bench.call, Loc(gfid), NewAttributes(mtime_ns=NOW_NS, atime_ns=NOW_NS))
        first, second = [(await brick.stat(bench.call, Loc(gfid))).iatt for brick in bench.bricks]

        assert (first.mtime_ns, first.atime_ns) == (second.mtime_ns, second.atime_ns)


async def test_truncating_create_is_ordered_with_concurrent_writes() -> None:
    async with mirror() as bench:
        await bench.write("f", b"0123456789")
        appending = await bench.open("f", os.O_RDWR | os.O_APPEND)
        await bench.top.writev(bench.call, appending, b"more", 0)
        writing = await bench.open("f")
        gate = ReplyGate(bench.links[1], "writev")
        async with gate.holding(bench.top.writev, bench.call, writing, b"WWWW", 0) as group:
            flags, fd = os.O_RDWR | os.O_CREAT | os.O_TRUNC, Fd(flags=os.O_RDWR)
            loc = await bench.loc("f")
            group.start_soon(awaiting, bench.top.create, bench.call_with_gfid(), loc, flags, 0o644, 0, fd)
            gate.open()
        await bench.top.writev(bench.call, appending, b"abc", 0)
        await bench.top.flush(bench.call, appending)

        assert await bench.read("f") == b"abc"
        assert bench.images_equal()
        assert bench.pending_counters() == [{}, {}]


async def test_create_of_existing_file_records_no_data_blame() -> None:
    """A replica that fails a create lacks the data only if the file is new. Here it is the only good replica."""
    async with mirror() as bench:
        await bench.write("f", b"old")
        with bench.offline(0):
            await bench.write("f", b"new")
        bench.links[1].refuse = lambda name, args: fail(errno.ENOSPC) if name == "create" else None
        flags, fd = os.O_RDWR | os.O_CREAT, Fd(flags=os.O_RDWR)
        await bench.top.create(bench.call_with_gfid(), await bench.loc("f"), flags, 0o644, 0, fd)
        bench.links[1].refuse = lambda name, args: None

        assert await bench.read("f") == b"new"
        assert (await afr_of(bench).heal()).clean


async def test_unlink_does_not_trust_stale_replicas_enoent() -> None:
    async with mirror() as bench:
        with bench.offline(1):
            await bench.write("f", b"here")
        bench.links[0].refuse = lambda name, args: fail(errno.ENOTCONN) if name == "entrylk" else None
        with pytest.raises(OSError) as caught:
            await bench.unlink("f")
        bench.links[0].refuse = lambda name, args: None

        assert caught.value.errno == errno.ENOTCONN
        assert await bench.read("f") == b"here"


@pytest.mark.parametrize("free_bytes", [0, 2])
async def test_write_without_quorum_space_raises_enospc_naming_full_replicas(free_bytes: int) -> None:
    """A nearly full disk returns a short write instead of an error."""
    async with mirror(3) as bench:
        fd = await create_open_file(bench, b"")
        for link in bench.links[1:]:

            def nearly_full(fop: Any, *args: Any, link: FaultyLink = link) -> Any:
                if fop.__name__ != "writev":
                    return FaultyLink.relay(link, fop, *args)
                if not free_bytes:
                    raise fail(errno.ENOSPC, "the disk")
                call, fd, data, *rest = args
                return FaultyLink.relay(link, fop, call, fd, data[:free_bytes], *rest)

            link.relay = nearly_full  # type: ignore[method-assign]
        with pytest.raises(OSError) as caught:
            await bench.top.writev(bench.call, fd, b"0123456789", 0)

        assert (caught.value.errno, caught.value.filename) == (errno.ENOSPC, "b1, b2")

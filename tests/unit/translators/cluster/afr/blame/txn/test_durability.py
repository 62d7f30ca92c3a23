"""Data is synced before the post-op clears its dirty flag, and a failed sync is reported."""

import errno
import os
from typing import Any

import anyio
import pytest

from tests.support.cluster.bench import FaultyLink, afr_of, clients, create_open_file, lock_count, mirror
from volgraph.graph import Translator, fail, host
from volgraph.translators.cluster.afr.blame.txn import eager_lock

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

FOREVER = 3600


async def test_overwrite_is_fsynced_before_post_op() -> None:
    async with mirror(post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        began = bench.fop_counts()
        await bench.top.writev(bench.call, fd, b"A", 0)
        await bench.top.flush(bench.call, fd)

        assert bench.fops_since(began)[0] == [
            "finodelk",
            "fxattrop",
            "writev",
            "fsync",
            "fxattrop",
            "finodelk",
            "flush",
        ]


async def test_post_op_does_not_repeat_callers_fsync() -> None:
    async with mirror() as bench:
        await bench.write("f", b"base")
        fd = await bench.open("f")
        await bench.top.writev(bench.call, fd, b"over", 0)
        await bench.top.fsync(bench.call, fd)

        assert [link.received.count("fsync") for link in bench.links] == [1, 1]
        await bench.top.writev(bench.call, fd, b"once", 0)
        await bench.top.flush(bench.call, fd)
        assert [link.received.count("fsync") for link in bench.links] == [2, 2]


@pytest.mark.parametrize("reason", ["appended", "O_DSYNC", "durability off"])
async def test_post_op_skips_fsync_for_appends_dsync_or_disabled_durability(reason: str) -> None:
    async with mirror(post_op_delay=FOREVER, ensure_durability=reason != "durability off") as bench:
        fd = await create_open_file(bench, flags=os.O_RDWR | (host.O_DSYNC if reason == "O_DSYNC" else 0))
        began = bench.fop_counts()
        await bench.top.writev(bench.call, fd, b"A", 10 if reason == "appended" else 0)
        await bench.top.flush(bench.call, fd)

        assert "fsync" not in bench.fops_since(began)[0]


async def test_replica_that_fails_fsync_is_blamed() -> None:
    async with mirror(post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        await bench.top.writev(bench.call, fd, b"A", 0)
        bench.links[0].refuse = lambda name, args: fail(errno.EIO) if name == "fsync" else None
        await bench.top.flush(bench.call, fd)

        assert bench.pending_counters()[1] == {"trusted.afr.b0": (1, 0, 0)}


async def test_dirty_flags_remain_if_fsync_fails_everywhere() -> None:
    async with mirror(post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        await bench.top.writev(bench.call, fd, b"A", 0)

        def no_fsync(name: str, args: tuple[Any, ...]) -> OSError | None:
            return fail(errno.EIO) if name == "fsync" else None

        for link in bench.links:
            link.refuse = no_fsync
        with pytest.raises(OSError):
            await bench.top.fsync(bench.call, fd)
        await bench.top.writev(bench.call, fd, b"B", 0)
        with pytest.raises(OSError):
            await bench.top.flush(bench.call, fd)

        assert all(counters["trusted.afr.dirty"][0] for counters in bench.pending_counters())


async def test_append_after_short_append_leaves_no_hole() -> None:
    async with mirror() as bench:
        await bench.write("f", b"")
        fd = await bench.open("f", os.O_RDWR | os.O_APPEND)
        for link in bench.links:
            shorten(link)
        assert (await bench.top.writev(bench.call, fd, b"12345678", 0)).count == 4
        assert (await bench.top.writev(bench.call, fd, b"5678", 0)).count == 4
        await bench.top.flush(bench.call, fd)

        assert await bench.read("f") == b"12345678"


def shorten(link: FaultyLink) -> None:
    """Make the child's next write store only half of its data."""

    def relay(fop: Any, *args: Any, **kwargs: Any) -> Any:
        if fop is Translator.writev:
            del link.relay
            call, fd, data, *rest = args
            args = (call, fd, bytes(data)[: len(data) // 2], *rest)
        return Translator.relay(link, fop, *args, **kwargs)

    link.relay = relay  # type: ignore[method-assign]


@pytest.mark.parametrize("how", ["fsync", "flush"])
async def test_deferred_fsync_error_is_reported_once_by_fsync_or_flush(how: str) -> None:
    """The kernel reports a writeback error in the same way."""
    async with mirror() as bench:
        await bench.write("f", b"0123456789")
        fd = await bench.open("f")
        await bench.top.writev(bench.call, fd, b"lost", 0)
        for link in bench.links:
            link.refuse = lambda name, args: fail(errno.EIO) if name == "fsync" else None
        transaction = next(iter(afr_of(bench).protocol.transactions._by_gfid.values()))
        afr_of(bench).protocol.transactions.close_all_soon()
        await transaction.over
        for link in bench.links:
            link.refuse = lambda name, args: None

        sync: Any = {"fsync": bench.top.fsync, "flush": bench.top.flush}[how]
        with pytest.raises(OSError, match="Input/output error"):
            await sync(bench.call, fd)
        await sync(bench.call, fd)


@pytest.mark.both_loops
@pytest.mark.parametrize("lost", ["before the fsync", "in the fsync"])
async def test_minority_does_not_blame_replica_unreachable_for_fsync(lost: str) -> None:
    """That replica has applied every write, and clients that can reach it continue to use it."""
    async with clients(2, quorum_type="auto") as (one, other):
        fd = await create_open_file(one)
        await one.top.writev(one.call, fd, b"A", 0)
        if lost == "before the fsync":
            one.links[0].go_down()
            while lock_count(one):
                await anyio.lowlevel.checkpoint()
        else:
            one.links[0].refuse = lambda name, args: fail(errno.ENOTCONN) if name == "fsync" else None
            with pytest.raises(OSError):
                await one.top.flush(one.call, fd)
        assert one.pending_counters() == [{"trusted.afr.dirty": (1, 0, 0)}] * 2
        other.links[1].go_down()
        await other.write("f", b"B123456789")
        other.links[1].come_up()

        report = await afr_of(other).heal()
        assert report.clean, report
        assert one.images_equal()
        assert await other.read("f") == b"B123456789"


async def test_without_quorum_replica_unreachable_for_fsync_is_blamed() -> None:
    """It may have lost power. Writes on both sides of a partition therefore cause a split-brain."""
    async with clients(2, quorum_type="none") as (one, other):
        fd = await create_open_file(one)
        await one.top.writev(one.call, fd, b"A", 0)
        one.links[0].go_down()
        await one.top.flush(one.call, fd)
        assert one.pending_counters()[1] == {"trusted.afr.b0": (1, 0, 0)}
        other.links[1].go_down()
        await other.write("f", b"B123456789")
        other.links[1].come_up()

        assert (await afr_of(other).heal()).split_brain
        with pytest.raises(OSError, match="Input/output error"):
            await other.read("f")


async def test_minority_blames_replica_whose_fsync_returned_eio() -> None:
    async with mirror(3) as bench:
        fd = await create_open_file(bench)
        await bench.top.writev(bench.call, fd, b"A", 0)
        for link, code in zip(bench.links, (errno.EIO, errno.ENOTCONN), strict=False):
            link.refuse = lambda name, args, code=code: fail(code) if name == "fsync" else None  # type: ignore[misc]
        with pytest.raises(OSError):
            await bench.top.flush(bench.call, fd)

        dirty = {"trusted.afr.dirty": (1, 0, 0)}
        incomplete = {"trusted.afr.mirror.volgraph-incomplete": (1, 0, 0)}
        assert bench.pending_counters() == [dirty | incomplete, *[dirty | {"trusted.afr.b0": (1, 0, 0)}] * 2]


async def test_deferred_fsync_errors_are_kept_for_any_number_of_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(eager_lock, "OPEN_MAX", 2)
    async with mirror(post_op_delay=FOREVER) as bench:
        for name in "abc":
            await bench.write(name, b"0123456789")
        fds = [await bench.open(name) for name in "abc"]
        for link in bench.links:
            link.refuse = lambda name, args: fail(errno.EIO) if name == "fsync" else None
        for fd in fds:
            await bench.top.writev(bench.call, fd, b"lost", 0)
        await afr_of(bench).protocol.transactions.close_all()

        for fd in fds:
            with pytest.raises(OSError, match="Input/output error"):
                await bench.top.flush(bench.call, fd)

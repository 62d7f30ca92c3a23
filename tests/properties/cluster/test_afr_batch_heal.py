"""Batched heal of small files: its cost and its invariants."""

import errno
import logging
import os
from collections import Counter
from collections.abc import Collection
from typing import Any

import anyio
import anyio.lowlevel
import pytest

from tests.support.cluster.bench import (
    Bench,
    FaultyLink,
    ReplyGate,
    afr_of,
    clients,
    heal_and_check,
    kill_heal_at,
    lock_count,
    mirror,
)
from tests.support.cluster.identity_bench import blank_stores, mirror_of_stores
from tests.support.cluster.lock_clients import in_virtual_time
from volgraph.graph import ROOT_GFID, Call, Fd, Flock, Loc, LockCommand, NewAttributes, fail
from volgraph.graph.runtime.seams import Clock
from volgraph.graph.xdata import OUT_OF_BAND
from volgraph.translators.cluster.afr.blame.heal import data as unbroken
from volgraph.translators.cluster.afr.blame.heal import sweep
from volgraph.translators.cluster.afr.mirror.changelog import Kind

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

NAMES = [f"f{number}" for number in range(5)]
OLD, NEW, LONG_EDIT = b"what stood there before", b"new", b"a week of work, and longer than what stood there"
BATCH_FOPS = ["inodelk", "lookup", "writev", "setattr", "fsync", "xattrop"]


async def write_all(bench: Bench, data: bytes, names: Collection[str] = NAMES) -> None:
    for name in names:
        await bench.write(name, data)
    await afr_of(bench).rest()


async def make_stale(bench: Bench, before: bytes = OLD) -> None:
    """Leave the last replica with old contents in all files, or without the files if `before` is empty."""
    if before:
        await write_all(bench, before)
    with bench.offline(len(bench.links) - 1):
        await write_all(bench, NEW)
    await anyio.wait_all_tasks_blocked()  # until the replica is recorded as stale


def contents(bench: Bench, brick: int) -> set[bytes]:
    return {bytes(item.content) for path, item in bench.bricks[brick].image().items() if path != "/"}


def costs(bench: Bench, moment: list[int]) -> Counter[str]:
    return Counter(fop for seen in bench.fops_since(moment) for fop in seen)


# --- cost -------------------------------------------------------------------------------------------------------------


@pytest.mark.both_loops
@pytest.mark.parametrize(
    ("before", "whole", "per_file"),
    [
        (OLD, True, "lookup 6 inodelk 8 getxattr 1 xattrop 4 ftruncate 1 writev 1 setattr 1 fsync 3"),
        (b"", False, "lookup 3 readv 1 inodelk 8 mknod 1 xattrop 3 writev 1 setattr 1 fsync 2"),
        (b"", True, "lookup 1 inodelk 4 mknod 1 xattrop 2 fsync 2"),
    ],
    ids=["overwritten", "missing", "missing, created with contents"],
)
async def test_batch_heal_uses_fixed_number_of_fops_per_file(
    monkeypatch: pytest.MonkeyPatch, before: bytes, whole: bool, per_file: str
) -> None:
    monkeypatch.setattr(FaultyLink, "inline_contents", whole)
    cost = list[Counter[str]]()
    for count in (10, 20):
        async with mirror() as bench:
            names = [f"n{number}" for number in range(count)]
            if before:
                await write_all(bench, before, names)
            with bench.offline(1):
                await write_all(bench, NEW, names)
            await anyio.wait_all_tasks_blocked()  # until the replica is recorded as stale
            began = bench.fop_counts()
            await heal_and_check(bench)
            cost.append(costs(bench, began))

    words = per_file.split()
    assert cost[1] - cost[0] == {fop: 10 * int(calls) for fop, calls in zip(words[::2], words[1::2], strict=True)}


async def test_heal_skips_write_when_sink_has_same_contents() -> None:
    async with mirror() as bench:
        await make_stale(bench, NEW)
        began = bench.fop_counts()
        await heal_and_check(bench)

        assert "writev" not in costs(bench, began)


@pytest.mark.both_loops
@pytest.mark.parametrize("fop", BATCH_FOPS)
async def test_each_batch_step_is_pipelined_across_all_files(fop: str) -> None:
    async with mirror() as bench:
        await make_stale(bench)
        gate = ReplyGate(bench.links[1 if fop != "xattrop" else 0], fop)
        async with anyio.create_task_group() as group:
            group.start_soon(afr_of(bench).heal)
            await gate.wait_for_reply()
            held = gate.count
            gate.open()

        assert held >= len(NAMES)


@pytest.mark.both_loops
@pytest.mark.parametrize(("writes", "pauses"), [(True, [0.048] * 3), (False, [])])
async def test_heal_of_large_directory_pauses_only_for_active_writers(
    monkeypatch: pytest.MonkeyPatch, writes: bool, pauses: list[float]
) -> None:
    """Here each new file takes a millisecond, and nothing else takes any time."""
    monkeypatch.setattr(FaultyLink, "inline_contents", True)
    async with mirror() as bench:
        with bench.offline(1):
            await write_all(bench, NEW, [f"n{number}" for number in range(96)])
        await anyio.wait_all_tasks_blocked()
        monkeypatch.setattr(type(afr_of(bench).protocol.transactions), "any_open", writes)
        slept, began, sleep = list[float](), anyio.current_time(), Clock.sleep

        async def recording_sleep(clock: Clock, seconds: float) -> None:
            await (anyio.lowlevel.checkpoint() if seconds < 0.5 else sleep(clock, seconds))
            slept.extend([seconds] * (seconds < 0.5))

        monkeypatch.setattr(Clock, "monotonic", lambda _: began + bench.links[1].received.count("mknod") / 1000)
        monkeypatch.setattr(Clock, "sleep", recording_sleep)
        await afr_of(bench).heal()

        assert slept == pytest.approx(pauses)


# --- invariants -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("before", [OLD, b""], ids=["overwritten", "missing"])
@pytest.mark.parametrize("copies", [2, 3])
@pytest.mark.usefixtures("inline_contents")
async def test_blame_is_cleared_only_after_sink_data_is_durable(copies: int, before: bytes) -> None:
    async with mirror(copies) as bench:
        await make_stale(bench, before)
        gfids = [(await bench.find(name)).gfid for name in NAMES]
        store, key = bench.bricks[-1].store, f"trusted.afr.b{copies - 1}"
        violations, checks = list[str](), 0

        def check_durability(fop: str, args: tuple[Any, ...]) -> None:
            nonlocal checks
            checks += 1
            marks = [brick.marks() for brick in bench.bricks[:-1]]
            for gfid in gfids:
                if not any(key in each.get(gfid, {}) for each in marks):
                    held = store.inodes[gfid].durable.contents.read(0, 99)
                    violations.extend([fop] if bytes(held) != NEW else [])

        for link in bench.links:
            link.refuse = check_durability  # type: ignore[assignment]
        await heal_and_check(bench)

        assert checks > 20 * len(NAMES)
        assert not violations


@pytest.fixture
def no_exit_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Abort a cancelled heal immediately, as if a child had timed out."""
    monkeypatch.setattr(unbroken, "EXIT_DELAY_SECONDS", 0.0)


@pytest.mark.both_loops
@pytest.mark.parametrize("fop", BATCH_FOPS)
@pytest.mark.usefixtures("no_exit_delay")
async def test_cancelled_batch_heal_leaves_no_lock(fop: str) -> None:
    async with mirror() as bench:
        await make_stale(bench)
        gate = ReplyGate(bench.links[1 if fop != "xattrop" else 0], fop)
        async with anyio.create_task_group() as group:
            group.start_soon(afr_of(bench).heal)
            await gate.wait_for_reply()
            group.cancel_scope.cancel()
        gate.open()
        for _ in range(9):  # a graph task releases locks that are granted late
            await anyio.lowlevel.checkpoint()

        assert not lock_count(bench)
        await heal_and_check(bench)

        assert contents(bench, 1) == {NEW}


@pytest.mark.both_loops
@pytest.mark.parametrize("before", [OLD, b"", NEW], ids=["overwritten", "missing", "equal"])
@pytest.mark.parametrize("fop", ["setattr", "fsync"])
@pytest.mark.usefixtures("no_exit_delay", "inline_contents")
async def test_killed_heal_leftovers_create_no_conflict_copy(fop: str, before: bytes) -> None:
    async with mirror() as bench:
        await make_stale(bench, before)
        await kill_heal_at(bench, fop)
        with bench.offline(1):
            await write_all(bench, b"written after the heal was killed")
        await heal_and_check(bench)

        assert await bench.names() == NAMES
        assert contents(bench, 1) == {b"written after the heal was killed"}


@pytest.mark.both_loops
@pytest.mark.parametrize(
    "then", ["nothing", "a later time", "an earlier time", "a write to the source", "a write to both", "a removal"]
)
@pytest.mark.usefixtures("no_exit_delay")
async def test_out_of_band_edit_after_killed_heal_is_kept(then: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FaultyLink, "inline_contents", True)
    async with mirror() as bench:
        await make_stale(bench, b"")
        gfid, disk = (await bench.find("f0")).gfid, bench.bricks[1]
        await kill_heal_at(bench, "fsync")
        written = await disk.writev(Call(client=OUT_OF_BAND), Fd(gfid), LONG_EDIT, 0)
        if then == "a later time":
            await disk.setattr(Call(client=OUT_OF_BAND), Loc(gfid), NewAttributes(mtime_ns=written.post.mtime_ns + 1))
        if then == "an earlier time":
            await disk.setattr(Call(client=OUT_OF_BAND), Loc(gfid), NewAttributes(mtime_ns=1))
        if then in ("a write to the source", "a write to both"):
            with bench.offline(1):
                await bench.write("f0", NEW)
        if then == "a write to both":
            await bench.write("f0", NEW)
        if then == "a removal":
            with bench.offline(1):
                await bench.top.unlink(Call(), Loc(parent=ROOT_GFID, name=b"f0"))
            assert len((await afr_of(bench).heal()).split_brain) == 1  # left to the operator
            assert contents(bench, 1) == {NEW, LONG_EDIT}
            return
        await heal_and_check(bench)

        assert len(await bench.names()) == len(NAMES) + 1
        assert contents(bench, 0) == {NEW, LONG_EDIT}


@pytest.mark.both_loops
@pytest.mark.usefixtures("inline_contents")
async def test_client_write_during_batch_sync_reaches_both_replicas() -> None:
    async with clients() as (one, two):
        await make_stale(one)
        gate = ReplyGate(one.links[1], "fsync")
        async with anyio.create_task_group() as group:
            group.start_soon(afr_of(one).heal)
            await gate.wait_for_reply()
            await two.write("f0", b"newer")
            gate.open()
        await afr_of(two).rest()

        assert one.images_equal()
        assert not any(one.pending_counters())
        assert contents(one, 1) == {NEW, b"newer"}


@pytest.mark.both_loops
@pytest.mark.usefixtures("inline_contents")
@in_virtual_time
async def test_degraded_write_during_batch_sync_creates_no_conflict_copy() -> None:
    async with clients() as (one, other):
        other.links[1].go_down()
        for data in (OLD, LONG_EDIT):
            await write_all(other, data)
            await anyio.sleep(60)
        gate = ReplyGate(one.links[1], "fsync")
        async with anyio.create_task_group() as group:
            group.start_soon(afr_of(one).heal)
            await gate.wait_for_reply()
            await write_all(other, NEW)
            await anyio.sleep(60)
            gate.open()

        await heal_and_check(one)
        assert contents(one, 0) == contents(one, 1) == {NEW}


@pytest.mark.both_loops
async def test_heal_converges_with_sixteen_concurrent_writers() -> None:
    async with clients(2, 3) as (one, two):
        await make_stale(one)

        async def write(writer: int) -> None:
            for turn in range(5):
                await two.write(NAMES[(writer + turn) % len(NAMES)], b"%d" % writer * (turn + 1))

        async with anyio.create_task_group() as group:
            group.start_soon(afr_of(one).heal)
            for writer in range(16):
                group.start_soon(write, writer)
        await afr_of(two).rest()
        await heal_and_check(one)


@pytest.mark.both_loops
async def test_write_missed_during_batch_sync_is_healed_later(inline_contents: bool) -> None:
    async with clients() as (one, two):
        await make_stale(one, b"")
        gate = ReplyGate(one.links[1], "fsync")
        async with anyio.create_task_group() as group:
            group.start_soon(afr_of(one).heal)
            await gate.wait_for_reply()
            two.links[1].refuse = lambda fop, args: fail(errno.EIO) if fop == "writev" else None
            await two.write("f0", b"newer")
            await afr_of(two).rest()
            gate.open()
        gfid = (await one.find("f0")).gfid

        if not inline_contents:  # otherwise the same heal has already repaired it
            assert one.bricks[0].marks()[gfid]["trusted.afr.b1"][Kind.DATA]
        await heal_and_check(one)
        assert contents(one, 1) == {NEW, b"newer"}


@pytest.mark.both_loops
async def test_sink_that_reconnects_before_sync_is_rewritten() -> None:
    """It may have lost power, and with it the unsynced data."""
    async with mirror() as bench:
        await make_stale(bench, b"")
        gate = ReplyGate(bench.links[1], "fsync")
        async with anyio.create_task_group() as group:
            group.start_soon(afr_of(bench).heal)
            await gate.wait_for_reply()
            before = bench.links[1].received.count("writev")
            bench.links[1].go_down()
            bench.links[1].come_up()
            gate.open()

        assert bench.links[1].received.count("writev") == before + len(NAMES)
        await heal_and_check(bench)


# --- files that a batch skips -----------------------------------------------------------------------------------------


async def test_files_that_hit_enospc_are_reported_and_healed_later() -> None:
    async with mirror() as bench:
        await make_stale(bench, b"")
        writes_left = 2

        def refuse(fop: str, args: tuple[Any, ...]) -> OSError | None:
            nonlocal writes_left
            writes_left -= fop == "writev"
            return fail(errno.ENOSPC) if fop == "writev" and writes_left < 0 else None

        bench.links[1].refuse = refuse
        report = await afr_of(bench).heal()
        bench.links[1].refuse = lambda fop, args: None

        assert len(report.failed) == len(NAMES) - 2
        assert all("b1" in item.reason for item in report.failed)
        assert len([item for item in report.healed if item.blamed]) >= 2
        await heal_and_check(bench)


async def test_file_locked_by_another_healer_stays_pending(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweep, "BUSY_RETRY_SECONDS", (0.01, 0.01))
    async with mirror() as bench:
        await make_stale(bench)
        busy, lock = Loc((await bench.find("f0")).gfid), ("mirror:self-heal", LockCommand.SET, Flock())
        await bench.bricks[0].inodelk(bench.call, lock[0], busy, lock[1], lock[2])
        report = await afr_of(bench).heal()

        assert [item.gfid for item in report.pending] == [busy.gfid]
        assert len(report.healed) == len(NAMES) - 1
        bench.bricks[0].disconnect(bench.call.client)
        await heal_and_check(bench)


async def test_out_of_band_write_on_stale_replica_is_preserved() -> None:
    async with mirror() as bench:
        await write_all(bench, OLD)
        with bench.offline(1):
            await write_all(bench, NEW)
            own = Fd((await bench.find("f0")).gfid, os.O_RDWR)
            await bench.bricks[1].writev(Call(client=OUT_OF_BAND), own, LONG_EDIT, 0)
        await heal_and_check(bench)

        assert contents(bench, 1) == {NEW, LONG_EDIT}


async def test_heal_report_names_exception_type_of_child_bug(internal_errors: list[logging.LogRecord]) -> None:
    """It must not name the exception group of the overlapping heals."""

    class Bug(Exception):
        pass

    async with mirror() as bench:
        await make_stale(bench, b"")

        def refuse(fop: str, args: tuple[Any, ...]) -> OSError | None:
            if fop == "fsyncdir":
                raise Bug
            return None

        bench.links[1].refuse = refuse
        (failed,) = (await afr_of(bench).heal()).failed
        assert "Bug at test_afr_batch_heal.py" in failed.reason
        bench.links[1].refuse = lambda fop, args: None
        await heal_and_check(bench)
    internal_errors.clear()


async def test_full_heal_batches_stale_small_files() -> None:
    async with mirror() as bench:
        await make_stale(bench)
        began = bench.fop_counts()
        assert (await afr_of(bench).heal(full=True)).clean
        assert bench.images_equal()

        assert costs(bench, began)["fsync"] == 3 * len(NAMES)


async def test_accepted_replica_is_resynced_in_batches() -> None:
    """A full heal compares all files. Without batches, it would wait for a sync after each one."""
    cost = list[Counter[str]]()
    for count in (10, 20):
        stores = blank_stores(2)
        async with mirror_of_stores(stores) as bench:
            await write_all(bench, NEW, [f"n{number}" for number in range(count)])
        async with mirror_of_stores([stores[0], *blank_stores(1)]) as bench:
            await afr_of(bench).accept("b1")
            began = bench.fop_counts()
            assert (await afr_of(bench).heal(full=True)).clean
            assert bench.images_equal()
            cost.append(costs(bench, began))
    assert (cost[1] - cost[0])["fsync"] == 20

"""Aborted transactions leak no locks, and record what each replica missed.

The causes are bugs, cancellation, an outage in a nested mirror, graph shutdown and lock contention.
"""

import errno
import os
from contextlib import asynccontextmanager
from typing import Any
from unittest import mock
lazy from collections.abc import AsyncIterator

import anyio
import anyio.abc
import anyio.lowlevel
import pytest

from tests.support.cluster import bench as benches
from tests.support.cluster.bench import Bench, FaultyLink, ReplyGate, afr_of, awaiting, lock_count
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Graph, Loc, NewAttributes, ParentDown, fail
from volgraph.graph.runtime import tasks
from volgraph.translators.cluster.afr.blame.txn import change as change_module
from volgraph.translators.cluster.afr.blame.txn.transaction import Transaction
from volgraph.translators.storage.memory import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

FOREVER = 3600
EAGER: dict[str, Any] = {"eager_entry_lock": "on", "post_op_delay": FOREVER}


def eager_mirror(count: int = 2, **options: Any) -> Any:
    return benches.mirror(count, **(EAGER | options))


@asynccontextmanager
async def mirror_of_a_mirror() -> AsyncIterator[Bench]:
    """Yield top = afr(b2, pair), where pair = afr(b0, b1) needs only one replica."""
    bricks = [Memory(f"m{number}") for number in range(3)]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    options: dict[str, Any] = {"self_heal_daemon": False, "known_children": False, "post_op_delay": FOREVER}
    pair = blame_mirror("pair", links[:2], quorum_type="none", **options)
    top = blame_mirror("top", [links[2], pair], quorum_type="none", **options)
    async with Graph(top) as graph:
        yield Bench(graph, top, links, bricks)


@pytest.mark.both_loops
@pytest.mark.parametrize("fop", ["entrylk", "xattrop"])
async def test_child_bug_while_opening_entry_transaction_leaks_no_lock(fop: str) -> None:
    async with eager_mirror() as bench:

        def bug(name: str, args: tuple[Any, ...]) -> OSError | None:
            if name == fop:
                bench.links[1].refuse = lambda name, args: None
                raise ValueError("a bug")
            return None

        bench.links[1].refuse = bug
        with pytest.raises(ValueError, match="a bug"):
            await bench.mkdir("a")
        with anyio.fail_after(5):
            await bench.mkdir("b")
        await afr_of(bench).rest()

        assert lock_count(bench) == 0


@pytest.mark.parametrize("eager", ["on", "off"])
async def test_listing_before_blame_is_recorded_does_not_trust_stale_replica(eager: str) -> None:
    async with eager_mirror(optimistic_change_log=True, eager_entry_lock=eager) as bench:
        await bench.mkdir("a")
        bench.links[1].refuse = lambda name, args: fail(errno.EIO) if name == "mkdir" else None
        loc, gate = await bench.loc("b"), ReplyGate(bench.links[0], "xattrop")
        async with gate.holding(bench.top.mkdir, bench.call_with_gfid(), loc, 0o755, 0):
            await bench.names()
            gate.open()

        assert afr_of(bench).replicas.known_readable(ROOT_GFID) <= {0}
        bench.links[1].refuse = lambda name, args: None
        await afr_of(bench).rest()
        for _ in range(4):
            assert await bench.names() == ["a", "b"]


async def test_replica_that_failed_entry_pre_op_is_not_cached_readable() -> None:
    async with eager_mirror() as bench:
        bench.links[1].refuse = lambda name, args: fail(errno.EIO) if name == "xattrop" else None
        loc, gate = await bench.loc("b"), ReplyGate(bench.links[0], "mkdir")
        async with gate.holding(bench.top.mkdir, bench.call_with_gfid(), loc, 0o755, 0):
            second = ReplyGate(bench.links[0], "xattrop")
            gate.open()
            await second.wait_for_reply()
            await bench.names()
            second.open()

        assert afr_of(bench).replicas.known_readable(ROOT_GFID) <= {0}


@pytest.mark.both_loops
async def test_directory_lock_of_cancelled_caller_is_released_on_quiesce() -> None:
    async with eager_mirror() as bench:
        gate = ReplyGate(bench.links[1], "entrylk")
        async with anyio.create_task_group() as group:
            group.start_soon(bench.mkdir, "a")
            await gate.wait_for_reply()
            group.cancel_scope.cancel()
        left: list[int] = []

        async def rest() -> None:
            await afr_of(bench).rest()
            left.append(lock_count(bench))

        async with anyio.create_task_group() as group:
            group.start_soon(rest)
            for _ in range(3):
                await anyio.lowlevel.checkpoint()
            gate.open()

        assert left == [0]
        assert bench.pending_counters() == [{}, {}]


@pytest.mark.both_loops
async def test_reconnected_inner_replica_is_locked_again() -> None:
    async with mirror_of_a_mirror() as bench:
        await bench.mkdir("a")
        bench.links[0].go_down()
        bench.links[0].come_up()
        await anyio.lowlevel.checkpoint()
        await bench.mkdir("b")

        held = {lock.domain for queue in bench.bricks[0].locks._entries.values() for lock in queue.held}
        assert "top" in held


async def test_replica_that_failed_to_record_blame_stays_dirty() -> None:
    async with eager_mirror(3, quorum_type="fixed", quorum_count=1) as bench:
        await bench.mkdir("a")
        bench.links[2].refuse = lambda name, args: fail(errno.EIO) if name == "unlink" else None
        bench.links[1].refuse = lambda name, args: fail(errno.EIO) if name == "xattrop" else None
        await bench.create("f")
        await bench.unlink("f")
        bench.links[1].refuse = bench.links[2].refuse = lambda name, args: None
        await afr_of(bench).rest()
        counters = bench.bricks[1].marks()[ROOT_GFID]

        assert any(counters.get("trusted.afr.dirty", ())) or any(counters.get("trusted.afr.b2", ()))


async def test_change_fails_without_blame_quorum_despite_earlier_blame() -> None:
    async with eager_mirror(3) as bench:
        await bench.mkdir("before")
        bench.links[0].refuse = lambda name, args: fail(errno.EIO) if name == "mkdir" else None
        await bench.mkdir("a")
        bench.links[1].refuse = lambda name, args: (
            fail(errno.EIO) if name == "xattrop" and args[1].gfid == ROOT_GFID else None
        )
        with pytest.raises(OSError, match="Input/output error"):
            await bench.mkdir("b")
        bench.links[1].refuse = lambda name, args: None
        await afr_of(bench).rest()

        assert lock_count(bench) == 0


async def test_changes_after_parent_down_keep_no_eager_lock() -> None:
    async with eager_mirror() as bench:
        bench.top.notify(ParentDown(bench.top))
        await bench.mkdir("a")
        fd = await bench.create("f")
        await bench.top.writev(bench.call, fd, b"text", 0)

        assert lock_count(bench) == 0
        assert bench.pending_counters() == [{}, {}]


@pytest.mark.both_loops
@pytest.mark.parametrize("waiting", ["write", "flush", "truncate"])
async def test_queued_fops_fail_with_enotconn_at_graph_shutdown(waiting: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """They are queued behind a cancelled write to which one child never replies."""
    monkeypatch.setattr(tasks, "DRAIN_SECONDS", 0.05)
    errnos: list[int | None] = []
    with anyio.fail_after(5):
        async with anyio.create_task_group() as group, eager_mirror() as bench:
            fd = await bench.create("f")
            gate = ReplyGate(bench.links[1], "writev")
            async with gate.holding(bench.top.writev, bench.call, fd, b"text", 0) as cancelled:
                cancelled.cancel_scope.cancel()
            call = bench.call
            fops: dict[str, Any] = {
                "write": lambda: bench.top.writev(call, fd, b"TEXT", 0),
                "flush": lambda: bench.top.flush(call, fd),
                "truncate": lambda: bench.top.truncate(call, Loc(fd.gfid), 0),
            }

            async def wait() -> None:
                try:
                    await fops[waiting]()
                except OSError as error:
                    errnos.append(error.errno)

            group.start_soon(wait)
            group.start_soon(wait)
            await anyio.wait_all_tasks_blocked()

    assert errnos == [errno.ENOTCONN] * 2


@pytest.mark.both_loops
@pytest.mark.parametrize("late", [False, True], ids=["immediate reply", "delayed reply"])
@pytest.mark.parametrize("change", ["write", "append", "mkdir", "setattr"])
async def test_internal_bug_releases_locks_and_keeps_dirty_flag(
    change: str, late: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with eager_mirror() as bench:
        fd = await bench.create("f")
        await bench.top.writev(bench.call, fd, b"text", 0)
        appending, directory, call = await bench.open("f", os.O_RDWR | os.O_APPEND), await bench.loc("a"), bench.call
        fops: dict[str, Any] = {
            "write": lambda: bench.top.writev(call, fd, b"TEXT", 0),
            "append": lambda: bench.top.writev(call, appending, b"more", 0),
            "mkdir": lambda: bench.top.mkdir(bench.call_with_gfid(), directory, 0o755, 0),
            "setattr": lambda: bench.top.setattr(call, Loc(fd.gfid), NewAttributes(mode=0o600)),
        }
        gate = ReplyGate(bench.links[1], "writev", "mkdir", "setattr")

        async def make() -> None:
            with pytest.raises(ZeroDivisionError, match="the bug"):
                await fops[change]()

        with monkeypatch.context() as patch, anyio.fail_after(5):
            patch.setattr(change_module, "unanimous", mock.Mock(side_effect=ZeroDivisionError("the bug")))
            if not late:
                gate.open()
            async with anyio.create_task_group() as group:
                group.start_soon(make)
                if late:
                    await gate.wait_for_reply()
                    gate.open()
            await afr_of(bench).rest()

        assert lock_count(bench) == 0
        assert any(bench.pending_counters())
        assert (await afr_of(bench).heal()).clean
        assert bench.images_equal()


@pytest.mark.both_loops
@pytest.mark.parametrize("change", ["write", "mkdir"])
async def test_internal_bug_in_pre_op_leaks_no_lock(change: str, monkeypatch: pytest.MonkeyPatch) -> None:
    pre_op = Transaction._pre_op

    def buggy(self: Transaction) -> Any:
        yield from pre_op(self)
        raise ZeroDivisionError("the bug")

    async with eager_mirror() as bench:
        fd = await bench.create("f")
        await afr_of(bench).rest()
        with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError, match="the bug"):
            patch.setattr(Transaction, "_pre_op", buggy)
            await (bench.mkdir("a") if change == "mkdir" else bench.top.writev(bench.call, fd, b"text", 0))

        assert lock_count(bench) == 0
        assert any(bench.pending_counters())
        with anyio.fail_after(5):
            await (bench.mkdir("a") if change == "mkdir" else bench.top.writev(bench.call, fd, b"text", 0))
        assert (await afr_of(bench).heal()).clean
        assert bench.images_equal()


# --- contention on bricks that send no contention notices ------------------------------------------------------------


def disable_contention_notices(bench: Bench) -> None:
    for brick in bench.bricks:
        brick.set_notices(False, 0)


@pytest.mark.both_loops
async def test_cross_directory_rename_does_not_wait_for_own_eager_locks() -> None:
    async with eager_mirror() as bench:
        disable_contention_notices(bench)
        for name in ("a", "b"):
            await bench.mkdir(name)
        await bench.create("a/f")
        directory, old, new = (await bench.find("a")).gfid, await bench.loc("a/f"), await bench.loc("b/f")
        first, second = await bench.loc("a/1"), await bench.loc("a/2")
        gate = ReplyGate(bench.links[1], "mkdir")

        async def enqueue(group: anyio.abc.TaskGroup, fop: Any, *args: Any) -> None:
            group.start_soon(awaiting, fop, *args)
            for _ in range(3):
                await anyio.lowlevel.checkpoint()

        with anyio.fail_after(5):
            async with anyio.create_task_group() as group:
                await enqueue(group, bench.top.mkdir, bench.call_with_gfid(), first, 0o755, 0)
                await enqueue(group, afr_of(bench).protocol.transactions.close, directory)
                await enqueue(group, bench.top.mkdir, bench.call_with_gfid(), second, 0o755, 0)
                await enqueue(group, bench.top.rename, bench.call, old, new)
                gate.open()

        assert afr_of(bench).protocol.transactions.may_keep(directory)
        assert (await bench.names("a"), await bench.names("b")) == (["1", "2"], ["f"])
        assert bench.images_equal()


@pytest.mark.both_loops
async def test_background_heal_takes_over_own_eager_lock() -> None:
    async with eager_mirror() as bench:
        disable_contention_notices(bench)
        await bench.mkdir("a")
        with anyio.fail_after(5):
            assert (await afr_of(bench).healer.heal(ROOT_GFID, False)).clean

        assert afr_of(bench).protocol.transactions.may_keep(ROOT_GFID)
        assert bench.pending_counters() == [{}, {}]


@pytest.mark.both_loops
async def test_gfid_assignment_is_not_blocked_by_eager_directory_lock() -> None:
    async with eager_mirror() as bench:
        disable_contention_notices(bench)
        await bench.mkdir("a")
        replies = iter([fail(errno.ENODATA)])
        bench.links[0].refuse = lambda name, args: next(replies, None) if name == "lookup" else None
        with anyio.fail_after(5):
            assert (await bench.top.lookup(bench.call_with_gfid(), await bench.loc("a"))).iatt.is_dir

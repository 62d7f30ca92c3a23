"""Entry operations in one directory share a lock and a pre-op.

Both are released promptly, and a missed operation is recorded before the fop returns.
"""

import errno
from contextlib import asynccontextmanager, suppress
from typing import Any
lazy from collections.abc import AsyncIterator

import anyio
import anyio.lowlevel
import pytest

from tests.support.cluster import bench as benches
from tests.support.cluster.bench import Bench, FaultyLink, ReplyGate, afr_of, awaiting, lock_count
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Fd, Gfid, Graph, Loc, fail
from volgraph.translators.storage.memory import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

FOREVER = 3600
DIRTY = {"trusted.afr.dirty": (0, 0, 1)}
EAGER: dict[str, Any] = {"eager_entry_lock": "on", "post_op_delay": FOREVER}


def eager_mirror(count: int = 2, **options: Any) -> Any:
    return benches.mirror(count, **(EAGER | options))


def clients(**options: Any) -> Any:
    return benches.clients(**(EAGER | options))


@asynccontextmanager
async def pair_beside_a_brick() -> AsyncIterator[Bench]:
    """Yield top = afr(b2, pair), where pair = afr(b0, b1) needs both replicas."""
    bricks = [Memory(f"m{number}") for number in range(3)]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    options: dict[str, Any] = {"self_heal_daemon": False, "known_children": False, "post_op_delay": FOREVER}
    pair = blame_mirror("pair", links[:2], quorum_type="fixed", quorum_count=2, **options)
    top = blame_mirror("top", [links[2], pair], quorum_type="none", **options)
    async with Graph(top) as graph:
        yield Bench(graph, top, links, bricks)


async def wait_until_unlocked(bench: Bench) -> None:
    with anyio.fail_after(5):
        while lock_count(bench):
            await anyio.lowlevel.checkpoint()


async def fsyncdir(bench: Bench, path: str = "") -> None:
    fd = Fd((await bench.find(path)).gfid if path else ROOT_GFID, is_dir=True)
    await bench.top.opendir(bench.call, Loc(fd.gfid), fd)
    await bench.top.fsyncdir(bench.call, fd)
    bench.top.release(fd)


# --- one round trip per operation ------------------------------------------------------------------------------------


async def test_later_entry_operations_cost_one_round_trip_each() -> None:
    async with eager_mirror() as bench:
        await bench.create("a")
        known = Loc((await bench.find("a")).gfid, ROOT_GFID, b"a")
        began = bench.fop_counts()
        await bench.mkdir("b")
        await bench.create("c")
        await bench.top.unlink(bench.call, known)

        assert bench.fops_since(began) == [["mkdir", "create", "unlink"]] * 2
        assert bench.pending_counters() == [DIRTY, DIRTY]


class RemoteSwitch(FaultyLink):
    """A child in another process."""

    remote = True


@pytest.mark.parametrize(("option", "kept"), [("auto", False), ("on", True), ("off", False)])
async def test_eager_entry_lock_on_remote_bricks_is_opt_in(option: str, kept: bool) -> None:
    bricks = [Memory("m0"), Memory("m1")]
    links = [FaultyLink("b0", (bricks[0],)), RemoteSwitch("b1", (bricks[1],))]
    top = blame_mirror("top", links, eager_entry_lock=option, post_op_delay=FOREVER, quorum_type="none")
    async with Graph(top) as graph:
        bench = Bench(graph, top, links, bricks)
        await bench.mkdir("a")

        assert bench.pending_counters() == ([DIRTY, DIRTY] if kept else [{}, {}])
        assert lock_count(bench) == (2 if kept else 0)


async def test_eager_entry_lock_is_automatic_on_local_bricks() -> None:
    async with eager_mirror(eager_entry_lock="auto") as bench:
        await bench.mkdir("a")

        assert bench.pending_counters() == [DIRTY, DIRTY]
        assert lock_count(bench) == 2


async def test_two_directories_hold_eager_locks_independently() -> None:
    async with eager_mirror() as bench:
        await bench.mkdir("a")
        await bench.mkdir("b")
        await bench.create("a/1")
        await bench.create("b/1")
        began = bench.fop_counts()
        await bench.top.mkdir(bench.call_with_gfid(), await bench.loc("a/2"), 0o755, 0)
        await bench.top.mkdir(bench.call_with_gfid(), await bench.loc("b/2"), 0o755, 0)

        assert [[fop for fop in fops if fop != "lookup"] for fops in bench.fops_since(began)] == [["mkdir"] * 2] * 2


@pytest.mark.both_loops
async def test_idle_directory_lock_is_released_after_post_op_delay() -> None:
    async with eager_mirror(post_op_delay=0.02) as bench:
        await bench.mkdir("a")
        assert lock_count(bench) == 2
        with anyio.fail_after(5):
            while lock_count(bench):  # noqa: ASYNC110 (no event to wait for)
                await anyio.sleep(0.01)

        assert bench.pending_counters() == [{}, {}]


async def test_fsyncdir_releases_eager_lock_and_clears_dirty_flag() -> None:
    async with eager_mirror() as bench:
        await bench.mkdir("a")
        await fsyncdir(bench)

        assert lock_count(bench) == 0
        assert bench.pending_counters() == [{}, {}]


async def test_optimistic_changelog_skips_dirty_flag_but_records_blame() -> None:
    async with eager_mirror(optimistic_change_log=True) as bench:
        await bench.mkdir("a")
        assert bench.pending_counters() == [{}, {}]
        bench.links[1].refuse = lambda name, args: fail(errno.EIO) if name == "mkdir" else None
        await bench.mkdir("b")

        assert bench.bricks[0].marks()[ROOT_GFID] == {"trusted.afr.b1": (1, 0, 1)}
        assert "b" not in [path.strip("/") for path in bench.bricks[1].image()]


# --- contention ------------------------------------------------------------------------------------------------------


@pytest.mark.both_loops
async def test_eager_directory_lock_yields_to_another_client() -> None:
    async with clients() as (one, two):
        await one.mkdir("a")
        with anyio.fail_after(5):
            await two.mkdir("b")
            await one.mkdir("c")

        assert await two.names() == ["a", "b", "c"]
        assert one.images_equal()


@pytest.mark.both_loops
async def test_contending_clients_fall_back_to_per_entry_locks() -> None:
    async with clients() as both:
        locked: list[object] = []
        both[0].links[0].refuse = lambda name, args: locked.append(args[3]) if name == "entrylk" else None

        async def make(bench: Bench, letter: str) -> None:
            for number in range(20):
                await bench.mkdir(f"{letter}{number}")
                await anyio.lowlevel.checkpoint()

        with anyio.fail_after(20):
            async with anyio.create_task_group() as group:
                for bench, letter in zip(both, "ab", strict=True):
                    group.start_soon(make, bench, letter)

        assert len(await both[0].names()) == 40
        assert both[0].images_equal()
        assert locked.count(None) <= 4
        for bench in both:
            await afr_of(bench).rest()
        assert both[0].pending_counters() == [{}, {}]


async def test_eager_directory_lock_resumes_after_contention_ends() -> None:
    async with clients(post_op_delay=0.01) as (one, two):
        await one.mkdir("a")
        await two.mkdir("b")
        assert not afr_of(one).protocol.transactions.may_keep(ROOT_GFID)
        afr_of(one).protocol.transactions._contended_at[ROOT_GFID] -= 60
        await one.mkdir("c")
        began = one.fop_counts()
        await one.mkdir("d")

        assert one.fops_since(began) == [["mkdir"]] * 2


@pytest.mark.both_loops
async def test_eager_directory_lock_yields_to_strict_reader() -> None:
    async with clients(strict_reads=True) as (one, two):
        await one.mkdir("a")
        with anyio.fail_after(5):
            assert await two.names() == ["a"]


@pytest.mark.both_loops
async def test_eager_directory_lock_yields_to_healer() -> None:
    async with clients() as (one, two):
        one.links[1].refuse = lambda name, args: fail(errno.EIO) if name == "mkdir" else None
        await one.mkdir("a")
        one.links[1].refuse = lambda name, args: None
        with anyio.fail_after(5):
            assert (await afr_of(two).heal()).clean

        assert one.images_equal()
        assert one.pending_counters() == [{}, {}]


async def test_own_heal_does_not_count_as_lock_contention() -> None:
    async with eager_mirror() as bench:
        with bench.offline(1):
            await bench.mkdir("a")
        await bench.mkdir("b")
        assert (await afr_of(bench).heal(ROOT_GFID)).clean

        assert afr_of(bench).protocol.transactions.may_keep(ROOT_GFID)


@pytest.mark.both_loops
async def test_rmdir_succeeds_right_after_unlinking_last_entry() -> None:
    async with eager_mirror() as bench:
        await bench.mkdir("d")
        await bench.create("d/f")
        await bench.unlink("d/f")
        with anyio.fail_after(5):
            await bench.rmdir("d")

        assert await bench.names() == []
        await afr_of(bench).rest()
        assert bench.pending_counters() == [{}, {}]
        assert lock_count(bench) == 0


async def emptied_directory(bench: Bench) -> Loc:
    await bench.mkdir("d")
    await bench.create("d/f")
    await bench.unlink("d/f")
    return await bench.loc("d")


async def test_rmdir_reuses_eager_locks_and_keeps_parent_locked() -> None:
    async with eager_mirror() as bench:
        loc, began = await emptied_directory(bench), bench.fop_counts()
        await bench.top.rmdir(bench.call, loc)

        sent = [[fop for fop in fops if fop != "lookup"] for fops in bench.fops_since(began)]
        assert sent == [["rmdir", "entrylk"]] * 2  # the entrylk unlocks the removed directory
        assert bench.pending_counters() == [DIRTY, DIRTY]
        assert lock_count(bench) == 2


@pytest.mark.both_loops
async def test_directory_stays_locked_until_rmdir_completes_on_all_replicas() -> None:
    """This holds even if the caller is cancelled."""
    async with eager_mirror() as bench:
        loc, gate = await emptied_directory(bench), ReplyGate(bench.links[1], "rmdir")
        async with anyio.create_task_group() as group:
            group.start_soon(bench.top.rmdir, bench.call, loc)
            await gate.wait_for_reply()
            group.cancel_scope.cancel()
        assert lock_count(bench) == 4
        gate.open()
        with anyio.fail_after(5):
            while lock_count(bench) > 2:
                await anyio.lowlevel.checkpoint()

        assert await bench.names() == []
        assert bench.images_equal()


async def test_directory_stays_usable_after_rmdir_fails_with_enotempty() -> None:
    async with eager_mirror() as bench:
        loc = await emptied_directory(bench)
        await bench.create("d/g")
        with pytest.raises(OSError, match="not empty"):
            await bench.top.rmdir(bench.call, loc)
        await bench.create("d/h")
        await afr_of(bench).rest()

        assert await bench.names("d") == ["g", "h"]
        assert bench.pending_counters() == [{}, {}]
        assert lock_count(bench) == 0


@pytest.mark.both_loops
async def test_rmdir_that_fails_to_start_releases_directory_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    async with eager_mirror() as bench:
        loc, transactions = await emptied_directory(bench), afr_of(bench).protocol.transactions

        def refused(transaction: Any, claim: Any, change: Any, closes: bool = False) -> bool:
            transactions.leave(transaction, claim, closes)
            raise fail(errno.ENOTCONN)

        with monkeypatch.context() as patch:
            patch.setattr(transactions, "try_complete", refused)
            with pytest.raises(OSError):
                await bench.top.rmdir(bench.call, loc)
        with anyio.fail_after(5):
            await bench.create("d/g")
        await afr_of(bench).rest()

        assert await bench.names("d") == ["g"]
        assert lock_count(bench) == 0


async def test_replica_that_misses_rmdir_is_blamed_and_healed() -> None:
    async with eager_mirror() as bench:
        loc = await emptied_directory(bench)
        bench.links[1].refuse = lambda name, args: fail(errno.EIO) if name == "rmdir" else None
        await bench.top.rmdir(bench.call, loc)
        bench.links[1].refuse = lambda name, args: None
        await afr_of(bench).rest()

        assert bench.bricks[0].marks()[ROOT_GFID] == {"trusted.afr.b1": (1, 0, 1)}
        assert (await afr_of(bench).heal()).clean
        assert bench.images_equal()
        assert await bench.names() == []


@pytest.mark.both_loops
async def test_clients_racing_mkdir_and_rmdir_converge_without_deadlock() -> None:
    """Each client holds a lock that the other one needs."""
    async with clients() as both:

        async def work(bench: Bench, letter: str) -> None:
            for number in range(12):
                for step in (bench.mkdir, bench.create, bench.unlink, bench.rmdir):
                    path = "d" if step in (bench.mkdir, bench.rmdir) else f"d/{letter}{number % 2}"
                    with suppress(OSError):
                        await step(path)
                    await anyio.lowlevel.checkpoint()

        with anyio.fail_after(30):
            async with anyio.create_task_group() as group:
                for bench, letter in zip(both, "ab", strict=True):
                    group.start_soon(work, bench, letter)
        for bench in both:
            await afr_of(bench).rest()

        assert both[0].images_equal()
        assert both[0].pending_counters() == [{}, {}]
        assert lock_count(both[0]) == 0


@pytest.mark.both_loops
async def test_rename_succeeds_between_two_eagerly_locked_directories() -> None:
    async with eager_mirror() as bench:
        for name in ("a", "b"):
            await bench.mkdir(name)
            await bench.create(f"{name}/{name}")
        with anyio.fail_after(5):
            await bench.rename("a/a", "b/a")
            await bench.create("a/new")

        assert await bench.names("b") == ["a", "b"]
        assert await bench.names("a") == ["new"]
        assert bench.images_equal()


# --- missed operations -----------------------------------------------------------------------------------------------


async def test_each_missed_entry_is_blamed_before_fop_returns() -> None:
    async with eager_mirror() as bench:
        await bench.mkdir("before")
        bench.links[1].refuse = lambda name, args: fail(errno.EIO) if name == "mkdir" else None
        for number in (1, 2, 3):
            await bench.mkdir(f"d{number}")
            assert bench.bricks[0].marks()[ROOT_GFID]["trusted.afr.b1"] == (number, 0, number)
        bench.links[1].refuse = lambda name, args: None
        await afr_of(bench).rest()

        assert bench.bricks[0].marks()[ROOT_GFID] == {"trusted.afr.b1": (3, 0, 3)}
        assert (await afr_of(bench).heal()).clean
        assert bench.images_equal()


async def test_replica_that_missed_an_entry_is_not_listed() -> None:
    async with eager_mirror(read_subvolume="b1") as bench:
        await bench.mkdir("a")
        bench.links[1].refuse = lambda name, args: fail(errno.EIO) if name == "mkdir" else None
        await bench.mkdir("b")

        assert await bench.names() == ["a", "b"]


@pytest.mark.both_loops
async def test_reconnect_during_mkdir_invalidates_cached_readable_replicas() -> None:
    """A replica that reconnected while another one was being blamed may have lost the new directory."""
    async with eager_mirror(3, quorum_type="none") as bench:
        await bench.mkdir("before")
        bench.links[2].refuse = lambda name, args: fail(errno.EIO) if name == "mkdir" else None
        gate = ReplyGate(bench.links[0], "xattrop")
        made: list[Gfid] = []

        async def make() -> None:
            made.append(await bench.mkdir("d"))

        async with anyio.create_task_group() as group:
            group.start_soon(make)
            await gate.wait_for_reply()
            bench.links[1].go_down()
            bench.links[1].come_up()
            gate.open()

        assert afr_of(bench).replicas.known_readable(made[0]) == frozenset()


async def test_replica_disconnected_under_eager_lock_is_blamed_for_next_entry() -> None:
    async with eager_mirror() as bench:
        await bench.mkdir("a")
        with bench.offline(1):
            await bench.mkdir("b")
        await afr_of(bench).rest()

        assert bench.bricks[0].marks()[ROOT_GFID] == {"trusted.afr.b1": (1, 0, 1)}
        assert (await afr_of(bench).heal()).clean
        assert bench.images_equal()
        assert bench.pending_counters() == [{}, {}]


async def test_entry_operation_failing_everywhere_leaves_clean_changelog() -> None:
    async with eager_mirror() as bench:
        await bench.create("f")
        with pytest.raises(FileExistsError):
            await bench.create("f")
        with pytest.raises(FileNotFoundError):
            await bench.top.unlink(bench.call, Loc(parent=ROOT_GFID, name=b"none"))
        await afr_of(bench).rest()

        assert bench.pending_counters() == [{}, {}]


async def test_entry_operation_with_unknown_outcome_keeps_dirty_flags() -> None:
    async with eager_mirror(quorum_type="fixed", quorum_count=2) as bench:
        await bench.mkdir("a")
        bench.links[1].refuse = lambda name, args: fail(errno.EIO) if name == "mkdir" else None
        with pytest.raises(OSError, match="Input/output error"):
            await bench.mkdir("b")
        bench.links[1].refuse = lambda name, args: None
        await wait_until_unlocked(bench)

        assert bench.pending_counters() == [DIRTY, DIRTY]
        assert (await afr_of(bench).heal()).clean
        assert bench.images_equal()


@pytest.mark.both_loops
async def test_operations_on_one_entry_are_ordered_on_all_replicas() -> None:
    async with eager_mirror() as bench:
        await bench.mkdir("before")
        gate = ReplyGate(bench.links[1], "mkdir")
        loc = await bench.loc("d")
        async with gate.holding(bench.top.mkdir, bench.call_with_gfid(), loc, 0o755, 0) as group:
            group.start_soon(awaiting, bench.top.rename, bench.call, loc, await bench.loc("e"))
            await anyio.lowlevel.checkpoint()
            assert "rename" not in bench.links[0].received
            gate.open()

        assert await bench.names() == ["before", "e"]
        assert bench.images_equal()


@pytest.mark.both_loops
async def test_cancelled_create_completes_everywhere_and_leaks_nothing() -> None:
    async with eager_mirror() as bench:
        await bench.mkdir("before")
        gate = ReplyGate(bench.links[1], "create")
        async with anyio.create_task_group() as group:
            group.start_soon(bench.create, "f")
            await gate.wait_for_reply()
            group.cancel_scope.cancel()
        gate.open()
        await afr_of(bench).rest()
        with anyio.fail_after(5):
            while any(inode.open_fds for brick in bench.bricks for inode in brick.store.inodes.values()):
                await anyio.lowlevel.checkpoint()

        assert lock_count(bench) == 0
        assert bench.images_equal()
        assert bench.pending_counters() == [{}, {}]


async def test_heal_clears_entry_dirty_flag_on_regular_file() -> None:
    async with eager_mirror() as bench:
        fd = await bench.create("f")
        await afr_of(bench).rest()
        with pytest.raises(NotADirectoryError):
            await bench.top.mkdir(bench.call_with_gfid(), Loc(parent=fd.gfid, name=b"d"), 0o755, 0)
        bench.links[1].go_down()
        bench.links[1].come_up()
        assert (await afr_of(bench).heal()).clean

        assert bench.pending_counters() == [{}, {}]
        assert (await afr_of(bench).pending()).clean


# --- nested mirrors --------------------------------------------------------------------------------------------------


async def test_locks_are_released_below_inner_mirror_that_lost_quorum() -> None:
    async with pair_beside_a_brick() as bench:
        await bench.write("f", b"text")
        fd = await bench.open("f")
        await bench.top.writev(bench.call, fd, b"T", 0)
        bench.links[0].go_down()
        await afr_of(bench).rest()

        assert bench.bricks[1].locks.held == 0

"""File migration between children: what moves, what stays, and what a failure leaves behind."""

import errno
import os
import stat
from contextlib import suppress

import anyio
import pytest

from tests.support.cluster import pool_admin
from tests.support.cluster.unify_bench import Bench, Disks, FaultPlan, clients, error_of, placement_violations, unified
from volgraph.graph import Fd, Flock, Loc, LockCommand, LockType, NewAttributes, host
from volgraph.graph.admin import Unmoved
from volgraph.translators.cluster.unify.maintenance.migrate import ON_TWO_DISKS, Copy, have_same_bytes
from volgraph.translators.features.shard.sizes import SIZE_KEY
from volgraph.translators.storage.memory import Memory, MemoryStore
from volgraph.translators.storage.memory.inode import PAGE

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

FAILURES_AT = {"die": 13, "down": 23, "lose": 29, "refuse": 31}
"""For each kind of fault, the interval between the calls at which it is injected."""


async def fill(bench: Bench) -> dict[str, object]:
    """Create one object of each kind, and return the tree."""
    await bench.mkdir("d")
    await bench.write("f", b"F" * 5000)
    await bench.write("two", b"names")
    await bench.link("two", "d/too")
    await bench.symlink("f", "d/s")
    return await bench.tree()


async def with_second_disk(disks: Disks) -> None:
    """Add a blank disk to the pool."""
    disks.children.append(MemoryStore())
    async with unified(disks=disks) as bench:
        await bench.refresh_members()
        await bench.find("d")


@pytest.mark.slow
@pytest.mark.parametrize("fate", FAILURES_AT)
async def test_drain_failing_at_sampled_calls_loses_and_duplicates_nothing(fate: str) -> None:
    await fail_at_every(FAILURES_AT[fate], fate)


@pytest.mark.soak
@pytest.mark.parametrize("fate", FAILURES_AT)
async def test_drain_failing_at_every_call_loses_and_duplicates_nothing(fate: str) -> None:
    await fail_at_every(1, fate)


async def fail_at_every(step: int, fate: str) -> None:
    """Fail a drain at every `step`th call. Files must stay intact and writable, and the next drain must finish."""
    injected, at = True, 0
    while injected:
        disks, plan = Disks.blank(1), FaultPlan(armed=False)
        async with unified(disks=disks) as bench:
            wanted = await fill(bench)
        await with_second_disk(disks)
        async with unified(disks=disks, plan=plan) as bench:
            await bench.refresh_members()
            plan.at, plan.fate, plan.armed = at, fate, True
            with suppress(OSError):
                await pool_admin.drain(bench.top, "c0")
            injected, plan.armed = len(plan.seen) > at, False
        async with unified(disks=disks) as bench:
            assert await bench.tree() == wanted, at
            await bench.write("f", b"new")
            moved = await pool_admin.drain(bench.top, "c0")
            assert moved.left == [], at
            assert await bench.tree() == {**wanted, "f": b"new"}, at
        assert placement_violations(disks) == [], at
        assert [path for path in disks.children[0].image() if path not in ("/", "/d")] == [], at
        at += step
    assert at > 100


async def test_migration_preserves_mode_owner_times_and_xattrs() -> None:
    async with unified(2) as bench:
        await bench.write("f", b"F")
        loc = Loc((await bench.find("f")).gfid)
        await bench.top.setxattr(bench.call, loc, {"user.colour": b"red", SIZE_KEY: b"of a file in blocks"})
        new = NewAttributes(mode=0o4750, uid=7, gid=8, atime_ns=5_000_000_001, mtime_ns=6_000_000_001)
        await bench.top.setattr(bench.call, loc, new)
        before = await bench.find("f")
        await pool_admin.drain(bench.top, "c0")
        after = await bench.find("f")
        assert bench.holders("f") == [1]
        assert (after.mode, after.uid, after.gid) == (stat.S_IFREG | 0o4750, 7, 8)
        assert (after.mtime_ns, after.atime_ns) == (before.mtime_ns, before.atime_ns)
        assert (await bench.top.getxattr(bench.call, loc, "user.colour")).values == {"user.colour": b"red"}
        assert (await bench.top.getxattr(bench.call, loc, SIZE_KEY)).values == {SIZE_KEY: b"of a file in blocks"}


async def test_migration_preserves_contents_and_holes_of_sparse_file() -> None:
    async with unified(2) as bench:
        fd = await bench.create("f")
        for offset in (0, 5 << 20):
            await bench.top.writev(bench.call, fd, b"data", offset)
        await pool_admin.drain(bench.top, "c0")
        assert await bench.read("f") == b"data" + bytes((5 << 20) - 4) + b"data"
        assert bench.disks.children[1].pages < 600


async def test_later_copy_pass_applies_new_data_and_holes_sparsely() -> None:
    size, punched, written = 1 << 40, 5 << 30, 7 << 30
    async with unified(2) as bench:
        fd = await bench.create("f")
        await bench.top.writev(bench.call, fd, b"old", punched)
        await bench.top.ftruncate(bench.call, fd, size)
        copy = await Copy.begin(bench.top.members, fd.gfid, *bench.children)
        await copy.catch_up(size)
        await bench.top.discard(bench.call, fd, punched, PAGE)
        await bench.top.writev(bench.call, fd, b"new", written)
        both = (bench.top.members, copy.source, fd.gfid, copy.target, fd.gfid)
        assert not await have_same_bytes(*both)
        await copy.catch_up(size)
        assert await have_same_bytes(*both)

        found = [bytes((await copy.target.readv(copy.call, copy.made, 3, at)).data) for at in (punched, written)]
        assert (found, copy.is_whole, bench.disks.children[1].pages) == ([bytes(3), b"new"], True, 2)

        await bench.top.ftruncate(bench.call, fd, size - 1)
        await copy.catch_up(size)
        assert not copy.is_whole
        assert not await have_same_bytes(*both)
        copy.close()


async def test_locked_file_is_not_migrated_until_unlocked() -> None:
    async with unified(2) as bench:
        fd = await bench.create("f")
        await bench.top.lk(bench.call, fd, LockCommand.SET, Flock(LockType.WRITE, 0, 10))
        moved = await pool_admin.drain(bench.top, "c0")
        assert [each.path for each in moved.left] == [b"/f"]
        assert "locked" in moved.left[0].why
        assert bench.holders("f") == [0]
        await bench.top.lk(bench.call, fd, LockCommand.SET, Flock(LockType.UNLOCK, 0, 10))
        assert (await pool_admin.drain(bench.top, "c0")).left == []
        assert bench.holders("f") == [1]


@pytest.mark.both_loops
async def test_lock_waiter_does_not_block_drain_and_stays_exclusive() -> None:
    disks = Disks.blank(2)
    async with clients(3, 1, disks) as (first, second, mover):
        fds = [await first.create("f")]
        fds.append(await second.open("f"))
        whole = Flock(LockType.WRITE)
        await first.top.lk(first.call, fds[0], LockCommand.SET, whole)
        other = first.call.owned_by(b"another0")
        async with anyio.create_task_group() as group:

            async def wait() -> None:
                await second.top.lk(other, fds[1], LockCommand.WAIT, whole)

            group.start_soon(wait)
            with anyio.fail_after(20):
                moved = await pool_admin.drain(mover.top, f"c{mover.holders('f')[0]}")
                assert "locked" in moved.left[0].why
            await first.top.lk(first.call, fds[0], LockCommand.SET, Flock(LockType.UNLOCK))
        assert await error_of(first.top.lk(first.call, fds[0], LockCommand.SET, whole)) == errno.EAGAIN


async def test_fd_gives_estale_after_other_client_migrates_and_unlinks() -> None:
    disks = Disks.blank(2)
    async with clients(2, 1, disks) as (client, mover):
        fd = await client.create("f")
        await client.top.writev(client.call, fd, b"old", 0)
        await pool_admin.drain(mover.top, f"c{client.holders('f')[0]}")
        await mover.write("f", b"new")
        await mover.unlink("f")
        assert await error_of(client.top.readv(client.call, fd, 10, 0)) == errno.ESTALE


async def test_migrated_open_file_stays_usable_after_own_unlink() -> None:
    async with unified(2) as bench:
        fd = await bench.create("f")
        await pool_admin.drain(bench.top, "c0")
        await bench.unlink("f")
        await bench.top.writev(bench.call, fd, b"more", 0)
        assert bytes((await bench.top.readv(bench.call, fd, 10, 0)).data) == b"more"


# --- full and offline disks ------------------------------------------------------------------------------------------


def leave_free(bench: Bench, number: int, pages: int) -> None:
    brick = bench.children[number].child
    assert isinstance(brick, Memory)
    brick.store.pages = brick.size_limit // PAGE - pages


async def test_drain_picks_disk_with_space_or_reports_enospc() -> None:
    async with unified(3) as bench:
        await bench.write("big", b"x" * 5 * PAGE)
        leave_free(bench, 1, 2)
        leave_free(bench, 2, 8)
        assert (await pool_admin.drain(bench.top, "c0")).left == []
        assert bench.holders("big") == [2]
        await pool_admin.undo_drain(bench.top, "c0")
        leave_free(bench, 0, 2)
        moved = await pool_admin.drain(bench.top, "c2")
        assert [(each.path, each.why) for each in moved.left] == [(b"/big", host.strerror(errno.ENOSPC))]
        assert await bench.tree() == {"big": b"x" * 5 * PAGE}
    assert placement_violations(bench.disks) == []


async def test_drain_skips_offline_target_and_requires_online_source() -> None:
    async with unified(3) as bench:
        for number in range(3):
            await bench.write(f"{number}", b"x")
        bench.children[1].go_down()
        assert (await pool_admin.drain(bench.top, "c0")).left == []
        assert bench.holders("0") == [2]
        assert await error_of(pool_admin.drain(bench.top, "c1")) == errno.ENOTCONN
        bench.children[1].come_up()
        assert await bench.tree() == {"0": b"x", "1": b"x", "2": b"x"}


async def test_drained_disk_gets_no_new_files_until_undone() -> None:
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        await pool_admin.drain(bench.top, "c0")
    async with unified(disks=disks) as bench:
        for number in range(4):
            await bench.write(f"{number}", b"")
            assert bench.holders(f"{number}") == [1]
        await pool_admin.undo_drain(bench.top, "c0")
        await bench.write("x", b"")
        await bench.write("y", b"")
        assert sorted(bench.holders("x") + bench.holders("y")) == [0, 1]


# --- inconsistencies between the namespace and the disks -------------------------------------------------------------


async def test_drain_migrates_files_without_location_records() -> None:
    """The first release wrote none."""
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        wanted = await fill(bench)
    for store in (disks.namespace, *disks.children):
        for inode in store.inodes.values():
            for key in [key for key in inode.xattrs if key.startswith("trusted.volgraph.")]:
                del inode.xattrs[key]
    async with unified(disks=disks) as bench:
        assert (await pool_admin.drain(bench.top, "c0")).left == []
        assert await bench.tree() == wanted
    assert placement_violations(disks) == []


async def test_stale_duplicate_on_drained_disk_does_not_replace_file() -> None:
    async with unified(2) as bench:
        await bench.write("f", b"right")
        gfid = (await bench.find("f")).gfid
        call = bench.call.with_xdata({"gfid-req": gfid})
        fd = Fd()
        await bench.children[1].create(call, await bench.loc("f"), os.O_RDWR, 0o644, 0, fd)
        await bench.children[1].writev(call, Fd(gfid), b"wrong", 0)
        moved = await pool_admin.drain(bench.top, "c1")
        assert moved.left == [Unmoved(b"/f", ON_TWO_DISKS)]
        assert await bench.read("f") == b"right"


async def test_drain_reports_stray_file_as_unmoved() -> None:
    async with unified(2) as bench:
        await bench.mkdir("d")
        call = bench.call.with_xdata({"gfid-req": bench.graph.seams.new_gfid()})
        await bench.children[0].mknod(call, await bench.loc("stray"), stat.S_IFREG | 0o644, 0, 0)
        assert (await pool_admin.drain(bench.top, "c0")).left == [
            Unmoved(b"/stray", "it is not in the namespace; run volgraph adopt to add it")
        ]


# --- balance ---------------------------------------------------------------------------------------------------------


async def test_balance_equalizes_disk_usage() -> None:
    disks = Disks.blank(1)
    async with unified(disks=disks) as bench:
        for number in range(20):
            await bench.write(f"{number}", b"x" * PAGE)
    disks.children.append(MemoryStore())
    async with unified(disks=disks) as bench:
        for child in bench.children:
            assert isinstance(child.child, Memory)
            child.child.size_limit = 40 * PAGE
        assert (await pool_admin.balance(bench.top)).files in range(7, 12)
        assert (await pool_admin.balance(bench.top)).files == 0
        assert len(await bench.tree()) == 20
    assert placement_violations(disks) == []


async def test_balance_sends_files_to_the_disks_of_their_pattern() -> None:
    disks = Disks.blank(2)
    async with unified(disks=disks, scheduler="rr") as bench:
        for name in ("a.jpg", "b.txt", "c.jpg", "d.txt", "e.txt", "f.jpg"):
            await bench.write(name, b"")
    async with unified(disks=disks, scheduler="switch", cases="*.jpg:c1") as bench:
        assert (await pool_admin.balance(bench.top)).left == []
        assert {name: bench.holders(name) for name in await bench.tree()} == {
            name: [1 if name.endswith("jpg") else 0] for name in await bench.tree()
        }


async def test_migration_releases_source_fd_if_target_open_fails() -> None:
    def refuse(*args: object) -> None:
        raise OSError(errno.EMFILE, host.strerror(errno.EMFILE))

    async with unified() as bench:
        await bench.write("f", b"data")
        assert bench.holders("f") == [0]
        gfid = (await bench.find("f")).gfid
        bench.children[1].__dict__["open"] = refuse
        assert await error_of(Copy.begin(bench.top.members, gfid, *bench.children)) == errno.EMFILE
        assert dict(bench.disks.children[0].walk())["/f"].open_fds == 0

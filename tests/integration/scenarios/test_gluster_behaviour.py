"""Behaviour that users of GlusterFS's replication know, most of it from GlusterFS's own regression tests."""

import errno
import os
import stat
from typing import Any

import anyio
import pytest

from tests.proofs.mutants.clients import mirror_clients
from tests.support.cluster.bench import Bench, afr_of, mirror
from tests.support.rules import blame_plan
from volgraph.graph import (
    ROOT_GFID,
    Call,
    Fd,
    Flock,
    Gfid,
    Loc,
    LockCommand,
    NewAttributes,
    State,
    fail,
)
from volgraph.graph.xdata import OUT_OF_BAND
from volgraph.testing.runtime.loop import run
from volgraph.testing.simulation.plan import Do, Fault, Go, Step, brick
from volgraph.testing.simulation.simulate import simulate

in_both_loops = pytest.mark.anyio

METADATA_BLAME = b"\0\0\0\0\0\0\0\1\0\0\0\0"


async def errno_of(work: Any) -> int:
    """Return the errno that `work` raises, or 0 on success."""
    try:
        await work
    except OSError as error:
        return error.errno or -1
    return 0


def counters(bench: Bench, child: int, gfid: Gfid) -> dict[str, tuple[int, ...]]:
    return dict(bench.bricks[child].store.marks().get(gfid, {}))


def set_online(bench: Bench, **children: bool) -> None:
    """Set children online or offline by name, as in `set_online(bench, b0=False)`."""
    for link in bench.links:
        if link.name in children:
            link.set_reachable(children[link.name])


# --- metadata ---------------------------------------------------------------------------------------------------------


@in_both_loops
async def test_replica_refusing_setxattr_is_blamed_only_by_others() -> None:
    async with mirror(3) as bench:
        await bench.write("f", b"x")
        loc = Loc((await bench.find("f")).gfid)
        set_online(bench, b2=False)
        await bench.top.setattr(bench.call, loc, NewAttributes(uid=7))
        set_online(bench, b2=True)
        bench.links[2].refuse = lambda name, args: fail(errno.EPERM) if name == "setxattr" else None
        await bench.top.setxattr(bench.call, loc, {"user.note": b"x"})

        for child in (0, 1):
            assert counters(bench, child, loc.gfid) == {"trusted.afr.b2": (0, 2, 0)}
        assert "trusted.afr.b2" not in counters(bench, 2, loc.gfid)


@in_both_loops
async def test_metadata_split_brain_fails_reads() -> None:
    async with mirror(2) as bench:
        await bench.write("f", b"text")
        gfid = (await bench.find("f")).gfid
        for here, there in ((0, 1), (1, 0)):
            marks = {f"trusted.afr.b{there}": METADATA_BLAME}
            await bench.bricks[here].setxattr(Call(), Loc(gfid), marks)

        assert await errno_of(bench.read("f")) == errno.EIO


# --- entries, names, gfids --------------------------------------------------------------------------------------------


@in_both_loops
async def test_gfid_mismatch_without_blame_fails_lookup() -> None:
    async with mirror(2) as bench:
        await bench.write("f", b"x")
        place = await bench.loc("f")
        await bench.bricks[1].unlink(Call(), place)
        made = await bench.bricks[1].mknod(bench.call_with_gfid(), place, stat.S_IFREG | 0o644, 0, 0)
        await bench.bricks[1].writev(Call(client=OUT_OF_BAND), Fd(made.iatt.gfid), b"y", 0)

        assert await errno_of(bench.find("f")) == errno.EIO
        assert await errno_of(bench.read("f")) == errno.EIO


@in_both_loops
async def test_deleted_file_is_not_found_on_stale_replica() -> None:
    async with mirror(2) as bench:
        await bench.write("f", b"x")
        set_online(bench, b0=False)
        await bench.unlink("f")
        set_online(bench, b0=True)

        assert await errno_of(bench.find("f")) == errno.ENOENT
        assert "/f" in bench.bricks[0].image()


@in_both_loops
@pytest.mark.parametrize(
    ("mode", "pending"),
    [
        (stat.S_IFIFO, (0, 1, 0)),
        (stat.S_IFBLK, (0, 1, 0)),
        (stat.S_IFCHR, (0, 1, 0)),
        (stat.S_IFSOCK, (0, 1, 0)),
        (stat.S_IFREG, (1, 1, 0)),
    ],
)
async def test_missed_mknod_blames_data_only_for_regular_files(mode: int, pending: tuple[int, ...]) -> None:
    async with mirror(2) as bench:
        set_online(bench, b0=False)
        made = await bench.top.mknod(bench.call_with_gfid(), await bench.loc("new"), mode | 0o600, 0, 0)

        assert counters(bench, 1, made.iatt.gfid) == {"trusted.afr.b0": pending}


# --- split-brain, quorum ----------------------------------------------------------------------------------------------


@in_both_loops
async def test_data_split_brain_fails_open_for_append() -> None:
    async with mirror(2) as bench:
        await bench.write("f", b"x")
        fd = await bench.open("f")
        for offline in (0, 1):
            bench.links[offline].go_down()
            await bench.top.writev(bench.call, fd, b"only on one", 0)
            await bench.top.flush(bench.call, fd)
            bench.links[offline].come_up()

        assert await errno_of(bench.open("f", os.O_WRONLY | os.O_APPEND)) == errno.EIO


@in_both_loops
async def test_fixed_quorum_of_two_refuses_io_with_one_replica() -> None:
    async with mirror(2, quorum_type="fixed", quorum_count=2) as bench:
        fd = await bench.create("f")
        set_online(bench, b1=False)

        assert await errno_of(bench.top.writev(bench.call, fd, b"x", 0)) == errno.ENOTCONN
        assert await errno_of(bench.top.readv(bench.call, fd, 1, 0)) == errno.ENOTCONN


@in_both_loops
@pytest.mark.parametrize(
    ("quorum", "offline", "code"),
    [("auto", 0, errno.ENOTCONN), ("auto", 1, 0), ("none", 0, 0), ("none", 1, 0)],
)
async def test_auto_quorum_of_two_requires_first_replica(quorum: str, offline: int, code: int) -> None:
    async with mirror(2, quorum_type=quorum) as bench:
        fd = await bench.create("f")
        bench.links[offline].go_down()

        assert await errno_of(bench.top.writev(bench.call, fd, b"x", 0)) == code
        assert await errno_of(bench.top.readv(bench.call, fd, 1, 0)) == code


@in_both_loops
@pytest.mark.parametrize(
    ("options", "offline", "code"),
    [
        ({"quorum_type": "auto"}, 1, 0),
        ({"quorum_type": "auto"}, 2, errno.ENOTCONN),
        ({"quorum_type": "fixed", "quorum_count": 3}, 1, errno.ENOTCONN),
    ],
)
async def test_three_replicas_serve_io_only_with_quorum(options: dict[str, Any], offline: int, code: int) -> None:
    async with mirror(3, **options) as bench:
        fd = await bench.create("f")
        for link in bench.links[:offline]:
            link.go_down()

        assert await errno_of(bench.top.writev(bench.call, fd, b"x", 0)) == code
        assert await errno_of(bench.top.readv(bench.call, fd, 1, 0)) == code


@in_both_loops
@pytest.mark.parametrize(
    ("count", "offline", "code"), [(2, [0], errno.ENOTCONN), (1, [0], 0), (1, [0, 1], errno.ENOTCONN)]
)
async def test_posix_lock_requires_quorum(count: int, offline: list[int], code: int) -> None:
    async with mirror(2, quorum_type="fixed", quorum_count=count) as bench:
        fd = await bench.create("f")
        for child in offline:
            bench.links[child].go_down()

        assert await errno_of(bench.top.lk(bench.call, fd, LockCommand.SET, Flock())) == code


@in_both_loops
@pytest.mark.parametrize("how", ["known to be down", "refuse the lock"])
async def test_rename_without_quorum_changes_no_replica(how: str) -> None:
    async with mirror(3) as bench:
        await bench.write("old", b"x")
        for link in bench.links[1:]:
            if how == "known to be down":
                link.go_down()
            else:
                link.refuse = lambda name, args: fail(errno.ENOTCONN) if name == "entrylk" else None

        assert await errno_of(bench.rename("old", "new")) == errno.ENOTCONN
        for brick_below in bench.bricks:
            assert "/old" in brick_below.image()
            assert "/new" not in brick_below.image()


# --- reads, fds, timing -----------------------------------------------------------------------------------------------


@in_both_loops
@pytest.mark.parametrize("stale", [0, 1])
async def test_readdirp_never_reports_size_from_stale_replica(stale: int) -> None:
    async with mirror(2, read_subvolume="b1") as bench:
        await bench.write("f", bytes(1 << 10))
        bench.links[stale].go_down()
        await bench.write("f", bytes(10 << 10))
        bench.links[stale].come_up()
        listing = Fd(ROOT_GFID, is_dir=True)
        await bench.top.opendir(bench.call, Loc(ROOT_GFID), listing)
        (entry,) = (await bench.top.readdirp(bench.call, listing, 1 << 16, 0)).entries

        assert entry.iatt is None or entry.iatt.size == 10 << 10
        assert (await bench.find("f")).size == 10 << 10


@in_both_loops
async def test_readdir_skips_stale_read_subvolume() -> None:
    async with mirror(2, read_subvolume="b0") as bench:
        await bench.write("gone", b"x")
        set_online(bench, b0=False)
        await bench.unlink("gone")
        await bench.write("new", b"x")
        set_online(bench, b0=True)

        assert await bench.names() == ["new"]


@in_both_loops
async def test_fd_opened_during_outage_writes_to_returned_replica() -> None:
    async with mirror(2, self_heal_daemon=True) as bench:
        set_online(bench, b0=False)
        fd = await bench.create("f")
        await bench.top.writev(bench.call, fd, b"one ", 0)
        await bench.top.flush(bench.call, fd)
        set_online(bench, b0=True)
        await afr_of(bench).healer.rest()
        assert bench.images_equal()
        await bench.top.writev(bench.call, fd, b"two", 4)
        await bench.top.flush(bench.call, fd)

        assert bytes((await bench.top.readv(bench.call, fd, 100, 0)).data) == b"one two"
        assert bench.bricks[0].image()["/f"].content == b"one two"
        assert not any(bench.pending_counters())


def test_two_writing_fds_do_not_wait_for_post_op_delay() -> None:
    async def scenario() -> float:
        async with mirror_clients(2, post_op_delay=3.0) as (one,):
            fds = [await one.make(b"f", b"0123456789"), await one.open(b"f")]
            began = anyio.current_time()
            for number in range(10):
                await one.write(fds[number % 2], b"x", number)
            for fd in fds:
                await one.afr.flush(one.call, fd)
            return anyio.current_time() - began

    assert run(scenario, seed=0).value < 0.1


@in_both_loops
@pytest.mark.parametrize("end", ["fsync", "flush"])
async def test_fsync_or_flush_clears_all_pending_counters(end: str) -> None:
    async with mirror(2, post_op_delay=3600) as bench:
        await bench.write("f", b"0123456789")
        fd = await bench.open("f")
        await bench.top.writev(bench.call, fd, b"x", 3)
        await getattr(bench.top, end)(bench.call, fd)

        assert bench.pending_counters() == [{}, {}]


@in_both_loops
async def test_appending_causes_no_fsync() -> None:
    async with mirror(2) as bench:
        fd = await bench.create("f")
        for number in range(20):
            await bench.top.writev(bench.call, fd, bytes(100), 100 * number)
        await bench.top.flush(bench.call, fd)

        assert not [name for link in bench.links for name in link.received if name == "fsync"]


@in_both_loops
async def test_afr_state_follows_loss_and_return_of_quorum() -> None:
    async with mirror(3) as bench:
        states = [bench.top.state]
        for children in ({"b0": False, "b2": False}, {"b2": True}):
            set_online(bench, **children)
            states.append(bench.top.state)

        assert states == [State.UP, State.DOWN, State.UP]


@pytest.mark.parametrize("copies", [2, 3])
def test_killed_server_does_not_stall_writes(copies: int) -> None:
    tree = blame_plan(
        "mirror", *(brick(f"b{number}") for number in range(copies)), quorum="auto" if copies == 3 else "none"
    )
    steps = [Step(0.0, Do.CREATE, b"x"), *(Step(1.0, Do.WRITE, b"x", number % 3) for number in range(10))]
    history = simulate(tree, [steps], [Fault(5.5, Go.KILL, "b1")], seed=3)

    writes = [event for event in history.events if event.do is Do.WRITE]
    assert all(event.acked for event in writes)
    assert max(event.returned - event.called for event in writes) < 1.0

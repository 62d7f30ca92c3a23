"""A hung replica delays callers by at most `laggard-timeout`, and its late fops do no harm."""

import errno
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import anyio.lowlevel
import pytest

from tests.proofs.mutants.clients import mirror_clients
from tests.support.cluster.bench import Bench, FaultyLink, ReplyGate, afr_of, create_open_file, lock_count, mirror
from tests.support.cluster.stragglers import (
    BUSY,
    FULL,
    GONE,
    LONG_TIMEOUT,
    SHORT_TIMEOUT,
    heal_within_timeout,
    hold_replies,
)
from tests.support.rules import blame_mirror
from tests.support.status import messages
from volgraph.graph import (
    ROOT_GFID,
    Fd,
    Graph,
    Loc,
    NewAttributes,
    fail,
)
from volgraph.graph.status.probe import status_of
from volgraph.testing.runtime.loop import BACKENDS, run
from volgraph.translators.cluster.afr.mirror.fencing import enough
from volgraph.translators.cluster.afr.mirror.quorum import quorum_of
from volgraph.translators.storage.memory import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

# --- when enough replicas have replied -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "copies", "replied", "good", "decided"),
    [
        ("none", 2, {0: 0}, {0, 1}, True),
        ("none", 2, {0: 0}, {1}, False),
        ("none", 2, {}, {0, 1}, False),
        ("none", 2, {0: GONE}, {0, 1}, False),
        ("none", 2, {0: FULL}, {0, 1}, True),
        ("auto", 2, {0: 0}, {0, 1}, True),
        ("auto", 2, {1: 0}, {0, 1}, False),
        ("auto", 3, {0: 0}, {0, 1, 2}, False),
        ("auto", 3, {0: 0, 2: 0}, {0, 1, 2}, True),
        ("auto", 3, {0: 0, 2: 0}, {1}, False),
        ("auto", 3, {0: 0, 2: BUSY}, {0, 1, 2}, True),
        ("auto", 3, {0: 0, 2: FULL}, {0, 1, 2}, False),
        ("auto", 3, {0: FULL, 2: FULL}, {0, 1, 2}, True),
        ("auto", 3, {0: GONE, 2: GONE}, {0, 1, 2}, False),
    ],
)
def test_replies_suffice_when_agreeing_quorum_includes_good_replica(
    kind: str, copies: int, replied: dict[int, int], good: set[int], decided: bool
) -> None:
    assert enough(replied, (), good, quorum_of(kind, 0, copies)) is decided


def test_replicas_that_already_completed_step_count_towards_quorum() -> None:
    assert enough({}, {0, 1}, {0, 1, 2}, quorum_of("auto", 0, 3))
    assert not enough({}, {0}, {0, 1, 2}, quorum_of("auto", 0, 3))


# --- a replica that hangs during a change ----------------------------------------------------------------------------


type Work = Callable[[Bench], Awaitable[object]]


async def write(bench: Bench) -> None:
    fd = await bench.open("f")
    await bench.top.writev(bench.call, fd, b"new", 0)
    await bench.top.flush(bench.call, fd)


async def chmod(bench: Bench) -> None:
    await bench.top.setattr(bench.call, Loc((await bench.find("f")).gfid), NewAttributes(mode=0o600))


PHASES = [
    *((write, fop) for fop in ("finodelk", "fxattrop", "writev", "fsync", "flush")),
    *((chmod, fop) for fop in ("inodelk", "xattrop", "setattr")),
    *((lambda bench: bench.create("g"), fop) for fop in ("entrylk", "xattrop", "create")),
    *((lambda bench: bench.rename("f", "g"), fop) for fop in ("entrylk", "xattrop", "rename")),
    (lambda bench: bench.names(), "opendir"),
    (lambda bench: bench.find("f"), "lookup"),
]
MISSED = ("finodelk", "writev", "fsync", "inodelk", "setattr", "entrylk", "create", "rename")
"""A straggler that hangs in one of these fops, or in the pre-op, may have missed the change."""


@pytest.mark.both_loops
@pytest.mark.parametrize("copies", [2, 3])
@pytest.mark.parametrize(("work", "fop"), PHASES)
async def test_replica_hanging_in_any_phase_is_fenced_then_healed(work: Work, fop: str, copies: int) -> None:
    async with mirror(copies, laggard_timeout=SHORT_TIMEOUT, read_subvolume="b1") as bench:
        await bench.write("f", b"old")
        gate = hold_replies(bench, fop)
        with anyio.fail_after(LONG_TIMEOUT):
            await work(bench)
        afr = afr_of(bench)
        fop_count = len(bench.links[1].received)

        assert set(afr.fencing.fenced) == {1}
        assert 1 not in afr.replicas.up
        assert messages(afr)[0].startswith("replica b1 is fenced")
        if fop in MISSED or (fop.endswith("xattrop") and work is not write):
            assert all(
                "trusted.afr.b1" in marks for number, marks in enumerate(bench.pending_counters()) if number != 1
            ), "the straggler must be blamed before the fop returns"
        with anyio.fail_after(LONG_TIMEOUT):
            assert await bench.find("f" if "f" in await bench.names() else "g")
            assert not (await afr.heal()).healed
        assert len(bench.links[1].received) == fop_count, "a fenced replica must receive no fops"

        gate.open()
        assert 1 in afr.replicas.up
        assert messages(afr) == []
        await heal_within_timeout(bench)
        name = "f" if "f" in await bench.names() else "g"
        assert await bench.read(name) == (b"new" if work is write else b"old")
        assert bench.links[1].received[-1] == "readv", "the replica must serve reads again"


@pytest.mark.both_loops
@pytest.mark.parametrize("fop", ["finodelk", "fxattrop", "writev"])
async def test_disconnect_lifts_fence_without_the_overdue_reply(fop: str) -> None:
    async with mirror(laggard_timeout=SHORT_TIMEOUT) as bench:
        await bench.write("f", b"old")
        gate = hold_replies(bench, fop)
        with anyio.fail_after(LONG_TIMEOUT):
            await write(bench)
        assert set(afr_of(bench).fencing.fenced) == {1}
        gate.closed = False
        with bench.offline(1):
            assert not afr_of(bench).fencing.fenced
        await heal_within_timeout(bench)
        assert await bench.read("f") == b"new"
        gate.release_held()  # the reply is ignored
        assert afr_of(bench).replicas.up == {0, 1}


@pytest.mark.both_loops
@pytest.mark.parametrize("returned", [False, True])
async def test_fenced_inner_mirror_releases_locks_after_losing_quorum(returned: bool) -> None:
    """One of its children is disconnected. The other one hangs, and still holds its locks."""
    bricks = [Memory(f"m{number}") for number in range(3)]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    low = blame_mirror("low", links[:2], self_heal_daemon=False, quorum_type="fixed", quorum_count=2)
    top = blame_mirror(
        "top", [links[2], low], self_heal_daemon=False, quorum_type="none", laggard_timeout=SHORT_TIMEOUT
    )
    async with Graph(top) as graph:
        bench = Bench(graph, top, links, bricks)
        with anyio.fail_after(LONG_TIMEOUT):
            while top.replicas.up != {0, 1}:
                await anyio.lowlevel.checkpoint()
        await bench.write("f", b"old")
        gate = hold_replies(bench, "writev", child=0)
        with anyio.fail_after(LONG_TIMEOUT):
            await write(bench)
        links[1].go_down()
        assert set(top.fencing.fenced) == {1}
        assert bricks[0].locks.held
        refused: list[str] = []

        def refuse(name: str, args: tuple[Any, ...]) -> OSError | None:
            if not returned or name != "finodelk" or args[1] != "top":
                return None
            refused.append(name)
            return fail(errno.ENOTCONN)

        links[0].refuse = refuse
        gate.open()
        with anyio.fail_after(LONG_TIMEOUT):
            while bricks[0].locks.held and not refused:  # the unlock must not wait for the inner quorum
                await anyio.lowlevel.checkpoint()
        assert bool(refused) is returned
        links[0].refuse = lambda name, args: None
        links[1].come_up()
        with anyio.fail_after(LONG_TIMEOUT):
            while top.fencing.fenced or top.replicas.up != {0, 1}:
                await anyio.lowlevel.checkpoint()

        assert top.replicas.up == {0, 1}
        assert lock_count(bench) == 0


@pytest.mark.both_loops
async def test_background_healer_heals_straggler_after_it_catches_up() -> None:
    async with mirror(laggard_timeout=SHORT_TIMEOUT, self_heal_daemon=True) as bench:
        await bench.write("f", b"old")
        await afr_of(bench).healer.rest()
        gate = hold_replies(bench, "writev")
        with anyio.fail_after(LONG_TIMEOUT):
            await write(bench)
        gate.open()
        with anyio.fail_after(LONG_TIMEOUT):
            await afr_of(bench).healer.rest()

        assert bench.images_equal()
        assert not any(bench.pending_counters())


@pytest.mark.both_loops
async def test_status_names_the_fenced_replica() -> None:
    async with mirror(3, laggard_timeout=SHORT_TIMEOUT) as bench:
        await bench.write("f", b"old")
        gate = hold_replies(bench, "writev", child=2)
        with anyio.fail_after(LONG_TIMEOUT):
            await write(bench)
        before = status_of(bench.top, {}, {})
        gate.open()

        assert (before.state, before.health) == ("up", ("replica b2 is fenced: a reply is overdue",))
        assert status_of(bench.top, {}, {}).health == ()


@pytest.mark.both_loops
async def test_hung_read_fails_over_to_another_replica() -> None:
    async with mirror(3, laggard_timeout=SHORT_TIMEOUT, read_subvolume="b1") as bench:
        await bench.write("f", b"old")
        fd = await bench.open("f")
        gate = hold_replies(bench, "readv")
        with anyio.fail_after(LONG_TIMEOUT):
            assert bytes((await bench.top.readv(bench.call, fd, 10, 0)).data) == b"old"

        assert set(afr_of(bench).fencing.fenced) == {1}
        assert not any(bench.pending_counters())
        gate.open()
        assert bytes((await bench.top.readv(bench.call, fd, 10, 0)).data) == b"old"
        assert bench.links[1].received[-1] == "readv"


@pytest.mark.both_loops
async def test_read_fails_while_only_good_replica_is_fenced() -> None:
    async with mirror(laggard_timeout=SHORT_TIMEOUT) as bench:
        fd = await create_open_file(bench, b"old")
        bench.links[1].refuse = lambda name, args: fail(errno.EIO) if name == "writev" else None
        await bench.top.writev(bench.call, fd, b"new", 0)
        await bench.top.flush(bench.call, fd)
        gate = hold_replies(bench, "mkdir", child=0)
        with anyio.fail_after(LONG_TIMEOUT):
            await bench.mkdir("d")
        assert set(afr_of(bench).fencing.fenced) == {0}

        for _ in range(2):
            with pytest.raises(OSError) as refused:
                await bench.top.readv(bench.call, fd, 3, 0)
            assert refused.value.errno == errno.EIO
        gate.open()
        assert bytes((await bench.top.readv(bench.call, fd, 3, 0)).data) == b"new"


@pytest.mark.both_loops
async def test_listing_that_began_on_a_straggler_continues_elsewhere() -> None:
    async with mirror(laggard_timeout=SHORT_TIMEOUT, read_subvolume="b1") as bench:
        for name in "abc":
            await bench.write(name, b"x")
        fd = Fd(ROOT_GFID, is_dir=True)
        await bench.top.opendir(bench.call, Loc(ROOT_GFID), fd)
        entries = (await bench.top.readdir(bench.call, fd, 1, 0)).entries
        gate = hold_replies(bench, "create")
        with anyio.fail_after(LONG_TIMEOUT):
            await bench.create("d")
        fop_count = len(bench.links[1].received)
        entries += (await bench.top.readdir(bench.call, fd, 1 << 16, entries[-1].offset)).entries

        assert sorted(entry.name for entry in entries) == [b"a", b"b", b"c", b"d"]
        assert len(bench.links[1].received) == fop_count
        gate.open()


@pytest.mark.both_loops
async def test_listing_that_hangs_continues_elsewhere() -> None:
    async with mirror(3, laggard_timeout=SHORT_TIMEOUT, read_subvolume="b1") as bench:
        for name in "abc":
            await bench.write(name, b"x")
        fd = Fd(ROOT_GFID, is_dir=True)
        await bench.top.opendir(bench.call, Loc(ROOT_GFID), fd)
        entries = (await bench.top.readdir(bench.call, fd, 1, 0)).entries
        gate = hold_replies(bench, "readdir")
        with anyio.fail_after(LONG_TIMEOUT):
            entries += (await bench.top.readdir(bench.call, fd, 1 << 16, entries[-1].offset)).entries

        assert set(afr_of(bench).fencing.fenced) == {1}
        assert sorted(entry.name for entry in entries) == [b"a", b"b", b"c"]
        gate.open()


async def test_listing_does_not_continue_on_a_stale_replica() -> None:
    async with mirror() as bench:
        with bench.offline(0):
            for name in "abc":
                await bench.write(name, b"x")
        fd = Fd(ROOT_GFID, is_dir=True)
        await bench.top.opendir(bench.call, Loc(ROOT_GFID), fd)
        (first,) = (await bench.top.readdir(bench.call, fd, 1, 0)).entries
        with bench.offline(1), pytest.raises(OSError) as caught:
            await bench.top.readdir(bench.call, fd, 1 << 16, first.offset)

        assert caught.value.errno == errno.ENOTCONN


# --- replicas that are not fenced ------------------------------------------------------------------------------------


async def assert_waits(bench: Bench, gate: ReplyGate, work: Work) -> None:
    """Assert that `work` outlasts several timeouts without fencing, and completes when the reply arrives."""
    async with gate.holding(work, bench):
        await anyio.sleep(4 * SHORT_TIMEOUT)
        assert gate.busy
        assert not afr_of(bench).fencing.fenced
        with anyio.fail_after(LONG_TIMEOUT):
            while gate.busy:
                gate.release_held()
                await anyio.lowlevel.checkpoint()
            gate.open()
    assert not any(bench.pending_counters())


async def test_hung_replica_is_not_fenced_without_laggard_timeout() -> None:
    async with mirror() as bench:
        await bench.write("f", b"old")
        await assert_waits(bench, hold_replies(bench, "writev"), write)


@pytest.mark.parametrize("options", [{"quorum_type": "fixed", "quorum_count": 2}, {"quorum_type": "auto"}])
async def test_replica_needed_for_quorum_is_not_fenced(options: dict[str, Any]) -> None:
    async with mirror(laggard_timeout=SHORT_TIMEOUT, **options) as bench:
        await bench.write("f", b"old")
        await assert_waits(bench, hold_replies(bench, "writev", child=0), write)


@pytest.mark.both_loops
async def test_write_waits_for_only_good_replica_without_fencing() -> None:
    async with mirror(laggard_timeout=SHORT_TIMEOUT) as bench:
        await bench.write("f", b"old")
        with bench.offline(0):
            await bench.write("f", b"newer")
        fd = await bench.open("f")
        gate = hold_replies(bench, "writev")
        async with gate.holding(bench.top.writev, bench.call, fd, b"N", 0):
            await anyio.sleep(4 * SHORT_TIMEOUT)
            assert not afr_of(bench).fencing.fenced
            gate.open()
        await bench.top.flush(bench.call, fd)

        assert await bench.read("f") == b"Newer"


@pytest.mark.parametrize("backend", BACKENDS)
def test_uniformly_slow_replicas_are_not_fenced(backend: str) -> None:
    async def main() -> None:
        async with mirror_clients(3, laggard_timeout=1.0) as (one,):
            fd = await one.make(b"f", b"old")
            for connection, seconds in zip(one.connections, (20.0, 20.5, 20.9), strict=True):
                connection.before["writev"] = seconds
            await one.write_and_flush(fd, b"new")

            assert one.alike
            assert not one.marked
            assert one.afr.replicas.up == {0, 1, 2}

    run(main, 0, backend)


@pytest.mark.parametrize("backend", BACKENDS)
def test_waiting_for_contended_lock_does_not_fence_replicas(backend: str) -> None:
    async def main() -> None:
        async with mirror_clients(3, clients=2, laggard_timeout=1.0) as (one, two):
            fd = await one.make(b"f", b"old")
            other = await two.open(b"f")
            for connection in one.connections:
                connection.before["writev"] = 20.0
            async with anyio.create_task_group() as group:
                group.start_soon(one.write_and_flush, fd, b"one")
                await anyio.sleep(1)
                group.start_soon(two.write_and_flush, other, b"two")

            assert one.alike
            assert not one.marked
            assert two.on_disk(0, b"f") == b"two"

    run(main, 0, backend)

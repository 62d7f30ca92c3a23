"""Writes to one file share a lock and a pre-op. Both are released promptly, and missed writes are recorded."""

import errno
import os
from collections.abc import Awaitable
from typing import Any

import anyio
import pytest

from tests.proofs.mutants.clients import MirrorClient, mirror_clients
from tests.support.cluster.bench import (
    Bench,
    FaultyLink,
    ReplyGate,
    afr_of,
    awaiting,
    clients,
    create_open_file,
    lock_count,
    mirror,
)
from volgraph.graph import Loc, NewAttributes, fail
from volgraph.testing.runtime.loop import BACKENDS, run
from volgraph.testing.sweeps.injection import OK

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

FOREVER = 3600


async def fops_sent_by(bench: Bench, fop: Awaitable[object]) -> list[list[str]]:
    """Await `fop`, and return the fops that each child received for it."""
    began = bench.fop_counts()
    await fop
    return bench.fops_since(began)


async def test_second_write_costs_one_round_trip() -> None:
    async with mirror(post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        await bench.top.writev(bench.call, fd, b"A", 0)

        assert await fops_sent_by(bench, bench.top.writev(bench.call, fd, b"B", 1)) == [["writev"], ["writev"]]


async def test_read_under_eager_lock_costs_one_fop_on_one_replica() -> None:
    async with mirror(post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        await bench.top.writev(bench.call, fd, b"A", 0)
        await bench.top.readv(bench.call, fd, 10, 0)
        began = bench.fop_counts()

        assert bytes((await bench.top.readv(bench.call, fd, 10, 0)).data) == b"A123456789"
        assert sorted(bench.fops_since(began)) == [[], ["readv"]]


@pytest.mark.both_loops
@pytest.mark.parametrize("how", ["flush", "fsync", "release"])
async def test_closing_file_releases_eager_lock_and_clears_dirty_flag(how: str) -> None:
    async with mirror(post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        await bench.top.writev(bench.call, fd, b"A", 0)
        assert lock_count(bench) == 2
        if how == "release":
            bench.top.release(fd)
            while lock_count(bench):
                await anyio.lowlevel.checkpoint()
        else:
            await getattr(bench.top, how)(bench.call, fd)

        assert lock_count(bench) == 0
        assert bench.pending_counters() == [{}, {}]


@pytest.mark.both_loops
async def test_idle_file_lock_is_released_after_post_op_delay() -> None:
    async with mirror(post_op_delay=0.02) as bench:
        fd = await create_open_file(bench)
        await bench.top.writev(bench.call, fd, b"A", 0)
        assert bench.pending_counters() == [{"trusted.afr.dirty": (1, 0, 0)}] * 2
        with anyio.fail_after(5):
            while lock_count(bench):  # noqa: ASYNC110 (no event to wait for)
                await anyio.sleep(0.01)

        assert bench.pending_counters() == [{}, {}]


def record_fops(client: MirrorClient) -> list[str]:
    """Return a list that collects the names of the client's fops from now on."""
    fops: list[str] = []
    for connection in client.connections:
        connection.decide = lambda moment: fops.append(moment.fop) or OK  # type: ignore[func-returns-value]
    return fops


@pytest.mark.parametrize("backend", BACKENDS)
def test_eager_lock_expires_within_two_delays_of_last_write(backend: str) -> None:
    async def main() -> None:
        async with mirror_clients(post_op_delay=1.0) as (one,):
            fd = await one.make(b"f", b"0123456789")
            fops = record_fops(one)
            for _ in range(10):
                await one.write(fd, b"A")
                await anyio.sleep(0.4)
            assert fops.count("finodelk") == 2, "locked once, on each replica"
            await one.write(fd, b"A")
            await anyio.sleep(0.99)
            assert one.locks == 2
            await anyio.sleep(1.01)
            assert one.locks == 0
            assert not one.marked

    run(main, 0, backend)


@pytest.mark.parametrize("backend", BACKENDS)
def test_with_zero_delay_last_concurrent_write_releases_lock(backend: str) -> None:
    async def main() -> None:
        async with mirror_clients(post_op_delay=0) as (one,):
            fd = await one.make(b"f", b"0123456789")
            fops = record_fops(one)
            for connection in one.connections:
                connection.before["writev"] = 1.0
            async with anyio.create_task_group() as group:
                for offset in range(5):
                    group.start_soon(one.write, fd, b"A", offset)
            await anyio.sleep(0.1)
            assert one.locks == 0
            assert not one.marked
            assert fops.count("fxattrop") == 4, "one pre-op and one post-op, on each replica"

    run(main, 0, backend)


async def test_without_eager_lock_write_unlocks_before_returning() -> None:
    async with mirror(eager_lock=False, post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        await bench.top.writev(bench.call, fd, b"A", 0)

        assert lock_count(bench) == 0
        assert bench.pending_counters() == [{}, {}]


@pytest.mark.both_loops
async def test_eager_lock_yields_to_another_client() -> None:
    async with clients(post_op_delay=FOREVER) as (one, two):
        fd = await create_open_file(one)
        await one.top.writev(one.call, fd, b"A", 0)
        other = await two.open("f")
        with anyio.fail_after(5):
            await two.top.writev(two.call, other, b"B", 1)
            await one.top.writev(one.call, fd, b"C", 2)

        assert await two.read("f") == b"ABC3456789"
        assert one.images_equal()


@pytest.mark.both_loops
async def test_two_continuous_writers_both_make_progress() -> None:
    async with clients(post_op_delay=FOREVER) as benches:
        await create_open_file(benches[0])

        async def write(bench: Bench, offset: int) -> None:
            fd = await bench.open("f")
            for number in range(20):
                await bench.top.writev(bench.call, fd, b"%d" % (number % 10), offset)
                await anyio.lowlevel.checkpoint()
            await bench.top.flush(bench.call, fd)

        with anyio.fail_after(20):
            async with anyio.create_task_group() as group:
                for offset, bench in enumerate(benches):
                    group.start_soon(write, bench, offset)

        assert await benches[0].read("f") == b"9923456789"
        assert benches[0].images_equal()
        assert benches[0].pending_counters() == [{}, {}]


@pytest.mark.both_loops
async def test_eager_lock_yields_to_healer() -> None:
    async with mirror(post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        with bench.offline(1):
            await bench.top.writev(bench.call, fd, b"A", 0)
        await bench.top.writev(bench.call, fd, b"B", 1)
        with anyio.fail_after(5):
            assert (await afr_of(bench).heal()).clean

        assert bench.images_equal()
        assert await bench.read("f") == b"AB23456789"


@pytest.mark.both_loops
async def test_setattr_does_not_release_eager_lock() -> None:
    async with mirror(post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        await bench.top.writev(bench.call, fd, b"A", 0)
        with anyio.fail_after(5):
            await bench.top.setattr(bench.call, Loc(fd.gfid), NewAttributes(mode=0o600))

        assert await fops_sent_by(bench, bench.top.writev(bench.call, fd, b"B", 1)) == [["writev"], ["writev"]]


# --- missed writes ---------------------------------------------------------------------------------------------------


async def test_failed_replica_is_blamed_before_ack_and_then_skipped() -> None:
    async with mirror(post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        await bench.top.writev(bench.call, fd, b"A", 0)
        bench.links[0].refuse = lambda name, args: fail(errno.EIO) if name == "writev" else None
        await bench.top.writev(bench.call, fd, b"B", 1)
        assert bench.pending_counters()[1]["trusted.afr.b0"] == (1, 0, 0)

        assert await fops_sent_by(bench, bench.top.writev(bench.call, fd, b"C", 2)) == [[], ["writev"]]
        assert await bench.read("f") == b"ABC3456789"


async def test_degraded_write_also_costs_one_round_trip() -> None:
    async with mirror(post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        bench.links[0].go_down()
        await bench.top.writev(bench.call, fd, b"A", 0)

        assert await fops_sent_by(bench, bench.top.writev(bench.call, fd, b"B", 1)) == [[], ["writev"]]


async def test_reconnected_replica_receives_writes_but_stays_blamed() -> None:
    async with mirror(post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        with bench.offline(0):
            await bench.top.writev(bench.call, fd, b"A", 0)
        await bench.top.writev(bench.call, fd, b"B", 1)
        await bench.top.flush(bench.call, fd)

        assert bench.bricks[0].image()["/f"].content == b"0B23456789"
        assert bench.pending_counters()[1] == {"trusted.afr.b0": (1, 0, 0)}
        assert await bench.read("f") == b"AB23456789"


async def test_replica_reconnecting_mid_transaction_gets_no_post_op() -> None:
    async with mirror(3, post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        gate = ReplyGate(bench.links[1], "writev")
        async with gate.holding(bench.top.writev, bench.call, fd, b"A", 0):
            bench.links[2].go_down()
            bench.links[2].come_up()
            began = bench.fop_counts()
            gate.open()
        await bench.top.flush(bench.call, fd)

        assert "fxattrop" not in bench.fops_since(began)[2]
        assert bench.pending_counters()[2] == {"trusted.afr.dirty": (1, 0, 0)}


@pytest.mark.both_loops
async def test_concurrent_writes_missing_different_replicas_are_not_both_acked() -> None:
    """The second write would exist only on replicas that missed the first."""
    async with mirror(post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        await bench.top.writev(bench.call, fd, b"A", 0)
        gates = [ReplyGate(link, "writev") for link in bench.links]
        errors: list[OSError] = []

        async def write(data: bytes, offset: int) -> None:
            try:
                await bench.top.writev(bench.call, fd, data, offset)
            except OSError as error:
                errors.append(error)

        async with anyio.create_task_group() as group:
            for offset, data in ((1, b"B"), (2, b"C")):
                group.start_soon(write, data, offset)
            while not all(gate.count == 2 for gate in gates):
                await anyio.lowlevel.checkpoint()
            gates[0].fail(0, fail(errno.EIO))
            gates[1].fail(1, fail(errno.EIO))
            for gate in gates:
                gate.open()

        assert len(errors) == 1
        assert (await bench.read("f")).startswith(b"AB")


# --- order ------------------------------------------------------------------------------------------------------------


@pytest.mark.both_loops
async def test_overlapping_writes_are_serialized_and_disjoint_ones_concurrent() -> None:
    async with mirror(post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        await bench.top.writev(bench.call, fd, b"A", 0)
        gate = ReplyGate(bench.links[1], "writev")
        began = bench.fop_counts()
        async with anyio.create_task_group() as group:
            for data, offset in ((b"BB", 1), (b"CC", 2), (b"D", 5)):
                group.start_soon(awaiting, bench.top.writev, bench.call, fd, data, offset)
                await anyio.wait_all_tasks_blocked()
            assert bench.fops_since(began)[0] == ["writev"] * 2
            gate.open()

        assert bench.images_equal()
        assert await bench.read("f") == b"ABCC4D6789"


@pytest.mark.both_loops
@pytest.mark.parametrize("stale", [False, True])
async def test_appends_land_at_same_offset_on_all_replicas(stale: bool) -> None:
    """A stale replica has a different file size."""
    async with clients(post_op_delay=FOREVER) as benches:
        await benches[0].write("f", b"one ")
        if stale:
            benches[0].links[1].go_down()
            await benches[0].write("f", b"one, longer ")
            benches[0].links[1].come_up()
        start = await benches[0].read("f")

        async def append(bench: Bench) -> None:
            fd = await bench.open("f", os.O_RDWR | os.O_APPEND)
            for _ in range(5):
                await bench.top.writev(bench.call, fd, b"more ", 0)
            await bench.top.flush(bench.call, fd)

        with anyio.fail_after(20):
            async with anyio.create_task_group() as group:
                for bench in benches:
                    group.start_soon(append, bench)

        assert await benches[0].read("f") == start + b"more " * 10
        assert benches[0].images_equal() or stale
        assert (await afr_of(benches[0]).heal()).clean
        assert benches[0].images_equal()


@pytest.mark.parametrize("failures", [1, 2])
async def test_append_size_query_fails_over_to_next_replica(failures: int) -> None:
    async with mirror(post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench, flags=os.O_RDWR | os.O_APPEND)
        failed: list[OSError] = []

        def refuse(name: str, _: object) -> OSError | None:
            if name != "fstat" or len(failed) == failures:
                return None
            failed.append(fail(errno.EIO, "fstat"))
            return failed[-1]

        for link in bench.links:
            link.refuse = refuse
        if failures == 1:
            await bench.top.writev(bench.call, fd, b"A", 0)
        else:
            with pytest.raises(OSError, match="Input/output error"):
                await bench.top.writev(bench.call, fd, b"A", 0)
        await bench.top.flush(bench.call, fd)

        assert len(failed) == failures
        assert await bench.read("f") == b"0123456789" + b"A" * (failures == 1)
        assert bench.images_equal()
        assert lock_count(bench) == 0


@pytest.mark.both_loops
@pytest.mark.parametrize("later", ["flush", "write over it", "append"])
async def test_cancelled_write_blocks_later_fops_until_it_completes(later: str) -> None:
    """It may reach a replica at any time, so it must precede both later writes and the post-op."""
    async with mirror(post_op_delay=FOREVER) as bench:
        fd = await create_open_file(bench)
        appending = await bench.open("f", os.O_RDWR | os.O_APPEND)
        await bench.top.writev(bench.call, fd, b"first", 0)
        link, arrives = bench.links[1], anyio.Event()

        def late(fop: Any, *args: Any, **kwargs: Any) -> Any:
            async def act() -> Any:
                await arrives.wait()
                return await FaultyLink.relay(link, fop, *args, **kwargs)

            return act() if fop.__name__ == "writev" else FaultyLink.relay(link, fop, *args, **kwargs)

        link.relay = late  # type: ignore[method-assign]
        with anyio.move_on_after(0.01):
            await bench.top.writev(bench.call, fd, b"AAAAA", 0)
        del link.__dict__["relay"]
        finished: list[str] = []

        async def after() -> None:
            if later == "flush":
                await bench.top.flush(bench.call, fd)
            elif later == "append":
                await bench.top.writev(bench.call, appending, b"BBB", 0)
            else:
                await bench.top.writev(bench.call, fd, b"BBB", 0)
            finished.append(later)

        async with anyio.create_task_group() as group:
            group.start_soon(after)
            await anyio.wait_all_tasks_blocked()
            assert finished == []
            assert any(bench.pending_counters())
            arrives.set()
        await bench.top.flush(bench.call, fd)

        wanted = {"flush": b"AAAAA56789", "write over it": b"BBBAA56789", "append": b"AAAAA56789BBB"}
        assert await bench.read("f") == wanted[later]
        assert bench.images_equal()
        assert bench.pending_counters() == [{}, {}]


async def test_append_is_sent_to_replicas_with_explicit_offset() -> None:
    async with mirror() as bench:
        await bench.write("f", b"text")
        fd, writes = await bench.open("f"), []
        bench.links[0].refuse = lambda name, args: writes.append(args[3:]) if name == "writev" else None
        await bench.top.writev(bench.call, fd, b"!", 0, os.O_APPEND)
        assert writes == [(4, 0)]

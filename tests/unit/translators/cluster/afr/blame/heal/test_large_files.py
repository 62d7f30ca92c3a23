"""A large file is healed block by block, and clients can take the lock between blocks."""

import errno
from typing import Any

import anyio
import pytest

from tests.support.cluster.bench import (
    Bench,
    FaultyLink,
    ReplyGate,
    afr_of,
    clients,
    heal_and_check,
    lock_count,
    mirror,
)
from volgraph.graph import Fd, Loc, fail
from volgraph.translators.cluster.afr import HealReport
from volgraph.translators.cluster.afr.blame.heal import data as contents
from volgraph.translators.cluster.afr.blame.heal.compare import BLOCK_BYTES

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

BLOCKS = 8
OLD = b"old " * (BLOCK_BYTES // 4) * BLOCKS


@pytest.fixture
def unlock_after_each_block(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the healer release its lock after every block."""
    monkeypatch.setattr(contents, "LOCKED_SECONDS", -1.0)


@pytest.fixture
def remote(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FaultyLink, "remote", True)


async def open_large_file(bench: Bench) -> Fd:
    await bench.write("f", OLD)
    return await bench.open("f")


async def write(bench: Bench, fd: Fd, block: int, data: bytes = b"new") -> None:
    await bench.top.writev(bench.call, fd, data, block * BLOCK_BYTES)
    await bench.top.flush(bench.call, fd)


@pytest.mark.usefixtures("remote")
async def test_remote_heal_sends_only_differing_blocks() -> None:
    async with mirror() as bench:
        fd = await open_large_file(bench)
        with bench.offline(1):
            await write(bench, fd, 2)
            await write(bench, fd, 5)
        began = bench.fop_counts()
        await heal_and_check(bench)

        assert bench.fops_since(began)[1].count("writev") == 2


@pytest.mark.usefixtures("remote")
async def test_heal_skips_checksums_when_all_blocks_differ() -> None:
    async with mirror() as bench:
        fd = await open_large_file(bench)
        with bench.offline(1):
            await bench.top.writev(bench.call, fd, b"N" * len(OLD), 0)
            await bench.top.flush(bench.call, fd)
        began = bench.fop_counts()
        await heal_and_check(bench)

        assert bench.fops_since(began)[1].count("writev") == BLOCKS
        assert bench.fops_since(began)[1].count("rchecksum") < BLOCKS


@pytest.mark.slow
@pytest.mark.both_loops
@pytest.mark.parametrize("block", [0, 3, 7, 9], ids=["copied already", "being copied", "not yet copied", "past EOF"])
@pytest.mark.usefixtures("unlock_after_each_block")
async def test_client_write_during_heal_is_preserved(block: int) -> None:
    async with clients() as (one, two):
        fd = await open_large_file(one)
        await afr_of(one).rest()
        with one.offline(1):
            await one.top.writev(one.call, fd, b"N" * len(OLD), 0)
            await one.top.flush(one.call, fd)
        other = await two.open("f")
        gate = ReplyGate(one.links[1], "writev")
        async with anyio.create_task_group() as group:
            group.start_soon(afr_of(one).heal)
            for _ in range(3):
                await gate.wait_for_reply()
                gate.release_held()
            await gate.wait_for_reply()
            group.start_soon(write, two, other, block, b"by another client")
            gate.open()
        await afr_of(two).rest()
        assert not lock_count(one)
        await heal_and_check(one)
        data = (await two.top.readv(two.call, other, 17, block * BLOCK_BYTES)).data

        assert bytes(data) == b"by another client"


@pytest.mark.slow
@pytest.mark.both_loops
@pytest.mark.usefixtures("unlock_after_each_block")
async def test_heal_preserves_concurrent_write_that_source_missed() -> None:
    async with clients(2, 3) as (one, two):
        fd = await open_large_file(one)
        await afr_of(one).rest()
        with one.offline(2):
            await one.top.writev(one.call, fd, b"N" * len(OLD), 0)
            await one.top.flush(one.call, fd)
        other = await two.open("f")
        gate = ReplyGate(one.links[2], "writev")

        def refuse(fop: str, args: tuple[Any, ...]) -> OSError | None:
            return fail(errno.EIO) if fop == "writev" else None

        two.links[0].refuse = refuse
        async with anyio.create_task_group() as group:
            group.start_soon(afr_of(one).heal)
            await gate.wait_for_reply()
            group.start_soon(write, two, other, 7, b"the first copy missed this")
            gate.open()
        two.links[0].refuse = lambda fop, args: None
        await afr_of(two).rest()
        await heal_and_check(one)
        stored = await one.bricks[0].readv(one.call, Fd(fd.gfid), 26, 7 * BLOCK_BYTES)

        assert bytes(stored.data) == b"the first copy missed this"


@pytest.mark.both_loops
@pytest.mark.usefixtures("unlock_after_each_block")
async def test_heal_tolerates_concurrent_unlink_and_releases_locks() -> None:
    async with mirror() as one:
        fd = await open_large_file(one)
        await afr_of(one).rest()
        one.top.release(fd)
        with one.offline(1):
            again = await one.open("f")
            await write(one, again, 0)
            one.top.release(again)
        gate = ReplyGate(one.links[1], "writev")
        async with anyio.create_task_group() as group:
            group.start_soon(afr_of(one).heal)
            await gate.wait_for_reply()
            for brick in one.bricks:
                await brick.unlink(one.call, Loc(fd.gfid, one.bricks[0].store.root.gfid, b"f"))
            gate.open()
        await heal_and_check(one)

        assert not lock_count(one)


@pytest.mark.slow
@pytest.mark.both_loops
@pytest.mark.parametrize("connects", [True, False])
@pytest.mark.usefixtures("unlock_after_each_block")
async def test_heal_completes_when_third_replica_connects_or_disconnects(connects: bool) -> None:
    async with mirror(3) as bench:
        fd = await open_large_file(bench)
        await afr_of(bench).rest()
        with bench.offline(2):
            await bench.top.writev(bench.call, fd, b"N" * len(OLD), 0)
            await bench.top.flush(bench.call, fd)
            await afr_of(bench).rest()
            bench.links[0].set_reachable(not connects)
        gate, reports = ReplyGate(bench.links[2], "writev"), list[HealReport]()

        async def heal() -> None:
            reports.append(await afr_of(bench).heal())

        async with anyio.create_task_group() as group:
            group.start_soon(heal)
            await gate.wait_for_reply()
            bench.links[0].set_reachable(connects)
            gate.open()
        assert reports[0].clean, reports[0].items
        assert bytes((await bench.bricks[2].readv(bench.call, Fd(fd.gfid), len(OLD), 0)).data) == b"N" * len(OLD)
        assert not lock_count(bench)
        bench.reconnect_all()
        await heal_and_check(bench)

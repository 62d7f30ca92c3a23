"""Admission and eager locks make progress under adverse schedules."""

import random

import anyio
import anyio.lowlevel
import pytest

from tests.support.cases import nightly
from tests.support.cluster import bench as benches
from tests.support.cluster.bench import ReplyGate, afr_of
from tests.support.cluster.identity_bench import blank_stores, identity, mirror_of_stores
from volgraph.graph import ChildChanged
from volgraph.translators.cluster.afr.blame.txn import eager_lock

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time, pytest.mark.both_loops]


@pytest.mark.parametrize("count", [2, nightly(3)])
async def test_first_admission_completes_in_any_reply_and_event_order(count: int) -> None:
    """A child that is a cluster reports each brick that connects, and is then queried again."""
    for seed in range(100):
        rng, stores = random.Random(seed), blank_stores(count)
        async with mirror_of_stores(stores, offline=range(count)) as bench:
            gates = [ReplyGate(link, "lookup", "setxattr", "fsyncdir") for link in bench.links]
            for link in bench.links:
                link.come_up()
            events = 3
            while any(gate.busy for gate in gates):
                if events and rng.random() < 0.3:
                    events -= 1
                    link = rng.choice(bench.links)
                    link.rise(ChildChanged(link))
                rng.choice(gates).release_held()
                await anyio.lowlevel.checkpoint()
            for gate in gates:
                gate.open()
            assert afr_of(bench).replicas.up == set(range(count)), seed
            assert all(map(identity, stores)), seed


@pytest.mark.parametrize("contents", [False, True])
async def test_waiting_client_gets_the_lock_without_contention_notices(
    contents: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(eager_lock, "RENEWALS_MAX", 2)
    async with benches.clients(eager_entry_lock="on", post_op_delay=0.003) as (one, two):
        for brick in one.bricks:
            brick.set_notices(False, 0)
        fd, served = await one.create("f"), anyio.Event()
        other_fd = await two.open("f")

        async def busy() -> None:
            number = 0
            while not served.is_set():
                number += 1
                if contents:
                    await one.top.writev(one.call, fd, b"1", 0)
                else:
                    await one.mkdir(f"d{number}")
                await anyio.lowlevel.checkpoint()

        with anyio.fail_after(1):
            async with anyio.create_task_group() as group:
                group.start_soon(busy)
                await anyio.sleep(0.001)
                await (two.top.writev(two.call, other_fd, b"2", 1) if contents else two.mkdir("other"))
                served.set()

        assert one.images_equal()

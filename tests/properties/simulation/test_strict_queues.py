"""Strict clients that queue for one lock (rules 25 and 27). All durations are in virtual time."""

from collections import Counter

import anyio
import pytest

from tests.support.simulation import silence
from tests.support.simulation.silence import TIMEOUT, briefly, servers, take_turns
from volgraph.translators.cluster.afr.strict.holds import Hold
from volgraph.translators.cluster.afr.strict.silence import SilenceFencing
from volgraph.translators.storage.locks import LockTable

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.fixture
def calls(monkeypatch):
    """Count the rounds of lock requests, and the probes."""
    counts = Counter()

    def count(owner, name, key):
        original = getattr(owner, name)

        def counted(*args, **kwargs):
            counts[key] += 1
            return original(*args, **kwargs)

        monkeypatch.setattr(owner, name, counted)

    count(Hold, "_lock", "rounds")
    count(SilenceFencing, "_send_probe", "probes")
    return counts


@pytest.mark.both_loops
async def test_moving_queue_causes_no_polls_or_probes(calls):
    async with servers() as cluster:
        holds = await cluster.holds("pqrstuvwxyz")
        calls.clear()
        cluster.bricks["a"].graph.change_listeners.append(lambda: calls.update(["state changes"]))
        await take_turns(holds, 0.3 * TIMEOUT)
        assert calls["rounds"] <= 2 * len(holds)
        assert calls["probes"] == 0
        assert calls["state changes"] == 0, "each makes the server visit all its sessions"


async def test_second_worker_does_not_slow_uploads_to_one_directory():
    async def upload(volume, numbers):
        for number in numbers:
            async with volume.open(f"/{number}.tmp", "w") as file:
                await file.write(b"text")
                await file.fsync()
            await volume.rename(f"/{number}.tmp", f"/{number}")
            await volume.fsync("/")

    async def seconds(hosts):
        async with servers() as cluster:
            volumes, start = await cluster.clients(hosts), anyio.current_time()
            async with anyio.create_task_group() as group:
                for first, volume in enumerate(volumes):
                    group.start_soon(upload, volume, range(first, 16, len(hosts)))
            return anyio.current_time() - start

    assert await seconds("xy") <= 1.25 * await seconds("x")


async def test_moving_queue_is_not_bypassed():
    await silence.moving_queue_is_not_bypassed()


async def test_overloaded_server_is_not_bypassed():
    await silence.overloaded_server_is_not_bypassed()


async def test_long_holders_are_not_bypassed():
    async with servers() as cluster:
        holds = await cluster.holds("vwxyz")
        await take_turns(holds, 2 * TIMEOUT, lag=0.1 * TIMEOUT)
        assert not any(hold.errors for hold in holds)


@pytest.mark.parametrize("has_notices", [True, False])
async def test_lock_that_is_abandoned_in_a_queue_is_bypassed(has_notices, monkeypatch):
    if not has_notices:  # as below a plugin that drops them
        monkeypatch.setattr(LockTable, "_notify_waiters", lambda *_: None)
    async with servers() as cluster:
        *earlier, owner, last = await cluster.holds("stuvwxyz")
        start = last.afr.tasks.start
        start(take_turns(earlier, 0.3 * TIMEOUT))
        await anyio.sleep(0.2)
        granted = start(owner.acquire())
        await anyio.sleep(0.05)
        waiting = start(last.acquire())
        await granted
        cluster.network.partition("y", "a")
        start(owner.release())
        await briefly(waiting, 1.25 * TIMEOUT)
        assert last.bypassed == {0}
        await last.release()


async def test_queue_notices_do_not_hide_unanswered_requests():
    async with servers() as cluster:
        holds = await cluster.holds("pqrstuvwxyz")
        mirror = cluster.mirrors["z"]
        turns = mirror.tasks.start(take_turns(holds, 0.3 * TIMEOUT))
        await anyio.sleep(0.3)
        cluster.network.set_latency("z", "a", 5, back=0)
        await briefly(mirror.statfs(holds[-1].call, holds[-1].loc))
        await turns


@pytest.mark.nightly
async def test_traffic_per_create_is_the_same_for_20_and_300_clients():
    async def bytes_per_create(clients):
        async with servers() as cluster:
            volumes = await cluster.clients([f"client{number}" for number in range(clients)], laggard_timeout=2)
            for name in "first", "second":
                await anyio.sleep(5)  # a client advances the generation number soon after its first change
                before = sum(cluster.network.bytes_sent[host] for host in cluster.mirrors)
                async with anyio.create_task_group() as group:
                    for number, volume in enumerate(volumes):
                        group.start_soon(volume.write_bytes, f"/{name}{number}", b"x")
            assert cluster.term("/") == 0
            return (sum(cluster.network.bytes_sent[host] for host in cluster.mirrors) - before) / clients

    assert await bytes_per_create(300) == pytest.approx(await bytes_per_create(20), rel=0.25)

"""Clients of one mirror take turns to heal, and leave alone what only waits for an offline replica."""

import anyio
import pytest

from benchmarks.healers import RULES, cost_of_return, costs_of_outage, site
from benchmarks.simulation import client_of, simulate
from tests.support.cases import nightly
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Fd, Loc
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.mirror.heal.service import CACHED_MIN, TURN_POLL_SECONDS
from volgraph.translators.cluster.afr.mirror.heal.turns import HANDOVER_PAUSES, LEASE_SECONDS
from volgraph.translators.cluster.afr.strict import heal_run

pytestmark = pytest.mark.parametrize("rules", RULES)


async def stored(brick, name=b"0"):
    """Return the start of a file on a brick. A read through the mirror could repair it."""
    try:
        found = await brick.lookup(Call(), Loc(parent=ROOT_GFID, name=name))
    except FileNotFoundError:
        return None
    return bytes((await brick.readv(Call(), Fd(found.iatt.gfid), 1, 0)).data)


async def until(condition):
    with anyio.fail_after(120):
        while not condition():  # noqa: ASYNC110 (virtual time)
            await anyio.sleep(0.01)


async def keep_turn(volume):
    """Have a client behave like a background healer that never finishes."""

    async def hold():
        async with volume.graph.top.healer.turns.in_background():
            await anyio.sleep_forever()

    volume.graph.tasks.start_daemon(hold())
    await anyio.sleep(0.1)


async def backlog_without_healer(cluster, files=1):
    """Leave a backlog for c, which is online. Return the client, which heals only on request."""
    volume = await cluster.client(polls=False, self_heal_daemon=False)
    await cluster.write_without("c", volume, files)
    cluster.network.accept_again("c")
    await until(lambda: volume.graph.top.replicas.all_online)
    return volume


def turn_locks(cluster):
    queues = [brick.locks._inodes.get(ROOT_GFID) for brick in cluster.bricks.values()]
    return [lock for queue in queues if queue for lock in queue.held if lock.domain.startswith("volgraph-heal")]


@pytest.mark.parametrize(("clients", "files"), [(5, 20), nightly(20, 100)])
def test_idle_clients_do_not_multiply_the_cost_of_a_heal(rules, clients, files):
    alone, crowd = (
        simulate(cost_of_return(rules, each, files, polls=False))
        - simulate(cost_of_return(rules, each, 0, polls=False))
        for each in (1, clients)
    )
    assert crowd <= 1.5 * alone


def test_costs_of_an_outage_do_not_grow_with_the_backlog(rules):
    small, large = (simulate(costs_of_outage(rules, files)) for files in (CACHED_MIN, 3 * CACHED_MIN))
    # A window may include one more poll. Looking the further files up would take twice this margin.
    assert all(more < fewer + 2 * CACHED_MIN for fewer, more in zip(small, large, strict=True)), (small, large)


def test_outer_mirror_ignores_the_backlog_of_an_inner_one(rules, monkeypatch):
    inner = RULES[rules]
    monkeypatch.setitem(
        RULES, rules, lambda name, _: blame_mirror(name, [inner("in", [*map(client_of, "abc")]), client_of("d")])
    )

    async def cost(files):
        async with site(rules, "abcd") as cluster:
            await cluster.write_without("c", await cluster.client(polls=False), files)
            requests = await cluster.requests(cluster.client())
            cluster.network.accept_again("c")
            await anyio.sleep(30)
            assert await stored(cluster.bricks["c"]) == b"c"
            assert not turn_locks(cluster)
            return requests

    assert simulate(cost(21)) < simulate(cost(1)) + 20


def test_backlog_of_an_offline_replica_does_not_hide_a_stale_one(rules):
    async def main():
        async with site(rules, "abcde") as cluster:
            writer = await cluster.client(polls=False, self_heal_daemon=False)
            keeper = await cluster.client()
            await cluster.write_without("e", writer, CACHED_MIN)
            assert (await keeper.graph.top.protocol.backlog()).missed.keys() == {"to-e"}
            cluster.network.partition("client0", "d")
            cluster.network.cut("client0", "d")

            await write_in_place(writer, "/0", b"new")  # every index lists it already
            await writer.graph.top.rest()

            assert (await keeper.graph.top.protocol.backlog()).missed["to-d"] == 1
            await anyio.sleep(15)
            assert await stored(cluster.bricks["d"]) == b"n"

    simulate(main())


@pytest.mark.parametrize("fault", ["exits", "falls silent", "loses the sink"])
def test_another_healer_takes_over(rules, fault):
    async def main():
        async with site(rules) as cluster:
            await keep_turn(await backlog_without_healer(cluster))
            other = await cluster.client(polls=False)
            await anyio.sleep(3 * LEASE_SECONDS)
            with anyio.fail_after(0.1):
                await other.graph.top.healer.rest()
            assert await stored(cluster.bricks["c"]) is None

            if fault == "exits":
                cluster.network.die("client0")
            elif fault == "falls silent":
                cluster.network.freeze("client0", 2 * LEASE_SECONDS)
            else:
                cluster.network.partition("client0", "c")
                cluster.network.cut("client0", "c")
            await anyio.sleep(TURN_POLL_SECONDS + 2 + LEASE_SECONDS * (fault == "falls silent"))

            assert await stored(cluster.bricks["c"]) == b"c"

    simulate(main())


def test_silent_lock_server_keeps_no_lock(rules):
    async def main():
        async with site(rules) as cluster:
            volume = await cluster.client(polls=False, laggard_timeout=2)
            await anyio.sleep(5)
            cluster.network.freeze("a", 8)
            volume.graph.top.healer.wake()
            with anyio.fail_after(4 if rules == "recommended" else 9):  # under the blame rules, heals never fence
                await volume.graph.top.healer.rest()
            await anyio.sleep(20)
            assert not turn_locks(cluster)

    simulate(main())


def test_large_file_that_a_new_client_skips_is_healed_by_a_waiting_one(rules, monkeypatch):
    monkeypatch.setattr("volgraph.translators.cluster.afr.strict.healer.QUICK_BYTES_MAX", 0)
    monkeypatch.setattr("volgraph.translators.cluster.afr.blame.heal.data.LONG_BYTES", 0)

    async def main():
        async with site(rules) as cluster:
            old, brief = [await cluster.client(polls=False) for _ in range(2)]
            brief.graph.options.one_shot = True
            await old.write_bytes("/0", b"old")
            await cluster.write_without("c", old, 1)
            cluster.network.accept_again("c")
            async with brief.graph.top.healer.turns.in_background():
                await until(lambda: old.graph.top.replicas.all_online)
            await anyio.sleep(3 * TURN_POLL_SECONDS)
            assert await stored(cluster.bricks["c"]) == b"c"

    simulate(main())


def test_requested_heal_does_the_work_of_a_stuck_healer(rules):
    async def main():
        async with site(rules) as cluster:
            await keep_turn(await backlog_without_healer(cluster))
            operator = await cluster.client(polls=False)

            with anyio.fail_after(sum(HANDOVER_PAUSES) + 1):
                report = await operator.heal()

            assert report.clean
            assert report.healed
            assert await stored(cluster.bricks["c"]) == b"c"

    simulate(main())


def test_background_healer_yields_to_a_requested_heal(rules, monkeypatch):
    monkeypatch.setattr(heal_run, "GROUP_MAX", 1)

    async def main():
        async with site(rules) as cluster:
            operator = await cluster.client(polls=False, self_heal_daemon=False)
            cluster.stop("c")
            await operator.makedirs("/d" * 12)
            cluster.network.accept_again("c")
            await anyio.sleep(30)
            for server in "abc":
                cluster.network.set_latency("client1", server, 0.02)
            healer, by_keeper = (await cluster.client(polls=False)).graph.top.healer, []
            healer.afr.heal_listeners.append(lambda gfid, compared, report: by_keeper.extend(report.healed))
            await until(lambda: (progress := healer.progress()) and progress.done)

            began = anyio.current_time()
            report = await operator.heal()

            assert anyio.current_time() - began < sum(HANDOVER_PAUSES) + 1
            assert healer.progress() is None
            assert report.clean
            assert report.healed
            assert by_keeper
            assert {item.gfid for item in report.healed}.isdisjoint(item.gfid for item in by_keeper)
            await anyio.sleep(3 * TURN_POLL_SECONDS)
            assert not healer.awaits_turn
            assert not turn_locks(cluster)

    simulate(main())

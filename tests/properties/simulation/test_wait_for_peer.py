"""`wait-for-peer`: no order of stops and starts lets a replica that may be stale serve alone."""

import errno
import json
import math
from unittest import mock

import anyio
import pytest

from tests.support.cases import soak_except
from tests.support.rules import blame_mirror
from tests.support.scenarios.serving import MIRROR
from tests.support.simulation.pairs import SETTLE_SECONDS, put, random_orders, simulate
from volgraph import testing
from volgraph.graph import ROOT_GFID, Call, Loc, State
from volgraph.testing.simulation.cluster import to_brick
from volgraph.testing.simulation.plan import Fault, Go
from volgraph.translators import Client, Memory
from volgraph.translators.cluster.afr.mirror import query, superblock
from volgraph.translators.cluster.afr.mirror.membership import pair
from volgraph.translators.protocol.server.session import Session
from volgraph.translators.storage.memory import MemoryStore
from volgraph.volume import Volume

PAIRED = ["PAIRED", "PAIRED"]
(KEY,) = superblock.keys("m", ["grant"])


def simulated(scenario):
    return lambda: simulate(scenario)


async def codes(volume):
    return {finding.code for finding in (await volume.health()).findings}


async def leave_b_stale(servers, stop="-"):
    await servers.do(f"{stop}b")
    await servers.write(b"new")
    await servers.do(f"{stop}a +b")


@pytest.mark.parametrize("stop", "-!*")
@pytest.mark.parametrize(("is_on", "expected"), [(True, None), (False, b"old")])
def test_only_the_last_replica_online_restarts_alone(stop, is_on, expected):
    async def scenario(servers):
        await leave_b_stale(servers, stop)
        assert await servers.read() == expected
        await servers.do("-b +a")
        assert await servers.read() == b"new"

    simulate(scenario, wait_for_peer=is_on)


@simulated
async def test_without_clients_the_survivor_serves_until_it_restarts(servers):
    await servers.do("-b -a +a")
    assert await servers.read() is None
    await servers.do("+b")
    assert await servers.read() == b"old"
    await servers.do("-a")
    assert await servers.read() == b"old"


@simulated
async def test_idle_client_records_the_survivor_and_clears_the_record(servers):
    async with servers.opened() as volume:
        await servers.do("!b !a +a")
        assert await volume.read_bytes("f") == b"old"
        await servers.do("+b")
        assert servers.grants() == PAIRED
    await servers.do("-b *a +a")
    assert await servers.read() is None


@pytest.mark.parametrize("options", [{}, {"laggard_timeout": 0.5}, {"eager_lock": False}], ids=str)
@pytest.mark.parametrize("packets", soak_except(range(1, 60), ci=[21]))
@pytest.mark.parametrize("is_silent", [False, True])
def test_failover_of_a_running_pair_fails_no_call(packets, options, is_silent):
    async def scenario(servers):
        async def fail():
            await servers.network.wait_for_packets(packets, 1)
            servers.network.partition("client", "a") if is_silent else await servers.do("!a", 0)

        async with servers.opened() as volume, anyio.create_task_group() as tasks:
            tasks.start_soon(fail)
            for data in (b"one", b"two", b"new"):
                await put(volume, data)
                assert await volume.read_bytes("f") == data
        assert servers.grants()[1] == "LAST"

    simulate(scenario, **options)


@simulated
async def test_unhealed_peer_stops_with_the_survivor_which_can_restart(servers):
    await leave_b_stale(servers)
    await servers.do("+a")
    async with servers.opened(self_heal_daemon=False) as volume:
        assert "no-failover" in await codes(volume)
        await servers.do("!a")
        assert volume.graph.top.state is State.DOWN
        await servers.do("!b +a")
        assert await volume.read_bytes("f") == b"new"
        await servers.do("+b")
        await volume.heal()
        assert (await volume.health()).verdict == "healthy"
        await servers.do("!a")
        assert await volume.read_bytes("f") == b"new"


@simulated
async def test_lookup_that_loses_the_newer_replica_fails(servers):
    await servers.do("-b")
    await servers.write(b"longer")
    await servers.do("+b")
    async with servers.opened(self_heal_daemon=False) as volume:
        assert await volume.read_bytes("f") == b"longer"
        servers.network.die("a")
        with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOTCONN):
            await volume.graph.top.lookup(Call(), Loc(parent=ROOT_GFID, name=b"f"))


@simulated
async def test_client_that_has_not_seen_the_peer_return_revokes_its_grant(servers):
    await servers.do("-b")
    async with servers.opened("late", reconnect=600, self_heal_daemon=False) as late:
        await put(late, b"one")
        await servers.do("+b")
        async with servers.opened(self_heal_daemon=False) as other:
            await other.heal()
            assert servers.grants() == PAIRED
            await late.mkdir("d")
            await servers.do("!a")
            assert other.graph.top.state is State.DOWN
    assert await servers.read() is None


@simulated
async def test_replica_with_a_failing_disk_loses_its_grant(servers):
    async with servers.opened(self_heal_daemon=False) as volume:
        servers.hosts["b"].sicken(1, errno.EIO)
        await volume.mkdir("d")
    servers.hosts["b"].cure()
    await servers.do("-a")
    assert await servers.read() is None


@simulated
async def test_change_fails_if_the_record_cannot_be_stored(servers):
    servers.hosts["a"].inject(Fault(0, Go.FAIL_FOP, "a", fop="setxattr", code=errno.EIO))
    await servers.do("-b")
    with pytest.raises(OSError, check=lambda error: error.errno == errno.EIO):
        await servers.write(b"new")


@simulated
async def test_brick_that_returns_within_its_server_waits(servers):
    servers.hosts["b"].node.crash()
    await servers.write(b"new")
    await servers.do("-a")
    servers.hosts["b"].node.restart()
    assert await servers.read() is None


@simulated
async def test_record_is_void_on_another_disk(servers):
    await leave_b_stale(servers)
    servers.hosts["b"].store.root.xattrs[KEY] = servers.hosts["a"].store.root.xattrs[KEY]
    assert await servers.read() is None


@simulated
async def test_restored_record_is_void_once_the_peer_has_been_seen(servers):
    async with servers.opened() as volume:
        await servers.do("-b")
        servers.hosts["a"].inject(Fault(0, Go.SNAPSHOT, "a"))
        await servers.do("+b")
        await put(volume, b"new")
    await servers.hosts["a"].roll_back()
    await servers.do("+a")
    assert await servers.read() == b"new"
    await servers.do("-b")
    assert await servers.read() is None
    await servers.do("+b")
    async with servers.opened() as volume:
        await volume.admin.accept("a")
        await volume.heal(verify=True)
    assert servers.grants() == PAIRED


@simulated
async def test_new_disk_is_filled_from_a_waiting_replica_only_with_anyway(servers):
    await leave_b_stale(servers)
    servers.hosts["a"].store = MemoryStore(journal=True)
    await servers.do("+a")
    async with servers.opened() as volume:
        with pytest.raises(OSError, check=lambda error: error.errno == errno.ENODATA):
            await volume.admin.accept("a", anyway=False)
        await volume.admin.accept("a", anyway=True)
        await anyio.sleep(SETTLE_SECONDS)
        await volume.heal(verify=True)
    await servers.do("-b")
    assert await servers.read() == b"old"


@simulated
async def test_peer_of_a_waiting_replica_is_forgotten_only_with_anyway(servers):
    await leave_b_stale(servers)
    for anyway, expected in (False, None), (True, b"old"):
        async with servers.opened() as volume:
            await volume.admin.forget("a", anyway=anyway)
        assert await servers.read() == expected


@simulated
async def test_accept_resumes_running_clients_and_keeps_both_histories(servers):
    async with servers.opened() as running:
        await servers.do("-b")
        await put(running, b"on a")
        await put(running, b"on a", "g")
        await servers.do("-a +b")
        async with servers.opened("operator") as volume:
            assert "waiting-for-peer" in json.dumps((await volume.health()).as_json())
            with pytest.raises(OSError, check=lambda error: error.errno == errno.ENODATA):
                await volume.admin.accept("b", anyway=False)
            await volume.admin.accept("b", anyway=True)
        await anyio.sleep(SETTLE_SECONDS)
        await put(running, b"on b")
        await servers.do("+a")
        assert await running.read_bytes("g") == b"on a"
        assert len((await running.heal()).split_brain) == 1
        assert servers.grants() == [None, None]
        await running.heal(resolve="newest")
        assert servers.grants() == PAIRED


@simulated
async def test_stale_read_warning_lasts_from_accept_until_the_peer_returns(servers):
    async with servers.opened() as running:
        await leave_b_stale(servers)
        await running.admin.accept("b", anyway=True)
        await put(running, b"on b", "g")
        assert "may-be-newer" in await codes(running)
    await servers.do("-b +b")
    async with servers.opened() as volume:
        assert "may-be-newer" in await codes(volume)
        await servers.do("+a")
        await volume.heal()
        await servers.do("-a")
        assert await volume.read_bytes("f") == b"new"
        assert "may-be-newer" not in await codes(volume)


def test_replicas_in_conflict_are_not_reported_as_unused():
    async def scenario(servers):
        await leave_b_stale(servers)
        async with servers.opened() as volume:
            await volume.admin.accept("b", anyway=True)
            await put(volume, b"on b")
            await servers.do("+a")
            assert len((await volume.heal()).split_brain) == 1
            assert await codes(volume) & {"no-failover", "not-in-use"} == {"no-failover"}

    simulate(scenario)


def test_existing_mirror_gets_grants_once_both_replicas_are_seen():
    async def scenario(servers):
        await leave_b_stale(servers)
        servers.options["wait_for_peer"] = True
        assert await servers.read() is None
        await servers.do("+a")
        async with servers.opened(self_heal_daemon=False):
            assert servers.grants() == ["LAST", None]

    simulate(scenario, wait_for_peer=False)


@simulated
async def test_record_does_not_outlast_a_period_without_the_option(servers):
    await leave_b_stale(servers)
    await servers.do("+a")
    async with servers.opened(wait_for_peer=False) as volume:
        assert (await volume.heal(verify=True)).clean
    await servers.do("-a")
    await servers.write(b"end", wait_for_peer=False)
    await servers.do("-b +a")
    assert await servers.read() is None


def test_servers_without_an_incarnation_keep_their_failover_and_are_reported(monkeypatch):
    async def scenario(servers):
        async with servers.opened() as volume:
            assert "peer-wait-unsupported" in await codes(volume)
            await servers.do("-a")
            await put(volume, b"new")
        assert servers.grants() == [None, None]

    monkeypatch.setattr(Session, "_incarnation", lambda *_: b"")
    simulate(scenario)


@pytest.mark.parametrize("packets", soak_except(range(1, 130), ci=[55]))
@pytest.mark.parametrize("survivor", "ab")
def test_interrupted_pairing_leaves_no_record_that_a_power_loss_revives(packets, survivor):
    peer = "b" if survivor == "a" else "a"

    async def scenario(servers):
        async def kill():
            await servers.network.wait_for_packets(packets, 1)
            servers.kill_client("client", 60)

        async with servers.opened():
            await servers.do(f"-{peer}")
        await servers.do(f"+{peer}")
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(kill)
            async with servers.process("client"):
                await anyio.sleep(SETTLE_SECONDS)
        await servers.read()
        await servers.do(f"*{survivor}")
        await servers.write(b"new")
        await servers.do(f"-{peer} +{survivor}")
        assert await servers.read() is None

    simulate(scenario)


@pytest.mark.parametrize("seed", soak_except(range(300), ci=[1]))
def test_random_orders_never_expose_a_stale_replica(seed):
    seen = simulate(random_orders, seed)

    assert (seen["stale"], seen["lost"], seen["unpaired"]) == (0, 0, False)


@pytest.mark.soak
def test_random_orders_expose_a_stale_replica_without_the_option():
    assert any(simulate(random_orders, seed, wait_for_peer=False)["stale"] for seed in range(10))


@pytest.mark.soak
def test_rehearsal_suggests_the_option_for_the_wrong_boot_order():
    row = testing.rehearse(MIRROR.format(a=1, b=2), situations=["boot-order"], seconds=math.inf).rows["boot-order"]

    for column in ("stale_reads", "conflicts"):
        assert row.findings[column].remedy == {"mirror": {"wait-for-peer": "on"}}


@simulated
async def test_mirror_above_continues_while_the_pair_waits(servers):
    links = [to_brick(name) for name in "ab"]
    inner = blame_mirror("m", links, wait_for_peer=True, self_heal_daemon=False)
    async with servers.graph("client", blame_mirror("top", [inner, Memory("c")])) as graph:
        await graph.heard_from_all(5)
        volume = Volume(graph, umask=0o022)
        await servers.do("-b")
        await put(volume, b"new", "g")
        await servers.do("-a +b")
        assert (inner.state, await volume.read_bytes("g")) == (State.DOWN, b"new")
        await volume.admin.accept("b", anyway=True)
        await anyio.sleep(SETTLE_SECONDS)
        assert (inner.state, await volume.read_bytes("g")) == (State.UP, b"new")


@simulated
async def test_unsynced_clearing_is_synced_before_the_peer_gets_a_grant(servers):
    async with servers.opened():
        await servers.do("-b")
    await servers.do("+b")
    servers.hosts["a"].inject(Fault(0, Go.FAIL_FOP, "a", fop="fsyncdir", code=errno.EIO))
    async with servers.opened():
        await anyio.sleep(SETTLE_SECONDS)
    await servers.do("*a")
    assert servers.grants()[0] == "LAST"
    assert await servers.read() is None


@pytest.mark.parametrize(
    ("owner", "step", "check"),
    [
        (pair, "synced", test_unsynced_clearing_is_synced_before_the_peer_gets_a_grant),
        (pair.Pair, "exclude_peer", test_replica_with_a_failing_disk_loses_its_grant),
        (pair.Pair, "_end_incarnation", test_replica_with_a_failing_disk_loses_its_grant),
        (pair.Pair, "_erase_obsolete_grants", test_record_does_not_outlast_a_period_without_the_option),
        (Client, "reconnect", test_client_that_has_not_seen_the_peer_return_revokes_its_grant),
        (query, "_discard_lone_reply", test_lookup_that_loses_the_newer_replica_fails),
    ],
)
@pytest.mark.soak
def test_omitted_step_is_detected(owner, step, check):
    with mock.patch.object(owner, step), pytest.raises(BaseExceptionGroup) as raised:
        check()

    assert raised.group_contains((AssertionError, pytest.fail.Exception))

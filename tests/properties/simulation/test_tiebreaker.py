"""A strict pair: either replica may fail, and no order of faults lets one that may be stale serve alone."""

import errno
from contextlib import contextmanager
from unittest import mock

import anyio
import pytest

from tests.support.cases import soak_except
from tests.support.cluster.strict_healing import new_stores, strict_volume
from tests.support.simulation.pairs import SETTLE_SECONDS, put, random_orders, simulate
from volgraph.admin.dry_run import as_dry_run
from volgraph.graph import LockType, State, host
from volgraph.graph.runtime.tickets import PROCESS_TICKETS
from volgraph.graph.status.text import remedies_of
from volgraph.testing.simulation.plan import Fault, Go
from volgraph.translators.cluster.afr.mirror import superblock
from volgraph.translators.cluster.afr.strict.tiebreaker import RECORD_DOMAIN, TicketTiebreaker
from volgraph.translators.storage.memory import MemoryStore
from volgraph.volume import Volume

PAIRED = ["PAIRED", "PAIRED"]
(KEY,) = superblock.keys("m", ["tiebreak"])


def simulated(scenario):
    return lambda: simulate(scenario)


def raises(code):
    return pytest.raises(OSError, check=lambda error: error.errno == code)


@contextmanager
def within(seconds):
    began = anyio.current_time()
    yield
    assert anyio.current_time() - began < seconds


async def codes(volume):
    return {finding.code for finding in (await volume.health()).findings}


async def status(servers, name="client"):
    """Return the health as the command sees it, without changing a brick."""
    async with as_dry_run(servers.client(name)) as graph:
        await graph.heard_from_all(10)
        return await Volume(graph).health()


async def until_healthy(volume):
    for _ in range(100):
        if (await volume.health()).verdict == "healthy":
            return
        await anyio.sleep(0.2)
    raise AssertionError(await volume.health())


async def holder(volume):
    return (await volume.admin.status()).ticket_holder


async def leave_b_stale(servers, stop="-"):
    await servers.do(f"{stop}b")
    await servers.write(b"new")
    await servers.do(f"{stop}a +b")


def lose_link(servers, client, server):
    servers.network.partition(client, server)
    servers.network.cut(client, server)


# --- failing over -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("stop", "-!*")
def test_only_the_replica_with_every_change_serves_alone(stop):
    async def scenario(servers):
        await leave_b_stale(servers, stop)
        assert [await servers.read(), await servers.read("other")] == [None, None]
        await servers.do("-b +a")
        assert await servers.read("other") == b"new"

    simulate(scenario)


@pytest.mark.parametrize("name", "ab")
def test_either_replica_starts_alone_after_both_have_stopped(name):
    async def scenario(servers):
        await servers.do(f"*a *b +{name}")
        assert await servers.read("other") is None  # no client runs on the ticket's host
        assert await servers.read() == b"old"

    simulate(scenario)


@pytest.mark.parametrize("options", [{}, {"eager_lock": False}], ids=str)
@pytest.mark.parametrize("packets", soak_except(range(1, 90), ci=[21]))
@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize(("name", "writer"), [("a", "client"), ("b", "other")])
def test_failover_fails_no_call(name, writer, is_silent, packets, options):
    async def scenario(servers):
        async def fail():
            await servers.network.wait_for_packets(packets, 1)
            servers.network.freeze(name, 60) if is_silent else await servers.do(f"!{name}", 0)

        async with servers.opened() as own, servers.opened("other") as other:
            volume = own if writer == "client" else other
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(fail)
                with within(5 if is_silent else 1):
                    for data in (b"one", b"two", b"new"):
                        async with volume.open("f", "r+b") as file, file.lock():
                            await file.write(data)
                        await volume.statvfs("/")
                        await volume.put("g", data)
                        assert [await volume.read_bytes("f"), await volume.read_bytes("g")] == [data, data]

    simulate(scenario, **options)


@simulated
async def test_refusal_is_quick_names_the_remedies_and_ends_by_itself(servers):
    await leave_b_stale(servers)
    async with servers.opened("other") as volume:
        with within(5), raises(errno.ENOTCONN) as refused:
            await volume.read_bytes("f")
        assert "waits for a" in str(refused.value)
        back, *_, anyway = remedies_of(refused.value)
        assert "bring a back" in back.purpose
        assert "given up" in anyway.purpose
        assert anyway.argv[1:3] == ("accept", "--anyway")
        await servers.do("+a")
        assert await volume.read_bytes("f") == b"new"


@simulated
async def test_client_without_the_ticket_gets_the_grant_from_its_host(servers):
    async with servers.opened() as first, servers.opened("other") as second:
        lose_link(servers, "other", "a")
        with within(2):
            await put(second, b"new")
        assert await first.read_bytes("f") == b"new"
        assert servers.grants() == ["PAIRED", "GRANTED"]
        servers.network.mend()
        await anyio.sleep(2 * SETTLE_SECONDS)
        assert servers.grants() == PAIRED


@simulated
async def test_one_side_of_a_partition_serves(servers):
    async with servers.opened() as first, servers.opened("other") as second:
        lose_link(servers, "client", "b")
        lose_link(servers, "other", "a")
        await put(first, b"new")
        with within(5), raises(errno.ENOTCONN):
            await second.read_bytes("f")


@simulated
async def test_replica_with_a_failing_disk_is_left_out_and_cannot_serve_alone(servers):
    async with servers.opened(self_heal_daemon=False) as volume:
        servers.hosts["b"].sicken(1, errno.EIO)
        await volume.mkdir("d")
    servers.hosts["b"].cure()
    await servers.do("-a")
    assert await servers.read() is None


@simulated
async def test_full_disk_causes_no_failover(servers):
    async with servers.opened() as volume, volume.open("f", "r+b") as file:
        servers.hosts["b"].fill(True)
        with raises(errno.ENOSPC):
            await file.pwrite(bytes(1 << 16), 1 << 20)
        assert servers.grants() == PAIRED


@simulated
async def test_change_fails_if_the_grant_cannot_be_stored(servers):
    servers.hosts["a"].inject(Fault(0, Go.FAIL_FOP, "a", fop="setxattr", code=errno.EIO))
    await servers.do("-b")
    with raises(errno.ENOTCONN):
        await servers.write(b"new")


def test_fixed_quorum_of_two_never_fails_over():
    async def scenario(servers):
        await servers.do("-b")
        async with servers.opened() as volume:
            assert volume.graph.top.is_strict
            with raises(errno.ENOTCONN):
                await volume.read_bytes("f")

    simulate(scenario, quorum_type="fixed", quorum_count=2)


# --- ending a grant ---------------------------------------------------------------------------------------------------


@simulated
async def test_pair_is_degraded_until_the_other_replica_is_healed(servers):
    await leave_b_stale(servers)
    await servers.do("+a")
    async with servers.opened(self_heal_daemon=False) as volume:
        assert "no-failover" in await codes(volume)
        await servers.do("!a")
        assert volume.graph.top.state is State.DOWN
        await servers.do("+a")
        await volume.heal()
        assert (await volume.health()).verdict == "healthy"
        await servers.do("!a")
        assert await volume.read_bytes("f") == b"new"


@simulated
async def test_grant_lasts_while_a_client_cannot_reach_the_other_replica(servers):
    async with servers.opened("late", reconnect=600, self_heal_daemon=False) as late, servers.opened() as volume:
        await servers.do("!b +b")
        await volume.heal()
        assert "no-failover" in await codes(volume)
        await put(late, b"new")
        assert await volume.read_bytes("f") == b"new"


@simulated
async def test_permit_that_a_fenced_replica_grants_late_is_released(servers):
    lock, stalls = TicketTiebreaker._lock, [LockType.READ]

    async def stall_at_first_permit(self, replica, domain, kind):
        if domain == RECORD_DOMAIN and kind in stalls:
            stalls.clear()
            servers.network.partition("other", "a")
        await lock(self, replica, domain, kind)

    await leave_b_stale(servers)
    await servers.do("+a")
    with mock.patch.object(TicketTiebreaker, "_lock", stall_at_first_permit):
        async with servers.opened("other", self_heal_daemon=False), servers.opened() as volume:
            await volume.heal()
            await anyio.sleep(4)
            servers.network.mend()
            await anyio.sleep(2 * SETTLE_SECONDS)
            assert (stalls, servers.grants()) == ([], PAIRED)


@pytest.mark.parametrize("order", ["abab", "aabb"])
def test_file_lock_survives_failovers_in_turn(order):
    async def scenario(servers):
        async with servers.opened() as rival, servers.opened("other") as volume, volume.open("f", "r+b") as file:
            rivals = await rival.open("f", "r+b")
            async with rivals, file.lock():
                for name in order:
                    await servers.do(f"!{name}", 0.5)
                    await file.pwrite(name.encode(), 0)
                    with pytest.raises(BlockingIOError):
                        async with rivals.lock(wait=False):
                            pass
                    await servers.do(f"+{name}", 0)
                    await until_healthy(rival)

    simulate(scenario)


@simulated
async def test_lock_is_lost_if_the_other_replica_has_served_alone(servers):
    async with servers.opened() as rival, servers.opened("other") as volume:
        with raises(host.EBADFD):
            async with volume.open("f", "r+b") as file, file.lock():
                lose_link(servers, "client", "b")
                lose_link(servers, "other", "a")
                async with rival.open("f", "r+b") as rivals, rivals.lock():
                    await rivals.write(b"new")
                servers.network.mend()
                await anyio.sleep(SETTLE_SECONDS)
                await file.write(b"bad")
        assert await rival.read_bytes("f") == b"new"


@pytest.mark.parametrize("is_silent", [False, True])
def test_removed_open_file_works_through_one_failover_and_is_never_stale(is_silent):
    async def fail(servers, name):
        if is_silent:
            servers.network.freeze(name, 3)
        else:
            await servers.do(f"!{name}", 0)

    async def scenario(servers):
        async with servers.opened() as volume:
            file = await volume.open("f", "r+b")
            await volume.unlink("f")
            await fail(servers, "b")
            await file.pwrite(b"new", 0)
            await servers.do("+b", 2 * SETTLE_SECONDS)
            assert await file.pread(3, 0) == b"new"
            await file.pwrite(b"two", 0)
            await fail(servers, "a")
            with raises(host.EBADFD):
                await file.pread(3, 0)
            with raises(host.EBADFD):
                await file.close()

    simulate(scenario)


@pytest.mark.parametrize("is_made_before", [False, True])
def test_temporary_file_outlasts_the_return_of_a_replica_that_lacks_it(is_made_before):
    async def scenario(servers):
        async with servers.opened() as volume:
            await servers.do("" if is_made_before else "!b")
            file = await volume.open("t", "x+b")
            await volume.unlink("t")
            await anyio.sleep(SETTLE_SECONDS)
            await servers.do("!b" if is_made_before else "")
            await file.pwrite(b"tmp", 0)
            await servers.do("+b", 2 * SETTLE_SECONDS)
            assert (servers.grants(), await file.pread(3, 0)) == (PAIRED, b"tmp")
            await file.pwrite(b"w", 1)
            assert (await file.pread(3, 0), (await volume.health()).verdict) == (b"twp", "healthy")
            await file.close()
            await volume.heal()
            assert await volume.listdir("/") == ["f"]

    simulate(scenario)


@pytest.mark.parametrize("name", "ab")
def test_file_lock_survives_a_reset_connection_and_keeps_a_waiter_out(name):
    async def scenario(servers):
        async def wait_and_write(rival):
            async with rival.open("f", "r+b") as file, file.lock():
                await file.write(b"two")

        async with servers.opened() as rival, servers.opened("other") as volume, anyio.create_task_group() as tasks:
            async with volume.open("f", "r+b") as file, file.lock():
                tasks.start_soon(wait_and_write, rival)
                await anyio.sleep(0.5)
                servers.network.cut("other", name)
                await anyio.sleep(SETTLE_SECONDS)
                assert await file.pread(3, 0) == b"old"
                await file.write(b"one")
            await anyio.sleep(SETTLE_SECONDS)
            assert await volume.read_bytes("f") == b"two"

    simulate(scenario)


@simulated
async def test_lock_is_lost_if_a_silent_replica_has_served_alone(servers):
    async with servers.opened() as rival, servers.opened("other") as volume:
        with raises(host.EBADFD):
            async with volume.open("f", "r+b") as file, file.lock():
                await anyio.sleep(3)
                servers.network.partition("other", "b")
                lose_link(servers, "client", "a")
                for ends in servers.network._between("other", "b"):  # as in a reboot, of which `other` hears nothing
                    next(end for end in ends if end.host == "b").broken(errno.ECONNRESET)
                await anyio.sleep(0.2)
                async with rival.open("f", "r+b") as rivals, rivals.lock(wait=False):
                    await rivals.write(b"new")
                servers.network.mend("client", "a")
                await anyio.sleep(3)
                await file.write(b"bad")
        servers.network.mend()
        assert await rival.read_bytes("f") == b"new"


@simulated
async def test_client_that_needs_both_loses_a_lock_with_either(servers):
    async with servers.opened(quorum_type="fixed", quorum_count=2) as volume:
        with raises(host.EBADFD):
            async with volume.open("f", "r+b") as file, file.lock():
                await servers.do("!b +b")


@simulated
async def test_lock_block_of_a_refused_client_ends_with_an_error(servers):
    async with servers.opened(), servers.opened("other") as volume:
        with raises(host.EBADFD):
            async with volume.open("f", "r+b") as file, file.lock():
                lose_link(servers, "client", "b")
                lose_link(servers, "other", "a")
                await anyio.sleep(SETTLE_SECONDS)


@simulated
async def test_refusal_names_the_host_of_an_unspent_ticket(servers):
    await servers.do("-b")
    async with servers.opened("other") as volume:
        with raises(errno.ENOTCONN) as refused:
            await volume.read_bytes("f")
        assert "a client of client has the ticket" in remedies_of(refused.value)[1].purpose


# --- the ticket -------------------------------------------------------------------------------------------------------


@simulated
async def test_ticket_moves_to_a_host_with_a_running_client(servers):
    async with servers.opened("other") as volume:
        async with servers.opened():
            await anyio.sleep(SETTLE_SECONDS)
        assert await holder(volume) == "other"


@simulated
async def test_client_on_a_server_yields_the_ticket_to_a_third_host(servers):
    async with servers.opened("a") as keeper:
        assert await holder(keeper) == "a"
        async with servers.opened() as volume:
            await anyio.sleep(SETTLE_SECONDS)
            assert await holder(volume) == "client"
        await anyio.sleep(SETTLE_SECONDS)
        assert await holder(keeper) == "a"


@simulated
async def test_host_that_cannot_store_a_ticket_keeps_it_in_memory(servers):
    with mock.patch.object(servers.network.at("bare")._tickets, "issue", side_effect=OSError(errno.EROFS, "")):
        async with servers.opened("bare") as volume:
            await servers.do("!a")
            await put(volume, b"new")
            await servers.do("+a")
            assert (await status(servers)).verdict == "healthy"
    PROCESS_TICKETS.clear()
    assert "no-failover" in {finding.code for finding in (await status(servers)).findings}


@simulated
async def test_status_spends_no_ticket(servers):
    tickets = servers.tickets()
    assert (await status(servers, "other")).verdict == "healthy"
    await servers.do("-b")
    assert (await status(servers)).verdict == "degraded"
    await servers.do("-a +b")
    assert (servers.tickets(), await servers.read()) == (tickets, b"old")


@simulated
async def test_record_is_void_on_another_disk(servers):
    await leave_b_stale(servers)
    servers.hosts["b"].store.root.xattrs[KEY] = servers.hosts["a"].store.root.xattrs[KEY]
    assert await servers.read() is None


@simulated
async def test_restored_grant_is_void_once_the_peer_has_been_seen(servers):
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


# --- the operator -----------------------------------------------------------------------------------------------------


@simulated
async def test_new_disk_is_filled_from_a_waiting_replica_only_with_anyway(servers):
    await leave_b_stale(servers)
    servers.hosts["a"].store = MemoryStore(journal=True)
    await servers.do("+a")
    async with servers.opened() as volume:
        with raises(errno.ENODATA):
            await volume.admin.accept("a", anyway=False)
        await volume.admin.accept("a", anyway=True)
        await anyio.sleep(SETTLE_SECONDS)
        await volume.heal(verify=True)
    await servers.do("-b")
    assert await servers.read() == b"old"


@simulated
async def test_replaced_disk_is_filled_and_can_then_serve_alone(servers):
    await servers.do("-a")
    servers.hosts["a"].store = MemoryStore(journal=True)
    await servers.do("+a")
    async with servers.opened() as volume:
        await put(volume, b"new")
        await volume.admin.accept("a", anyway=False)
        await volume.heal(verify=True)
    await servers.do("-b")
    assert await servers.read() == b"new"


@simulated
async def test_forced_grant_resumes_clients_and_quarantines_the_other_history(servers):
    async with servers.opened() as running:
        await servers.do("-b")
        await put(running, b"on a")
        await servers.do("-a +b")
        async with servers.opened("operator") as volume:
            with raises(errno.ENODATA):
                await volume.admin.accept("b", anyway=False)
            await volume.admin.accept("b", anyway=True)
        await anyio.sleep(SETTLE_SECONDS)
        assert "may-be-newer" in await codes(running)
        await put(running, b"on b")
        await servers.do("+a")
        assert "overruled" in await codes(running)
        assert (await running.read_bytes("f"), servers.grants()) == (b"on b", ["OVERRULED", "FORCED"])
    await servers.do("-b")
    assert await servers.read() is None
    assert servers.hosts["a"].node.image()["/f"].content == b"on a"
    await servers.do("+b")
    async with servers.opened() as volume:
        await volume.admin.accept("a")
        await volume.heal(verify=True)
    await servers.do("-b")
    assert await servers.read() == b"on b"


@pytest.mark.parametrize(("first", "second"), ["ab", "ba"])
def test_later_of_two_forced_grants_prevails_and_the_loser_can_be_forced_again(first, second):
    async def force(servers, name, data):
        async with servers.opened("other") as volume:
            await volume.admin.accept(name, anyway=True)
            assert await volume.read_bytes("f") == data
            await put(volume, f"on {name}".encode())

    async def scenario(servers):
        await servers.do(f"-{second}")
        await force(servers, first, b"old")
        await servers.do(f"-{first} +{second}")
        await force(servers, second, b"old")
        await servers.do(f"+{first}")
        assert await servers.read() == f"on {second}".encode()
        await servers.do(f"-{second}")
        assert await servers.read() is None
        await force(servers, first, f"on {first}".encode())

    simulate(scenario)


@simulated
async def test_ticket_is_void_once_the_other_replica_has_met_a_forced_grant(servers):
    await servers.do("-b")
    async with servers.opened("other", self_heal_daemon=False) as volume:
        await volume.admin.accept("a", anyway=True)
        await put(volume, b"new")
        await servers.do("+b")
    await servers.do("-a")
    assert await servers.read() is None


@simulated
async def test_peer_of_a_waiting_replica_is_not_forgotten(servers):
    await leave_b_stale(servers)
    async with servers.opened() as volume:
        with raises(errno.ENODATA):
            await volume.admin.forget("a", anyway=True)
    assert await servers.read() is None


@simulated
async def test_pair_shrinks_to_one_and_grows_again(servers):
    await servers.do("-b")
    async with servers.opened() as volume:
        await volume.admin.forget("b")
    await servers.write(b"new", replicas="a")
    await servers.do("-a +b")
    assert await servers.read() is None
    await servers.do("+a")
    async with servers.opened(replicas="ac") as volume:
        assert await volume.read_bytes("f") == b"new"
        await volume.admin.accept("c")
        await volume.heal(verify=True)
    await servers.do("-a")
    assert await servers.read(replicas="ac") == b"new"


@pytest.mark.parametrize("has_grant", [False, True])
def test_pair_grows_to_three_and_shrinks_again(has_grant):
    async def scenario(servers):
        await servers.do("-b" if has_grant else "")
        await servers.write(b"new")
        await servers.do("+b")
        async with servers.opened(replicas="abc") as volume:
            await volume.admin.accept("c")
            assert (servers.grants(), servers.tickets()) == (PAIRED, [bytes(16)] * 2)
            await volume.heal(verify=True)
            await servers.do("-a")
            await put(volume, b"two")
            await servers.do("+a -c")
            await volume.admin.forget("c")
        assert await servers.read() == b"two"
        await servers.do("-b")
        assert await servers.read() == b"two"

    simulate(scenario)


@pytest.mark.parametrize("seed", soak_except(range(300), ci=[1]))
def test_random_orders_never_expose_a_stale_replica(seed):
    seen = simulate(random_orders, seed)

    assert (seen["stale"], seen["lost"], seen["conflicts"], seen["unpaired"]) == (0, 0, 0, False)


@simulated
async def test_heal_beside_a_client_with_a_permit_ends_the_grant(servers):
    async with servers.opened(self_heal_daemon=False) as running:
        await servers.do("-b")
        await put(running, b"new")
        await servers.do("+b")
        async with servers.opened("other", self_heal_daemon=False) as volume:
            await volume.heal()
            assert servers.grants() == PAIRED


@pytest.mark.anyio
@pytest.mark.virtual_time
async def test_sole_owner_keeps_its_grant_while_it_keeps_its_permit():
    """The peer has caught up, but drops an fcntl lock just before the permit would be released."""

    async def reset_peer(tiebreaker):
        if not resets:
            resets.append(s.links["b"].go_down())
            s.links["b"].come_up()
            s.refuse("b", "lk")
            await anyio.sleep(0.01)

    stores, resets = new_stores("ab"), []
    async with strict_volume(stores) as s:
        await put(s.vol, b"old")
        async with s.vol.open("locked", "wb") as file, file.lock():
            await s.cut("b")
            with mock.patch.object(TicketTiebreaker, "_copy_removed_files", reset_peer):
                await s.cut("")
                await anyio.sleep(SETTLE_SECONDS)
            assert resets
            assert s.afr.replicas.quorum.survivor == 0
            assert superblock.decode("mirror", stores["a"].root.xattrs).tiebreak.is_granted
        await anyio.sleep(SETTLE_SECONDS)
        await s.assert_converged()

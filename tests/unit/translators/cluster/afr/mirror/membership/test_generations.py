"""Generation numbers quarantine a replica that was rolled back to a backup, a snapshot or an old clone."""

import errno
import itertools
from collections.abc import Sequence
from copy import deepcopy
from typing import Any

import anyio
import pytest

from tests.support.cluster.bench import Bench, FaultyLink, ReplyGate, afr_of
from tests.support.cluster.identity_bench import (
    accept_and_heal,
    blank_stores,
    mirror_of_stores,
    populated_stores,
    rejected,
)
from tests.support.cluster.lock_clients import in_virtual_time
from tests.support.rules import blame_mirror
from volgraph.admin import admin_of
from volgraph.daemon.schedule import start_heal_triggers
from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    ChildChanged,
    Graph,
    NewAttributes,
    Seams,
    State,
    Translator,
    XattropKind,
    fail,
)
from volgraph.testing.runtime.loop import BACKENDS, run
from volgraph.testing.runtime.network import SimNetwork
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.mirror.members import Reject
from volgraph.translators.cluster.afr.mirror.membership.generations import BACK_SECONDS, FIRST_SECONDS, PAUSE_SECONDS
from volgraph.translators.cluster.unify import Unify
from volgraph.translators.protocol.client.client import Client
from volgraph.translators.protocol.server.server import Server
from volgraph.translators.storage.memory import Memory, MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

ROLLED_BACK = Reject.ROLLED_BACK


def key(slot: int, name: str = "mirror") -> str:
    return f"trusted.afr.{name}.{slot}.volgraph-milestone"


def generations_on(store: MemoryStore, name: str = "mirror", count: int = 2) -> list[int]:
    """Return the generation numbers on a brick root: its own, and those that it has recorded for its peers."""
    xattrs = store.inodes[ROOT_GFID].xattrs
    return [int.from_bytes(xattrs.get(key(slot, name), b""), "big") for slot in range(count)]


async def write_and_exit(stores: Sequence[MemoryStore], data: bytes, off: Sequence[int] = ()) -> None:
    """Write a file with a client that then exits."""
    async with mirror_of_stores(stores, off) as bench:
        await bench.write("d/f", data)


# --- restored replicas are quarantined -------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("slot", [0, 1])
async def test_restored_replica_is_quarantined_until_accepted(count: int, slot: int) -> None:
    stores = await populated_stores(count)
    backup = deepcopy(stores[slot])
    await write_and_exit(stores, b"today")
    stores[slot] = backup
    async with mirror_of_stores(stores, self_heal_daemon=True) as bench:
        afr = afr_of(bench)
        assert afr.replicas.up == set(range(count)) - {slot}
        assert rejected(afr) == {f"b{slot}": ROLLED_BACK}
        assert await bench.read("d/f") == b"today"
        before = backup.image()
        await bench.write("d/f", b"precious")
        await afr.heal(full=True)
        assert backup.image() == before
        await accept_and_heal(bench, f"b{slot}")
    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == set(range(count))


async def test_two_restored_replicas_do_not_outvote_current_one() -> None:
    stores = await populated_stores(3)
    backups = deepcopy(stores[1:])
    await write_and_exit(stores, b"precious")
    stores[1:] = backups
    async with mirror_of_stores(stores) as bench:
        assert bench.top.state is State.DOWN
        assert rejected(afr_of(bench)) == {"b1": ROLLED_BACK, "b2": ROLLED_BACK}
        await afr_of(bench).accept("b1")
        assert afr_of(bench).replicas.up == {0, 1}
        assert await bench.read("d/f") == b"precious"
        await accept_and_heal(bench, "b2")


async def test_accept_refuses_restored_replica_as_resync_source() -> None:
    stores = await populated_stores(2)
    backup = deepcopy(stores[1])
    await write_and_exit(stores, b"today")
    async with mirror_of_stores([stores[0], backup]) as bench:
        with pytest.raises(OSError, match="b0 cannot be filled") as caught:
            await afr_of(bench).accept("b0")
        assert caught.value.errno == errno.EINVAL
        assert not any(bench.pending_counters())


async def test_replicas_all_restored_from_one_backup_are_admitted() -> None:
    stores = await populated_stores(3)
    backups = deepcopy(stores)
    await write_and_exit(stores, b"today")
    async with mirror_of_stores(backups) as bench:
        assert afr_of(bench).replicas.up == {0, 1, 2}
        assert await bench.read("d/f") == b"precious"


async def test_running_client_detects_restored_replica_on_reconnect() -> None:
    stores = await populated_stores(2)
    backup = deepcopy(stores[1])
    await write_and_exit(stores, b"today")
    async with mirror_of_stores(stores) as bench:
        with bench.offline(1):
            bench.bricks[1].store = backup
        assert rejected(afr_of(bench)) == {"b1": ROLLED_BACK}
        assert await bench.read("d/f") == b"today"
        bench.links[0].go_down()
        assert bench.top.state is State.DOWN, "the evidence must outlast the witness's connection"


@pytest.mark.both_loops
@in_virtual_time
async def test_rollback_soon_after_reconnect_is_detected() -> None:
    """An operator who upgrades a server takes a snapshot while it is down, and may restore it minutes later."""
    stores = await populated_stores(3)
    async with mirror_of_stores(stores) as bench:
        with bench.offline(1):
            snapshot = deepcopy(stores[1])
        await anyio.sleep(2 * BACK_SECONDS)
        await bench.write("d/f", b"today")
        with bench.offline(1):
            bench.bricks[1].store = snapshot
        assert rejected(afr_of(bench)) == {"b1": ROLLED_BACK}
        assert await bench.read("d/f") == b"today"


@pytest.mark.both_loops
@in_virtual_time
async def test_repeated_solo_reconnects_do_not_hide_rollback() -> None:
    stores = await populated_stores(2)
    backup = deepcopy(stores[1])
    await write_and_exit(stores, b"today")
    async with mirror_of_stores([stores[0], backup], offline=[0]) as bench:
        for _ in range(3):
            with bench.offline(1):
                pass
            await anyio.sleep(2 * BACK_SECONDS)
    async with mirror_of_stores([stores[0], backup]) as bench:
        assert rejected(afr_of(bench)) == {"b1": ROLLED_BACK}


async def test_solo_writes_on_restored_replica_do_not_hide_rollback() -> None:
    stores = await populated_stores(2)
    backup = deepcopy(stores[1])
    await write_and_exit(stores, b"today")
    for name in "xyz":
        async with mirror_of_stores([stores[0], backup], offline=[0]) as bench:
            await bench.write(name, b"alone")
    async with mirror_of_stores([stores[0], backup]) as bench:
        assert rejected(afr_of(bench)) == {"b1": ROLLED_BACK}
        await afr_of(bench).accept("b1")
        assert (await afr_of(bench).heal(full=True)).clean
        assert [await bench.read(path) for path in ("d/f", "x")] == [b"today", b"alone"]
        assert bench.images_equal()


@pytest.mark.slow
@pytest.mark.parametrize("generation_numbers", [1, 2, 3, 5])
@pytest.mark.parametrize("first_back", ["with both", "with the third"])
async def test_writes_with_stale_third_replica_do_not_hide_rollback(generation_numbers: int, first_back: str) -> None:
    stores = await populated_stores(3)
    backup = deepcopy(stores[0])
    for data in (b"yesterday", b"today"):
        await write_and_exit(stores, data, off=[2])
    stores[0] = backup
    for number in range(generation_numbers):
        async with mirror_of_stores(stores, offline=[1]) as bench:
            await bench.write("other", b"%d" % number)
    if first_back == "with the third":
        async with mirror_of_stores(stores, offline=[0]) as bench:
            await afr_of(bench).heal()
    async with mirror_of_stores(stores) as bench:
        assert rejected(afr_of(bench)) == {"b0": ROLLED_BACK}
        await afr_of(bench).heal()
        await afr_of(bench).accept("b0")
        assert (await afr_of(bench).heal(full=True)).clean
    async with mirror_of_stores(stores) as bench:
        assert not rejected(afr_of(bench))
        assert [await bench.read(path) for path in ("d/f", "other")] == [b"today", b"%d" % (generation_numbers - 1)]
        assert bench.images_equal()


@pytest.mark.slow
async def test_alternating_outages_are_not_mistaken_for_rollback() -> None:
    stores = await populated_stores(3)
    for pair in itertools.product([(), (0,), (1,), (2,)], repeat=2):
        for off in pair:
            async with mirror_of_stores(stores, off) as bench:
                assert not rejected(afr_of(bench)), pair
                await afr_of(bench).heal()
                await bench.write("d/f", b"new")


async def test_accepting_replica_does_not_make_peers_look_rolled_back() -> None:
    """The peers advanced their last generations without it."""
    stores = await populated_stores(3)
    backup = deepcopy(stores[0])
    await write_and_exit(stores, b"yesterday")
    stores[0] = backup
    await write_and_exit(stores, b"today")
    async with mirror_of_stores(stores) as bench:
        await afr_of(bench).accept("b0")
        killed = deepcopy(stores)
    async with mirror_of_stores(killed) as bench:
        assert not afr_of(bench).replicas.members.rolled_back


@pytest.mark.parametrize("recovery", ["accept", "forget", "replace"])
async def test_detected_restored_replica_does_not_serve_alone(recovery: str) -> None:
    stores = await populated_stores(2)
    backup = deepcopy(stores[1])
    await write_and_exit(stores, b"today")
    stores[1] = backup
    async with mirror_of_stores(stores):
        pass
    async with mirror_of_stores(stores, offline=[0]) as bench:
        assert bench.top.state is State.DOWN
        assert rejected(afr_of(bench))["b1"] is Reject.INCOMPLETE
        if recovery == "forget":
            await afr_of(bench).take_out("b0")
    if recovery != "forget":
        stores[0] = stores[0] if recovery == "accept" else blank_stores(1)[0]
        async with mirror_of_stores(stores) as bench:
            await afr_of(bench).accept("b1" if recovery == "accept" else "b0")
            assert (await afr_of(bench).heal(full=True)).clean
    async with mirror_of_stores(stores, offline=[0]) as bench:
        assert await bench.read("d/f") == (b"today" if recovery == "accept" else b"precious")


async def replace_first(stores: list[MemoryStore]) -> None:
    stores[0] = blank_stores(1)[0]
    async with mirror_of_stores(stores) as bench:
        await afr_of(bench).accept("b0")
        assert (await afr_of(bench).heal(full=True)).clean


async def test_backup_predating_peer_replacement_is_quarantined() -> None:
    stores = await populated_stores(2)
    backup = deepcopy(stores[1])
    await replace_first(stores)
    await write_and_exit(stores, b"today")
    async with mirror_of_stores([stores[0], backup]) as bench:
        assert rejected(afr_of(bench)) == {"b1": ROLLED_BACK}
        await afr_of(bench).accept("b1")
        assert (await afr_of(bench).heal(full=True)).clean
        assert await bench.read("d/f") == b"today"
        assert bench.images_equal()


@pytest.mark.slow
@pytest.mark.parametrize("restored", [False, True])
@pytest.mark.parametrize("fate", ["forgotten", "replaced", "forgotten and replaced"])
async def test_reaccepted_disk_keeps_data_that_restored_replica_never_had(fate: str, restored: bool) -> None:
    stores = await populated_stores(2)
    backup = deepcopy(stores[1])
    for _ in range(5):
        await write_and_exit(stores, b"only on the first")
    found, stores[1] = stores[0], backup if restored else stores[1]
    if "forgotten" in fate:
        async with mirror_of_stores(stores, offline=[0]) as bench:
            await afr_of(bench).take_out("b0")
    if "replaced" in fate:
        await replace_first(stores)
    await write_and_exit(stores, b"today", off=[] if "replaced" in fate else [0])

    async with mirror_of_stores([found, stores[1]]) as bench:
        assert afr_of(bench).replicas.up == {1}
        await afr_of(bench).accept("b0")
        assert (await afr_of(bench).heal(full=True)).clean
        assert await bench.read("d/f") == b"today"
        assert (b"only on the first" in {each.content for each in found.image().values()}) == restored


async def test_forgotten_disk_keeps_files_if_peers_backup_predates_it() -> None:
    stores = await populated_stores(2)
    backup = deepcopy(stores[1])
    await write_and_exit(stores, b"only on the first")
    await replace_first(stores)
    stores[1] = backup
    async with mirror_of_stores(stores, offline=[0]) as bench:
        await afr_of(bench).take_out("b0")
    async with mirror_of_stores(stores) as bench:
        await afr_of(bench).accept("b0")
        await afr_of(bench).heal(full=True)
    assert b"only on the first" in {each.content for each in stores[0].image().values()}


async def test_disk_keeps_solo_writes_after_forgotten_peer_resyncs_its_successor() -> None:
    stores = await populated_stores(2)
    async with mirror_of_stores(stores, offline=[1]) as bench:
        await afr_of(bench).take_out("b1")
    await write_and_exit(stores[:1], b"only on the first")
    found = stores[0]
    await replace_first(stores)
    async with mirror_of_stores([found, stores[1]]) as bench:
        await afr_of(bench).accept("b0")
        await afr_of(bench).heal(full=True)
    assert b"only on the first" in {each.content for each in found.image().values()}


async def test_forgotten_disk_does_not_quarantine_later_replicas() -> None:
    stores = await populated_stores(3)
    async with mirror_of_stores(stores, offline=[1]) as bench:
        await afr_of(bench).take_out("b1")
    await replace_first(stores)
    stores[2] = blank_stores(1)[0]
    async with mirror_of_stores(stores) as bench:
        assert rejected(afr_of(bench)).keys() == {"b1", "b2"}
        await afr_of(bench).accept("b2")
        await accept_and_heal(bench, "b1")


async def test_client_marks_restored_replica_even_with_newer_peer_offline() -> None:
    stores = await populated_stores(2)
    backup = deepcopy(stores[1])
    await write_and_exit(stores, b"today")
    async with mirror_of_stores(stores) as bench:
        bench.links[0].go_down()
        with bench.offline(1):
            bench.bricks[1].store = backup
    async with mirror_of_stores([stores[0], backup], offline=[0]) as bench:
        assert rejected(afr_of(bench))["b1"] is Reject.INCOMPLETE


async def test_restored_replica_can_be_accepted_after_forgetting_dead_peer() -> None:
    stores = await populated_stores(3)
    backup = deepcopy(stores[1])
    await write_and_exit(stores, b"today")
    stores[1] = backup
    async with mirror_of_stores(stores, offline=[0], quorum_type="none") as bench:
        await afr_of(bench).take_out("b0")
    async with mirror_of_stores(stores, offline=[0], quorum_type="none") as bench:
        await afr_of(bench).accept("b1")
        assert afr_of(bench).replicas.up == {1, 2}


async def test_client_shutdown_does_not_hide_in_place_restore() -> None:
    stores = await populated_stores(2)
    old = dict(stores[1].inodes[ROOT_GFID].xattrs)
    await write_and_exit(stores, b"today")
    async with mirror_of_stores(stores) as bench:
        stores[1].inodes[ROOT_GFID].xattrs.update(old)
        await bench.write("x", b"x")
    async with mirror_of_stores(stores) as bench:
        assert rejected(afr_of(bench)) == {"b1": ROLLED_BACK}


@pytest.mark.both_loops
@in_virtual_time
async def test_keeper_detects_disk_restored_in_place() -> None:
    stores = await populated_stores(2)
    old = dict(stores[1].inodes[ROOT_GFID].xattrs)
    await write_and_exit(stores, b"today")
    async with mirror_of_stores(stores, self_heal_daemon=True) as bench:
        start_heal_triggers(bench.graph)
        stores[1].inodes[ROOT_GFID].xattrs.update(old)
        await anyio.sleep(10)
        assert rejected(afr_of(bench)) == {"b1": ROLLED_BACK}


@pytest.mark.parametrize("recovery", ["the disk is back", "it is given up"])
@pytest.mark.parametrize("substitute", ["an empty disk", "a disk of another mirror"])
async def test_rollback_evidence_persists_while_witness_disk_is_swapped_out(substitute: str, recovery: str) -> None:
    stores = await populated_stores(2)
    backup = deepcopy(stores[1])
    await write_and_exit(stores, b"today")
    async with mirror_of_stores(stores) as bench:
        afr = afr_of(bench)
        bench.links[1].go_down()
        with bench.offline(0):
            bench.bricks[0].store = (blank_stores(2) if substitute == "an empty disk" else await populated_stores(2))[0]
        bench.bricks[1].store = backup
        bench.links[1].come_up()
        assert 1 not in afr.replicas.up
        if recovery == "the disk is back":
            with bench.offline(0):
                bench.bricks[0].store = stores[0]
            assert await bench.read("d/f") == b"today"
        elif substitute == "an empty disk":
            with pytest.raises(OSError, match="b1 would lack changes that only the former disk of b0"):
                await admin_of(bench.graph).accept("b0", anyway=False)
            await admin_of(bench.graph).accept("b0", anyway=True)
            await afr.monitor.quiet()
            assert afr.replicas.up == {0, 1}


async def test_running_client_rejects_disks_of_another_mirror() -> None:
    own, others = await populated_stores(2), await populated_stores(2)
    async with mirror_of_stores(own) as bench:
        for stores, state in ((others, State.DOWN), (own, State.UP)):
            with bench.offline(0), bench.offline(1):
                for brick, store in zip(bench.bricks, stores, strict=True):
                    brick.store = store
            assert bench.top.state is state
            assert Reject.OTHER_MIRROR in rejected(afr_of(bench)).values() or state is State.UP


def test_snapshot_from_idle_period_is_detected_after_next_write() -> None:
    run(restored_after_a_quiet_time, 0)


async def restored_after_a_quiet_time() -> None:
    stores = await populated_stores(2)
    async with mirror_of_stores(stores) as bench:
        await bench.write("d/f", b"last week")
        await anyio.sleep(3 * PAUSE_SECONDS)
        snapshot = deepcopy(stores[1])
        await anyio.sleep(3 * PAUSE_SECONDS)
        await bench.write("d/f", b"today")
        await anyio.sleep(5)
        with bench.offline(1):
            bench.bricks[1].store = snapshot
        assert rejected(afr_of(bench)) == {"b1": ROLLED_BACK}


@pytest.mark.both_loops
async def test_running_client_detects_restored_remote_replica() -> None:
    near, far = blank_stores(2)
    network = SimNetwork(seed=1, delay=(0.0, 0.0))

    def served(store: MemoryStore) -> Graph:
        server = Server("server", [Memory("far", store=store)], listen_port=24007, auth={"far": "*"})
        return Graph(server, Seams(network=network.at("server")))

    def top() -> Afr:
        client = Client("far", remote_host="server", remote_port=24007, remote_subvolume="far", reconnect_interval=0.01)
        return blame_mirror("mirror", [Memory("near", store=near), client], self_heal_daemon=False)

    async with served(far):
        await write_file(top(), Seams(network=network.at("client")))
        backup = deepcopy(far)
        await write_file(top(), Seams(network=network.at("client")))
    async with Graph(afr := top(), Seams(network=network.at("client"))) as graph, served(backup):
        with anyio.fail_after(5):
            while not rejected(afr):
                await graph.next_change()
        assert rejected(afr) == {"far": ROLLED_BACK}


async def test_restore_of_backup_predating_heal_is_detected() -> None:
    """Only the healer changes anything, and it leaves a clean changelog."""
    stores = await populated_stores(2)
    await write_and_exit(stores, b"today", off=[1])
    backup = deepcopy(stores[1])
    async with mirror_of_stores(stores) as bench:
        assert (await afr_of(bench).heal()).clean
        assert not any(bench.pending_counters())
    async with mirror_of_stores([stores[0], backup]) as bench:
        assert rejected(afr_of(bench)) == {"b1": ROLLED_BACK}


async def test_restore_of_backup_without_generation_numbers_is_detected() -> None:
    stores = await populated_stores(2)
    for store in stores:
        remove_generations(store)
    backup = deepcopy(stores[1])
    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {0, 1}
        await bench.write("d/f", b"today")
    async with mirror_of_stores([stores[0], backup]) as bench:
        assert rejected(afr_of(bench)) == {"b1": ROLLED_BACK}


def remove_generations(store: MemoryStore) -> None:
    for slot in range(2):
        del store.inodes[ROOT_GFID].xattrs[key(slot)]


# --- advancing generations -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("backend", BACKENDS)
def test_long_running_client_advances_generation_periodically_after_changes(backend: str) -> None:
    run(hours_of_changes, 0, backend)


async def hours_of_changes() -> None:
    stores = blank_stores(2)
    async with mirror_of_stores(stores) as bench:
        await bench.mkdir("d")
        assert generations_on(stores[0]) == [0, 0], "no caller waits for it"
        await anyio.sleep(FIRST_SECONDS + 5)
        assert [generations_on(store) for store in stores] == [[1, 1], [1, 1]]
        for _ in range(8):
            await bench.write("d/f", b"x")
            await anyio.sleep(PAUSE_SECONDS / 5)
        assert generations_on(stores[0]) == [2, 2]
        await anyio.sleep(3 * PAUSE_SECONDS)
        assert generations_on(stores[0]) == [3, 3]
        await anyio.sleep(3 * PAUSE_SECONDS)
        assert generations_on(stores[0]) == [3, 3], "nothing was changed since"
        await bench.write("d/f", b"x")
    assert generations_on(stores[0]) == [4, 4]


@pytest.mark.both_loops
@in_virtual_time
async def test_in_place_restore_is_detected_at_next_generation_advance() -> None:
    stores = await populated_stores(2)
    old = dict(stores[1].inodes[ROOT_GFID].xattrs)
    for _ in range(3):
        await write_and_exit(stores, b"today")
    async with mirror_of_stores(stores) as bench:
        stores[1].inodes[ROOT_GFID].xattrs.update(old)
        await bench.write("d/f", b"x")
        await anyio.sleep(FIRST_SECONDS + 5)
        assert rejected(afr_of(bench)) == {"b1": ROLLED_BACK}


async def test_read_only_client_does_not_advance_generation() -> None:
    stores = await populated_stores(2)
    before = [generations_on(store) for store in stores]
    async with mirror_of_stores(stores) as bench:
        assert await bench.read("d/f") == b"precious"
    assert [generations_on(store) for store in stores] == before == [[1, 1], [1, 1]]


async def test_replica_that_was_merely_offline_is_not_quarantined() -> None:
    stores = await populated_stores(2)
    for _ in range(3):
        await write_and_exit(stores, b"today", off=[1])
    assert [generations_on(store) for store in stores] == [[1, 1], [1, 1]]
    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {0, 1}
        assert (await afr_of(bench).heal()).clean
        assert bench.images_equal()


# --- a current replica is never quarantined --------------------------------------------------------------------------


@pytest.mark.parametrize("power", [False, True])
@pytest.mark.parametrize("done", range(12))
async def test_client_killed_during_generation_advance_quarantines_no_replica(done: int, power: bool) -> None:
    """The client is killed after any number of steps. One brick may lose power at the same moment."""
    stores = await populated_stores(3)
    steps = itertools.count()

    def fail_from_step(name: str, args: tuple[Any, ...]) -> OSError | None:
        ours = name in ("opendir", "fsyncdir") or (name == "xattrop" and args[2] != XattropKind.ADD_ARRAY)
        return fail(errno.ENOTCONN) if ours and next(steps) >= done else None

    async with mirror_of_stores(stores) as bench:
        await bench.write("d/f", b"precious")
        for link in bench.links:
            link.refuse = fail_from_step
    assert next(steps) > done, "it was killed"
    if power:
        bench.bricks[1].crash("synced")
    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {0, 1, 2}
        assert rejected(afr_of(bench)) == {}


async def test_peers_record_generation_only_after_owner_has_synced_it() -> None:
    stores = await populated_stores(2)
    async with mirror_of_stores(stores) as bench:
        await bench.write("d/f", b"x")
        bench.links[1].refuse = lambda name, args: fail(errno.EIO) if name == "fsyncdir" else None
    assert [generations_on(store) for store in stores] == [[2, 1], [2, 2]]


async def test_replica_is_reprobed_if_peer_reports_newer_generation() -> None:
    """Another client has advanced the generations. The first replica reports the second one's new number first."""
    stores = await populated_stores(2)
    async with mirror_of_stores(stores) as bench:
        await write_and_exit(stores, b"precious")
        gate = ReplyGate(bench.links[1], "lookup")
        bench.links[0].rise(ChildChanged(bench.links[0]))
        assert gate.busy
        assert afr_of(bench).replicas.up == {0, 1}
        gate.open()
        assert afr_of(bench).replicas.up == {0, 1}
        assert rejected(afr_of(bench)) == {}


@pytest.mark.parametrize("late", [0, 1])
async def test_stale_probe_reply_quarantines_no_replica(late: int) -> None:
    """Another client advances the generations between the two probe replies of a starting client."""
    stores = await populated_stores(2)
    bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    early, other = ReplyGate(links[late], "lookup"), links[1 - late]
    other.reachable = False
    top = blame_mirror("mirror", links, self_heal_daemon=False, quorum_type="fixed", quorum_count=2)
    async with Graph(top):
        assert early.busy
        await write_and_exit(stores, b"precious")
        other.come_up()
        assert top.state is State.UNKNOWN, "it has not heard from all"
        early.open()
        assert top.replicas.up == {0, 1}


async def test_concurrent_generation_advances_keep_higher_number() -> None:
    """The first client is delayed before it can record the new numbers."""
    stores = await populated_stores(2)
    async with mirror_of_stores(stores) as slow:
        await slow.write("d/f", b"precious")
        afr = afr_of(slow)
        gate = ReplyGate(slow.links[0], "fsyncdir")
        async with gate.holding(afr.monitor.generations._advance_once):
            await write_and_exit(stores, b"precious")
            assert generations_on(stores[1]) == [3, 3]
            gate.open()
        assert generations_on(stores[0])[1] == generations_on(stores[1])[1] == 3
        assert generations_on(stores[1])[0] == generations_on(stores[0])[0] == 3


async def test_replica_refusing_generation_xattrs_is_admitted() -> None:
    stores = await populated_stores(2)
    async with mirror_of_stores(stores) as bench:
        bench.links[1].refuse = lambda name, args: (
            fail(errno.EOPNOTSUPP) if name == "xattrop" and args[2] != XattropKind.ADD_ARRAY else None
        )
        await bench.write("d/f", b"precious")
    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {0, 1}


async def test_generations_recorded_by_foreign_brick_are_ignored() -> None:
    stores, others = await populated_stores(3), await populated_stores(3)
    for _ in range(3):
        await write_and_exit(others, b"theirs")
    async with mirror_of_stores([others[0], *stores[1:]]) as bench:
        assert afr_of(bench).replicas.up == {1, 2}
        assert rejected(afr_of(bench))["b0"] is Reject.FOREIGN


async def test_metadata_heal_and_applications_cannot_change_generations() -> None:
    stores = await populated_stores(2)
    await write_and_exit(stores, b"today", off=[1])
    async with mirror_of_stores(stores, offline=[1]) as bench:
        await bench.top.setattr(bench.call, ROOT_LOC, NewAttributes(mode=0o700))
        with pytest.raises(PermissionError):
            await bench.top.setxattr(bench.call, ROOT_LOC, {key(0): b"x"})
        assert key(0) not in (await bench.top.getxattr(bench.call, ROOT_LOC, None)).values
        before = generations_on(stores[1])
        bench.links[1].come_up()
        assert (await afr_of(bench).heal()).clean
        assert generations_on(stores[1]) == before


# --- nested clusters -------------------------------------------------------------------------------------------------


def tree(stores: Sequence[MemoryStore]) -> Afr:
    bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
    pairs = [
        blame_mirror("left", bricks[:2], self_heal_daemon=False),
        blame_mirror("right", bricks[2:], self_heal_daemon=False),
    ]
    return blame_mirror("top", pairs, self_heal_daemon=False)


async def write_file(top: Translator, seams: Seams | None = None) -> None:
    async with Graph(top, seams or Seams()) as graph:
        await graph.heard_from_all(5)
        await Bench(graph, top, [], []).write("f", b"x")


async def test_innermost_mirror_with_newer_replica_detects_rollback() -> None:
    stores = blank_stores(4)
    await write_file(tree(stores))
    backups = deepcopy(stores)
    await write_file(tree(stores))
    for restored, left_out, reasons in (((0,), {"left0"}, {}), ((0, 1), set(), {"left": ROLLED_BACK})):
        top = tree([backups[n] if n in restored else store for n, store in enumerate(deepcopy(stores))])
        async with Graph(top) as graph:
            await graph.heard_from_all(5)
            left = top.children[0]
            assert isinstance(left, Afr)
            assert rejected(left) == ({"m0": ROLLED_BACK} if left_out else {})
            assert rejected(top) == reasons


async def test_restored_unify_is_quarantined_by_parent_mirror() -> None:
    def top(stores: Sequence[MemoryStore]) -> Afr:
        bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
        pools = [
            Unify(name, [bricks[at]], namespace=bricks[at + 1], scheduler="rr") for name, at in (("l", 0), ("r", 2))
        ]
        return blame_mirror("mirror", pools, self_heal_daemon=False)

    stores = blank_stores(4)
    await write_file(top(stores))
    backups = deepcopy(stores[2:])
    await write_file(top(stores))
    afr = top([*stores[:2], *backups])
    async with Graph(afr) as graph:
        await graph.heard_from_all(5)
        assert rejected(afr) == {"r": ROLLED_BACK}


async def test_witness_disconnecting_during_peer_reprobe_stays_offline() -> None:
    stores = await populated_stores(2)
    backup = deepcopy(stores[0])
    await write_and_exit(stores, b"today")
    async with mirror_of_stores([backup, stores[1]], offline=[1]) as bench:
        restored, witness = bench.links
        probes = itertools.count()  # the first one only confirms the returning replica
        restored.refuse = lambda fop, args: witness.go_down() if fop == "lookup" and next(probes) == 1 else None
        witness.come_up()

        assert not witness.reachable
        assert not afr_of(bench).replicas.members[1].connected
        assert rejected(afr_of(bench)) == {"b0": ROLLED_BACK}


# --- replicas that leave or return during an advance -----------------------------------------------------------------


async def test_brief_outage_during_advance_quarantines_no_replica() -> None:
    """If `b0` were taken to be alone, it would stay at generation 2, and `b2` would record a number that it missed."""
    stores = await populated_stores(3)
    await write_and_exit(stores, b"yesterday", off=[2])
    async with mirror_of_stores(stores) as bench:
        await bench.write("d/f", b"today")
        support_query, sync = ReplyGate(bench.links[2], "getxattr"), ReplyGate(bench.links[0], "fsyncdir")
        await anyio.sleep(FIRST_SECONDS + 1)
        assert support_query.busy
        with bench.offline(1), bench.offline(2):
            support_query.open()
            await sync.wait_for_reply()
        sync.open()
        await anyio.sleep(BACK_SECONDS / 2)  # before the advance that their return has scheduled
        assert rejected(afr_of(bench)) == {}
        assert generations_on(stores[2], count=3)[0] == 3


async def test_replica_returning_during_solo_advance_does_not_raise_generation() -> None:
    """The returning replica is too late to record a new number."""
    stores = await populated_stores(2)
    async with mirror_of_stores(stores, offline=[1]) as bench:
        await bench.write("d/f", b"today")
        support_query = ReplyGate(bench.links[0], "getxattr")
        await anyio.sleep(FIRST_SECONDS + 1)
        assert support_query.busy
        bench.links[1].come_up()
        assert afr_of(bench).replicas.up == {0, 1}
        support_query.open()
        await anyio.sleep(BACK_SECONDS / 2)
        assert [generations_on(store) for store in stores] == [[1, 1], [1, 1]]
        await anyio.sleep(BACK_SECONDS)
        assert [generations_on(store) for store in stores] == [[2, 2], [2, 2]]

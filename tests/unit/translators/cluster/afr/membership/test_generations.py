"""A copy that is an older state of itself (a backup, a snapshot, an old clone of the disk) takes no part."""

from __future__ import annotations

import errno
import itertools
from collections.abc import Sequence
from copy import deepcopy
from typing import Any

import anyio
import pytest

from tests.support.cluster.bench import Bench, Gate, Switch, afr_of
from tests.support.cluster.identity_bench import disks, filled, mirror_of_stores, rejected, used
from tests.support.cluster.lock_play import in_virtual_time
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
from volgraph.translators.cluster.afr.membership.generations import BACK_SECONDS, FIRST_SECONDS, PAUSE_SECONDS
from volgraph.translators.cluster.afr.membership.state import Reject
from volgraph.translators.cluster.unify import Unify
from volgraph.translators.protocol.client.client import Client
from volgraph.translators.protocol.server.server import Server
from volgraph.translators.storage.memory import Memory, MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

WHY = Reject.ROLLED_BACK


def key(place: int, name: str = "mirror") -> str:
    return f"trusted.afr.{name}.{place}.volgraph-milestone"


def numbers(store: MemoryStore, name: str = "mirror", count: int = 2) -> list[int]:
    """The milestones on a root: its own, and those that it has noted of the others."""
    xattrs = store.inodes[ROOT_GFID].xattrs
    return [int.from_bytes(xattrs.get(key(place, name), b""), "big") for place in range(count)]


async def written(stores: Sequence[MemoryStore], data: bytes, off: Sequence[int] = ()) -> None:
    """Write a file by a program that ends afterwards."""
    async with mirror_of_stores(stores, off) as bench:
        await bench.write("d/f", data)


# --- restored copies are kept out ------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("place", [0, 1])
async def test_a_copy_that_was_restored_is_neither_read_nor_written_until_it_is_accepted(
    count: int, place: int
) -> None:
    stores = await used(count)
    backup = deepcopy(stores[place])
    await written(stores, b"today")
    stores[place] = backup
    async with mirror_of_stores(stores, self_heal_daemon=True) as bench:
        afr = afr_of(bench)
        assert afr.replicas.up == set(range(count)) - {place}
        assert rejected(afr) == {f"b{place}": WHY}
        assert await bench.read("d/f") == b"today"
        before = backup.image()
        await bench.write("d/f", b"precious")
        await afr.heal(full=True)
        assert backup.image() == before
        await filled(bench, f"b{place}")
    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == set(range(count))


async def test_two_of_three_copies_from_one_old_backup_are_no_majority() -> None:
    stores = await used(3)
    backups = deepcopy(stores[1:])
    await written(stores, b"precious")
    stores[1:] = backups
    async with mirror_of_stores(stores) as bench:
        assert bench.top.state is State.DOWN
        assert rejected(afr_of(bench)) == {"b1": WHY, "b2": WHY}
        await afr_of(bench).accept("b1")
        assert afr_of(bench).replicas.up == {0, 1}
        assert await bench.read("d/f") == b"precious"
        await filled(bench, "b2")


async def test_no_child_can_be_filled_from_a_restored_copy() -> None:
    stores = await used(2)
    backup = deepcopy(stores[1])
    await written(stores, b"today")
    async with mirror_of_stores([stores[0], backup]) as bench:
        with pytest.raises(OSError, match="b0 cannot be filled") as caught:
            await afr_of(bench).accept("b0")
        assert caught.value.errno == errno.EINVAL
        assert not any(bench.marks())


async def test_copies_that_are_all_restored_from_one_backup_take_part() -> None:
    stores = await used(3)
    backups = deepcopy(stores)
    await written(stores, b"today")
    async with mirror_of_stores(backups) as bench:
        assert afr_of(bench).replicas.up == {0, 1, 2}
        assert await bench.read("d/f") == b"precious"


async def test_a_copy_that_is_restored_while_a_program_runs_is_found_when_it_comes_up() -> None:
    stores = await used(2)
    backup = deepcopy(stores[1])
    await written(stores, b"today")
    async with mirror_of_stores(stores) as bench:
        with bench.without(1):
            bench.bricks[1].store = backup
        assert rejected(afr_of(bench)) == {"b1": WHY}
        assert await bench.read("d/f") == b"today"
        bench.switches[0].turn(False)
        assert bench.top.state is State.DOWN, "what the first copy has noted was true, and stays so"


@pytest.mark.both_loops
@in_virtual_time
async def test_a_copy_that_is_rolled_back_soon_after_it_came_back_is_found() -> None:
    """Whoever upgrades a server makes a snapshot while it is down, and may put that back minutes later."""
    stores = await used(3)
    async with mirror_of_stores(stores) as bench:
        with bench.without(1):
            snapshot = deepcopy(stores[1])
        await anyio.sleep(2 * BACK_SECONDS)
        await bench.write("d/f", b"today")
        with bench.without(1):
            bench.bricks[1].store = snapshot
        assert rejected(afr_of(bench)) == {"b1": WHY}
        assert await bench.read("d/f") == b"today"


@pytest.mark.both_loops
@in_virtual_time
async def test_an_old_copy_that_comes_and_goes_alone_does_not_catch_up() -> None:
    stores = await used(2)
    backup = deepcopy(stores[1])
    await written(stores, b"today")
    async with mirror_of_stores([stores[0], backup], off=[0]) as bench:
        for _ in range(3):
            with bench.without(1):
                pass
            await anyio.sleep(2 * BACK_SECONDS)
    async with mirror_of_stores([stores[0], backup]) as bench:
        assert rejected(afr_of(bench)) == {"b1": WHY}


async def test_an_old_copy_that_is_written_alone_does_not_catch_up() -> None:
    stores = await used(2)
    backup = deepcopy(stores[1])
    await written(stores, b"today")
    for name in "xyz":
        async with mirror_of_stores([stores[0], backup], off=[0]) as bench:
            await bench.write(name, b"alone")
    async with mirror_of_stores([stores[0], backup]) as bench:
        assert rejected(afr_of(bench)) == {"b1": WHY}
        await afr_of(bench).accept("b1")
        assert (await afr_of(bench).heal(full=True)).clean
        assert [await bench.read(path) for path in ("d/f", "x")] == [b"today", b"alone"]
        assert bench.images_equal()


@pytest.mark.parametrize("generation_numbers", [1, 2, 3, 5])
@pytest.mark.parametrize("first_back", ["with both", "with the third"])
async def test_an_old_copy_does_not_catch_up_beside_a_third_that_was_away(
    generation_numbers: int, first_back: str
) -> None:
    stores = await used(3)
    backup = deepcopy(stores[0])
    for data in (b"yesterday", b"today"):
        await written(stores, data, off=[2])
    stores[0] = backup
    for number in range(generation_numbers):
        async with mirror_of_stores(stores, off=[1]) as bench:
            await bench.write("other", b"%d" % number)
    if first_back == "with the third":
        async with mirror_of_stores(stores, off=[0]) as bench:
            await afr_of(bench).heal()
    async with mirror_of_stores(stores) as bench:
        assert rejected(afr_of(bench)) == {"b0": WHY}
        await afr_of(bench).heal()
        await afr_of(bench).accept("b0")
        assert (await afr_of(bench).heal(full=True)).clean
    async with mirror_of_stores(stores) as bench:
        assert not rejected(afr_of(bench))
        assert [await bench.read(path) for path in ("d/f", "other")] == [b"today", b"%d" % (generation_numbers - 1)]
        assert bench.images_equal()


async def test_copies_that_are_away_by_turns_are_no_older_states() -> None:
    stores = await used(3)
    for pair in itertools.product([(), (0,), (1,), (2,)], repeat=2):
        for off in pair:
            async with mirror_of_stores(stores, off) as bench:
                assert not rejected(afr_of(bench)), pair
                await afr_of(bench).heal()
                await bench.write("d/f", b"new")


async def test_the_others_are_no_older_states_beside_a_copy_that_was_accepted_just_now() -> None:
    """They have passed their last milestones without it."""
    stores = await used(3)
    backup = deepcopy(stores[0])
    await written(stores, b"yesterday")
    stores[0] = backup
    await written(stores, b"today")
    async with mirror_of_stores(stores) as bench:
        await afr_of(bench).accept("b0")
        killed = deepcopy(stores)
    async with mirror_of_stores(killed) as bench:
        assert not afr_of(bench).replicas.members.rolled_back


@pytest.mark.parametrize("way_out", ["accept", "forget", "replace"])
async def test_a_restored_copy_that_was_found_out_is_not_used_alone(way_out: str) -> None:
    stores = await used(2)
    backup = deepcopy(stores[1])
    await written(stores, b"today")
    stores[1] = backup
    async with mirror_of_stores(stores):
        pass
    async with mirror_of_stores(stores, off=[0]) as bench:
        assert bench.top.state is State.DOWN
        assert rejected(afr_of(bench))["b1"] is Reject.INCOMPLETE
        if way_out == "forget":
            await afr_of(bench).take_out("b0")
    if way_out != "forget":
        stores[0] = stores[0] if way_out == "accept" else disks(1)[0]
        async with mirror_of_stores(stores) as bench:
            await afr_of(bench).accept("b1" if way_out == "accept" else "b0")
            assert (await afr_of(bench).heal(full=True)).clean
    async with mirror_of_stores(stores, off=[0]) as bench:
        assert await bench.read("d/f") == (b"today" if way_out == "accept" else b"precious")


async def replace_first(stores: list[MemoryStore]) -> None:
    stores[0] = disks(1)[0]
    async with mirror_of_stores(stores) as bench:
        await afr_of(bench).accept("b0")
        assert (await afr_of(bench).heal(full=True)).clean


async def test_a_backup_from_before_the_other_disk_was_replaced_is_the_one_that_is_kept_out() -> None:
    stores = await used(2)
    backup = deepcopy(stores[1])
    await replace_first(stores)
    await written(stores, b"today")
    async with mirror_of_stores([stores[0], backup]) as bench:
        assert rejected(afr_of(bench)) == {"b1": WHY}
        await afr_of(bench).accept("b1")
        assert (await afr_of(bench).heal(full=True)).clean
        assert await bench.read("d/f") == b"today"
        assert bench.images_equal()


@pytest.mark.parametrize("restored", [False, True])
@pytest.mark.parametrize("fate", ["forgotten", "replaced", "forgotten and replaced"])
async def test_a_disk_that_turns_up_keeps_what_a_restored_copy_never_had(fate: str, restored: bool) -> None:
    stores = await used(2)
    backup = deepcopy(stores[1])
    for _ in range(5):
        await written(stores, b"only on the first")
    found, stores[1] = stores[0], backup if restored else stores[1]
    if "forgotten" in fate:
        async with mirror_of_stores(stores, off=[0]) as bench:
            await afr_of(bench).take_out("b0")
    if "replaced" in fate:
        await replace_first(stores)
    await written(stores, b"today", off=[] if "replaced" in fate else [0])

    async with mirror_of_stores([found, stores[1]]) as bench:
        assert afr_of(bench).replicas.up == {1}
        await afr_of(bench).accept("b0")
        assert (await afr_of(bench).heal(full=True)).clean
        assert await bench.read("d/f") == b"today"
        assert (b"only on the first" in {each.content for each in found.image().values()}) == restored


async def test_a_forgotten_disk_keeps_its_files_if_the_backup_is_from_before_its_time() -> None:
    stores = await used(2)
    backup = deepcopy(stores[1])
    await written(stores, b"only on the first")
    await replace_first(stores)
    stores[1] = backup
    async with mirror_of_stores(stores, off=[0]) as bench:
        await afr_of(bench).take_out("b0")
    async with mirror_of_stores(stores) as bench:
        await afr_of(bench).accept("b0")
        await afr_of(bench).heal(full=True)
    assert b"only on the first" in {each.content for each in stores[0].image().values()}


async def test_a_disk_that_went_on_alone_keeps_its_files_if_the_forgotten_one_has_filled_its_successor() -> None:
    stores = await used(2)
    async with mirror_of_stores(stores, off=[1]) as bench:
        await afr_of(bench).take_out("b1")
    await written(stores[:1], b"only on the first")
    found = stores[0]
    await replace_first(stores)
    async with mirror_of_stores([found, stores[1]]) as bench:
        await afr_of(bench).accept("b0")
        await afr_of(bench).heal(full=True)
    assert b"only on the first" in {each.content for each in found.image().values()}


async def test_a_forgotten_disk_keeps_no_copy_out_that_has_come_after_its_time() -> None:
    stores = await used(3)
    async with mirror_of_stores(stores, off=[1]) as bench:
        await afr_of(bench).take_out("b1")
    await replace_first(stores)
    stores[2] = disks(1)[0]
    async with mirror_of_stores(stores) as bench:
        assert rejected(afr_of(bench)).keys() == {"b1", "b2"}
        await afr_of(bench).accept("b2")
        await filled(bench, "b1")


async def test_a_program_that_has_seen_the_newer_copy_marks_the_restored_one_without_it() -> None:
    stores = await used(2)
    backup = deepcopy(stores[1])
    await written(stores, b"today")
    async with mirror_of_stores(stores) as bench:
        bench.switches[0].turn(False)
        with bench.without(1):
            bench.bricks[1].store = backup
    async with mirror_of_stores([stores[0], backup], off=[0]) as bench:
        assert rejected(afr_of(bench))["b1"] is Reject.INCOMPLETE


async def test_a_restored_copy_is_accepted_once_a_dead_one_is_forgotten() -> None:
    stores = await used(3)
    backup = deepcopy(stores[1])
    await written(stores, b"today")
    stores[1] = backup
    async with mirror_of_stores(stores, off=[0], quorum_type="none") as bench:
        await afr_of(bench).take_out("b0")
    async with mirror_of_stores(stores, off=[0], quorum_type="none") as bench:
        await afr_of(bench).accept("b1")
        assert afr_of(bench).replicas.up == {1, 2}


async def test_a_disk_that_is_restored_in_place_does_not_catch_up_at_the_end_of_the_program() -> None:
    stores = await used(2)
    old = dict(stores[1].inodes[ROOT_GFID].xattrs)
    await written(stores, b"today")
    async with mirror_of_stores(stores) as bench:
        stores[1].inodes[ROOT_GFID].xattrs.update(old)
        await bench.write("x", b"x")
    async with mirror_of_stores(stores) as bench:
        assert rejected(afr_of(bench)) == {"b1": WHY}


@pytest.mark.both_loops
@in_virtual_time
async def test_a_program_that_keeps_a_mirror_finds_a_disk_that_is_restored_in_place() -> None:
    stores = await used(2)
    old = dict(stores[1].inodes[ROOT_GFID].xattrs)
    await written(stores, b"today")
    async with mirror_of_stores(stores, self_heal_daemon=True) as bench:
        start_heal_triggers(bench.graph)
        stores[1].inodes[ROOT_GFID].xattrs.update(old)
        await anyio.sleep(10)
        assert rejected(afr_of(bench)) == {"b1": WHY}


@pytest.mark.parametrize("way_out", ["the disk is back", "it is given up"])
@pytest.mark.parametrize("there", ["an empty disk", "a disk of another mirror"])
async def test_what_a_disk_has_noted_counts_while_another_one_is_in_its_place(there: str, way_out: str) -> None:
    stores = await used(2)
    backup = deepcopy(stores[1])
    await written(stores, b"today")
    async with mirror_of_stores(stores) as bench:
        afr = afr_of(bench)
        bench.switches[1].turn(False)
        with bench.without(0):
            bench.bricks[0].store = (disks(2) if there == "an empty disk" else await used(2))[0]
        bench.bricks[1].store = backup
        bench.switches[1].turn(True)
        assert 1 not in afr.replicas.up
        if way_out == "the disk is back":
            with bench.without(0):
                bench.bricks[0].store = stores[0]
            assert await bench.read("d/f") == b"today"
        elif there == "an empty disk":
            with pytest.raises(OSError, match="b1 would lack changes that only the former disk of b0"):
                await admin_of(bench.graph).accept("b0", anyway=False)
            await admin_of(bench.graph).accept("b0", anyway=True)
            await afr.monitor.quiet()
            assert afr.replicas.up == {0, 1}


async def test_a_running_program_does_not_go_on_with_the_disks_of_another_mirror() -> None:
    own, others = await used(2), await used(2)
    async with mirror_of_stores(own) as bench:
        for stores, state in ((others, State.DOWN), (own, State.UP)):
            with bench.without(0), bench.without(1):
                for brick, store in zip(bench.bricks, stores, strict=True):
                    brick.store = store
            assert bench.top.state is state
            assert Reject.OTHER_MIRROR in rejected(afr_of(bench)).values() or state is State.UP


def test_a_backup_from_a_quiet_time_is_found_soon_after_the_next_change() -> None:
    run(restored_after_a_quiet_time, 0)


async def restored_after_a_quiet_time() -> None:
    stores = await used(2)
    async with mirror_of_stores(stores) as bench:
        await bench.write("d/f", b"last week")
        await anyio.sleep(3 * PAUSE_SECONDS)
        snapshot = deepcopy(stores[1])
        await anyio.sleep(3 * PAUSE_SECONDS)
        await bench.write("d/f", b"today")
        await anyio.sleep(5)
        with bench.without(1):
            bench.bricks[1].store = snapshot
        assert rejected(afr_of(bench)) == {"b1": WHY}


@pytest.mark.both_loops
async def test_a_copy_behind_a_server_that_is_restored_while_a_program_runs_is_found() -> None:
    near, far = disks(2)
    network = SimNetwork(seed=1, delay=(0.0, 0.0))

    def served(store: MemoryStore) -> Graph:
        server = Server("server", [Memory("far", store=store)], listen_port=24007, auth={"far": "*"})
        return Graph(server, Seams(network=network.at("server")))

    def top() -> Afr:
        client = Client("far", remote_host="server", remote_port=24007, remote_subvolume="far", reconnect_interval=0.01)
        return Afr("mirror", [Memory("near", store=near), client], self_heal_daemon=False)

    async with served(far):
        await changed(top(), Seams(network=network.at("client")))
        backup = deepcopy(far)
        await changed(top(), Seams(network=network.at("client")))
    async with Graph(afr := top(), Seams(network=network.at("client"))) as graph, served(backup):
        with anyio.fail_after(5):
            while not rejected(afr):
                await graph.next_change()
        assert rejected(afr) == {"far": WHY}


async def test_a_backup_from_before_a_heal_is_found() -> None:
    """Only the healer changes something, and no mark is left afterwards."""
    stores = await used(2)
    await written(stores, b"today", off=[1])
    backup = deepcopy(stores[1])
    async with mirror_of_stores(stores) as bench:
        assert (await afr_of(bench).heal()).clean
        assert not any(bench.marks())
    async with mirror_of_stores([stores[0], backup]) as bench:
        assert rejected(afr_of(bench)) == {"b1": WHY}


async def test_a_backup_without_milestones_is_found() -> None:
    stores = await used(2)
    for store in stores:
        forget(store)
    backup = deepcopy(stores[1])
    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {0, 1}
        await bench.write("d/f", b"today")
    async with mirror_of_stores([stores[0], backup]) as bench:
        assert rejected(afr_of(bench)) == {"b1": WHY}


def forget(store: MemoryStore) -> None:
    for place in range(2):
        del store.inodes[ROOT_GFID].xattrs[key(place)]


# --- passing milestones ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_long_running_program_passes_milestones_after_its_changes(backend: str) -> None:
    run(hours_of_changes, 0, backend)


async def hours_of_changes() -> None:
    stores = disks(2)
    async with mirror_of_stores(stores) as bench:
        await bench.mkdir("d")
        assert numbers(stores[0]) == [0, 0], "no caller waits for it"
        await anyio.sleep(FIRST_SECONDS + 5)
        assert [numbers(store) for store in stores] == [[1, 1], [1, 1]]
        for _ in range(8):
            await bench.write("d/f", b"x")
            await anyio.sleep(PAUSE_SECONDS / 5)
        assert numbers(stores[0]) == [2, 2]
        await anyio.sleep(3 * PAUSE_SECONDS)
        assert numbers(stores[0]) == [3, 3]
        await anyio.sleep(3 * PAUSE_SECONDS)
        assert numbers(stores[0]) == [3, 3], "nothing was changed since"
        await bench.write("d/f", b"x")
    assert numbers(stores[0]) == [4, 4]


@pytest.mark.both_loops
@in_virtual_time
async def test_a_disk_that_is_restored_below_a_running_program_is_found_at_the_next_milestone() -> None:
    stores = await used(2)
    old = dict(stores[1].inodes[ROOT_GFID].xattrs)
    for _ in range(3):
        await written(stores, b"today")
    async with mirror_of_stores(stores) as bench:
        stores[1].inodes[ROOT_GFID].xattrs.update(old)
        await bench.write("d/f", b"x")
        await anyio.sleep(FIRST_SECONDS + 5)
        assert rejected(afr_of(bench)) == {"b1": WHY}


async def test_a_program_that_only_reads_passes_no_milestone() -> None:
    stores = await used(2)
    before = [numbers(store) for store in stores]
    async with mirror_of_stores(stores) as bench:
        assert await bench.read("d/f") == b"precious"
    assert [numbers(store) for store in stores] == before == [[1, 1], [1, 1]]


async def test_a_copy_that_was_down_is_not_kept_out() -> None:
    stores = await used(2)
    for _ in range(3):
        await written(stores, b"today", off=[1])
    assert [numbers(store) for store in stores] == [[1, 1], [1, 1]]
    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {0, 1}
        assert (await afr_of(bench).heal()).clean
        assert bench.images_equal()


# --- a copy that is up to date is never kept out ---------------------------------------------------------------------


@pytest.mark.parametrize("power", [False, True])
@pytest.mark.parametrize("done", range(12))
async def test_no_copy_is_kept_out_after_a_program_was_killed_at_a_milestone(done: int, power: bool) -> None:
    """The program is killed after any number of steps. One machine may lose its power at the same moment."""
    stores = await used(3)
    steps = itertools.count()

    def dies(name: str, args: tuple[Any, ...]) -> OSError | None:
        ours = name in ("opendir", "fsyncdir") or (name == "xattrop" and args[2] != XattropKind.ADD_ARRAY)
        return fail(errno.ENOTCONN) if ours and next(steps) >= done else None

    async with mirror_of_stores(stores) as bench:
        await bench.write("d/f", b"precious")
        for switch in bench.switches:
            switch.refuse = dies
    assert next(steps) > done, "it was killed"
    if power:
        bench.bricks[1].crash("synced")
    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {0, 1, 2}
        assert rejected(afr_of(bench)) == {}


async def test_other_copies_note_a_milestone_only_when_it_is_on_its_own_disk() -> None:
    stores = await used(2)
    async with mirror_of_stores(stores) as bench:
        await bench.write("d/f", b"x")
        bench.switches[1].refuse = lambda name, args: fail(errno.EIO) if name == "fsyncdir" else None
    assert [numbers(store) for store in stores] == [[2, 1], [2, 2]]


async def test_a_copy_is_asked_again_if_another_copy_has_noted_a_newer_milestone() -> None:
    """Another client has passed a milestone. The first child tells that of the second one, before the second one
    does."""
    stores = await used(2)
    async with mirror_of_stores(stores) as bench:
        await written(stores, b"precious")
        gate = Gate(bench.switches[1], "lookup")
        bench.switches[0].rise(ChildChanged(bench.switches[0]))
        assert gate.busy
        assert afr_of(bench).replicas.up == {0, 1}
        gate.open()
        assert afr_of(bench).replicas.up == {0, 1}
        assert rejected(afr_of(bench)) == {}


@pytest.mark.parametrize("late", [0, 1])
async def test_a_late_answer_keeps_no_copy_out(late: int) -> None:
    """While a client comes up, another client passes a milestone. One child has answered before that, the other one
    answers after it."""
    stores = await used(2)
    bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
    switches = [Switch(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    early, other = Gate(switches[late], "lookup"), switches[1 - late]
    other.on = False
    top = Afr("mirror", switches, self_heal_daemon=False, quorum_type="fixed", quorum_count=2)
    async with Graph(top):
        assert early.busy
        await written(stores, b"precious")
        other.turn(True)
        assert top.state is State.UNKNOWN, "it has not heard from all"
        early.open()
        assert top.replicas.up == {0, 1}


async def test_of_two_clients_that_pass_milestones_at_once_the_higher_number_stays() -> None:
    """The first client is held back before it can note the new numbers."""
    stores = await used(2)
    async with mirror_of_stores(stores) as slow:
        await slow.write("d/f", b"precious")
        afr = afr_of(slow)
        gate = Gate(slow.switches[0], "fsyncdir")
        async with gate.holding(afr.monitor.generations._advance_once):
            await written(stores, b"precious")
            assert numbers(stores[1]) == [3, 3]
            gate.open()
        assert numbers(stores[0])[1] == numbers(stores[1])[1] == 3
        assert numbers(stores[1])[0] == numbers(stores[0])[0] == 3


async def test_a_child_that_refuses_milestones_takes_part() -> None:
    stores = await used(2)
    async with mirror_of_stores(stores) as bench:
        bench.switches[1].refuse = lambda name, args: (
            fail(errno.EOPNOTSUPP) if name == "xattrop" and args[2] != XattropKind.ADD_ARRAY else None
        )
        await bench.write("d/f", b"precious")
    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {0, 1}


async def test_milestones_noted_by_a_copy_of_another_volume_do_not_count() -> None:
    stores, others = await used(3), await used(3)
    for _ in range(3):
        await written(others, b"theirs")
    async with mirror_of_stores([others[0], *stores[1:]]) as bench:
        assert afr_of(bench).replicas.up == {1, 2}
        assert rejected(afr_of(bench))["b0"] is Reject.FOREIGN


async def test_healing_attributes_and_applications_leave_milestones_alone() -> None:
    stores = await used(2)
    await written(stores, b"today", off=[1])
    async with mirror_of_stores(stores, off=[1]) as bench:
        await bench.top.setattr(bench.call, ROOT_LOC, NewAttributes(mode=0o700))
        with pytest.raises(PermissionError):
            await bench.top.setxattr(bench.call, ROOT_LOC, {key(0): b"x"})
        assert key(0) not in (await bench.top.getxattr(bench.call, ROOT_LOC, None)).values
        before = numbers(stores[1])
        bench.switches[1].turn(True)
        assert (await afr_of(bench).heal()).clean
        assert numbers(stores[1]) == before


# --- in trees --------------------------------------------------------------------------------------------------------


def tree(stores: Sequence[MemoryStore]) -> Afr:
    bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
    pairs = [Afr("left", bricks[:2], self_heal_daemon=False), Afr("right", bricks[2:], self_heal_daemon=False)]
    return Afr("top", pairs, self_heal_daemon=False)


async def changed(top: Translator, seams: Seams | None = None) -> None:
    async with Graph(top, seams or Seams()) as graph:
        await graph.heard_from_all(5)
        await Bench(graph, top, [], []).write("f", b"x")


async def test_in_a_tree_the_lowest_afr_with_a_newer_copy_finds_the_restored_one() -> None:
    stores = disks(4)
    await changed(tree(stores))
    backups = deepcopy(stores)
    await changed(tree(stores))
    for restored, left_out, reasons in (((0,), {"left0"}, {}), ((0, 1), set(), {"left": WHY})):
        top = tree([backups[n] if n in restored else store for n, store in enumerate(deepcopy(stores))])
        async with Graph(top) as graph:
            await graph.heard_from_all(5)
            left = top.children[0]
            assert isinstance(left, Afr)
            assert rejected(left) == ({"m0": WHY} if left_out else {})
            assert rejected(top) == reasons


async def test_a_unify_that_was_restored_is_kept_out_of_the_mirror_above() -> None:
    def top(stores: Sequence[MemoryStore]) -> Afr:
        bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
        pools = [
            Unify(name, [bricks[at]], namespace=bricks[at + 1], scheduler="rr") for name, at in (("l", 0), ("r", 2))
        ]
        return Afr("mirror", pools, self_heal_daemon=False)

    stores = disks(4)
    await changed(top(stores))
    backups = deepcopy(stores[2:])
    await changed(top(stores))
    afr = top([*stores[:2], *backups])
    async with Graph(afr) as graph:
        await graph.heard_from_all(5)
        assert rejected(afr) == {"r": WHY}


async def test_a_witness_that_goes_down_while_its_peer_is_probed_again_stays_down() -> None:
    stores = await used(2)
    backup = deepcopy(stores[0])
    await written(stores, b"today")
    async with mirror_of_stores([backup, stores[1]], off=[1]) as bench:
        restored, witness = bench.switches
        probes = itertools.count()  # the first one only confirms the returning replica
        restored.refuse = lambda fop, args: witness.turn(False) if fop == "lookup" and next(probes) == 1 else None
        witness.turn(True)

        assert not witness.on
        assert not afr_of(bench).replicas.members[1].connected
        assert rejected(afr_of(bench)) == {"b0": WHY}

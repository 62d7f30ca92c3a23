"""An afr knows its children: a disk that is none of its copies takes no part, and is neither read nor written."""

from __future__ import annotations

import errno
import itertools
import logging
from typing import Any

import anyio
import anyio.lowlevel
import pytest

import volgraph
from tests.support.cluster.bench import Gate, Switch, afr_of
from tests.support.cluster.identity_bench import KEY, disks, filled, identity, mirror_of_stores, rejected, used
from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Acknowledged,
    Call,
    ChildChanged,
    Graph,
    NewAttributes,
    ReadyReply,
    State,
    Translator,
    fail,
    link,
)
from volgraph.graph.status.diagnosis import diagnose
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.membership import monitor
from volgraph.translators.cluster.afr.membership.state import Reject
from volgraph.translators.cluster.afr.superblock import NO_ID
from volgraph.translators.cluster.unify import Unify
from volgraph.translators.storage.memory import Memory, MemoryStore
from volgraph.volspec import parse

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

# --- first use -------------------------------------------------------------------------------------------------------


async def test_at_first_use_each_child_gets_its_own_id_and_those_of_all() -> None:
    stores = disks(3)
    async with mirror_of_stores(stores) as bench:
        assert bench.top.state is State.UP
        assert afr_of(bench).replicas.up == {0, 1, 2}
        found = [identity(store) for store in stores]
        assert len({each.own for each in found if each is not None}) == 3
        for number, each in enumerate(found):
            assert each is not None
            assert each.own == each.everyone[number] != NO_ID
            assert each.everyone == tuple(other.own for other in found if other is not None)
        assert bench.marks() == [{}, {}, {}], "an id is no mark"


async def test_first_use_waits_for_every_child_and_names_the_missing_one() -> None:
    stores = disks(2)
    async with mirror_of_stores(stores, off=[1]) as bench:
        assert bench.top.state is State.DOWN
        assert [problem.code for problem in diagnose(bench.top)] == ["uninitialized"]
        assert "b1" in bench.top.down_reason
        with pytest.raises(OSError) as caught:
            await bench.write("f", b"x")
        assert caught.value.errno == errno.ENOTCONN
        assert [identity(store) for store in stores] == [None, None]
        bench.switches[1].turn(True)

        await bench.write("f", b"x")
        assert bench.images_equal()


async def test_empty_mount_points_are_no_new_mirror_for_a_client_that_has_used_the_disks() -> None:
    """First the disk b1 was unmounted, then b0. The files would seem to be gone, and new ones would go elsewhere."""
    first, empty = (await used(2))[0], disks(2)
    async with mirror_of_stores([first, empty[1]]) as bench:
        assert afr_of(bench).replicas.up == {0}
        bench.switches[0].turn(False)
        assert rejected(afr_of(bench)) == {"b1": Reject.BLANK}
        bench.bricks[0].store = empty[0]
        bench.switches[0].turn(True)
        assert (bench.top.state, [identity(store) for store in empty]) == (State.DOWN, [None, None])


@pytest.mark.parametrize("written", range(4))
async def test_the_next_client_completes_a_first_use_that_was_killed(written: int) -> None:
    """The client is killed after any number of the writes of a first use."""
    stores = disks(3)
    left = itertools.count(1)

    def dies(name: str, args: tuple[Any, ...]) -> OSError | None:
        return fail(errno.ENOTCONN) if name == "setxattr" and next(left) > written else None

    bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
    switches = [Switch(f"b{number}", (brick,), refuse=dies) for number, brick in enumerate(bricks)]
    async with Graph(Afr("mirror", switches)) as graph:
        assert (graph.top.state is State.UP) == (written == 3), "two of three know each other by then"
    assert sum(identity(store) is not None for store in stores) == min(written, 3)

    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {0, 1, 2}
        await bench.write("f", b"x")
        assert bench.images_equal()


@pytest.mark.parametrize("child", [0, 1])
@pytest.mark.parametrize("fop", ["lookup", "setxattr"])
async def test_two_clients_that_start_at_once_give_out_one_set_of_ids(child: int, fop: str) -> None:
    """The first client is held back at one fop. Its answer is out of date when the second client is done."""
    stores = disks(2)
    switches = [Switch(f"b{number}", (Memory(f"m{number}", store=store),)) for number, store in enumerate(stores)]
    gate = Gate(switches[child], fop)
    first = Afr("mirror", switches, self_heal_daemon=False)
    async with Graph(first) as graph, mirror_of_stores(stores) as second:
        assert gate.busy
        assert not first.settled
        gate.open()
        await graph.heard_from_all(5)
        assert first.replicas.up == {0, 1}
        assert await second.graph.up(5)
        assert afr_of(second).replicas.up == {0, 1}
        found = [identity(store) for store in stores]
        assert all(each is not None and each.fits(number) for number, each in enumerate(found))
        assert len({each.everyone for each in found if each is not None}) == 1


# --- afterwards ------------------------------------------------------------------------------------------------------


async def test_after_first_use_a_mirror_starts_with_a_child_down() -> None:
    stores = await used(2)
    async with mirror_of_stores(stores, off=[0]) as bench:
        assert bench.top.state is State.UP
        await bench.write("d/f", b"precious")
        bench.switches[0].turn(True)
        assert (await afr_of(bench).heal()).clean
        assert bench.images_equal()


@pytest.mark.parametrize("empty", [0, 1])
@pytest.mark.parametrize("other_first", [False, True])
async def test_an_empty_mount_point_stays_out_and_deletes_nothing(empty: int, other_first: bool) -> None:
    stores = await used(2)
    kept = stores[empty]
    stores[empty] = MemoryStore()
    async with mirror_of_stores(stores, off=[empty] if other_first else [], self_heal_daemon=True) as bench:
        bench.switches[empty].turn(True)
        afr = afr_of(bench)
        assert bench.top.state is State.UP
        assert afr.replicas.up == {1 - empty}
        assert rejected(afr) == {f"b{empty}": Reject.BLANK}
        assert afr.health.startswith(f"up, b{empty} kept out: ")
        assert f"accept SPEC b{empty}" in afr.kept_out[f"b{empty}"]
        await bench.write("d/g", b"goes on")
        report = await afr.heal(full=True)
        assert not report.healed
        assert report.pending
        assert await bench.read("d/f") == b"precious"
        assert list(bench.bricks[empty].image()) == ["/"]

    stores[empty] = kept
    async with mirror_of_stores(stores) as bench:  # the right disk is mounted again
        assert (await afr_of(bench).heal()).clean
        assert bench.images_equal()
        assert await bench.read("d/g") == b"goes on"


async def test_an_empty_mount_point_does_not_count_for_the_quorum() -> None:
    stores = await used(3)
    stores[0], stores[2] = disks(2)
    async with mirror_of_stores(stores) as bench:
        assert bench.top.state is State.DOWN
        assert rejected(afr_of(bench)) == {"b0": Reject.BLANK, "b2": Reject.BLANK}


async def test_swapped_bricks_stay_out() -> None:
    stores = await used(3)
    stores[1], stores[2] = stores[2], stores[1]
    async with mirror_of_stores(stores, quorum_type="none") as bench:
        assert afr_of(bench).replicas.up == {0}
        assert rejected(afr_of(bench)) == {
            "b1": Reject.MISPLACED,
            "b2": Reject.MISPLACED,
        }
        with pytest.raises(OSError) as caught:
            await bench.write("d/f", b"x")
            await afr_of(bench).accept("no such child")
        assert caught.value.errno == errno.EINVAL


async def test_two_swapped_bricks_of_two_are_no_mirror() -> None:
    stores = await used(2)
    async with mirror_of_stores(reversed(stores)) as bench:
        assert bench.top.state is State.DOWN
        for name in ("b0", "b1"):
            with pytest.raises(OSError) as caught:
                await afr_of(bench).accept(name)
            assert caught.value.errno == errno.EINVAL


@pytest.mark.parametrize("place", [0, 1, 2])
async def test_a_brick_of_another_volume_stays_out(place: int) -> None:
    stores, others = await used(3), await used(3)
    stores[place] = others[place]
    before = others[place].image()
    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {0, 1, 2} - {place}
        assert rejected(afr_of(bench)) == {f"b{place}": Reject.FOREIGN}
        await bench.write("d/f", b"new")
        await afr_of(bench).heal(full=True)
        assert others[place].image() == before


async def test_a_brick_of_another_volume_is_not_taken_for_a_copy_that_belongs_at_another_place() -> None:
    """To swap the directories would not help."""
    stores, others = await used(2), await used(2)
    async with mirror_of_stores([stores[0], others[0]]) as bench:
        assert rejected(afr_of(bench))["b1"] is Reject.FOREIGN


async def test_a_brick_of_another_volume_does_not_take_the_place_of_one_that_serves() -> None:
    stores, others = await used(2), await used(2)
    async with mirror_of_stores([others[0], stores[1]], off=[0]) as bench:
        bench.switches[0].turn(True)
        assert bench.top.state is State.UP
        assert afr_of(bench).replicas.up == {1}


# --- children that cannot store ids ----------------------------------------------------------------------------------


@pytest.mark.parametrize("code", [errno.EOPNOTSUPP, errno.EPERM, errno.EROFS])
@pytest.mark.parametrize("child", [0, 1])
async def test_if_a_child_refuses_ids_no_child_is_checked(
    code: int, child: int, caplog: pytest.LogCaptureFixture
) -> None:
    stores = disks(2)
    switches = [Switch(f"b{number}", (Memory(f"m{number}", store=store),)) for number, store in enumerate(stores)]
    switches[child].refuse = lambda name, args: fail(code) if name == "setxattr" else None
    top = Afr("mirror", switches)
    with caplog.at_level(logging.WARNING, "volgraph.afr"):
        async with Graph(top):
            assert top.replicas.up == {0, 1}
            assert f"b{child} refuses {KEY}" in caplog.text


@pytest.mark.parametrize("child", [0, 1])
async def test_if_a_child_drops_its_id_without_an_error_no_child_is_checked(child: int) -> None:
    switches = [Switch(f"b{number}", (Memory(f"m{number}"),)) for number in range(2)]
    node = switches[child]

    def dropping(fop: Any, *args: Any, **kwargs: Any) -> Any:
        if fop.__name__ == "setxattr":
            return ReadyReply(Acknowledged())
        return Translator.relay(node, fop, *args, **kwargs)

    node.relay = dropping  # type: ignore[method-assign]
    top = Afr("mirror", switches)
    async with Graph(top):
        assert top.replicas.up == {0, 1}
        assert not top.monitor.checking


async def test_a_child_that_is_asked_again_stays_known() -> None:
    async with mirror_of_stores(disks(2)) as bench:
        for switch in bench.switches:
            switch.rise(ChildChanged(switch))
        assert afr_of(bench).monitor.checking
        assert afr_of(bench).replicas.up == {0, 1}


async def test_with_the_option_off_no_id_is_written_and_all_children_take_part() -> None:
    stores = disks(2)
    async with mirror_of_stores(stores, off=[1], known_children=False) as bench:
        assert bench.top.state is State.UP
        bench.switches[1].turn(True)
        assert afr_of(bench).replicas.up == {0, 1}
    assert [identity(store) for store in stores] == [None, None]


async def test_the_option_can_be_written_in_a_spec() -> None:
    afr = link(parse(SPEC)).find(Afr)[0]

    assert not afr.known_children


SPEC = """
volume a
  type storage/memory
end-volume
volume m
  type cluster/afr
  option known-children off
  subvolumes a
end-volume
"""


@pytest.mark.both_loops
async def test_a_root_that_cannot_be_looked_up_is_asked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "RETRY_SECONDS", 0.01)
    stores = await used(2)
    switches = [Switch(f"b{number}", (Memory(f"m{number}", store=store),)) for number, store in enumerate(stores)]
    switches[1].refuse = lambda name, args: fail(errno.EIO) if name == "lookup" else None
    top = Afr("mirror", switches)
    async with Graph(top) as graph:
        assert top.replicas.up == {0}
        assert rejected(top) == {"b1": Reject.UNREADABLE}
        switches[1].refuse = lambda name, args: None
        with anyio.fail_after(5):
            while top.replicas.up != {0, 1}:
                await graph.next_change()


async def test_a_copy_that_is_away_is_down_and_not_kept_out_whatever_other_programs_do() -> None:
    """Another program has changed something meanwhile. No advice says to accept a copy that is only away."""
    stores = await used(3)
    async with mirror_of_stores(stores) as bench:
        bench.switches[0].turn(False)
        async with mirror_of_stores(stores) as other:
            await other.write("d/f", b"newer")
        bench.switches[2].turn(False)
        assert bench.top.down_reason == "no quorum: b0 and b2 are offline"
        bench.switches[2].turn(True)
        assert afr_of(bench).kept_out == {}
        bench.switches[0].turn(True)
        assert afr_of(bench).replicas.up == {0, 1, 2}


# --- in trees --------------------------------------------------------------------------------------------------------


def pair(name: str, stores: list[MemoryStore]) -> Afr:
    return Afr(name, [Memory(f"{name}{number}", store=store) for number, store in enumerate(stores)])


async def test_each_level_of_a_tree_knows_its_own_children() -> None:
    stores = disks(4)
    top = Afr("top", [pair("left", stores[:2]), pair("right", stores[2:])])
    async with Graph(top) as graph:
        assert await graph.up(5)
        keys = [sorted(key for key in store.inodes[ROOT_GFID].xattrs if key.endswith("-id")) for store in stores]
        for number, side in enumerate(("left", "left", "right", "right")):
            assert keys[number] == [
                *(f"trusted.afr.{side}.copies.volgraph-id", f"trusted.afr.{side}.volgraph-id"),
                *("trusted.afr.top.copies.volgraph-id", "trusted.afr.top.volgraph-id"),
            ]
        uppers = [identity(store, "trusted.afr.top.volgraph-id") for store in stores]
        assert uppers[0] == uppers[1] != uppers[2] == uppers[3]


async def test_a_spec_lists_copies_in_any_order_but_not_under_the_names_of_others() -> None:
    stores = disks(3)
    listed = [(name, store) for name, store in zip("abc", stores, strict=True)]

    def mirrored(*copies: tuple[str, MemoryStore]) -> Afr:
        return Afr("mirror", [Memory(name, store=store) for name, store in copies], self_heal_daemon=False)

    for copies, up in (
        (listed[:2], {0, 1}),
        (listed[1::-1], {0, 1}),
        ([listed[2], *listed[:2]], {1, 2}),  # c is new
        ([("a", stores[1]), ("b", stores[0])], set()),
    ):
        afr = mirrored(*copies)
        async with Graph(afr) as graph:
            await graph.heard_from_all(5)
            assert afr.replicas.up == up
    afr = mirrored(listed[2], *listed[:2])
    async with Graph(afr) as graph:
        await graph.heard_from_all(5)
        await afr.accept("c")
        assert (await afr.heal(full=True)).clean
        assert afr.replicas.up == {0, 1, 2}


async def test_swapped_pairs_and_a_replaced_disk_below_are_found_at_their_own_level() -> None:
    stores = disks(4)
    async with Graph(Afr("top", [pair("left", stores[:2]), pair("right", stores[2:])])) as graph:
        assert await graph.up(5)
    top = Afr("top", [pair("left", stores[2:]), pair("right", stores[:2])])
    async with Graph(top) as graph:
        await graph.heard_from_all(5)
        assert top.state is State.DOWN
        assert rejected(top) == {"left": Reject.MISPLACED, "right": Reject.MISPLACED}
    left = pair("left", [stores[0], MemoryStore()])
    top = Afr("top", [left, pair("right", stores[2:])])
    async with Graph(top) as graph:
        await graph.heard_from_all(5)
        assert top.replicas.up == {0, 1}
        assert left.replicas.up == {0}
        await left.accept("left1")
        assert (await left.heal(full=True)).clean
        assert left.replicas.up == {0, 1}


async def test_a_mirror_of_unifies_knows_its_children() -> None:
    stores = disks(6)

    def pool(name: str, stores: list[MemoryStore]) -> Translator:
        bricks = [Memory(f"{name}{number}", store=store) for number, store in enumerate(stores)]
        return Unify(name, bricks[:2], namespace=bricks[2], scheduler="rr")

    def top(left: list[MemoryStore], right: list[MemoryStore]) -> Afr:
        return Afr("mirror", [pool("left", left), pool("right", right)])

    for left, right, state in (
        (stores[:3], stores[3:], State.UP),
        (stores[:3], stores[3:], State.UP),
        (stores[3:], stores[:3], State.DOWN),
    ):
        afr = top(left, right)
        async with Graph(afr) as graph:
            await graph.heard_from_all(5)
            assert afr.state is state, afr.down_reason
            assert len(afr.replicas.up) == (2 if state is State.UP else 0)


async def test_applications_neither_see_nor_set_ids() -> None:
    async with volgraph.open(Afr("mirror", [Memory("a"), Memory("b")])) as volume:
        assert await volume.listxattr("/") == []
        with pytest.raises(PermissionError):
            await volume.setxattr("/", KEY, b"x")
    async with mirror_of_stores(await used(2)) as bench:
        with pytest.raises(PermissionError):
            await bench.top.setxattr(bench.call, ROOT_LOC, {KEY: b"x"})
        assert KEY not in (await bench.top.getxattr(bench.call, ROOT_LOC, None)).values
        reply = await bench.top.lookup(Call(xdata={KEY: 64}), ROOT_LOC)
        assert KEY not in (reply.xdata or {})


async def test_healing_attributes_leaves_ids_alone() -> None:
    stores = await used(2)
    before = [identity(store) for store in stores]
    async with mirror_of_stores(stores, off=[1]) as bench:
        await bench.top.setattr(bench.call, ROOT_LOC, NewAttributes(mode=0o700))
        bench.switches[1].turn(True)
        report = await afr_of(bench).heal()
        assert report.healed
        assert report.clean
    assert [identity(store) for store in stores] == before


# --- the verdict -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("forgotten", ["b0", "b1"])
async def test_a_copy_that_was_forgotten_stays_out_though_the_spec_still_names_it(forgotten: str) -> None:
    stores = await used(2)
    place = int(forgotten[1])
    async with mirror_of_stores(stores, off=[place]) as bench:
        await bench.write("f", b"newer")
        await afr_of(bench).take_out(forgotten)

    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {1 - place}
        assert forgotten in rejected(afr_of(bench))
        assert await bench.read("f") == b"newer"


async def test_disks_of_different_mirrors_are_not_used_until_a_person_accepts_one() -> None:
    stores = [(await used(2))[0], (await used(2))[1]]
    bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
    switches = [Switch(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    top = Afr("mirror", switches, self_heal_daemon=False)
    async with Graph(top) as graph:
        await graph.heard_from_all(5)
        assert top.state is State.DOWN
        assert rejected(top).keys() == {"b0", "b1"}
        await top.accept("b1", join=True)
        assert await graph.up(5)
        assert top.replicas.up == {0, 1}


# --- a disk and its successor ----------------------------------------------------------------------------------------


async def drawer() -> tuple[MemoryStore, MemoryStore, MemoryStore]:
    """The first copy, the second one as it was put into a drawer, and the disk that has taken its place since."""
    first, old = await used(2)
    new = MemoryStore()
    async with mirror_of_stores([first, new]) as bench:
        await filled(bench, "b1")
        await bench.write("d/f", b"new")
    return first, old, new


async def test_an_old_disk_in_place_of_a_dead_one_is_filled_from_its_successor() -> None:
    _, old, new = await drawer()
    async with mirror_of_stores([old, new], quorum_type="none") as bench:
        assert afr_of(bench).replicas.up == {1}
        assert "accept SPEC b0" in afr_of(bench).kept_out["b0"]
        assert await bench.read("d/f") == b"new"
        await afr_of(bench).accept("b0")
        assert (await afr_of(bench).heal(full=True)).clean
        assert afr_of(bench).replicas.up == {0, 1}
        assert bench.images_equal()
        assert await bench.read("d/f") == b"new"


async def test_an_old_disk_at_its_place_does_not_serve_beside_its_successor() -> None:
    _, old, new = await drawer()
    async with mirror_of_stores([new, old], quorum_type="none") as bench:
        assert not afr_of(bench).replicas.up
        assert rejected(afr_of(bench)) == {"b0": Reject.MISPLACED, "b1": Reject.SUPERSEDED}


async def test_the_other_copies_tell_which_disk_is_the_successor() -> None:
    first, old, third = await used(3)
    new = MemoryStore()
    async with mirror_of_stores([first, new, third]) as bench:
        await filled(bench, "b1")
    async with mirror_of_stores([old, new, third]) as bench:
        assert afr_of(bench).replicas.up == {1, 2}


@pytest.mark.parametrize("late", [(), (0,), (0, 2)])
async def test_an_old_disk_that_comes_back_does_not_serve_a_client_that_has_not_heard_of_its_successor(
    late: tuple[int, ...],
) -> None:
    """The client runs since before the disk was replaced, and has not seen the new one: it has the old address. The
    copies that know the new one may answer `late`."""
    first, old, third = await used(3)
    async with mirror_of_stores([first, old, third]) as bench:
        bench.switches[1].turn(False)
        async with mirror_of_stores([first, MemoryStore(), third]) as other:
            await filled(other, "b1")
        gates = [Gate(bench.switches[number], "lookup") for number in late]
        bench.switches[1].turn(True)
        assert [gate.busy for gate in gates] == [True] * len(late)
        assert afr_of(bench).replicas.up == {0, 2}
        for gate in gates:
            gate.open()

        assert afr_of(bench).replicas.up == {0, 2}
        assert afr_of(bench).replicas.members.quarantined == {1}


async def test_the_disk_of_another_mirror_does_not_take_over_when_the_last_replica_goes_offline() -> None:
    ours, theirs = await used(2), await used(2)
    async with mirror_of_stores(ours) as bench:
        bench.switches[1].turn(False)
        bench.bricks[1].store = theirs[1]
        bench.switches[1].turn(True)
        assert rejected(afr_of(bench)) == {"b1": Reject.FOREIGN}
        bench.switches[0].turn(False)
        assert rejected(afr_of(bench)) == {"b1": Reject.OTHER_MIRROR}
        assert bench.top.state is State.DOWN

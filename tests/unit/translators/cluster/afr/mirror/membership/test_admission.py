"""Admission by identity: a disk that is not a replica of this mirror is neither read nor written."""

import errno
import itertools
import logging
from typing import Any

import anyio
import anyio.lowlevel
import pytest

import volgraph
from tests.support.cluster.bench import FaultyLink, ReplyGate, afr_of
from tests.support.cluster.identity_bench import (
    KEY,
    accept_and_heal,
    blank_stores,
    identity,
    mirror_of_stores,
    populated_stores,
    rejected,
)
from tests.support.rules import blame_mirror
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
from volgraph.translators.cluster.afr.mirror.members import Reject
from volgraph.translators.cluster.afr.mirror.membership import monitor
from volgraph.translators.cluster.afr.mirror.superblock import NO_ID
from volgraph.translators.cluster.unify import Unify
from volgraph.translators.storage.memory import Memory, MemoryStore
from volgraph.volspec import parse

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

# --- first use -------------------------------------------------------------------------------------------------------


async def test_first_use_stores_own_and_peer_ids_on_each_replica() -> None:
    stores = blank_stores(3)
    async with mirror_of_stores(stores) as bench:
        assert bench.top.state is State.UP
        assert afr_of(bench).replicas.up == {0, 1, 2}
        found = [identity(store) for store in stores]
        assert len({each.own for each in found if each is not None}) == 3
        for number, each in enumerate(found):
            assert each is not None
            assert each.own == each.everyone[number] != NO_ID
            assert each.everyone == tuple(other.own for other in found if other is not None)
        assert bench.pending_counters() == [{}, {}, {}], "ids must not count as pending counters"


async def test_first_use_waits_for_and_names_offline_child() -> None:
    stores = blank_stores(2)
    async with mirror_of_stores(stores, offline=[1]) as bench:
        assert bench.top.state is State.DOWN
        assert [problem.code for problem in diagnose(bench.top)] == ["uninitialized"]
        assert "b1" in bench.top.down_reason
        with pytest.raises(OSError) as caught:
            await bench.write("f", b"x")
        assert caught.value.errno == errno.ENOTCONN
        assert [identity(store) for store in stores] == [None, None]
        bench.links[1].come_up()

        await bench.write("f", b"x")
        assert bench.images_equal()


async def test_running_client_does_not_initialize_empty_mount_points() -> None:
    """Both disks are unmounted in turn. A new mirror there would hide the files and store new ones elsewhere."""
    first, empty = (await populated_stores(2))[0], blank_stores(2)
    async with mirror_of_stores([first, empty[1]]) as bench:
        assert afr_of(bench).replicas.up == {0}
        bench.links[0].go_down()
        assert rejected(afr_of(bench)) == {"b1": Reject.BLANK}
        bench.bricks[0].store = empty[0]
        bench.links[0].come_up()
        assert (bench.top.state, [identity(store) for store in empty]) == (State.DOWN, [None, None])


@pytest.mark.parametrize("written", range(4))
async def test_next_client_completes_interrupted_first_use(written: int) -> None:
    """The client is killed after any number of the writes of a first use."""
    stores = blank_stores(3)
    left = itertools.count(1)

    def fail_from_step(name: str, args: tuple[Any, ...]) -> OSError | None:
        return fail(errno.ENOTCONN) if name == "setxattr" and next(left) > written else None

    bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
    links = [FaultyLink(f"b{number}", (brick,), refuse=fail_from_step) for number, brick in enumerate(bricks)]
    async with Graph(blame_mirror("mirror", links)) as graph:
        assert (graph.top.state is State.UP) == (written == 3), "two of three know each other by then"
    assert sum(identity(store) is not None for store in stores) == min(written, 3)

    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {0, 1, 2}
        await bench.write("f", b"x")
        assert bench.images_equal()


@pytest.mark.parametrize("child", [0, 1])
@pytest.mark.parametrize("fop", ["lookup", "setxattr"])
async def test_concurrent_first_use_assigns_one_set_of_ids(child: int, fop: str) -> None:
    """One fop of the first client is delayed, so its reply is stale once the second client has finished."""
    stores = blank_stores(2)
    links = [FaultyLink(f"b{number}", (Memory(f"m{number}", store=store),)) for number, store in enumerate(stores)]
    gate = ReplyGate(links[child], fop)
    first = blame_mirror("mirror", links, self_heal_daemon=False)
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


# --- after first use -------------------------------------------------------------------------------------------------


async def test_initialized_mirror_starts_with_one_replica_offline() -> None:
    stores = await populated_stores(2)
    async with mirror_of_stores(stores, offline=[0]) as bench:
        assert bench.top.state is State.UP
        await bench.write("d/f", b"precious")
        bench.links[0].come_up()
        assert (await afr_of(bench).heal()).clean
        assert bench.images_equal()


@pytest.mark.parametrize("empty", [0, 1])
@pytest.mark.parametrize("other_first", [False, True])
async def test_empty_mount_point_is_quarantined_and_deletes_nothing(empty: int, other_first: bool) -> None:
    stores = await populated_stores(2)
    kept = stores[empty]
    stores[empty] = MemoryStore()
    async with mirror_of_stores(stores, offline=[empty] if other_first else [], self_heal_daemon=True) as bench:
        bench.links[empty].come_up()
        afr = afr_of(bench)
        assert bench.top.state is State.UP
        assert afr.replicas.up == {1 - empty}
        assert rejected(afr) == {f"b{empty}": Reject.BLANK}
        assert afr.state is State.UP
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


async def test_empty_mount_point_does_not_count_towards_quorum() -> None:
    stores = await populated_stores(3)
    stores[0], stores[2] = blank_stores(2)
    async with mirror_of_stores(stores) as bench:
        assert bench.top.state is State.DOWN
        assert rejected(afr_of(bench)) == {"b0": Reject.BLANK, "b2": Reject.BLANK}


async def test_swapped_bricks_are_rejected_as_misplaced() -> None:
    stores = await populated_stores(3)
    stores[1], stores[2] = stores[2], stores[1]
    async with mirror_of_stores(stores, quorum_type="none") as bench:
        assert afr_of(bench).replicas.up == {0}
        assert rejected(afr_of(bench)) == {
            "b1": Reject.MISPLACED,
            "b2": Reject.MISPLACED,
        }
        before = [store.image() for store in stores]
        await bench.write("d/f", b"x")
        assert stores[0].image() != before[0]
        assert [store.image() for store in stores[1:]] == before[1:]
        with pytest.raises(OSError) as caught:
            await afr_of(bench).accept("no such child")
        assert caught.value.errno == errno.EINVAL


async def test_mirror_with_both_bricks_swapped_stays_down_and_refuses_accept() -> None:
    stores = await populated_stores(2)
    async with mirror_of_stores(reversed(stores)) as bench:
        assert bench.top.state is State.DOWN
        for name in ("b0", "b1"):
            with pytest.raises(OSError) as caught:
                await afr_of(bench).accept(name)
            assert caught.value.errno == errno.EINVAL


@pytest.mark.parametrize("slot", [0, 1, 2])
async def test_foreign_brick_is_quarantined_and_left_unmodified(slot: int) -> None:
    stores, others = await populated_stores(3), await populated_stores(3)
    stores[slot] = others[slot]
    before = others[slot].image()
    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {0, 1, 2} - {slot}
        assert rejected(afr_of(bench)) == {f"b{slot}": Reject.FOREIGN}
        await bench.write("d/f", b"new")
        await afr_of(bench).heal(full=True)
        assert others[slot].image() == before


async def test_foreign_brick_is_not_reported_as_misplaced() -> None:
    """Swapping the directories would not help."""
    stores, others = await populated_stores(2), await populated_stores(2)
    async with mirror_of_stores([stores[0], others[0]]) as bench:
        assert rejected(afr_of(bench))["b1"] is Reject.FOREIGN


async def test_foreign_brick_does_not_displace_serving_replica() -> None:
    stores, others = await populated_stores(2), await populated_stores(2)
    async with mirror_of_stores([others[0], stores[1]], offline=[0]) as bench:
        bench.links[0].come_up()
        assert bench.top.state is State.UP
        assert afr_of(bench).replicas.up == {1}


# --- children that cannot store ids ----------------------------------------------------------------------------------


@pytest.mark.parametrize("code", [errno.EOPNOTSUPP, errno.EPERM, errno.EROFS])
@pytest.mark.parametrize("child", [0, 1])
async def test_identity_checks_are_disabled_if_child_refuses_id_xattr(
    code: int, child: int, caplog: pytest.LogCaptureFixture
) -> None:
    stores = blank_stores(2)
    links = [FaultyLink(f"b{number}", (Memory(f"m{number}", store=store),)) for number, store in enumerate(stores)]
    links[child].refuse = lambda name, args: fail(code) if name == "setxattr" else None
    top = blame_mirror("mirror", links)
    with caplog.at_level(logging.WARNING, "volgraph.afr"):
        async with Graph(top):
            assert top.replicas.up == {0, 1}
            assert f"b{child} refuses {KEY}" in caplog.text


@pytest.mark.parametrize("child", [0, 1])
async def test_identity_checks_are_disabled_if_child_silently_drops_id(child: int) -> None:
    links = [FaultyLink(f"b{number}", (Memory(f"m{number}"),)) for number in range(2)]
    node = links[child]

    def dropping(fop: Any, *args: Any, **kwargs: Any) -> Any:
        if fop.__name__ == "setxattr":
            return ReadyReply(Acknowledged())
        return Translator.relay(node, fop, *args, **kwargs)

    node.relay = dropping  # type: ignore[method-assign]
    top = blame_mirror("mirror", links)
    async with Graph(top):
        assert top.replicas.up == {0, 1}
        assert not top.monitor.checking


async def test_reprobed_replica_stays_admitted() -> None:
    async with mirror_of_stores(blank_stores(2)) as bench:
        for connection in bench.links:
            connection.rise(ChildChanged(connection))
        assert afr_of(bench).monitor.checking
        assert afr_of(bench).replicas.up == {0, 1}


async def test_known_children_off_admits_all_and_writes_no_ids() -> None:
    stores = blank_stores(2)
    async with mirror_of_stores(stores, offline=[1], known_children=False) as bench:
        assert bench.top.state is State.UP
        bench.links[1].come_up()
        assert afr_of(bench).replicas.up == {0, 1}
    assert [identity(store) for store in stores] == [None, None]


async def test_known_children_option_is_parsed_from_spec() -> None:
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
async def test_failed_root_lookup_is_retried_until_replica_is_admitted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "RETRY_SECONDS", 0.01)
    stores = await populated_stores(2)
    links = [FaultyLink(f"b{number}", (Memory(f"m{number}", store=store),)) for number, store in enumerate(stores)]
    links[1].refuse = lambda name, args: fail(errno.EIO) if name == "lookup" else None
    top = blame_mirror("mirror", links)
    async with Graph(top) as graph:
        assert top.replicas.up == {0}
        assert rejected(top) == {"b1": Reject.UNREADABLE}
        links[1].refuse = lambda name, args: None
        with anyio.fail_after(5):
            while top.replicas.up != {0, 1}:
                await graph.next_change()


async def test_offline_replica_is_not_quarantined_after_other_clients_write() -> None:
    """No hint may suggest accepting a replica that is merely offline."""
    stores = await populated_stores(3)
    async with mirror_of_stores(stores) as bench:
        bench.links[0].go_down()
        async with mirror_of_stores(stores) as other:
            await other.write("d/f", b"newer")
        bench.links[2].go_down()
        assert bench.top.down_reason == "no quorum: b0 and b2 are offline"
        bench.links[2].come_up()
        assert afr_of(bench).kept_out == {}
        bench.links[0].come_up()
        assert afr_of(bench).replicas.up == {0, 1, 2}


# --- nested clusters -------------------------------------------------------------------------------------------------


def pair(name: str, stores: list[MemoryStore]) -> Afr:
    return blame_mirror(name, [Memory(f"{name}{number}", store=store) for number, store in enumerate(stores)])


async def test_nested_mirrors_store_separate_ids_per_level() -> None:
    stores = blank_stores(4)
    top = blame_mirror("top", [pair("left", stores[:2]), pair("right", stores[2:])])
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


async def test_spec_may_reorder_replicas_but_not_swap_their_names() -> None:
    stores = blank_stores(3)
    listed = [(name, store) for name, store in zip("abc", stores, strict=True)]

    def mirrored(*copies: tuple[str, MemoryStore]) -> Afr:
        return blame_mirror("mirror", [Memory(name, store=store) for name, store in copies], self_heal_daemon=False)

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


async def test_nested_mirrors_detect_wrong_disks_at_the_right_level() -> None:
    stores = blank_stores(4)
    async with Graph(blame_mirror("top", [pair("left", stores[:2]), pair("right", stores[2:])])) as graph:
        assert await graph.up(5)
    top = blame_mirror("top", [pair("left", stores[2:]), pair("right", stores[:2])])
    async with Graph(top) as graph:
        await graph.heard_from_all(5)
        assert top.state is State.DOWN
        assert rejected(top) == {"left": Reject.MISPLACED, "right": Reject.MISPLACED}
    left = pair("left", [stores[0], MemoryStore()])
    top = blame_mirror("top", [left, pair("right", stores[2:])])
    async with Graph(top) as graph:
        await graph.heard_from_all(5)
        assert top.replicas.up == {0, 1}
        assert left.replicas.up == {0}
        await left.accept("left1")
        assert (await left.heal(full=True)).clean
        assert left.replicas.up == {0, 1}


async def test_mirror_of_unifies_rejects_swapped_children() -> None:
    stores = blank_stores(6)

    def pool(name: str, stores: list[MemoryStore]) -> Translator:
        bricks = [Memory(f"{name}{number}", store=store) for number, store in enumerate(stores)]
        return Unify(name, bricks[:2], namespace=bricks[2], scheduler="rr")

    def top(left: list[MemoryStore], right: list[MemoryStore]) -> Afr:
        return blame_mirror("mirror", [pool("left", left), pool("right", right)])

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


async def test_applications_cannot_read_or_set_replica_ids() -> None:
    async with volgraph.open(blame_mirror("mirror", [Memory("a"), Memory("b")])) as volume:
        assert await volume.listxattr("/") == []
        with pytest.raises(PermissionError):
            await volume.setxattr("/", KEY, b"x")
    async with mirror_of_stores(await populated_stores(2)) as bench:
        with pytest.raises(PermissionError):
            await bench.top.setxattr(bench.call, ROOT_LOC, {KEY: b"x"})
        assert KEY not in (await bench.top.getxattr(bench.call, ROOT_LOC, None)).values
        reply = await bench.top.lookup(Call(xdata={KEY: 64}), ROOT_LOC)
        assert KEY not in (reply.xdata or {})


async def test_metadata_heal_preserves_replica_ids() -> None:
    stores = await populated_stores(2)
    before = [identity(store) for store in stores]
    async with mirror_of_stores(stores, offline=[1]) as bench:
        await bench.top.setattr(bench.call, ROOT_LOC, NewAttributes(mode=0o700))
        bench.links[1].come_up()
        report = await afr_of(bench).heal()
        assert report.healed
        assert report.clean
    assert [identity(store) for store in stores] == before


# --- forgotten and foreign disks -------------------------------------------------------------------------------------


@pytest.mark.parametrize("forgotten", ["b0", "b1"])
async def test_forgotten_replica_is_rejected_although_still_in_spec(forgotten: str) -> None:
    stores = await populated_stores(2)
    slot = int(forgotten[1])
    async with mirror_of_stores(stores, offline=[slot]) as bench:
        await bench.write("f", b"newer")
        await afr_of(bench).take_out(forgotten)

    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {1 - slot}
        assert forgotten in rejected(afr_of(bench))
        assert await bench.read("f") == b"newer"


async def test_disks_of_different_mirrors_are_rejected_until_joined() -> None:
    stores = [(await populated_stores(2))[0], (await populated_stores(2))[1]]
    bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    top = blame_mirror("mirror", links, self_heal_daemon=False)
    async with Graph(top) as graph:
        await graph.heard_from_all(5)
        assert top.state is State.DOWN
        assert rejected(top).keys() == {"b0", "b1"}
        await top.accept("b1", join=True)
        assert await graph.up(5)
        assert top.replicas.up == {0, 1}


# --- a disk and its successor ----------------------------------------------------------------------------------------


async def disks_after_replacement() -> tuple[MemoryStore, MemoryStore, MemoryStore]:
    """Return the first replica's disk, the second replica's retired disk, and its successor."""
    first, old = await populated_stores(2)
    new = MemoryStore()
    async with mirror_of_stores([first, new]) as bench:
        await accept_and_heal(bench, "b1")
        await bench.write("d/f", b"new")
    return first, old, new


async def test_retired_disk_in_another_slot_is_resynced_from_its_successor() -> None:
    _, old, new = await disks_after_replacement()
    async with mirror_of_stores([old, new], quorum_type="none") as bench:
        assert afr_of(bench).replicas.up == {1}
        assert "accept SPEC b0" in afr_of(bench).kept_out["b0"]
        assert await bench.read("d/f") == b"new"
        await afr_of(bench).accept("b0")
        assert (await afr_of(bench).heal(full=True)).clean
        assert afr_of(bench).replicas.up == {0, 1}
        assert bench.images_equal()
        assert await bench.read("d/f") == b"new"


async def test_retired_disk_is_rejected_even_if_successor_is_misplaced() -> None:
    _, old, new = await disks_after_replacement()
    async with mirror_of_stores([new, old], quorum_type="none") as bench:
        assert not afr_of(bench).replicas.up
        assert rejected(afr_of(bench)) == {"b0": Reject.MISPLACED, "b1": Reject.SUPERSEDED}


async def test_third_replica_identifies_the_successor_disk() -> None:
    first, old, third = await populated_stores(3)
    new = MemoryStore()
    async with mirror_of_stores([first, new, third]) as bench:
        await accept_and_heal(bench, "b1")
    async with mirror_of_stores([old, new, third]) as bench:
        assert afr_of(bench).replicas.up == {1, 2}


@pytest.mark.parametrize("late", [(), (0,), (0, 2)])
async def test_client_unaware_of_replacement_still_quarantines_retired_disk(
    late: tuple[int, ...],
) -> None:
    """The client started before the replacement and still has the old address.

    The replicas in `late`, which know the successor, reply late.
    """
    first, old, third = await populated_stores(3)
    async with mirror_of_stores([first, old, third]) as bench:
        bench.links[1].go_down()
        async with mirror_of_stores([first, MemoryStore(), third]) as other:
            await accept_and_heal(other, "b1")
        gates = [ReplyGate(bench.links[number], "lookup") for number in late]
        bench.links[1].come_up()
        assert [gate.busy for gate in gates] == [True] * len(late)
        assert afr_of(bench).replicas.up == {0, 2}
        for gate in gates:
            gate.open()

        assert afr_of(bench).replicas.up == {0, 2}
        assert afr_of(bench).replicas.members.quarantined == {1}


async def test_foreign_disk_does_not_serve_after_last_replica_disconnects() -> None:
    ours, theirs = await populated_stores(2), await populated_stores(2)
    async with mirror_of_stores(ours) as bench:
        bench.links[1].go_down()
        bench.bricks[1].store = theirs[1]
        bench.links[1].come_up()
        assert rejected(afr_of(bench)) == {"b1": Reject.FOREIGN}
        bench.links[0].go_down()
        assert rejected(afr_of(bench)) == {"b1": Reject.OTHER_MIRROR}
        assert bench.top.state is State.DOWN

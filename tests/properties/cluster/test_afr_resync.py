"""A disk that is being filled is no copy that may serve alone, until it has been filled completely once."""

from __future__ import annotations

import errno
import itertools
from collections.abc import Sequence
from typing import Any

import anyio
import pytest

from tests.support.cluster.bench import Bench, Gate, afr_of
from tests.support.cluster.identity_bench import disks, mirror_of_stores, rejected, used
from tests.support.storage.memory_stores import copied
from volgraph.graph import ROOT_GFID, ROOT_LOC, ChildDown, ChildUp, Graph, State, Translator, fail
from volgraph.graph.admin import Diagnosable, find
from volgraph.graph.status import SPEC
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.membership.state import Reject
from volgraph.translators.cluster.unify import Unify
from volgraph.translators.storage.memory import Memory, MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

MARK = "trusted.afr.mirror.filling.volgraph-id"
READ = {
    "readdir",
    "opendir",
    "lookup",
    "getxattr",
    "readdirp",
    "readv",
    "stat",
    "inodelk",
    "entrylk",
    "readlink",
    "seek",
}


async def advice(afr: Translator) -> list[tuple[str, str]]:
    """Return the code and the command of each problem that takes I/O to find."""
    source = find(afr, Diagnosable)
    assert source is not None
    return [
        (each.code, " ".join(word for word in each.remedies[0].argv[1:] if word != SPEC))
        for each in await source.investigate()
    ]


async def full(count: int) -> list[MemoryStore]:
    """The disks of a mirror with a few files."""
    stores = await used(count)
    async with mirror_of_stores(stores) as bench:
        await bench.mkdir("d/e")
        await bench.write("d/e/g", b"whole")
    return stores


async def filled_until_killed(stores: Sequence[MemoryStore], name: str, steps: int, accepts: bool = True) -> bool:
    """Accept a copy and heal, in a program that is killed after so many changes of bricks. Returns whether it was."""
    changes = itertools.count()

    def dies(fop: str, args: tuple[Any, ...]) -> OSError | None:
        return fail(107) if fop not in READ and next(changes) >= steps else None

    async with mirror_of_stores(stores) as bench:
        for switch in bench.switches:
            switch.refuse = dies
        try:
            if accepts:
                await afr_of(bench).accept(name)
            report = await afr_of(bench).heal(full=accepts)
        except OSError:
            return True
        return next(changes) > steps or not report.clean


def marked(store: MemoryStore) -> bool:
    return MARK in store.inodes[ROOT_GFID].xattrs


def same(stores: Sequence[MemoryStore]) -> bool:
    images = [Memory("m", store=store).image() for store in stores]
    return all(image == images[0] for image in images)


@pytest.mark.parametrize("disk", ["new", "restored", "taking part"])
@pytest.mark.parametrize("again", [False, True])
async def test_a_disk_serves_alone_only_if_it_is_whole_wherever_the_program_was_killed(
    disk: str, again: bool, anyio_backend: str
) -> None:
    """Or if nothing was changed on it yet. `again`: a plain heal that follows is killed, too. The event loops take
    turns: on each of them the program is killed after other numbers of steps."""
    before = await with_a_disk_that_is(disk)
    every = 5 if again else 2
    killed, steps = True, 0 if anyio_backend == "asyncio" else every
    while killed:
        stores = copied(before)
        killed = await filled_until_killed(stores, "b1", steps)
        if killed and again:
            await filled_until_killed(stores, "b1", steps // 2, accepts=False)
        async with mirror_of_stores(copied(stores), off=[0]) as alone:
            assert alone.top.state is State.DOWN or same(stores) or same([before[1], stores[1]]), steps
        async with mirror_of_stores(stores) as both:
            if 1 not in afr_of(both).replicas.up:
                await afr_of(both).accept("b1")
            assert (await afr_of(both).heal()).clean, steps
        async with mirror_of_stores(copied(stores), off=[0]) as alone:
            assert alone.top.state is State.DOWN or same(stores) or same([before[1], stores[1]]), steps
        async with mirror_of_stores(stores) as both:
            assert (await afr_of(both).heal(full=True)).clean, steps
        assert same(stores), steps
        async with mirror_of_stores(stores, off=[0]) as alone:
            assert alone.top.state is State.UP, steps
        steps += 2 * every
    assert steps > 20


async def with_a_disk_that_is(disk: str) -> list[MemoryStore]:
    if disk == "taking part":
        return await empty_beside_full()
    stores = await full(2)
    backup = copied(stores[1])
    async with mirror_of_stores(stores) as bench:
        await bench.write("d/e/g", b"newer")
        await bench.write("new", b"new")
    return [stores[0], backup if disk == "restored" else MemoryStore()]


async def empty_beside_full() -> list[MemoryStore]:
    """Two disks in their first use: a person has filled the first one by hand."""
    (full_one, _), new = await full(2), disks(2)
    for inode in full_one.inodes.values():
        inode.xattrs = {key: value for key, value in inode.xattrs.items() if not key.startswith("trusted.afr.")}
    new[0] = full_one
    async with mirror_of_stores(new):
        pass
    return new


# --- while programs run ----------------------------------------------------------------------------------------------


async def half_filled(count: int = 2) -> list[MemoryStore]:
    """The last disk was replaced, and has some of its files."""
    stores = await full(count)
    stores[-1] = MemoryStore()
    assert await filled_until_killed(stores, f"b{count - 1}", steps=25)
    assert marked(stores[-1])
    assert Memory("m", store=stores[-1]).image()
    return stores


async def test_a_mirror_stops_when_the_last_whole_copy_goes_and_goes_on_when_it_is_back() -> None:
    async with mirror_of_stores(await half_filled()) as bench:
        with bench.without(0):
            assert bench.top.state is State.DOWN
            assert afr_of(bench).replicas.members.quarantined == {1}
            with pytest.raises(OSError) as caught:
                await bench.read("d/f")
            assert caught.value.errno == errno.ENOTCONN
        assert await bench.read("d/e/g") == b"whole"
        assert (await afr_of(bench).heal()).clean
        with bench.without(0):
            assert await bench.read("d/e/g") == b"whole"


@pytest.mark.parametrize("quorum", ["auto", "none"])
async def test_one_whole_copy_of_three_is_enough_beside_one_that_is_being_filled(quorum: str) -> None:
    stores = await half_filled(3)
    for off in (0, 1):
        async with mirror_of_stores(copied(stores), off=[off], quorum_type=quorum) as bench:
            assert await bench.read("d/e/g") == b"whole"
    async with mirror_of_stores(copied(stores), off=[0, 1], quorum_type=quorum) as bench:
        assert bench.top.state is State.DOWN
        assert rejected(afr_of(bench)) == {"b2": Reject.INCOMPLETE}


async def test_a_new_disk_and_a_stale_copy_are_no_quorum_for_old_bytes() -> None:
    """Of three copies the first missed a write. Then the disk of the third was lost, and the second is away."""
    stores = await full(3)
    async with mirror_of_stores(stores, off=[0]) as bench:
        await bench.write("d/f", b"newest")
    stores[2] = MemoryStore()
    async with mirror_of_stores(stores) as bench:
        await afr_of(bench).accept("b2")
        with bench.without(1):
            assert await bench.read("d/f") == b"newest"


async def test_a_copy_is_complete_though_another_one_is_still_away() -> None:
    stores = await half_filled(3)
    async with mirror_of_stores(stores, off=[0]) as bench:
        assert not (await afr_of(bench).heal()).split_brain
    assert not marked(stores[2])


async def test_another_program_hears_that_a_copy_is_being_filled() -> None:
    """The copy took part before, as a person had filled the other one by hand."""
    stores = await empty_beside_full()
    async with mirror_of_stores(stores) as one, mirror_of_stores(stores) as other:
        await afr_of(one).accept("b1")
        other.switches[0].turn(False)
        assert other.top.state is State.DOWN
        other.switches[0].turn(True)
        assert (await afr_of(one).heal(full=True)).clean
        other.switches[0].turn(False)
        assert await other.read("d/e/g") == b"whole"


async def test_two_programs_may_complete_one_copy() -> None:
    """`volgraph accept` beside `volgraph keep`: the second one to end finds nothing left to do."""
    stores = await half_filled()
    async with mirror_of_stores(stores) as one, mirror_of_stores(stores) as other:
        assert (await afr_of(one).heal()).clean
        assert afr_of(other).replicas.resyncing == {1}, "it has not heard of that yet"
        assert (await afr_of(other).heal()).clean
        assert not afr_of(other).replicas.resyncing
    assert not marked(stores[1])


async def test_the_healer_completes_a_copy_by_itself() -> None:
    stores = await half_filled()
    async with mirror_of_stores(stores, self_heal_daemon=True) as bench:
        await afr_of(bench).crawler.rest()
        assert not marked(stores[1])
        assert bench.images_equal()


async def test_a_person_is_told_if_the_heal_that_fills_a_copy_was_broken_off() -> None:
    async with mirror_of_stores(await half_filled()) as bench:
        assert await advice(afr_of(bench)) == [("resyncing", "heal")]
        assert (await afr_of(bench).heal()).clean
        assert await advice(afr_of(bench)) == []


async def test_a_person_is_told_if_an_acceptance_was_broken_off() -> None:
    stores = await empty_beside_full()
    assert await filled_until_killed(stores, "b1", steps=2)
    async with mirror_of_stores(stores) as bench:
        assert (await afr_of(bench).heal()).clean
        assert await advice(afr_of(bench)) == [("resyncing", "accept b1")]
        await afr_of(bench).accept("b1")
        assert (await afr_of(bench).heal()).clean
        assert await advice(afr_of(bench)) == []
        assert bench.images_equal()


@pytest.mark.both_loops
async def test_the_last_whole_copy_is_waited_for_however_slow_it_is() -> None:
    async with mirror_of_stores(await half_filled(), laggard_timeout=0.01) as bench:
        gate = Gate(bench.switches[0], "lookup")
        async with gate.holding(bench.find, "d"):
            await anyio.sleep(0.05)
            assert afr_of(bench).replicas.up == {0, 1}
            gate.open()


async def test_applications_neither_see_nor_remove_the_mark() -> None:
    async with mirror_of_stores(await half_filled()) as bench:
        assert MARK not in (await bench.top.getxattr(bench.call, ROOT_LOC, None)).values
        with pytest.raises(PermissionError):
            await bench.top.removexattr(bench.call, ROOT_LOC, MARK)


async def test_a_copy_that_is_not_complete_fills_no_other() -> None:
    stores = await half_filled()
    async with mirror_of_stores(stores) as bench:
        with pytest.raises(OSError, match="no other replica is complete"):
            await afr_of(bench).accept("b0")


# --- in trees --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["mirrors", "unifies"])
async def test_a_cluster_that_is_being_filled_does_not_serve_alone_either(kind: str) -> None:
    def top(stores: Sequence[MemoryStore]) -> Afr:
        bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
        if kind == "mirrors":
            return Afr("top", [Afr("left", bricks[:2]), Afr("right", bricks[2:])], self_heal_daemon=False)
        pools = [
            Unify(name, [bricks[at]], namespace=bricks[at + 1], scheduler="rr") for name, at in (("l", 0), ("r", 2))
        ]
        return Afr("top", pools, self_heal_daemon=False)

    stores = disks(4)
    async with Graph(afr := top(stores)) as graph:
        await graph.heard_from_all(5)
        await Bench(graph, afr, [], []).write("f", b"whole")
    stores[2:] = disks(2)
    async with Graph(afr := top(stores)) as graph:
        await graph.heard_from_all(5)
        await afr.accept(afr.children[1].name)
    for whole in (False, True):
        async with Graph(afr := top(stores)) as graph:
            await graph.heard_from_all(5)
            assert afr.replicas.resyncing == (set() if whole else {1})
            first = afr.children[0]
            first.rise(ChildDown(first, "away"))
            assert (afr.state is State.UP) == whole
            first.rise(ChildUp(first))
            assert (await afr.heal()).clean


async def test_a_copy_that_has_its_files_is_not_filled_anew() -> None:
    """If the heal is cut off, and the other disk then goes, they can be read."""
    stores = await used(2)
    async with mirror_of_stores(stores) as bench:
        await afr_of(bench).accept("b1")
    assert not marked(stores[1])
    async with mirror_of_stores(stores, off=[0]) as bench:
        assert await bench.read("d/f") == b"precious"


async def test_a_file_that_was_replaced_during_the_filling_leaves_no_other_version() -> None:
    """The new disk misses two saves, gets the file of that time, and misses the next save."""
    stores = await full(2)
    stores[1] = MemoryStore()

    async def save(data: bytes) -> None:
        bench.switches[1].refuse = lambda fop, _: fail(errno.EIO) if fop in ("create", "rename") else None
        await bench.write("saving", data)
        await bench.rename("saving", "file")
        bench.switches[1].refuse = lambda *_: None

    async with mirror_of_stores(stores) as bench:
        afr = afr_of(bench)
        await bench.write("file", b"first")
        await afr.accept("b1")
        await save(b"early")
        await save(b"second")
        await afr.repairs.settle(ROOT_GFID, b"file")
        await afr.heal((await bench.find("file")).gfid)
        await save(b"the third")

        assert (await afr.heal(full=True)).clean

        assert (await bench.names(), await bench.read("file")) == (["d", "file"], b"the third")
        assert bench.images_equal()


@pytest.mark.both_loops
async def test_a_name_that_is_made_between_two_listings_is_no_difference() -> None:
    stores = await full(2)
    async with mirror_of_stores(stores) as bench, anyio.create_task_group() as group:
        gate, told = Gate(bench.switches[1], "opendir"), []

        async def ask() -> None:
            told.append(await advice(afr_of(bench)))

        group.start_soon(ask)
        await gate.arrival()
        await bench.write("new", b"new")
        gate.open()
        await anyio.wait_all_tasks_blocked()
    assert told == [[]]

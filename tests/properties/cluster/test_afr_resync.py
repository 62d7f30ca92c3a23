"""A resyncing replica must not serve alone until its first resync has completed."""

import errno
import itertools
from collections.abc import Sequence
from typing import Any

import anyio
import pytest

from tests.support.cases import nightly
from tests.support.cluster.bench import Bench, ReplyGate, afr_of
from tests.support.cluster.identity_bench import blank_stores, mirror_of_stores, populated_stores, rejected
from tests.support.rules import blame_mirror
from tests.support.storage.memory_stores import copied
from volgraph.graph import ROOT_GFID, ROOT_LOC, ChildDown, ChildUp, Graph, State, Translator, fail
from volgraph.graph.admin import Diagnosable, find
from volgraph.graph.status import SPEC
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.mirror.members import Reject
from volgraph.translators.cluster.unify import Unify
from volgraph.translators.storage.memory import Memory, MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

RESYNC_KEY = "trusted.afr.mirror.filling.volgraph-id"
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


async def remedies(afr: Translator) -> list[tuple[str, str]]:
    """Return the code and the command of each problem that takes I/O to find."""
    source = find(afr, Diagnosable)
    assert source is not None
    return [
        (each.code, " ".join(word for word in each.remedies[0].argv[1:] if word != SPEC))
        for each in await source.investigate()
    ]


async def populated(count: int) -> list[MemoryStore]:
    """Return the stores of a mirror with a few files."""
    stores = await populated_stores(count)
    async with mirror_of_stores(stores) as bench:
        await bench.mkdir("d/e")
        await bench.write("d/e/g", b"whole")
    return stores


async def resync_until_killed(stores: Sequence[MemoryStore], name: str, steps: int, accepts: bool = True) -> bool:
    """Accept a replica and heal; kill the process after `steps` modifying fops. Return whether it was killed."""
    changes = itertools.count()

    def dies(fop: str, args: tuple[Any, ...]) -> OSError | None:
        return fail(107) if fop not in READ and next(changes) >= steps else None

    async with mirror_of_stores(stores) as bench:
        for link in bench.links:
            link.refuse = dies
        try:
            if accepts:
                await afr_of(bench).accept(name)
            report = await afr_of(bench).heal(full=accepts)
        except OSError:
            return True
        return next(changes) > steps or not report.clean


def is_resyncing(store: MemoryStore) -> bool:
    return RESYNC_KEY in store.inodes[ROOT_GFID].xattrs


def in_sync(stores: Sequence[MemoryStore]) -> bool:
    images = [Memory("m", store=store).image() for store in stores]
    return all(image == images[0] for image in images)


@pytest.mark.parametrize("disk", ["new", "restored", "active"])
@pytest.mark.parametrize("again", [False, nightly(True)])
async def test_partly_resynced_replica_never_serves_alone_after_kill(
    disk: str, again: bool, anyio_backend: str
) -> None:
    """It may serve if it is complete or still unchanged.

    With `again`, the next plain heal is also killed. The two event loops cover alternate kill points.
    """
    before = await stores_for(disk)
    every = 5 if again else 2
    killed, steps = True, 0 if anyio_backend == "asyncio" else every
    while killed:
        stores = copied(before)
        killed = await resync_until_killed(stores, "b1", steps)
        if killed and again:
            await resync_until_killed(stores, "b1", steps // 2, accepts=False)
        async with mirror_of_stores(copied(stores), offline=[0]) as alone:
            assert alone.top.state is State.DOWN or in_sync(stores) or in_sync([before[1], stores[1]]), steps
        async with mirror_of_stores(stores) as both:
            if 1 not in afr_of(both).replicas.up:
                await afr_of(both).accept("b1")
            assert (await afr_of(both).heal()).clean, steps
        async with mirror_of_stores(copied(stores), offline=[0]) as alone:
            assert alone.top.state is State.DOWN or in_sync(stores) or in_sync([before[1], stores[1]]), steps
        async with mirror_of_stores(stores) as both:
            assert (await afr_of(both).heal(full=True)).clean, steps
        assert in_sync(stores), steps
        async with mirror_of_stores(stores, offline=[0]) as alone:
            assert alone.top.state is State.UP, steps
        steps += 2 * every
    assert steps > 20


async def stores_for(disk: str) -> list[MemoryStore]:
    if disk == "active":
        return await populated_and_empty()
    stores = await populated(2)
    backup = copied(stores[1])
    async with mirror_of_stores(stores) as bench:
        await bench.write("d/e/g", b"newer")
        await bench.write("new", b"new")
    return [stores[0], backup if disk == "restored" else MemoryStore()]


async def populated_and_empty() -> list[MemoryStore]:
    """Return two stores after their first use, of which the first was populated out of band."""
    (full_one, _), new = await populated(2), blank_stores(2)
    for inode in full_one.inodes.values():
        inode.xattrs = {key: value for key, value in inode.xattrs.items() if not key.startswith("trusted.afr.")}
    new[0] = full_one
    async with mirror_of_stores(new):
        pass
    return new


# --- with running clients ---------------------------------------------------------------------------------------------


async def half_resynced(count: int = 2) -> list[MemoryStore]:
    """The last disk was replaced, and has some of its files."""
    stores = await populated(count)
    stores[-1] = MemoryStore()
    assert await resync_until_killed(stores, f"b{count - 1}", steps=25)
    assert is_resyncing(stores[-1])
    assert Memory("m", store=stores[-1]).image()
    return stores


async def test_mirror_is_down_while_last_complete_replica_is_offline() -> None:
    async with mirror_of_stores(await half_resynced()) as bench:
        with bench.offline(0):
            assert bench.top.state is State.DOWN
            assert afr_of(bench).replicas.members.quarantined == {1}
            with pytest.raises(OSError) as caught:
                await bench.read("d/f")
            assert caught.value.errno == errno.ENOTCONN
        assert await bench.read("d/e/g") == b"whole"
        assert (await afr_of(bench).heal()).clean
        with bench.offline(0):
            assert await bench.read("d/e/g") == b"whole"


@pytest.mark.parametrize("quorum", ["auto", "none"])
async def test_one_complete_replica_suffices_while_another_resyncs(quorum: str) -> None:
    stores = await half_resynced(3)
    for off in (0, 1):
        async with mirror_of_stores(copied(stores), offline=[off], quorum_type=quorum) as bench:
            assert await bench.read("d/e/g") == b"whole"
    async with mirror_of_stores(copied(stores), offline=[0, 1], quorum_type=quorum) as bench:
        assert bench.top.state is State.DOWN
        assert rejected(afr_of(bench)) == {"b2": Reject.INCOMPLETE}


async def test_new_and_stale_replicas_together_serve_no_stale_data() -> None:
    """The first replica missed a write. Then the third lost its disk, and the second went offline."""
    stores = await populated(3)
    async with mirror_of_stores(stores, offline=[0]) as bench:
        await bench.write("d/f", b"newest")
    stores[2] = MemoryStore()
    async with mirror_of_stores(stores) as bench:
        await afr_of(bench).accept("b2")
        with bench.offline(1):
            assert await bench.read("d/f") == b"newest"


async def test_resync_completes_while_third_replica_is_offline() -> None:
    stores = await half_resynced(3)
    async with mirror_of_stores(stores, offline=[0]) as bench:
        assert not (await afr_of(bench).heal()).split_brain
    assert not is_resyncing(stores[2])


async def test_second_client_learns_that_replica_is_resyncing() -> None:
    """The replica was already active, because the other one was populated out of band."""
    stores = await populated_and_empty()
    async with mirror_of_stores(stores) as one, mirror_of_stores(stores) as other:
        await afr_of(one).accept("b1")
        other.links[0].go_down()
        assert other.top.state is State.DOWN
        other.links[0].come_up()
        assert (await afr_of(one).heal(full=True)).clean
        other.links[0].go_down()
        assert await other.read("d/e/g") == b"whole"


async def test_two_clients_can_complete_the_same_resync() -> None:
    """As with `volgraph accept` during `volgraph keep`: the second to finish has nothing left to do."""
    stores = await half_resynced()
    async with mirror_of_stores(stores) as one, mirror_of_stores(stores) as other:
        assert (await afr_of(one).heal()).clean
        assert afr_of(other).replicas.resyncing == {1}, "its view must still be outdated"
        assert (await afr_of(other).heal()).clean
        assert not afr_of(other).replicas.resyncing
    assert not is_resyncing(stores[1])


async def test_background_healer_completes_resync() -> None:
    stores = await half_resynced()
    async with mirror_of_stores(stores, self_heal_daemon=True) as bench:
        await afr_of(bench).healer.rest()
        assert not is_resyncing(stores[1])
        assert bench.images_equal()


async def test_interrupted_resync_is_reported_with_heal_hint() -> None:
    async with mirror_of_stores(await half_resynced()) as bench:
        assert await remedies(afr_of(bench)) == [("resyncing", "heal")]
        assert (await afr_of(bench).heal()).clean
        assert await remedies(afr_of(bench)) == []


async def test_interrupted_accept_is_reported_with_accept_hint() -> None:
    stores = await populated_and_empty()
    assert await resync_until_killed(stores, "b1", steps=2)
    async with mirror_of_stores(stores) as bench:
        assert (await afr_of(bench).heal()).clean
        assert await remedies(afr_of(bench)) == [("resyncing", "accept b1")]
        await afr_of(bench).accept("b1")
        assert (await afr_of(bench).heal()).clean
        assert await remedies(afr_of(bench)) == []
        assert bench.images_equal()


@pytest.mark.both_loops
async def test_last_complete_replica_is_never_dropped_as_straggler() -> None:
    async with mirror_of_stores(await half_resynced(), laggard_timeout=0.01) as bench:
        gate = ReplyGate(bench.links[0], "lookup")
        async with gate.holding(bench.find, "d"):
            await anyio.sleep(0.05)
            assert afr_of(bench).replicas.up == {0, 1}
            gate.open()


async def test_resync_xattr_is_hidden_and_cannot_be_removed() -> None:
    async with mirror_of_stores(await half_resynced()) as bench:
        assert RESYNC_KEY not in (await bench.top.getxattr(bench.call, ROOT_LOC, None)).values
        with pytest.raises(PermissionError):
            await bench.top.removexattr(bench.call, ROOT_LOC, RESYNC_KEY)


async def test_accept_fails_when_no_other_replica_is_complete() -> None:
    stores = await half_resynced()
    async with mirror_of_stores(stores) as bench:
        with pytest.raises(OSError, match="no other replica is complete"):
            await afr_of(bench).accept("b0")


# --- in trees --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["mirrors", "unifies"])
async def test_resyncing_cluster_child_does_not_serve_alone(kind: str) -> None:
    def top(stores: Sequence[MemoryStore]) -> Afr:
        bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
        if kind == "mirrors":
            return blame_mirror(
                "top", [blame_mirror("left", bricks[:2]), blame_mirror("right", bricks[2:])], self_heal_daemon=False
            )
        pools = [
            Unify(name, [bricks[at]], namespace=bricks[at + 1], scheduler="rr") for name, at in (("l", 0), ("r", 2))
        ]
        return blame_mirror("top", pools, self_heal_daemon=False)

    stores = blank_stores(4)
    async with Graph(afr := top(stores)) as graph:
        await graph.heard_from_all(5)
        await Bench(graph, afr, [], []).write("f", b"whole")
    stores[2:] = blank_stores(2)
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


async def test_accepting_complete_replica_starts_no_resync() -> None:
    """Its files stay readable if the heal is interrupted and the other disk then fails."""
    stores = await populated_stores(2)
    async with mirror_of_stores(stores) as bench:
        await afr_of(bench).accept("b1")
    assert not is_resyncing(stores[1])
    async with mirror_of_stores(stores, offline=[0]) as bench:
        assert await bench.read("d/f") == b"precious"


async def test_file_replaced_during_resync_leaves_no_conflict_copy() -> None:
    """The new disk misses two saves, gets the file of that time, and misses the next save."""
    stores = await populated(2)
    stores[1] = MemoryStore()

    async def save(data: bytes) -> None:
        bench.links[1].refuse = lambda fop, _: fail(errno.EIO) if fop in ("create", "rename") else None
        await bench.write("saving", data)
        await bench.rename("saving", "file")
        bench.links[1].refuse = lambda *_: None

    async with mirror_of_stores(stores) as bench:
        afr = afr_of(bench)
        await bench.write("file", b"first")
        await afr.accept("b1")
        await save(b"early")
        await save(b"second")
        await afr.protocol.repairs.settle(ROOT_GFID, b"file")
        await afr.heal((await bench.find("file")).gfid)
        await save(b"the third")

        assert (await afr.heal(full=True)).clean

        assert (await bench.names(), await bench.read("file")) == (["d", "file"], b"the third")
        assert bench.images_equal()


@pytest.mark.both_loops
async def test_entry_created_during_diagnosis_is_not_reported_as_difference() -> None:
    stores = await populated(2)
    async with mirror_of_stores(stores) as bench, anyio.create_task_group() as group:
        gate, reported = ReplyGate(bench.links[1], "opendir"), []

        async def diagnose() -> None:
            reported.append(await remedies(afr_of(bench)))

        group.start_soon(diagnose)
        await gate.wait_for_reply()
        await bench.write("new", b"new")
        gate.open()
        await anyio.wait_all_tasks_blocked()
    assert reported == [[]]

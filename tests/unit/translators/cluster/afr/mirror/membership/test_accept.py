"""`accept` admits a replaced or additional disk and resyncs it."""

import copy
import errno
import itertools
from typing import Any

import anyio
import pytest

from tests.support.cluster.bench import FaultyLink, afr_of
from tests.support.cluster.identity_bench import accept_and_heal, identity, mirror_of_stores, populated_stores, rejected
from tests.support.rules import blame_mirror
from volgraph.graph import Graph, fail
from volgraph.translators.cluster.afr.mirror.members import Reject
from volgraph.translators.cluster.afr.mirror.membership import monitor
from volgraph.translators.storage.memory import Memory, MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 3])
async def test_replaced_disk_is_resynced_after_accept(count: int) -> None:
    stores = await populated_stores(count)
    for slot in range(count):
        stores[slot] = MemoryStore()
        async with mirror_of_stores(stores) as bench:
            await accept_and_heal(bench, f"b{slot}")
        async with mirror_of_stores(stores) as bench:
            assert afr_of(bench).replicas.up == set(range(count))


async def test_old_contents_of_accepted_brick_never_win() -> None:
    """The brick is a former replica. It is older than its changelog shows, and blames the other replica."""
    stores = await populated_stores(2)
    old, stores[1] = stores[1], MemoryStore()
    async with mirror_of_stores(stores) as bench:
        await accept_and_heal(bench, "b1")
        await bench.write("d/f", b"newer")
        await bench.write("d/g", b"new")
    stores[1] = old
    for inode in old.inodes.values():
        inode.xattrs["trusted.afr.b0"] = bytes(3) + b"\1" + bytes(3) + b"\1" + bytes(3) + b"\1"
    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {0}
        await bench.write("d/f", b"precious")
        await accept_and_heal(bench, "b1")
        assert await bench.read("d/g") == b"new"


async def test_background_healer_resyncs_accepted_replica() -> None:
    stores = await populated_stores(2)
    stores[0] = MemoryStore()
    async with mirror_of_stores(stores, self_heal_daemon=True) as bench:
        await afr_of(bench).accept("b0")
        await afr_of(bench).healer.rest()
        assert bench.images_equal()


@pytest.mark.slow
@pytest.mark.parametrize("done", range(8))
async def test_interrupted_accept_can_be_repeated(done: int) -> None:
    stores = await populated_stores(3)
    stores[1] = MemoryStore()
    fops = itertools.count()

    def fail_from_step(name: str, args: tuple[Any, ...]) -> OSError | None:
        return fail(errno.EIO) if name in ("xattrop", "setxattr") and next(fops) >= done else None

    async with mirror_of_stores(stores) as bench:
        for link in bench.links:
            link.refuse = fail_from_step
        try:
            await afr_of(bench).accept("b1")
        except OSError:
            assert 1 not in afr_of(bench).replicas.up
    async with mirror_of_stores(stores) as bench:
        assert {0, 2} <= afr_of(bench).replicas.up
        await bench.write("d/f", b"precious")
        await accept_and_heal(bench, "b1")


@pytest.mark.both_loops
async def test_other_clients_admit_accepted_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "RETRY_SECONDS", 0.01)
    stores = await populated_stores(2)
    stores[1] = MemoryStore()
    async with mirror_of_stores(stores) as one, mirror_of_stores(stores) as other:
        await accept_and_heal(one, "b1")
        with anyio.fail_after(5):
            while afr_of(other).replicas.up != {0, 1}:
                await other.graph.next_change()
        assert rejected(afr_of(other)) == {}


async def test_accept_requires_all_other_replicas_online() -> None:
    stores = await populated_stores(3)
    stores[1] = MemoryStore()
    async with mirror_of_stores(stores, offline=[2], quorum_type="none") as bench:
        with pytest.raises(OSError) as caught:
            await afr_of(bench).accept("b1")
        assert caught.value.errno == errno.ENOTCONN
        assert "b2" in str(caught.value)


async def test_accepting_existing_member_keeps_its_identity() -> None:
    stores = await populated_stores(2)
    before = [identity(store) for store in stores]
    async with mirror_of_stores(stores) as bench:
        await accept_and_heal(bench, "b1")
    assert [identity(store) for store in stores] == before


async def test_accepting_existing_member_keeps_its_newer_files() -> None:
    async with mirror_of_stores(await populated_stores(2)) as bench:
        with bench.offline(0):
            await bench.write("better", b"only b1 has it")
        await accept_and_heal(bench, "b1")
        assert await bench.read("better") == b"only b1 has it"


async def test_additional_replica_is_accepted_and_resynced() -> None:
    stores = [*await populated_stores(2), MemoryStore()]
    async with mirror_of_stores(stores) as bench:
        assert afr_of(bench).replicas.up == {0, 1}
        await accept_and_heal(bench, "b2")


async def test_accept_refuses_child_backed_by_another_replicas_disk() -> None:
    """A mistyped port can cause this. A clone is a different disk, and can be accepted."""
    stores = await populated_stores(3)
    one, three = Memory("m0", store=stores[0]), Memory("m2", store=stores[2])
    afr = blame_mirror(
        "mirror",
        [FaultyLink("b0", (one,)), FaultyLink("b1", (one,)), FaultyLink("b2", (three,))],
        self_heal_daemon=False,
    )
    async with Graph(afr) as graph:
        await graph.heard_from_all(5)
        assert rejected(afr) == {"b1": Reject.CLONE}
        with pytest.raises(OSError, match="b1 reaches the same disk as b0") as caught:
            await afr.accept("b1")
        assert caught.value.errno == errno.EINVAL
    assert stores[0].inodes.keys() == stores[2].inodes.keys()
    stores[1] = copy.deepcopy(stores[0])
    async with mirror_of_stores(stores) as bench:
        assert "b1" in rejected(afr_of(bench))
        await accept_and_heal(bench, "b1")

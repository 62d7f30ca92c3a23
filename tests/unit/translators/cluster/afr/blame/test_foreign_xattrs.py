"""Xattrs of other translators and other mirrors: when a heal copies them, and when they may differ."""

import pytest

from tests.support.cluster.bench import afr_of
from tests.support.cluster.identity_bench import accept_and_heal, mirror_of_stores, populated_stores
from volgraph.graph import ROOT_LOC, Call, Loc, XattropKind
from volgraph.translators.cluster.afr.mirror import superblock
from volgraph.translators.cluster.afr.mirror.changelog import Keys
from volgraph.translators.cluster.afr.mirror.heal.compare import xattrs_to_share
from volgraph.translators.cluster.distribute.layout import LINKTO_KEY
from volgraph.translators.features.shard.sizes import SIZE_KEY
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

ZEROS, NONZERO = bytes(12), bytes(11) + b"\1"


@pytest.mark.parametrize("key", [SIZE_KEY, LINKTO_KEY])
async def test_resync_copies_xattrs_of_parent_translators(key: str) -> None:
    """Without its size xattr, a sharded file would end after the first block."""
    stores = await populated_stores(3)
    async with mirror_of_stores(stores) as bench:
        loc = await bench.find("d/f")
        await bench.top.setxattr(bench.call, loc, {key: b"value"})
    stores[2] = MemoryStore()
    async with mirror_of_stores(stores) as bench:
        await accept_and_heal(bench, "b2")
        assert (await bench.bricks[2].getxattr(Call(), loc, key)).values == {key: b"value"}


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("trusted.afr.gone", ZEROS),
        ("trusted.afr.gone", NONZERO),
        (SIZE_KEY, b"value"),
        ("trusted.bit-rot.version", b"1"),
    ],
)
async def test_internal_xattr_on_only_some_replicas_is_no_conflict(key: str, value: bytes) -> None:
    """`gone` is a forgotten replica. A disk that was added later has no counter for it."""
    async with mirror_of_stores(await populated_stores(3)) as bench:
        locs: list[Loc] = [ROOT_LOC, await bench.find("d"), await bench.find("d/f")]
        for loc in locs:
            for brick in bench.bricks[:2]:
                await brick.setxattr(Call(), loc, {key: value})
        for _ in range(2):
            report = await afr_of(bench).heal(full=True)
            assert report.clean, report
        assert not report.healed, "the copies are equal now"


async def test_heal_copies_outer_mirrors_counters_to_replica_lacking_them() -> None:
    async with mirror_of_stores(await populated_stores(2)) as bench:
        loc = await bench.find("d/f")
        await bench.bricks[1].xattrop(Call(), loc, XattropKind.ADD_ARRAY, {"trusted.afr.above": NONZERO})
        assert (await afr_of(bench).heal(full=True)).clean
        for brick in bench.bricks:
            assert (await brick.getxattr(Call(), loc, "trusted.afr.above")).values == {"trusted.afr.above": NONZERO}


@pytest.mark.parametrize("on_sink", [{}, superblock.encode("above", predecessors=[])], ids=["new disk", "old value"])
async def test_outer_mirrors_single_tombstone_or_predecessor_is_healed(on_sink: dict[str, bytes]) -> None:
    keys = Keys.of("inner", ("trusted.afr.a", "trusted.afr.b"), "trusted.afr.dirty")
    on_source = superblock.encode("above", tombstones={b"t" * 8: 7}, predecessors=[b"p" * 16])

    assert xattrs_to_share(keys, on_source, on_sink) == (on_source, on_sink)

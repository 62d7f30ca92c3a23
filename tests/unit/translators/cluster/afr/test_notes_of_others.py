"""Attributes that neither the user nor this mirror keeps on an object: when they are copied, and when they differ."""

from __future__ import annotations

import pytest

from tests.support.cluster.bench import afr_of
from tests.support.cluster.identity_bench import filled, mirror_of_stores, used
from volgraph.graph import ROOT_LOC, Call, Loc, XattropKind
from volgraph.translators.cluster.afr import superblock
from volgraph.translators.cluster.afr.changelog import Keys
from volgraph.translators.cluster.afr.heal.compare import xattrs_to_share
from volgraph.translators.cluster.distribute.layout import LINKTO_KEY
from volgraph.translators.features.shard.sizes import SIZE_KEY
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

ZEROS, COUNTED = bytes(12), bytes(11) + b"\1"


@pytest.mark.parametrize("key", [SIZE_KEY, LINKTO_KEY])
async def test_a_new_disk_gets_what_translators_above_keep_on_a_file(key: str) -> None:
    """Without its size, a file that is cut into blocks would end after the first one."""
    stores = await used(3)
    async with mirror_of_stores(stores) as bench:
        loc = await bench.find("d/f")
        await bench.top.setxattr(bench.call, loc, {key: b"value"})
    stores[2] = MemoryStore()
    async with mirror_of_stores(stores) as bench:
        await filled(bench, "b2")
        assert (await bench.bricks[2].getxattr(Call(), loc, key)).values == {key: b"value"}


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("trusted.afr.gone", ZEROS),
        ("trusted.afr.gone", COUNTED),
        (SIZE_KEY, b"value"),
        ("trusted.bit-rot.version", b"1"),
    ],
)
async def test_what_only_some_copies_note_is_no_conflict(key: str, value: bytes) -> None:
    """`gone` was a copy once, and was forgotten. A disk that came later has no record of it."""
    async with mirror_of_stores(await used(3)) as bench:
        places: list[Loc] = [ROOT_LOC, await bench.find("d"), await bench.find("d/f")]
        for loc in places:
            for brick in bench.bricks[:2]:
                await brick.setxattr(Call(), loc, {key: value})
        for _ in range(2):
            report = await afr_of(bench).heal(full=True)
            assert report.clean, report
        assert not report.healed, "the copies are equal now"


async def test_marks_of_a_mirror_above_are_not_lost_where_a_copy_lacks_them() -> None:
    async with mirror_of_stores(await used(2)) as bench:
        loc = await bench.find("d/f")
        await bench.bricks[1].xattrop(Call(), loc, XattropKind.ADD_ARRAY, {"trusted.afr.above": COUNTED})
        assert (await afr_of(bench).heal(full=True)).clean
        for brick in bench.bricks:
            assert (await brick.getxattr(Call(), loc, "trusted.afr.above")).values == {"trusted.afr.above": COUNTED}


@pytest.mark.parametrize("on_sink", [{}, superblock.encode("above", predecessors=[])], ids=["new disk", "old value"])
async def test_a_single_tombstone_or_predecessor_of_a_mirror_above_is_healed(on_sink: dict[str, bytes]) -> None:
    keys = Keys.of("inner", ("trusted.afr.a", "trusted.afr.b"), "trusted.afr.dirty")
    on_source = superblock.encode("above", tombstones={b"t" * 8: 7}, predecessors=[b"p" * 16])

    assert xattrs_to_share(keys, on_source, on_sink) == (on_source, on_sink)

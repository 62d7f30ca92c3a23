"""Planted bugs in the rules of strict-writes for unreadable blocks (30 and 31)."""

from functools import partial
from unittest import mock

from tests.proofs.mutants.detectors import Mutant, by_scenario, require
from tests.proofs.mutants.strict import returning
from tests.support.cluster.damaged_blocks import TEXT, BadSectors, mirror_of
from volgraph.translators.cluster.afr.strict.copying import BLOCK_BYTES, Copier


async def only_stale_copy_is_readable():
    async with mirror_of(BadSectors) as m:
        await m.write(b"new", without="c")
        m.layers["a"].bad = m.layers["b"].bad = {0}
        await m.vol.heal()
        require(m.bricks["a"].image()["/f"].content[:3] == b"new", "heal-from-good-source", "a has the block of c")


async def one_copy_is_rotten_and_one_unreadable():
    async with mirror_of(BadSectors) as m:
        await m.flip("a", 7)
        m.layers["b"].bad = {5}
        await m.vol.heal(verify=True)
        require(m.bricks["c"].image()["/f"].content == TEXT, "heal-from-good-source", "the rot has outvoted c")


async def two_copies_are_torn():
    async with mirror_of(BadSectors) as m:
        m.layers["a"].bad = m.layers["b"].bad = {0}
        await m.lose_power()
        require((await m.vol.heal()).clean, "heal-converges", "the intact copy is not the source")


async def read_from_first_other(copier, replica, offset):
    return await copier._read(min({*copier._current} - {replica}), offset, BLOCK_BYTES)


UNREADABLE_BLOCKS = (
    Mutant(
        "S42",
        "a stale copy supplies an unreadable block",
        partial(mock.patch.object, Copier, "_current", property(lambda copier: sorted(copier._hold.seen))),
        by_scenario(only_stale_copy_is_readable),
    ),
    Mutant(
        "S43",
        "an unreadable block is rewritten although the other copies differ",
        partial(mock.patch.object, Copier, "_read_agreed", read_from_first_other),
        by_scenario(one_copy_is_rotten_and_one_unreadable),
    ),
    Mutant(
        "S44",
        "a recovery keeps a source that cannot read all its data",
        returning(Copier, "choose_readable"),
        by_scenario(two_copies_are_torn),
    ),
)

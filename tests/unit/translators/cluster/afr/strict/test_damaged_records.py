"""A copy with a damaged term record is healed, and has no vote until then."""

from contextlib import suppress

import pytest

from tests.support.cluster.strict_healing import populate, strict_volume
from volgraph.graph import Loc, XattropKind
from volgraph.testing import OK
from volgraph.testing.in_place import write_in_place
from volgraph.translators.storage.strict.parking import RECORD_KEY

pytestmark = pytest.mark.anyio


@pytest.fixture
async def s():
    async with strict_volume() as volume:
        await populate(volume.vol)
        yield volume


async def damage(s, names, path):
    loc = Loc(s.bricks["a"].image()[path].gfid)
    await s.afr.rest()
    for name in names:
        await s.bricks[name].xattrop(s.afr.replicas.own_call(), loc, XattropKind.GET_AND_SET, {RECORD_KEY: b"junk"})


@pytest.mark.parametrize("path", ["/", "/d", "/d/g"])
async def test_scrub_heals_damaged_record(s, path):
    await damage(s, "a", path)
    assert (await s.vol.heal(full=True)).clean
    await s.assert_converged()
    await s.cut("b")
    assert await s.vol.read_bytes("/d/g") == b"old"


async def test_damaged_record_does_not_block_sweep(s):
    await damage(s, "a", "/f")
    await s.vol.unlink("/f")
    await s.vol.heal()
    await s.assert_converged()


async def test_interrupted_heal_gives_damaged_copy_no_vote(s):
    await s.cut("c")
    await write_in_place(s.vol, "/f", b"newer")
    await damage(s, "a", "/f")
    await s.cut("")

    def lose_source(moment):
        if moment.fop == "ftruncate" and s.links["b"].reachable:
            s.links["b"].go_down()
            s.links["a"].go_down()
        return OK

    s.links["a"].watch(lose_source)
    with suppress(OSError):
        await s.vol.heal()
    assert not s.links["b"].reachable
    s.links["a"].watch(None)
    await s.cut("b")
    with pytest.raises(OSError, match="Bad message"):
        await s.vol.read_bytes("/f")
    await s.cut("")
    await s.vol.heal()
    await s.assert_converged()
    assert await s.vol.read_bytes("/f") == b"newer"


async def test_stale_copy_does_not_overwrite_damaged_majority(s):
    await s.cut("c")
    await write_in_place(s.vol, "/f", b"newer")
    await damage(s, "ab", "/f")
    await s.cut("")
    assert len((await s.vol.heal()).failed) == 1
    assert all(b"newer" in s.tree(name).values() for name in "ab")

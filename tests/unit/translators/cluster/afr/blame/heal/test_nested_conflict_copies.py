"""The next heal finds a file that an earlier heal parked on a nested mirror."""

import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Loc
from volgraph.translators import Memory
from volgraph.translators.cluster.afr.blame.heal.entry_actions import parked_name

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.mark.parametrize("others_have_it", [True, False])
async def test_heal_restores_file_parked_on_nested_mirror(others_have_it: bool) -> None:
    a, b, c = (Memory(name) for name in "abc")
    pair = blame_mirror("pair", [a, b], self_heal_daemon=False)
    async with volgraph.open(blame_mirror("top", [pair, c], self_heal_daemon=False)) as vol:
        await vol.write_bytes("/f", b"photo")
        loc = Loc(parent=ROOT_GFID, name=b"f")
        await pair.rename(Call(pid=-6), loc, Loc(parent=ROOT_GFID, name=parked_name(b"f", c.image()["/f"].gfid)))
        if not others_have_it:
            await c.unlink(Call(), loc)
        assert await vol.listdir("/") == ["f"] * others_have_it

        assert (await vol.heal(full=True)).clean

        assert [set(each.image()) for each in (a, b, c)] == [{"/", "/f"}] * 3
        assert await vol.read_bytes("/f") == b"photo"

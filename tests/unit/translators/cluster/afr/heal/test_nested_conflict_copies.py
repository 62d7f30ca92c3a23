"""What a healer has set aside on a copy that is a mirror itself is found again by the next heal."""

import pytest

import volgraph
from volgraph.graph import ROOT_GFID, Call, Loc
from volgraph.translators import Afr, Memory
from volgraph.translators.cluster.afr.heal.entry_actions import parked_name

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.mark.parametrize("others_have_it", [True, False])
async def test_a_file_that_was_set_aside_does_not_stay_hidden(others_have_it: bool) -> None:
    a, b, c = (Memory(name) for name in "abc")
    pair = Afr("pair", [a, b], self_heal_daemon=False)
    async with volgraph.open(Afr("top", [pair, c], self_heal_daemon=False)) as vol:
        await vol.write_bytes("/f", b"photo")
        place = Loc(parent=ROOT_GFID, name=b"f")
        await pair.rename(Call(pid=-6), place, Loc(parent=ROOT_GFID, name=parked_name(b"f", c.image()["/f"].gfid)))
        if not others_have_it:
            await c.unlink(Call(), place)
        assert await vol.listdir("/") == ["f"] * others_have_it

        assert (await vol.heal(full=True)).clean

        assert [set(each.image()) for each in (a, b, c)] == [{"/", "/f"}] * 3
        assert await vol.read_bytes("/f") == b"photo"

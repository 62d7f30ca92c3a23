"""With strict-writes, the number of locks that a heal takes grows linearly with the depth of a tree."""

from collections import Counter

import pytest

from tests.support.cases import nightly
from tests.support.cluster.strict_healing import strict_volume
from volgraph.testing import OK

pytestmark = pytest.mark.anyio

DEPTH = 30


@pytest.mark.parametrize(
    "offline", [pytest.param("", id="after the outage"), nightly("a", id="in the next"), nightly("c", id="in the same")]
)
@pytest.mark.parametrize("change", ["write", "remove"])
async def test_heal_takes_few_locks_per_level(change, offline):
    async with strict_volume() as s:
        await s.vol.makedirs("/d" * DEPTH)
        await s.cut("c")
        if change == "remove":
            await s.vol.rmtree("/d")
        else:
            for level in range(DEPTH):
                await s.vol.write_bytes("/d" * level + "/f", b"new")
        if offline == "a":
            await s.afr.protocol.sweeper.catch_up()
        await s.cut(offline)
        fops = Counter()
        s.links["b"].watch(lambda moment: fops.update([moment.fop]) or OK)
        await s.vol.heal()
        assert fops["inodelk"] < 30 * DEPTH
        await s.cut("")
        await s.vol.heal()
        await s.assert_converged()

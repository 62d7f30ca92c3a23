"""A mirror with a replica on a server of the first release, whose brick keeps no journal."""

import errno

import anyio
import pytest

import volgraph
from volgraph import testing
from volgraph.graph import ChildDown, ChildUp, Translator, fail
from volgraph.graph.xdata import MISSED_KEY
from volgraph.translators import Afr, Memory
from volgraph.translators.storage.changelog import INDEX_OF_GFID


class FirstRelease(Translator):
    """A brick that advertises GlusterFS's entry-changes index, but refuses lookups in it."""

    async def getxattr(self, call, loc, name):
        if name == MISSED_KEY:
            raise fail(errno.ENODATA, name)
        return await self.child.getxattr(call, loc, name)

    async def lookup(self, call, loc):
        if loc.parent in INDEX_OF_GFID:
            raise fail(errno.EPERM, loc.name)
        return await self.child.lookup(call, loc)


@pytest.mark.parametrize("offline", ["old", "new"])
def test_mirror_with_first_release_brick_heals_and_reports_status(offline):
    async def main():
        disks = {name: Memory(name) for name in ("old", "new")}
        mirror = Afr("mirror", [FirstRelease("server", [disks["old"]]), disks["new"]], self_heal_daemon=False)
        async with volgraph.open(mirror, seams=testing.simulated(1)) as vol:
            await vol.mkdir("/d")
            await anyio.sleep(10)
            disks[offline].rise(ChildDown(disks[offline], "away"))
            await vol.write_bytes("/d/f", b"missed")
            disks[offline].rise(ChildUp(disks[offline]))
            await anyio.sleep(10)

            await vol.health()
            assert (await vol.heal(verify=True)).clean

            other = disks["new" if offline == "old" else "old"]
            other.rise(ChildDown(other, "away"))
            assert await vol.read_bytes("/d/f") == b"missed"

    testing.run(main, seed=1)

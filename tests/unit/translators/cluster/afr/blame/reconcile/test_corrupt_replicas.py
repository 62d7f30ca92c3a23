"""A replica that reports corruption is rewritten from a good one, also behind a server."""

import errno

import anyio
import pytest

from tests.support.cluster.served_tree import empty_tree
from tests.support.rules import blame_mirror
from volgraph import Translator, fail
from volgraph.graph import host
from volgraph.graph.xdata import CONTENT_KEY
from volgraph.testing import run
from volgraph.translators import Memory


class Corrupting(Translator):
    """Fails to read a file until it is rewritten. With a damaged header it also refuses writes until it is emptied."""

    code = 0
    damaged_header = False

    def relay(self, fop, call, *args):
        name = fop.__name__
        if (name == "ftruncate" and args[1] == 0) or (name == "writev" and not self.damaged_header):
            self.code = 0
        if self.code and name in ("readv", "rchecksum", "writev"):
            raise fail(self.code, "not authentic")
        if call.asked(CONTENT_KEY) is not None:
            call = call.with_xdata({key: value for key, value in call.xdata.items() if key != CONTENT_KEY})
        return super().relay(fop, call, *args)


@pytest.mark.slow
@pytest.mark.parametrize("found_by", ["verify", "read"])
@pytest.mark.parametrize("damaged_header", [False, True])
@pytest.mark.parametrize("code", [errno.EBADMSG, host.EUCLEAN])
@pytest.mark.parametrize("served", [False, True])
def test_corrupt_replica_is_rewritten_from_good_one(served, code, damaged_header, found_by):
    async def main():
        async with empty_tree() as tree:
            leg = Corrupting("leg", [brick := Memory("b")])
            child = await tree.serve(leg) if served else leg
            await tree.open(blame_mirror("m", [Memory("a"), child], read_subvolume=child.name, self_heal_daemon=False))
            await tree.vol.write_bytes("/f", b"text" * 1000)
            await anyio.sleep(10)
            leg.code, leg.damaged_header = code, damaged_header
            if found_by == "read":
                assert await tree.vol.read_bytes("/f") == b"text" * 1000
                await anyio.sleep(10)
                assert (await tree.vol.health()).verdict != "healthy"
            report = await tree.vol.heal(verify=found_by == "verify")
            assert (report.clean, len(report.healed), leg.code) == (True, 1, 0)
            assert brick.image()["/f"].content == b"text" * 1000
            assert (await tree.vol.health()).verdict == "healthy"

    run(main, seed=1)

"""A copy survives the loss of a server at any moment, and the heal then keeps everything that it has written."""

import os
from functools import partial
from itertools import product

import anyio
import pytest

from tests.support.mirror_kinds import PAIR, RECOMMENDED
from tests.support.protocol.distant_mirror import ROUND_TRIP, served, simulate
from volgraph.translators import Memory

DATA = b"x" * 300_000
MTIME_NS = 10**15


@pytest.mark.parametrize(
    ("mirror_kind", "round_trips"), [*product([PAIR], range(6, 16)), *product([RECOMMENDED], [6, 12, 18])], ids=str
)
def test_heal_keeps_attributes_copied_during_server_loss(tmp_path, round_trips, mirror_kind):
    (tmp_path / "f").write_bytes(DATA)
    originals = {"/d": tmp_path, "/d/f": tmp_path / "f"}
    for original in originals.values():
        os.utime(original, ns=(MTIME_NS, MTIME_NS))

    async def main():
        mirror = partial(mirror_kind.of, self_heal_daemon=False)
        async with served([Memory("a"), Memory("b"), Memory("c")], mirror) as volume:
            network = volume.graph.top.seams.network._network
            async with anyio.create_task_group() as group:
                group.start_soon(volume.copy_in, tmp_path, "/d")
                await anyio.sleep(round_trips * ROUND_TRIP)
                network.partition("client", "a")
            await anyio.sleep(60)
            network.mend()
            await anyio.sleep(60)
            assert (await volume.heal()).clean
            assert await volume.read_bytes("/d/f") == DATA
            for path, original in originals.items():
                st = await volume.stat(path)
                assert (st.st_mode, st.st_mtime_ns) == (original.stat().st_mode, MTIME_NS), path

    simulate(main)

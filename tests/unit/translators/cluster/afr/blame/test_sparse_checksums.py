"""Skipping holes does not change the checksum of a file, which bricks store."""

import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Loc
from volgraph.translators import Memory
from volgraph.translators.cluster.afr.blame.heal.compare import BLOCK_BYTES, checksums


@pytest.mark.anyio
@pytest.mark.parametrize("size", [7 * BLOCK_BYTES, 7 * BLOCK_BYTES + 5])
async def test_sparse_file_has_the_checksum_of_its_dense_copy(size):
    async with volgraph.open(mirror := blame_mirror("mirror", [Memory("a"), Memory("b")])) as volume:
        async with volume.open("/sparse", "wb") as file:
            await file.pwrite(b"data", 3 * BLOCK_BYTES - 2)
            await file.truncate(size)
        await volume.write_bytes("/dense", await volume.read_bytes("/sparse"))
        places = [Loc(parent=ROOT_GFID, name=name) for name in (b"sparse", b"dense")]
        sparse, dense = [(await mirror.lookup(Call(), place)).iatt for place in places]

        assert sparse.blocks * 512 < size <= dense.blocks * 512
        assert await checksums(mirror, Call(), {0: sparse}) == await checksums(mirror, Call(), {0: dense})

"""GlusterFS 10 volumes checksum with SHA-256 and all other bricks with MD5. Equal contents still compare equal."""

import pytest

import volgraph
from tests.support.cluster.fips import Fips
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Fd, Loc
from volgraph.translators import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.mark.parametrize("fips", [[], ["b"], ["a", "b"]], ids=["no replica", "one replica", "both"])
async def test_scrub_with_mixed_checksum_algorithms_reports_only_real_differences(fips: list[str]) -> None:
    disks = [Memory(name) for name in "ab"]
    replicas = [Fips(f"fips-{disk.name}", [disk]) if disk.name in fips else disk for disk in disks]
    async with volgraph.open(blame_mirror("mirror", replicas)) as vol:
        for name in ("same", "edited"):
            await vol.write_bytes(f"/{name}", b"the same bytes" * 20_000)
        gfid = (await disks[0].lookup(Call(), Loc(parent=ROOT_GFID, name=b"edited"))).iatt.gfid
        await disks[0].writev(Call(), Fd(gfid), b"THE", 140_000)
        report = await vol.heal(verify=True)

        assert [item.path for item in report.split_brain] == [b"/edited"]
        assert await vol.read_bytes("/same") == b"the same bytes" * 20_000

"""Under the blame rules, the blame for a missed change is as durable as the change."""

import os
from functools import partial

import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph import Translator, testing
from volgraph.graph import ROOT_GFID, Call, Fd, Loc
from volgraph.translators import Memory

mirror = partial(blame_mirror, "mirror")


@pytest.mark.parametrize(
    "fault", ["0 a fails fsync; 1 one put x", "0 one pauses; 1 one put x; 1.2 a dies; 1.4 one resumes; 1.6 one dies"]
)
def test_blame_for_a_missed_fsync_survives_power_loss(fault):
    scene = f"{fault}; 2 a power; 2 b power; 2 c power"

    assert not testing.check_consistency(mirror, copies=3, replay=scene).errors


@pytest.mark.parametrize("server", "ac")
def test_blame_for_a_missed_synchronous_write_survives_power_loss(server):
    async def scenario(cluster):
        (vol,) = cluster.volumes
        await vol.put("/file", b"old")
        top = vol.graph.top
        fd = Fd((await top.lookup(Call(), Loc(parent=ROOT_GFID, name=b"file"))).iatt.gfid, os.O_RDWR)
        await top.open(Call(), Loc(fd.gfid), os.O_RDWR, fd)
        async with cluster.faults():
            await top.writev(Call(), fd, b"new", 0, os.O_SYNC)
        top.release(fd)
        await vol.heal()
        assert await vol.read_bytes("/file") == b"new"

    replay = f"one@1 crash {server} 100s; one@999999 power abc 1s"
    assert testing.check_application(scenario, mirror, clients=1, replay=replay).faults.total() == 2


@pytest.mark.anyio
@pytest.mark.parametrize(("is_degraded", "datasync"), [(False, 1), (True, 0)])
async def test_fdatasync_is_a_full_sync_while_a_replica_is_blamed(is_degraded, datasync):
    syncs = []

    class SyncRecorder(Translator):
        async def fsync(self, call, fd, datasync=0):
            syncs.append(datasync)
            return await self.child.fsync(call, fd, datasync)

    a = Memory("a")
    async with volgraph.open(mirror([a, SyncRecorder("b", [Memory("disk")]), Memory("c")])) as vol:
        await vol.put("/file", b"old")
        if is_degraded:
            a.crash()
        async with vol.open("/file", "r+b") as file:
            syncs.clear()
            await file.write(b"new")
            await file.fsync(datasync=True)
            assert syncs == [datasync]

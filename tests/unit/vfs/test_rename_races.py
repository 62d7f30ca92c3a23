"""Of several identical concurrent renames, exactly one succeeds. Workers rely on that to claim jobs."""

from functools import partial
from random import Random

import anyio
import anyio.lowlevel
import pytest

import volgraph
from tests.support.cluster.unify_bench import FaultyBrick
from volgraph import testing
from volgraph.graph import ROOT_GFID, Call, Loc
from volgraph.translators import Afr, Distribute, Memory, Unify

STACKS = {
    "recommended": partial(Afr.recommended, "top"),
    "afr": partial(Afr, "top"),
    "distribute": partial(Distribute, "top"),
    "unify": lambda children: Unify("top", children[1:], namespace=children[0]),
}


async def by_path(vol, job):
    await vol.rename(job, f"{job}-done")


async def by_fop(vol, job):
    """Rename without gfids, as a mount and the clients of a server do."""
    await vol.graph.top.rename(Call(), *(Loc(parent=ROOT_GFID, name=name.encode()) for name in (job, f"{job}-done")))


@pytest.mark.parametrize("rename", [by_path, by_fop])
@pytest.mark.parametrize("stack", STACKS)
def test_exactly_one_concurrent_rename_succeeds(stack, rename):
    async def claim(vol, job, turns, claimed):
        for _ in range(turns):
            await anyio.lowlevel.checkpoint()
        try:
            await rename(vol, job)
            claimed.append(job)
        except FileNotFoundError:
            pass

    async def main():
        children, rng, claimed = [FaultyBrick(f"c{n}", (Memory(f"m{n}"),)) for n in range(3)], Random(1), []
        async with volgraph.open(STACKS[stack](children), seams=testing.simulated(1)) as vol:
            for number, child in enumerate(children):
                child.jitter = Random(number)
            for job in jobs:
                await vol.write_bytes(job, b"work")
                async with anyio.create_task_group() as workers:
                    for _ in range(8):
                        workers.start_soon(claim, vol, job, rng.randrange(150), claimed)
        return claimed

    jobs = [f"job-{number}" for number in range(25)]
    assert testing.run(main, seed=1).value == jobs

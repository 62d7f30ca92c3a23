"""Of several identical concurrent renames, exactly one succeeds. Workers rely on that to claim jobs."""

import errno
from functools import partial
from random import Random

import anyio
import anyio.lowlevel
import pytest

import volgraph
from tests.support.cluster.unify_bench import FaultyBrick
from tests.support.rules import blame_mirror
from volgraph import testing
from volgraph.graph import ROOT_GFID, Call, Loc, Translator, outcome_unknown
from volgraph.translators import Afr, Distribute, Memory, Unify

STACKS = {
    "recommended": partial(Afr.recommended, "top"),
    "afr": partial(blame_mirror, "top"),
    "distribute": partial(Distribute, "top"),
    "unify": lambda children: Unify("top", children[1:], namespace=children[0]),
}


async def by_path(vol, job):
    await vol.rename(job, f"{job}-done")


async def by_fop(vol, job):
    """Rename without gfids, as a mount and the clients of a server do."""
    await vol.graph.top.rename(Call(), *(Loc(parent=ROOT_GFID, name=name.encode()) for name in (job, f"{job}-done")))


@pytest.mark.slow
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


@pytest.mark.anyio
async def test_rename_that_raises_enoent_leaves_a_job_that_arrives_after_its_lookup():
    class Arrives(Translator):
        async def lookup(self, call, loc):
            try:
                return await self.child.lookup(call, loc)
            finally:
                if loc.name == b"job" and arrivals:
                    await vol.write_bytes(arrivals.pop(), b"work")

    arrivals = ["/job"]
    async with volgraph.open(Arrives("late", [Afr.recommended("top", [Memory(name) for name in "abc"])])) as vol:
        with pytest.raises(FileNotFoundError):
            await vol.rename("/job", "/claimed")
        assert await vol.listdir("/") == ["job"]


@pytest.mark.anyio
@pytest.mark.parametrize("code", [errno.ENOENT, errno.ESTALE])
async def test_rename_with_unknown_outcome_does_not_raise_enoent(code):
    class FailsLate(Translator):
        async def rename(self, call, old, new):
            await self.child.rename(call, old, new)
            raise outcome_unknown(volgraph.fail(code))

    async with volgraph.open(FailsLate("late", [Memory("m")])) as vol:
        await vol.write_bytes("/job", b"work")
        with pytest.raises(OSError, match="unknown") as caught:
            await vol.rename("/job", "/claimed")
        assert (caught.value.errno, volgraph.nothing_changed(caught.value)) == (errno.EIO, False)

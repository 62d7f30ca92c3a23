"""Walking a large tree on synchronous bricks must not starve other tasks."""

import anyio
import anyio.lowlevel
import pytest

import volgraph
from tests.support.volumes import each_mirror
from volgraph import Volume
from volgraph.graph import Gfid
from volgraph.graph.runtime.concurrency import CONCURRENCY
from volgraph.graph.walk import paths_of
from volgraph.translators import Afr, Memory

DIRECTORIES = 200


async def names(volume: Volume) -> object:
    return await paths_of(volume.graph.top, {Gfid(bytes(15) + b"\x07")})


async def objects(volume: Volume) -> object:
    return await volume.graph.find(Afr)[0].healer.candidates(True)


async def conflicts(volume: Volume) -> object:
    return await volume.pending()


@pytest.mark.slow
@pytest.mark.both_loops
@pytest.mark.anyio
@pytest.mark.parametrize("walk", [names, objects, conflicts])
@each_mirror
async def test_tree_walk_yields_to_other_tasks_in_every_directory(walk, build):
    async with volgraph.open(build("mirror", map(Memory, "abc"))) as volume:
        for number in range(DIRECTORIES):
            await volume.mkdir(f"/{number}")
        turns = 0

        async def count_turns() -> None:
            nonlocal turns
            while True:
                await anyio.lowlevel.checkpoint()
                turns += 1

        async with anyio.create_task_group() as others:
            others.start_soon(count_turns)
            await anyio.lowlevel.checkpoint()
            await walk(volume)
            others.cancel_scope.cancel()
        is_concurrent = walk is conflicts and volume.graph.top.strict_writes  # it yields after each batch
        assert turns >= DIRECTORIES // (CONCURRENCY if is_concurrent else 1)

"""Walking a large tree on synchronous bricks must not starve other tasks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import anyio
import anyio.lowlevel
import pytest

import volgraph
from volgraph import Volume
from volgraph.graph import Gfid
from volgraph.graph.walk import paths_of
from volgraph.translators import Afr, Memory

DIRECTORIES = 200


async def names(volume: Volume) -> object:
    return await paths_of(volume.graph.top, {Gfid(bytes(15) + b"\x07")})


async def objects(volume: Volume) -> object:
    return await volume.graph.find(Afr)[0].healer.candidates(True)


async def conflicts(volume: Volume) -> object:
    return await volume.pending()


@pytest.mark.both_loops
@pytest.mark.anyio
@pytest.mark.parametrize("walk", [names, objects, conflicts])
async def test_tree_walk_yields_to_other_tasks_in_every_directory(walk: Callable[[Volume], Awaitable[object]]) -> None:
    async with volgraph.open(Afr("mirror", (Memory("a"), Memory("b")))) as volume:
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
        assert turns >= DIRECTORIES

"""A replica that was offline during a heal still journals changes that the healed replica has long received."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import pytest

from tests.support.cluster.bench import Bench, FaultyLink, afr_of
from tests.support.models.files import Model, assert_matches_model, heal, three
from volgraph.graph import Graph
from volgraph.translators.storage.memory import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@asynccontextmanager
async def offline(replica: FaultyLink) -> AsyncIterator[None]:
    replica.go_down()
    yield
    replica.come_up()
    await anyio.sleep(1)


@pytest.mark.slow
@pytest.mark.parametrize("draft", ["draft", "d/draft"])
@pytest.mark.parametrize("then", ["read", "heal", "replace"])
async def test_file_renamed_again_after_heal_keeps_its_new_name(draft: str, then: str) -> None:
    bricks = [Memory(f"m{number}") for number in range(3)]
    a, b, c = links = [FaultyLink(name, (brick,)) for name, brick in zip("abc", bricks, strict=True)]
    async with Graph(three(links)) as graph:
        bench = Bench(graph, graph.top, links, bricks)
        await bench.mkdir("d")
        await bench.write("temporary", b"second")
        async with offline(b):
            await bench.write("final", b"first")
            await bench.rename("temporary", draft)
        async with offline(c):
            await afr_of(bench).heal()
            await bench.rename(draft, "final")

        model: Model = {"d": None, "final": b"second"}
        async with offline(a):
            if then == "heal":
                await afr_of(bench).heal()
            elif then == "replace":
                await bench.write("next", b"third")
                await bench.rename("next", "final")
                model["final"] = b"third"
            await assert_matches_model(bench, model)
        await heal(bench, model)

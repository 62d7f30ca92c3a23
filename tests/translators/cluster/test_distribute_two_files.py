"""Two mirrors below a distribute have different files at one name: neither is lost, and none comes back."""

import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

import volgraph
from tests.translators.cluster.by_path import Paths
from tests.translators.cluster.distribute_bench import Bench, breaches
from tests.translators.cluster.test_distribute_deaths import over_mirrors
from tests.translators.cluster.unify_bench import error_of
from volgraph.graph import ROOT_GFID, Loc
from volgraph.translators.cluster.file_names import is_kept_version
from volgraph.translators.storage.memory import MemoryStore

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@asynccontextmanager
async def two_pairs() -> AsyncIterator[tuple[Bench, volgraph.Volume, str]]:
    """With a file whose name is hashed to the first pair."""
    async with over_mirrors([[MemoryStore(), MemoryStore()] for _ in range(2)]) as bench:
        await bench.mkdir("d")
        path = f"d/{next(await bench.names_for(0, 'd'))}"
        await bench.write(path, b"seen")
        yield bench, volgraph.Volume(bench.graph), path


async def files(bench: Bench) -> dict[str, object]:
    """What is in the directory. A kept version is called `kept`."""
    assert not breaches([pair[0] for pair in bench.disks])
    return {"kept" if is_kept_version(path.encode()) else path: text for path, text in (await bench.tree("d")).items()}


@pytest.mark.parametrize("change", ["remove", "move", "replace"])
async def test_the_hidden_file_is_kept_beside_when_the_name_changes(change: str, caplog) -> None:
    async with two_pairs() as (bench, vol, path):
        await Paths(bench.graph, bench.gates[1]).write(path, b"hidden")
        if change == "remove":
            await vol.unlink(f"/{path}")
        elif change == "move":
            await vol.rename(f"/{path}", "/d/other")
        else:
            await vol.write_bytes("/d/other", b"new")
            await vol.rename("/d/other", f"/{path}")

        left = {"remove": {}, "move": {"d/other": b"seen"}, "replace": {path: b"new"}}[change]
        assert await files(bench) == {"kept": b"hidden", **left}
        assert "c1 had another file called" in caplog.text


@pytest.mark.parametrize("place", [0, 1])
async def test_a_caller_that_expects_an_older_file_changes_nothing(place: int) -> None:
    async with two_pairs() as (bench, _, path):
        stale = Loc((await bench.find(path)).gfid, (await bench.find("d")).gfid, path[2:].encode())
        await bench.write(made := next(await bench.names_for(place)), b"newer")
        await bench.rename(made, path)

        assert await error_of(bench.top.unlink(bench.call, stale)) == errno.ESTALE
        assert await error_of(bench.top.rename(bench.call, stale, Loc(parent=ROOT_GFID, name=b"x"))) == errno.ESTALE
        assert await files(bench) == {path: b"newer"}

"""Two mirrors below a distribute have different files at one name: neither is lost, and none comes back."""

import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

import volgraph
from tests.support.cluster.by_path import Paths
from tests.support.cluster.distribute_bench import Bench, breaches, over_mirrors
from tests.support.cluster.unify_bench import error_of
from volgraph.cli.cp import OneCopy
from volgraph.graph import ROOT_GFID, Loc
from volgraph.translators import Memory
from volgraph.translators.common.cluster import is_conflict_copy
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
    return {"kept" if is_conflict_copy(path.encode()) else path: text for path, text in (await bench.tree("d")).items()}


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
        assert "c1 had a different file named" in caplog.text


@pytest.mark.parametrize("where", ["/", "/d"])
async def test_a_comparison_finds_the_hidden_file(where: str) -> None:
    async with two_pairs() as (bench, vol, path):
        await Paths(bench.graph, bench.gates[1]).write(path, b"hidden")

        (item,) = (await vol.heal(where, verify=True)).items

        assert await vol.read_bytes(item.path) == b"hidden"
        assert await files(bench) == {path: b"seen", "kept": b"hidden"}
        assert not (await vol.heal(verify=True)).items


async def saved_twice(bench: Bench, path: str) -> None:
    """Each server is away once. The first copy of the first pair gets a link file, and the second one a file."""
    for away in (1, 0):
        for pair in bench.gates:
            pair.children[away].turn(False)
        made = next(name for name in await bench.names_for(away, "d") if f"d/{name}" != path)
        await bench.write(f"d/{made}", b"on pair %d" % away)
        await bench.rename(f"d/{made}", path)
        for pair in bench.gates:
            pair.children[away].turn(True)


async def test_a_link_file_in_conflict_is_not_taken_for_an_empty_version() -> None:
    async with two_pairs() as (bench, vol, path):
        await saved_twice(bench, path)

        for report in (await vol.heal(), await vol.pending()):
            ((conflict,),) = [item.conflicts for item in report.split_brain]
            assert {each.copy: each.kind for each in conflict.versions} == {"00": "file on c1", "01": "file"}

    async with volgraph.open(Memory("00", store=bench.disks[0][0])) as copy:
        with pytest.raises(OSError, match="--copy c1"):
            async with OneCopy(copy).reading(f"/{path}", True):
                pass


@pytest.mark.parametrize("source", ["00", "01"])
async def test_both_saves_are_left_after_a_decision(source: str) -> None:
    async with two_pairs() as (bench, vol, path):
        await saved_twice(bench, path)
        await vol.heal()

        assert (await vol.heal(f"/{path}", resolve=f"source={source}")).clean

        chosen, other = (b"on pair 1", b"on pair 0") if source == "00" else (b"on pair 0", b"on pair 1")
        assert await files(bench) == {path: chosen, "kept": other}


@pytest.mark.parametrize("place", [0, 1])
async def test_a_caller_that_expects_an_older_file_changes_nothing(place: int) -> None:
    async with two_pairs() as (bench, _, path):
        stale = Loc((await bench.find(path)).gfid, (await bench.find("d")).gfid, path[2:].encode())
        await bench.write(made := next(await bench.names_for(place)), b"newer")
        await bench.rename(made, path)

        assert await error_of(bench.top.unlink(bench.call, stale)) == errno.ESTALE
        assert await error_of(bench.top.rename(bench.call, stale, Loc(parent=ROOT_GFID, name=b"x"))) == errno.ESTALE
        assert await files(bench) == {path: b"newer"}

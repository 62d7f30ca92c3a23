"""Two mirrors below a distribute have different files with one name. Neither is lost or resurrected."""

import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

import volgraph
from tests.support.cluster.distribute_bench import Bench, over_mirrors, placement_violations
from tests.support.cluster.path_fops import PathFops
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
    """Yield a distribute over two mirrors, with a file whose name hashes to the first."""
    async with over_mirrors([[MemoryStore(), MemoryStore()] for _ in range(2)]) as bench:
        bench.graph.options.user = (0, 0)  # as the bench's own calls
        await bench.mkdir("d")
        path = f"d/{next(await bench.names_for(0, 'd'))}"
        await bench.write(path, b"seen")
        yield bench, volgraph.Volume(bench.graph), path


async def files(bench: Bench) -> dict[str, object]:
    """Return the directory's contents. A conflict copy has the key `kept`."""
    assert not placement_violations([pair[0] for pair in bench.disks])
    return {"kept" if is_conflict_copy(path.encode()) else path: text for path, text in (await bench.tree("d")).items()}


@pytest.mark.parametrize("change", ["remove", "move", "replace"])
async def test_shadowed_duplicate_becomes_conflict_copy_on_unlink_or_rename(change: str, caplog) -> None:
    async with two_pairs() as (bench, vol, path):
        await PathFops(bench.graph, bench.children[1]).write(path, b"hidden")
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
async def test_scrub_saves_shadowed_duplicate_as_conflict_copy(where: str) -> None:
    async with two_pairs() as (bench, vol, path):
        await PathFops(bench.graph, bench.children[1]).write(path, b"hidden")

        (item,) = (await vol.heal(where, verify=True)).items

        assert await vol.read_bytes(item.path) == b"hidden"
        assert await files(bench) == {path: b"seen", "kept": b"hidden"}
        assert not (await vol.heal(verify=True)).items


async def saved_twice(bench: Bench, path: str) -> None:
    """Replace the file once without each server. The first pair gets a link file and a data file, one per replica."""
    for offline in (1, 0):
        for pair in bench.children:
            pair.children[offline].go_down()
        made = next(name for name in await bench.names_for(offline, "d") if f"d/{name}" != path)
        await bench.write(f"d/{made}", b"on pair %d" % offline)
        await bench.rename(f"d/{made}", path)
        for pair in bench.children:
            pair.children[offline].come_up()


async def test_conflicting_link_file_is_not_reported_as_empty_version() -> None:
    async with two_pairs() as (bench, vol, path):
        await saved_twice(bench, path)

        for report in (await vol.heal(), await vol.pending()):
            ((conflict,),) = [item.conflicts for item in report.split_brain]
            assert {each.copy: each.kind for each in conflict.versions} == {"00": "file on c1", "01": "file"}

    async with volgraph.Graph(Memory("00", store=bench.disks[0][0])) as graph:
        graph.options.user = (0, 0)  # only root may open a link file
        with pytest.raises(OSError, match="--copy c1"):
            async with OneCopy(volgraph.Volume(graph)).reading(f"/{path}", True):
                pass


@pytest.mark.slow
@pytest.mark.parametrize("source", ["00", "01"])
async def test_resolving_link_file_conflict_keeps_both_versions(source: str) -> None:
    async with two_pairs() as (bench, vol, path):
        await saved_twice(bench, path)
        await vol.heal()

        assert (await vol.heal(f"/{path}", resolve=f"source={source}")).clean

        chosen, other = (b"on pair 1", b"on pair 0") if source == "00" else (b"on pair 0", b"on pair 1")
        assert await files(bench) == {path: chosen, "kept": other}


@pytest.mark.parametrize("child", [0, 1])
async def test_unlink_or_rename_with_stale_gfid_fails_with_estale(child: int) -> None:
    async with two_pairs() as (bench, _, path):
        stale = Loc((await bench.find(path)).gfid, (await bench.find("d")).gfid, path[2:].encode())
        await bench.write(made := next(await bench.names_for(child)), b"newer")
        await bench.rename(made, path)

        assert await error_of(bench.top.unlink(bench.call, stale)) == errno.ESTALE
        assert await error_of(bench.top.rename(bench.call, stale, Loc(parent=ROOT_GFID, name=b"x"))) == errno.ESTALE
        assert await files(bench) == {path: b"newer"}

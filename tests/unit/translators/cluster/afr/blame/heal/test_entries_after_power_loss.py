"""Neither reads nor heals resurrect the old state of a replica that a power loss has rolled back."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from tests.support.cluster.bench import NO_BACKGROUND, Bench, FaultyLink, afr_of
from tests.support.cluster.power_loss import SuspectBrick, lose_power, sync_on_brick
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Graph, Loc, Translator
from volgraph.translators.storage.memory import Memory
from volgraph.translators.storage.posix import Posix

pytestmark = pytest.mark.anyio

LOSER = 2
type Change = Callable[[Bench], Awaitable[object]]


@asynccontextmanager
async def synced_mirror(strict: bool = False) -> AsyncIterator[Bench]:
    """Yield a mirror with an empty file f, a file g and a non-empty directory d, synced on all replicas."""
    bricks = [Memory(f"m{number}") for number in range(3)]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    async with Graph(blame_mirror("mirror", links, strict_reads=strict, **NO_BACKGROUND)) as graph:
        bench = Bench(graph, graph.top, links, bricks)
        directory = await bench.mkdir("d")
        for name, data in (("f", b""), ("g", b"other"), ("d/inside", b"text")):
            await bench.write(name, data)
            for child in range(3):
                await sync_on_brick(bench, child, (await bench.find(name)).gfid)
        for child in range(3):
            await sync_on_brick(bench, child, directory, is_dir=True)
            await sync_on_brick(bench, child, ROOT_GFID, is_dir=True)
        yield bench


async def remove(bench: Bench) -> None:
    await bench.unlink("f")


async def rename(bench: Bench) -> None:
    await bench.rename("f", "new")


async def replace(bench: Bench) -> None:
    """Replace f with an unrelated file."""
    await bench.rename("g", "f")


async def move(bench: Bench) -> None:
    await bench.rename("f", "d/f")


async def remove_directory(bench: Bench) -> None:
    await bench.unlink("d/inside")
    await bench.top.rmdir(bench.call, await bench.loc("d"))


async def rename_twice(bench: Bench) -> None:
    """Rename f, reuse its name for another file, and rename that as well."""
    await bench.rename("f", "g")
    await bench.write("f", b"a second file")
    with bench.offline(LOSER):
        await bench.rename("f", "g")


async def names_seen(bench: Bench) -> dict[str, Gfid]:
    """Look up every name that the tests use, and return the gfids of those that exist."""
    found = {}
    for name in ("f", "g", "new", "d", "d/f", "d/inside"):
        with suppress(FileNotFoundError):
            found[name] = (await bench.find(name)).gfid
    return found


@pytest.mark.slow
@pytest.mark.parametrize("strict", [False, True], ids=["", "strict"])
@pytest.mark.parametrize("offline", [False, True], ids=["took the change", "missed the change"])
@pytest.mark.parametrize("change", [remove, rename, replace, move, remove_directory, rename_twice])
async def test_power_loss_does_not_resurrect_removed_entry(change: Change, offline: bool, strict: bool) -> None:
    async with synced_mirror(strict) as bench:
        fd = await bench.open("f")
        await bench.top.writev(bench.call, fd, b"not on the disks", 0)
        await bench.top.flush(bench.call, fd)
        bench.top.release(fd)
        if offline:
            bench.links[LOSER].go_down()
        await change(bench)
        expected = await names_seen(bench)
        bench.links[LOSER].come_up()

        lose_power(bench, LOSER)

        assert bench.bricks[LOSER].image().keys() == {"/", "/f", "/g", "/d", "/d/inside"}
        marks = bench.pending_counters()
        if not strict:  # strict reads need two trusted replicas
            with bench.offline(1):  # nothing can be healed meanwhile
                assert await names_seen(bench) == expected
        assert await names_seen(bench) == expected
        assert await bench.names() == sorted(name for name in expected if "/" not in name)
        assert bench.pending_counters() == marks, "reads changed the changelog"
        for full in (False, True):
            report = await afr_of(bench).heal(full=full)
            assert report.clean, report
            assert await names_seen(bench) == expected
        assert bench.images_equal()
        assert not any(bench.pending_counters())


async def write_and_lose_power(bench: Bench) -> Fd:
    """Make one replica of g miss the last write and lose the previous one. Return the open fd."""
    fd = await bench.open("g")
    await bench.top.writev(bench.call, fd, b"newer and longer", 0)
    with bench.offline(LOSER):
        await bench.top.writev(bench.call, fd, b"last", 0)
        await bench.top.flush(bench.call, fd)
    lose_power(bench, LOSER)
    return fd


async def test_lost_write_is_not_mistaken_for_out_of_band_edit() -> None:
    """An out-of-band edit would be saved as a conflict copy."""
    async with synced_mirror() as bench:
        await write_and_lose_power(bench)
        assert bench.bricks[LOSER].image()["/g"].content == b"other"

        assert (await afr_of(bench).heal(full=True)).clean

        assert await bench.names() == ["d", "f", "g"]
        assert bench.images_equal()
        assert await bench.read("g") == b"lastr and longer"


async def test_replica_that_lost_writes_counts_towards_write_quorum() -> None:
    """It counts like any replica with a pending heal. No heal can run while another replica is offline."""
    async with synced_mirror() as bench:
        fd = await write_and_lose_power(bench)

        with bench.offline(1):
            assert (await bench.top.writev(bench.call, fd, b"more", 16)).count == 4
            await bench.top.flush(bench.call, fd)

        assert (await afr_of(bench).heal(full=True)).clean
        assert bench.images_equal()
        assert await bench.read("g") == b"lastr and longermore"


async def test_entry_only_on_suspect_replica_is_readable_and_healed() -> None:
    """The suspect replica blames the other one, which was offline when the file was created."""
    bricks = [Memory(f"m{number}") for number in range(2)]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    async with Graph(blame_mirror("mirror", links, quorum_type="none", **NO_BACKGROUND)) as graph:
        bench = Bench(graph, graph.top, links, bricks)
        with bench.offline(0):
            await bench.write("f", b"text")
            await sync_on_brick(bench, 1, (await bench.find("f")).gfid)
            await sync_on_brick(bench, 1, ROOT_GFID, is_dir=True)
        lose_power(bench, 1)

        assert await bench.read("f") == b"text"
        assert (await afr_of(bench).heal(full=True)).clean
        assert bench.bricks[0].image()["/f"].content == b"text"


@asynccontextmanager
async def with_a_deleted_file(root: Path) -> AsyncIterator[tuple[Bench, Path]]:
    """Yield a posix mirror and the directory of its third brick, where a power loss has undone the unlink of f."""
    disks = [root / name for name in "abc"]
    for disk in disks:
        disk.mkdir()
    bricks = [Posix(f"p{number}", directory=str(disk)) for number, disk in enumerate(disks)]
    powers: list[Translator] = [
        SuspectBrick(f"w{number}", (brick,), suspect=number == LOSER) for number, brick in enumerate(bricks)
    ]
    links = [FaultyLink(f"b{number}", (power,)) for number, power in enumerate(powers)]
    async with Graph(blame_mirror("mirror", links, **NO_BACKGROUND)) as graph:
        await graph.heard_from_all(5)
        bench = Bench(graph, graph.top, links, [])
        await bench.write("f", b"text")
        gfid = (await bench.find("f")).gfid
        await bench.unlink("f")
        await bricks[LOSER].mknod(Call(xdata={"gfid-req": gfid}), Loc(parent=ROOT_GFID, name=b"f"), 0o100644, 0, 0)
        yield bench, disks[LOSER]


@pytest.mark.parametrize("lookup_first", [False, True])
async def test_heal_keeps_file_added_out_of_band_to_suspect_replica(tmp_path: Path, lookup_first: bool) -> None:
    async with with_a_deleted_file(tmp_path) as (bench, disk):
        (disk / "photo").write_bytes(b"by hand")
        if lookup_first:
            with pytest.raises(FileNotFoundError):
                await bench.top.lookup(bench.call_with_gfid(), await bench.loc("photo"))
            assert await bench.names() == []

        assert (await afr_of(bench).heal(full=True)).clean

        for name in "abc":
            assert sorted(entry for entry in os.listdir(tmp_path / name) if not entry.startswith(".")) == ["photo"]
            assert (tmp_path / name / "photo").read_bytes() == b"by hand"

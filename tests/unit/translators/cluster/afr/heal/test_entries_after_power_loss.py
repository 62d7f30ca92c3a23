"""What a loss of power has undone on one copy does not come back through it: neither to readers nor by a heal."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from tests.support.cluster.bench import QUIET, Bench, Switch, afr_of
from tests.support.cluster.power_loss import LostPower, lose_power, pin
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Graph, Loc, Translator
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.storage.memory import Memory
from volgraph.translators.storage.posix import Posix

pytestmark = pytest.mark.anyio

LOSER = 2
Change = Callable[[Bench], Awaitable[object]]


@asynccontextmanager
async def synced_mirror(strict: bool = False) -> AsyncIterator[Bench]:
    """On the disks of all copies are: an empty file f, a file g, and a directory d with a file in it."""
    bricks = [Memory(f"m{number}") for number in range(3)]
    switches = [Switch(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    async with Graph(Afr("mirror", switches, strict_reads=strict, **QUIET)) as graph:
        bench = Bench(graph, graph.top, switches, bricks)
        directory = await bench.mkdir("d")
        for name, data in (("f", b""), ("g", b"other"), ("d/inside", b"text")):
            await bench.write(name, data)
            for child in range(3):
                await pin(bench, child, (await bench.find(name)).gfid)
        for child in range(3):
            await pin(bench, child, directory, is_dir=True)
            await pin(bench, child, ROOT_GFID, is_dir=True)
        yield bench


async def remove(bench: Bench) -> None:
    await bench.unlink("f")


async def rename(bench: Bench) -> None:
    await bench.rename("f", "new")


async def replace(bench: Bench) -> None:
    """What stands in the place of f has nothing in common with it."""
    await bench.rename("g", "f")


async def move(bench: Bench) -> None:
    await bench.rename("f", "d/f")


async def remove_directory(bench: Bench) -> None:
    await bench.unlink("d/inside")
    await bench.top.rmdir(bench.call, await bench.loc("d"))


async def rename_twice(bench: Bench) -> None:
    """Another file gets the name, and goes as well."""
    await bench.rename("f", "g")
    await bench.write("f", b"a second file")
    with bench.without(LOSER):
        await bench.rename("f", "g")


async def names_seen(bench: Bench) -> dict[str, Gfid]:
    """What lookups find, of all names that were ever there."""
    found = {}
    for name in ("f", "g", "new", "d", "d/f", "d/inside"):
        with suppress(FileNotFoundError):
            found[name] = (await bench.find(name)).gfid
    return found


@pytest.mark.parametrize("strict", [False, True], ids=["", "strict"])
@pytest.mark.parametrize("away", [False, True], ids=["took the change", "missed the change"])
@pytest.mark.parametrize("change", [remove, rename, replace, move, remove_directory, rename_twice])
async def test_a_name_that_was_taken_away_does_not_come_back(change: Change, away: bool, strict: bool) -> None:
    async with synced_mirror(strict) as bench:
        fd = await bench.open("f")
        await bench.top.writev(bench.call, fd, b"not on the disks", 0)
        await bench.top.flush(bench.call, fd)
        bench.top.release(fd)
        if away:
            bench.switches[LOSER].turn(False)
        await change(bench)
        there = await names_seen(bench)
        bench.switches[LOSER].turn(True)

        lose_power(bench, LOSER)

        assert bench.bricks[LOSER].image().keys() == {"/", "/f", "/g", "/d", "/d/inside"}
        marks = bench.marks()
        if not strict:  # strict reads need two trusted copies
            with bench.without(1):  # nothing can be healed meanwhile
                assert await names_seen(bench) == there
        assert await names_seen(bench) == there
        assert await bench.names() == sorted(name for name in there if "/" not in name)
        assert bench.marks() == marks, "readers have put something on record"
        for full in (False, True):
            report = await afr_of(bench).heal(full=full)
            assert report.clean, report
            assert await names_seen(bench) == there
        assert bench.images_equal()
        assert not any(bench.marks())


async def write_on_and_lose_power(bench: Bench) -> Fd:
    """One copy of g misses the last write, and then loses the one before. The file stays open."""
    fd = await bench.open("g")
    await bench.top.writev(bench.call, fd, b"newer and longer", 0)
    with bench.without(LOSER):
        await bench.top.writev(bench.call, fd, b"last", 0)
        await bench.top.flush(bench.call, fd)
    lose_power(bench, LOSER)
    return fd


async def test_bytes_that_were_lost_are_not_taken_for_those_of_a_person() -> None:
    """What a person wrote would be kept beside the file."""
    async with synced_mirror() as bench:
        await write_on_and_lose_power(bench)
        assert bench.bricks[LOSER].image()["/g"].content == b"other"

        assert (await afr_of(bench).heal(full=True)).clean

        assert await bench.names() == ["d", "f", "g"]
        assert bench.images_equal()
        assert await bench.read("g") == b"lastr and longer"


async def test_a_file_is_written_on_with_a_copy_that_lost_its_last_bytes() -> None:
    """It counts towards the quorum like any copy that waits for its heal. No heal comes while another copy is away."""
    async with synced_mirror() as bench:
        fd = await write_on_and_lose_power(bench)

        with bench.without(1):
            assert (await bench.top.writev(bench.call, fd, b"more", 16)).count == 4
            await bench.top.flush(bench.call, fd)

        assert (await afr_of(bench).heal(full=True)).clean
        assert bench.images_equal()
        assert await bench.read("g") == b"lastr and longermore"


async def test_a_name_that_only_a_suspect_has_yet_is_found() -> None:
    """The others were away when it was made, and the suspect says so."""
    bricks = [Memory(f"m{number}") for number in range(2)]
    switches = [Switch(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    async with Graph(Afr("mirror", switches, quorum_type="none", **QUIET)) as graph:
        bench = Bench(graph, graph.top, switches, bricks)
        with bench.without(0):
            await bench.write("f", b"text")
            await pin(bench, 1, (await bench.find("f")).gfid)
            await pin(bench, 1, ROOT_GFID, is_dir=True)
        lose_power(bench, 1)

        assert await bench.read("f") == b"text"
        assert (await afr_of(bench).heal(full=True)).clean
        assert bench.bricks[0].image()["/f"].content == b"text"


@asynccontextmanager
async def with_a_deleted_file(folder: Path) -> AsyncIterator[tuple[Bench, Path]]:
    """A mirror of directories. The third has lost its power, and with it the removal of f. Yields that directory."""
    disks = [folder / name for name in "abc"]
    for disk in disks:
        disk.mkdir()
    bricks = [Posix(f"p{number}", directory=str(disk)) for number, disk in enumerate(disks)]
    powers: list[Translator] = [
        LostPower(f"w{number}", (brick,), suspect=number == LOSER) for number, brick in enumerate(bricks)
    ]
    switches = [Switch(f"b{number}", (power,)) for number, power in enumerate(powers)]
    async with Graph(Afr("mirror", switches, **QUIET)) as graph:
        await graph.heard_from_all(5)
        bench = Bench(graph, graph.top, switches, [])
        await bench.write("f", b"text")
        gfid = (await bench.find("f")).gfid
        await bench.unlink("f")
        await bricks[LOSER].mknod(Call(xdata={"gfid-req": gfid}), Loc(parent=ROOT_GFID, name=b"f"), 0o100644, 0, 0)
        yield bench, disks[LOSER]


@pytest.mark.parametrize("looks", [False, True])
async def test_what_a_person_puts_on_a_suspect_disk_stays(tmp_path: Path, looks: bool) -> None:
    async with with_a_deleted_file(tmp_path) as (bench, disk):
        (disk / "photo").write_bytes(b"by hand")
        if looks:
            with pytest.raises(FileNotFoundError):
                await bench.top.lookup(bench.requesting(), await bench.loc("photo"))
            assert await bench.names() == []

        assert (await afr_of(bench).heal(full=True)).clean

        for name in "abc":
            assert sorted(entry for entry in os.listdir(tmp_path / name) if not entry.startswith(".")) == ["photo"]
            assert (tmp_path / name / "photo").read_bytes() == b"by hand"

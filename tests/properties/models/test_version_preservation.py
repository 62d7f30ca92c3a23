"""No version of a file is lost unless a client or user who saw it removed or replaced it.

Files change through the volume and out of band. Disks go offline, are omitted from the spec, or are restored from
backups, and heals are killed. Each write has unique contents, which identify its version.
"""

import errno
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Collection, Iterable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import anyio
import attrs
import pytest
from hypothesis import example, given, note, settings
from hypothesis import strategies as st

import volgraph
from tests.support.cases import nightly, soak
from tests.support.models.killed_client import FopBudget
from tests.support.rules import blame_mirror
from volgraph import Volume
from volgraph.admin import admin_of
from volgraph.graph import Graph
from volgraph.graph.status.diagnosis import quarantines
from volgraph.testing import FaultInjector
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Posix
from volgraph.translators.cluster.afr.blame.heal import sources as inode

PATHS = ["x", "y", "d/x", "d/y", "e/x"]
DIRECTORIES = ["d", "e"]
VERSION = re.compile(rb"<\d+>")


def versions(data: bytes) -> set[bytes]:
    return set(VERSION.findall(data))


@attrs.define
class World:
    """Some disks, the volume that is open over them, and the versions that must not be lost."""

    directory: Path
    names: str
    alive: set[bytes] = attrs.field(factory=set)
    count: int = 0
    compared: bool = False
    """Whether the bricks may have a baseline. If so, an out-of-band edit replaces the version on all replicas."""
    seen: dict[tuple[str, str], bytes] = attrs.field(factory=dict)
    """The contents that the user last saw, by replica and path. Some editors delete a file before they rewrite it."""
    budget: FopBudget = attrs.field(factory=FopBudget)
    session: AsyncExitStack | None = None
    volume: Volume | None = None

    # --- disks -------------------------------------------------------------------------------------------------------

    def disk(self, copy: str) -> Path:
        """Return the current directory of a replica, even if it is offline."""
        gone = self.directory / f"{copy}.away"
        return gone if gone.exists() else self.directory / copy

    def on(self, copies: Iterable[str]) -> set[bytes]:
        found = set[bytes]()
        for copy in copies:
            for directory, directories, names in os.walk(self.disk(copy)):
                directories[:] = [name for name in directories if name != ".glusterfs"]
                for name in names:
                    found |= versions((Path(directory) / name).read_bytes())
        return found

    def places(self, copy: str) -> set[tuple[str, bytes]]:
        """Return each version on a disk with its path, which may differ between disks after a missed rename."""
        found = contents(self.disk(copy))
        return {(path, version) for path, data in found.items() for version in versions(data)}

    def new(self) -> bytes:
        """New contents, which differ from all others in their length too."""
        self.count += 1
        version = b"<%d>" % self.count
        return version + b"." * (3 * self.count)

    # --- the volume --------------------------------------------------------------------------------------------------

    def mirror(self, copies: Iterable[str]) -> Afr:
        self.budget = FopBudget()
        children = [
            FaultInjector(
                copy, (Posix(f"{copy}-disk", directory=str(self.directory / copy)),), decide=self.budget.decide
            )
            for copy in copies
        ]
        return blame_mirror("mirror", children, self_heal_daemon=False)

    async def opened(self, copies: Iterable[str] = ()) -> Volume:
        if self.volume is None:
            self.session = AsyncExitStack()
            try:
                mirror = self.mirror(copies or self.names)
                self.volume = await self.session.enter_async_context(volgraph.open(mirror, wait=1))
            except OSError:
                await self.close()
                raise
        return self.volume

    async def close(self) -> None:
        session, self.session, self.volume = self.session, None, None
        if session is not None:
            with suppress(OSError):
                await session.aclose()

    async def change_volume(self, gone: Collection[str], change: Callable[[Volume], Any]) -> None:
        """Make a change through the volume. If it succeeds, the versions visible only at `gone` may be lost."""
        with suppress(OSError):
            vol = await self.opened()
            seen, elsewhere = set[bytes](), set[bytes]()
            for directory in ("", *DIRECTORIES):
                with suppress(OSError):
                    for name in await vol.listdir(directory or "/"):
                        path = f"{directory}/{name}" if directory else name
                        with suppress(OSError):  # a directory, or a file in conflict
                            found = versions(await vol.read_bytes(path))
                            seen, elsewhere = (seen | found, elsewhere) if path in gone else (seen, elsewhere | found)
            await change(vol)
            self.alive -= seen - elsewhere


# --- steps ------------------------------------------------------------------------------------------------------------

type Step = Callable[[World], Any]


def step(name: str, *arguments: Any) -> tuple[Any, ...]:
    return (name, *arguments)


async def write(world: World, path: str) -> None:
    data = world.new()

    async def change(vol: Volume) -> None:
        await vol.makedirs(os.path.dirname(path) or "/", exist_ok=True)
        await write_in_place(vol, path, data)
        world.alive |= versions(data)

    await world.change_volume([path], change)


async def append(world: World, path: str) -> None:
    data = world.new()

    async def change(vol: Volume) -> None:
        async with await vol.open(path, "ab") as file:
            await file.write(data)
        world.alive |= versions(data)

    await world.change_volume([], change)


async def unlink(world: World, path: str) -> None:
    await world.change_volume([path], lambda vol: vol.unlink(path))


async def rename(world: World, old: str, new: str) -> None:
    if old != new:
        await world.change_volume([new], lambda vol: vol.rename(old, new))


async def rmtree(world: World, directory: str) -> None:
    with suppress(OSError):
        inside = [f"{directory}/{name}" for name in await (await world.opened()).listdir(directory)]
        await world.change_volume(inside, lambda vol: vol.rmtree(directory))


async def move_directory(world: World, old: str, new: str) -> None:
    if old != new:
        await world.change_volume([], lambda vol: vol.rename(old, new))


async def out_of_band(world: World, copy: str, how: str, path: str, other: str) -> None:
    disk = world.disk(copy)
    at, destination = disk / path, disk / other
    before, old_places = world.on(copy), world.places(copy)
    seen = world.seen[copy, path] = contents(disk).get(path) or world.seen.get((copy, path), b"")
    others_have = versions(b"".join(contents(world.disk(each)).get(path, b"") for each in world.names if each != copy))
    with suppress(OSError):
        if how == "save in place" and at.exists():
            at.write_bytes(world.new())
        elif how == "save as new":
            at.parent.mkdir(exist_ok=True)
            (at.parent / "saving").write_bytes(world.new())
            (at.parent / "saving").rename(at)
        elif how == "append":
            with at.open("ab") as file:
                file.write(world.new())
        elif how == "delete":
            at.unlink()
        elif how == "rename":
            at.rename(destination)
        elif how == "rename directory" and at.parent != disk:
            at.parent.rename(destination.parent if destination.parent != disk else disk / "f")
        elif how == "delete directory" and at.parent != disk:
            shutil.rmtree(at.parent)
    now, others = world.on(copy), set.union(*(world.places(each) for each in world.names if each != copy))
    world.alive -= {version for path, version in old_places - others if version not in now}
    if world.compared and others_have <= versions(seen) and how.startswith("save"):
        world.alive -= versions(seen) - now
    world.alive |= now - before


OUT_OF_BAND_CHANGES = [
    "save in place",
    "save as new",
    "append",
    "delete",
    "rename",
    "rename directory",
    "delete directory",
]


async def take_offline(world: World, copy: str) -> None:
    await world.close()
    (world.directory / copy).rename(world.directory / f"{copy}.away") if world.disk(copy).suffix == "" else None


async def bring_online(world: World) -> None:
    await world.close()
    for copy in world.names:
        if world.disk(copy).suffix:
            world.disk(copy).rename(world.directory / copy)


async def leave_out(world: World, copy: str) -> None:
    await world.close()
    with suppress(OSError):
        await world.opened([other for other in world.names if other != copy])


async def back_up(world: World, copy: str) -> None:
    await world.close()
    saved = world.directory / f"{copy}.saved"
    shutil.rmtree(saved, ignore_errors=True)
    subprocess.run(["cp", "-a", world.disk(copy), saved], check=True)


async def restore(world: World, copy: str) -> None:
    saved = world.directory / f"{copy}.saved"
    if saved.exists():
        await world.close()
        world.alive &= world.on(other for other in world.names if other != copy)
        shutil.rmtree(world.disk(copy))
        saved.rename(world.directory / copy)
        with suppress(FileNotFoundError):
            (world.directory / f"{copy}.away").rmdir()


async def heal(world: World, verify: bool, killed_after: int | None) -> None:
    world.compared = world.compared or verify
    with suppress(OSError):
        vol = await world.opened()
        world.budget.left = killed_after
        await vol.heal(verify=verify)
    if killed_after is not None:
        await world.close()


async def resolve(world: World, rule: str) -> None:
    with suppress(OSError):
        await (await world.opened()).heal(resolve=rule)


# --- the property -----------------------------------------------------------------------------------------------------


async def check_convergence(world: World) -> None:
    """Bring all disks online, accept them, verify and resolve. Assert that they converge and lose no version."""
    await bring_online(world)
    afr = world.mirror(world.names)
    async with Graph(afr) as graph:
        await graph.heard_from_all(5)
        while out := [name for node in graph.nodes for name in quarantines(node)]:
            copy = max(out)
            note(f"accept {copy}: {out}")
            try:
                await admin_of(graph).accept(copy)
            except OSError as error:  # each disk has started its own mirror, so follow the hint
                if error.errno != errno.ENOTEMPTY:
                    raise
                await admin_of(graph).accept(copy, join=True)
            await afr.monitor.quiet()
    vol = await world.opened()
    for _ in range(8):
        report = await vol.heal(verify=True)
        if report.clean and not report.healed:
            break
        note(f"{report}")
        if report.split_brain:
            note(f"resolved: {await vol.heal(resolve='source=a')}")
    assert report.clean, report
    first, *others = (contents(world.directory / copy) for copy in world.names)
    for other in others:
        assert other == first
    visible = {path: await vol.read_bytes(path) for path in first if not path.endswith("/")}
    assert visible == {path: data for path, data in first.items() if not path.endswith("/")}
    assert world.alive <= versions(b"".join(visible.values()))


def contents(disk: Path) -> dict[str, bytes]:
    found: dict[str, bytes] = {}
    for directory, directories, names in os.walk(disk):
        directories[:] = [name for name in directories if name != ".glusterfs"]
        place = Path(directory).relative_to(disk)
        found |= {str(place / name): (disk / place / name).read_bytes() for name in names}
        found |= {f"{place / name}/": b"" for name in directories}
    return found


def steps_over(copies: str) -> st.SearchStrategy[list[tuple[Any, ...]]]:
    path, directory, copy = st.sampled_from(PATHS), st.sampled_from(DIRECTORIES), st.sampled_from(copies)
    changes = st.one_of(
        st.tuples(st.just(write), path),
        st.tuples(st.just(append), path),
        st.tuples(st.just(unlink), path),
        st.tuples(st.just(rename), path, path),
        st.tuples(st.just(move_directory), directory, directory),
        st.tuples(st.just(rmtree), directory),
    )
    disks = st.one_of(
        st.tuples(st.just(take_offline), copy),
        st.tuples(st.just(bring_online)),
        st.tuples(st.just(leave_out), copy),
        st.tuples(st.just(back_up), copy),
        st.tuples(st.just(restore), copy),
    )
    healing = st.one_of(
        st.tuples(st.just(heal), st.booleans(), st.none() | st.integers(0, 200)),
        st.tuples(st.just(resolve), st.sampled_from(["newest", "largest", f"source={copies[-1]}"])),
    )
    edits = st.tuples(st.just(out_of_band), copy, st.sampled_from(OUT_OF_BAND_CHANGES), path, path)
    return st.lists(st.one_of(changes, changes, edits, edits, disks, healing), min_size=2, max_size=12)


async def play(copies: str, steps: list[tuple[Any, ...]]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        world = World(Path(directory), copies)
        for copy in copies:
            (world.directory / copy).mkdir()
        try:
            for action, *arguments in steps:
                note(f"{action.__name__}{tuple(arguments)}")
                await action(world, *arguments)
                assert world.alive <= world.on(copies)
            await check_convergence(world)
        finally:
            await world.close()


@pytest.mark.parametrize(
    ("copies", "examples"),
    [("ab", 10), ("abc", 3), nightly("ab", 50), nightly("abc", 20), soak("ab", 500), soak("abc", 500)],
)
def test_outages_and_out_of_band_changes_lose_no_version(
    copies: str, examples: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inode, "QUIESCENT_NS", 0)  # no edit is concurrent with a heal

    @settings(max_examples=examples)
    @given(steps_over(copies))
    @example([(leave_out, "a"), (write, "x"), (leave_out, "b")])
    def histories(steps: list[tuple[Any, ...]]) -> None:
        anyio.run(play, copies, steps)

    histories()

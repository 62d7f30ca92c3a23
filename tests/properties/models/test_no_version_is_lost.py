"""No version of a file is lost unless a client or a person who saw it removed or replaced it, even if copies are
changed by hand or go away.

Files are changed through the volume, and by hand on one copy; disks are away, are left out, are put back to an older
state; heals are killed half-way. Every content is written once, so that each version can be told from all others.
"""

from __future__ import annotations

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
from tests.support.cases import soak
from tests.support.models.killed_client import Life, Mortal
from volgraph import Volume
from volgraph.admin import admin_of
from volgraph.graph import Graph
from volgraph.graph.status.diagnosis import quarantines
from volgraph.translators import Afr, Posix
from volgraph.translators.cluster.afr.reconcile import inode

PLACES = ["x", "y", "d/x", "d/y", "e/x"]
FOLDERS = ["d", "e"]
VERSION = re.compile(rb"<\d+>")


def versions(data: bytes) -> set[bytes]:
    return set(VERSION.findall(data))


@attrs.define
class World:
    """Some disks, the volume that is open over them, and the versions that must not be lost."""

    folder: Path
    names: str
    alive: set[bytes] = attrs.field(factory=set)
    count: int = 0
    compared: bool = False
    """The bricks may remember that copies were equal. Then an edit by hand replaces the version of all copies."""
    seen: dict[tuple[str, str], bytes] = attrs.field(factory=dict)
    """By copy and path: what a person has last found there. Some editors delete a file before they write it anew."""
    life: Life = attrs.field(factory=Life)
    session: AsyncExitStack | None = None
    volume: Volume | None = None

    # --- disks -------------------------------------------------------------------------------------------------------

    def disk(self, copy: str) -> Path:
        """Where it is, even if that is not where the volume looks."""
        gone = self.folder / f"{copy}.away"
        return gone if gone.exists() else self.folder / copy

    def on(self, copies: Iterable[str]) -> set[bytes]:
        found = set[bytes]()
        for copy in copies:
            for folder, folders, names in os.walk(self.disk(copy)):
                folders[:] = [name for name in folders if name != ".glusterfs"]
                for name in names:
                    found |= versions((Path(folder) / name).read_bytes())
        return found

    def places(self, copy: str) -> set[tuple[str, bytes]]:
        """Each version on a disk, with its path. Where the volume has moved one since, others have the old path."""
        found = contents(self.disk(copy))
        return {(path, version) for path, data in found.items() for version in versions(data)}

    def new(self) -> bytes:
        """New contents, which differ from all others in their length too."""
        self.count += 1
        version = b"<%d>" % self.count
        return version + b"." * (3 * self.count)

    # --- the volume --------------------------------------------------------------------------------------------------

    def mirror(self, copies: Iterable[str]) -> Afr:
        self.life = Life()
        children = [
            Mortal(copy, (Posix(f"{copy}-disk", directory=str(self.folder / copy)),), life=self.life) for copy in copies
        ]
        return Afr("mirror", children, self_heal_daemon=False)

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

    async def through(self, gone: Collection[str], change: Callable[[Volume], Any]) -> None:
        """A change through the volume takes away what its caller could see at these paths, and at no other one. If it
        fails, it takes nothing."""
        with suppress(OSError):
            vol = await self.opened()
            seen, elsewhere = set[bytes](), set[bytes]()
            for folder in ("", *FOLDERS):
                with suppress(OSError):
                    for name in await vol.listdir(folder or "/"):
                        path = f"{folder}/{name}" if folder else name
                        with suppress(OSError):  # a directory, or a file in conflict
                            found = versions(await vol.read_bytes(path))
                            seen, elsewhere = (seen | found, elsewhere) if path in gone else (seen, elsewhere | found)
            await change(vol)
            self.alive -= seen - elsewhere


# --- what happens ----------------------------------------------------------------------------------------------------

Step = Callable[[World], Any]


def step(name: str, *arguments: Any) -> tuple[Any, ...]:
    return (name, *arguments)


async def write(world: World, path: str) -> None:
    data = world.new()

    async def change(vol: Volume) -> None:
        await vol.makedirs(os.path.dirname(path) or "/", exist_ok=True)
        await vol.write_bytes(path, data)
        world.alive |= versions(data)

    await world.through([path], change)


async def append(world: World, path: str) -> None:
    data = world.new()

    async def change(vol: Volume) -> None:
        async with await vol.open(path, "ab") as file:
            await file.write(data)
        world.alive |= versions(data)

    await world.through([], change)


async def unlink(world: World, path: str) -> None:
    await world.through([path], lambda vol: vol.unlink(path))


async def rename(world: World, old: str, new: str) -> None:
    if old != new:
        await world.through([new], lambda vol: vol.rename(old, new))


async def rmtree(world: World, folder: str) -> None:
    with suppress(OSError):
        inside = [f"{folder}/{name}" for name in await (await world.opened()).listdir(folder)]
        await world.through(inside, lambda vol: vol.rmtree(folder))


async def move_folder(world: World, old: str, new: str) -> None:
    if old != new:
        await world.through([], lambda vol: vol.rename(old, new))


async def by_hand(world: World, copy: str, how: str, path: str, other: str) -> None:
    disk = world.disk(copy)
    at, there = disk / path, disk / other
    before, stood = world.on(copy), world.places(copy)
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
            at.rename(there)
        elif how == "rename folder" and at.parent != disk:
            at.parent.rename(there.parent if there.parent != disk else disk / "f")
        elif how == "delete folder" and at.parent != disk:
            shutil.rmtree(at.parent)
    now, others = world.on(copy), set.union(*(world.places(each) for each in world.names if each != copy))
    world.alive -= {version for path, version in stood - others if version not in now}
    if world.compared and others_have <= versions(seen) and how.startswith("save"):
        world.alive -= versions(seen) - now
    world.alive |= now - before


BY_HAND = ["save in place", "save as new", "append", "delete", "rename", "rename folder", "delete folder"]


async def away(world: World, copy: str) -> None:
    await world.close()
    (world.folder / copy).rename(world.folder / f"{copy}.away") if world.disk(copy).suffix == "" else None


async def back(world: World) -> None:
    await world.close()
    for copy in world.names:
        if world.disk(copy).suffix:
            world.disk(copy).rename(world.folder / copy)


async def leave_out(world: World, copy: str) -> None:
    await world.close()
    with suppress(OSError):
        await world.opened([other for other in world.names if other != copy])


async def back_up(world: World, copy: str) -> None:
    await world.close()
    saved = world.folder / f"{copy}.saved"
    shutil.rmtree(saved, ignore_errors=True)
    subprocess.run(["cp", "-a", world.disk(copy), saved], check=True)


async def restore(world: World, copy: str) -> None:
    saved = world.folder / f"{copy}.saved"
    if saved.exists():
        await world.close()
        world.alive &= world.on(other for other in world.names if other != copy)
        shutil.rmtree(world.disk(copy))
        saved.rename(world.folder / copy)
        with suppress(FileNotFoundError):
            (world.folder / f"{copy}.away").rmdir()


async def heal(world: World, verify: bool, killed_after: int | None) -> None:
    world.compared = world.compared or verify
    with suppress(OSError):
        vol = await world.opened()
        world.life.left = killed_after
        await vol.heal(verify=verify)
    if killed_after is not None:
        await world.close()


async def resolve(world: World, rule: str) -> None:
    with suppress(OSError):
        await (await world.opened()).heal(resolve=rule)


# --- the proof -------------------------------------------------------------------------------------------------------


async def ended(world: World) -> None:
    """All disks are back, each is accepted, everything is compared and decided: all copies are equal then."""
    await back(world)
    afr = world.mirror(world.names)
    async with Graph(afr) as graph:
        await graph.heard_from_all(5)
        while out := [name for node in graph.nodes for name in quarantines(node)]:
            copy = max(out)
            note(f"accept {copy}: {out}")
            try:
                await admin_of(graph).accept(copy)
            except OSError as error:  # each disk has begun a mirror of its own: do as the message says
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
    first, *others = (contents(world.folder / copy) for copy in world.names)
    for other in others:
        assert other == first
    shown = {path: await vol.read_bytes(path) for path in first if not path.endswith("/")}
    assert shown == {path: data for path, data in first.items() if not path.endswith("/")}
    assert world.alive <= versions(b"".join(shown.values()))


def contents(disk: Path) -> dict[str, bytes]:
    found: dict[str, bytes] = {}
    for folder, folders, names in os.walk(disk):
        folders[:] = [name for name in folders if name != ".glusterfs"]
        place = Path(folder).relative_to(disk)
        found |= {str(place / name): (disk / place / name).read_bytes() for name in names}
        found |= {f"{place / name}/": b"" for name in folders}
    return found


def steps_over(copies: str) -> st.SearchStrategy[list[tuple[Any, ...]]]:
    path, folder, copy = st.sampled_from(PLACES), st.sampled_from(FOLDERS), st.sampled_from(copies)
    changes = st.one_of(
        st.tuples(st.just(write), path),
        st.tuples(st.just(append), path),
        st.tuples(st.just(unlink), path),
        st.tuples(st.just(rename), path, path),
        st.tuples(st.just(move_folder), folder, folder),
        st.tuples(st.just(rmtree), folder),
    )
    disks = st.one_of(
        st.tuples(st.just(away), copy),
        st.tuples(st.just(back)),
        st.tuples(st.just(leave_out), copy),
        st.tuples(st.just(back_up), copy),
        st.tuples(st.just(restore), copy),
    )
    healing = st.one_of(
        st.tuples(st.just(heal), st.booleans(), st.none() | st.integers(0, 200)),
        st.tuples(st.just(resolve), st.sampled_from(["newest", "largest", f"source={copies[-1]}"])),
    )
    hand = st.tuples(st.just(by_hand), copy, st.sampled_from(BY_HAND), path, path)
    return st.lists(st.one_of(changes, changes, hand, hand, disks, healing), min_size=2, max_size=12)


async def play(copies: str, steps: list[tuple[Any, ...]]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        world = World(Path(folder), copies)
        for copy in copies:
            (world.folder / copy).mkdir()
        try:
            for happens, *arguments in steps:
                note(f"{happens.__name__}{tuple(arguments)}")
                await happens(world, *arguments)
                assert world.alive <= world.on(copies)
            await ended(world)
        finally:
            await world.close()


@pytest.mark.parametrize(("copies", "examples"), [("ab", 50), ("abc", 20), soak("ab", 500), soak("abc", 500)])
def test_no_version_is_lost(copies: str, examples: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inode, "QUIESCENT_NS", 0)  # no edit is made while a heal is at work

    @settings(max_examples=examples)
    @given(steps_over(copies))
    @example([(leave_out, "a"), (write, "x"), (leave_out, "b")])
    def histories(steps: list[tuple[Any, ...]]) -> None:
        anyio.run(play, copies, steps)

    histories()

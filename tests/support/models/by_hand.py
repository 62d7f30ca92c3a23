"""Two equal mirrors that a person changes by hand between the calls: one tells at once what stands at a path, the other
looks up each name on the way. What the second notices, the first must notice, too."""

import os
import re
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import anyio

import volgraph
from volgraph import testing
from volgraph.translators import Afr, Posix

RANDOM = re.compile("[0-9a-f]{32}")
"""A part of the names that the healer gives to what is in its way."""

Step = tuple[Any, ...]
"""By hand: ("hand", copy, what, ...). Through the volume: (method, ...)."""


# --- what a person does on one copy -----------------------------------------------------------------------------------


def edit(brick: Path, path: str, data: bytes) -> None:
    with open(brick / path, "r+b") as file:
        file.truncate()
        file.write(data)


def replace(brick: Path, path: str, data: bytes) -> None:
    """As an editor saves: a new file is renamed over the old one."""
    (brick / "new file").write_bytes(data)
    (brick / "new file").rename(brick / path)


def put(brick: Path, path: str, data: bytes) -> None:
    (brick / path).write_bytes(data)


def remove(brick: Path, path: str) -> None:
    there = brick / path
    shutil.rmtree(there) if there.is_dir() and not there.is_symlink() else there.unlink()


def rename(brick: Path, old: str, new: str) -> None:
    (brick / old).rename(brick / new)


def rebuild(brick: Path, path: str) -> None:
    """Put a new folder in the place of an old one, and move what was in it."""
    old = brick / "old folder"
    (brick / path).rename(old)
    (brick / path).mkdir()
    for each in old.iterdir():
        each.rename(brick / path / each.name)
    old.rmdir()


def link_to_moved(brick: Path, path: str, target: str) -> None:
    """Move a folder, and leave a symlink where it was."""
    (brick / path).rename(brick / target)
    (brick / path).symlink_to(os.path.relpath(target, Path(path).parent))


def make_folder(brick: Path, path: str) -> None:
    (brick / path).mkdir()


HANDS: dict[str, Callable[..., None]] = {
    each.__name__: each for each in (edit, replace, put, remove, rename, rebuild, link_to_moved, make_folder)
}


# --- playing ----------------------------------------------------------------------------------------------------------


def play(folder: Path, steps: Sequence[Step], at_once: bool, seed: int = 0) -> tuple[list[object], list[object]]:
    """The outcome of each step, and what is on both copies in the end."""
    bricks = [folder / name for name in "ab"]
    for brick in bricks:
        brick.mkdir(parents=True)
    found: list[object] = []

    async def main() -> None:
        top = Afr("mirror", [Posix(brick.name, directory=str(brick)) for brick in bricks])
        async with volgraph.open(top, seams=testing.simulated(seed)) as vol:
            if not at_once:
                vol.graph.options.disabled_features = frozenset({"resolve"})
                vol.graph.relink()  # drops the resolvers that the nodes have kept
            for step in steps:
                found.append(await made(vol, bricks, step))
            await anyio.sleep(60)  # the healer does what the calls have noticed

    testing.run(main, seed=seed)
    return found, [tree(brick) for brick in bricks]


async def made(vol: volgraph.Volume, bricks: Sequence[Path], step: Step) -> object:
    try:
        if step[0] == "hand":
            _, copy, what, *args = step
            await anyio.sleep(5)  # a directory is kept locked for a while after a change of its names
            HANDS[what](bricks[copy], *args)
            return None
        if step[0] == "stat":
            st = await vol.stat(step[1])
            return st.st_mode, st.st_nlink, 0 if st.st_mode & 0o040000 else st.st_size
        answer = await getattr(vol, step[0])(*step[1:])
        return sorted(answer) if isinstance(answer, list) else answer
    except OSError as error:
        return type(error).__name__, error.errno


def tree(brick: Path) -> dict[str, object]:
    """Names and contents below a brick."""
    there: dict[str, object] = {}
    for above, folders, files in os.walk(brick):
        if above == str(brick):
            folders.remove(".glusterfs")
        for name in (*folders, *files):
            path = Path(above, name)
            kind: object = os.readlink(path) if path.is_symlink() else path.read_bytes() if path.is_file() else "folder"
            there[RANDOM.sub("*", str(path.relative_to(brick)))] = kind
    return there

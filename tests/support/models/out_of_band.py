"""Run steps on a mirror whose bricks are changed out of band, with or without batched path resolution.

Batched resolution must notice every change that per-component lookups notice.
"""

import os
import re
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import anyio

import volgraph
from tests.support.rules import blame_mirror
from volgraph import testing
from volgraph.translators import Posix

RANDOM = re.compile("[0-9a-f]{32}")
"""The random part of the name that the healer gives to a displaced entry."""

type Step = tuple[Any, ...]
"""("brick", replica, edit, ...) for an out-of-band edit, or (method, ...) for a call on the volume."""


# --- out-of-band edits ------------------------------------------------------------------------------------------------


def edit(brick: Path, path: str, data: bytes) -> None:
    with open(brick / path, "r+b") as file:
        file.truncate()
        file.write(data)


def replace(brick: Path, path: str, data: bytes) -> None:
    """Rename a new file over the old one, as an editor does."""
    (brick / "new file").write_bytes(data)
    (brick / "new file").rename(brick / path)


def put(brick: Path, path: str, data: bytes) -> None:
    (brick / path).write_bytes(data)


def remove(brick: Path, path: str) -> None:
    target = brick / path
    shutil.rmtree(target) if target.is_dir() and not target.is_symlink() else target.unlink()


def rename(brick: Path, old: str, new: str) -> None:
    (brick / old).rename(brick / new)


def rebuild(brick: Path, path: str) -> None:
    """Replace a directory with a new one, and move its entries there."""
    old = brick / "old directory"
    (brick / path).rename(old)
    (brick / path).mkdir()
    for each in old.iterdir():
        each.rename(brick / path / each.name)
    old.rmdir()


def link_to_moved(brick: Path, path: str, target: str) -> None:
    """Move a directory, and leave a symlink in its place."""
    (brick / path).rename(brick / target)
    (brick / path).symlink_to(os.path.relpath(target, Path(path).parent))


def make_directory(brick: Path, path: str) -> None:
    (brick / path).mkdir()


EDITS: dict[str, Callable[..., None]] = {
    each.__name__: each for each in (edit, replace, put, remove, rename, rebuild, link_to_moved, make_directory)
}


# --- running ----------------------------------------------------------------------------------------------------------


def run_steps(
    directory: Path, steps: Sequence[Step], batched: bool, seed: int = 0
) -> tuple[list[object], list[object]]:
    """Return the outcome of each step, and the final tree of each brick."""
    bricks = [directory / name for name in "ab"]
    for brick in bricks:
        brick.mkdir(parents=True)
    found: list[object] = []

    async def main() -> None:
        top = blame_mirror("mirror", [Posix(brick.name, directory=str(brick)) for brick in bricks])
        async with volgraph.open(top, seams=testing.simulated(seed)) as vol:
            if not batched:
                vol.graph.options.disabled_features = frozenset({"resolve"})
                vol.graph.relink()  # drops the resolvers that the nodes have kept
            for step in steps:
                found.append(await run_step(vol, bricks, step))
            await anyio.sleep(60)  # let the heals that the step has scheduled finish

    testing.run(main, seed=seed)
    return found, [tree(brick) for brick in bricks]


async def run_step(vol: volgraph.Volume, bricks: Sequence[Path], step: Step) -> object:
    try:
        if step[0] == "brick":
            _, replica, what, *args = step
            await anyio.sleep(5)  # let eager entry locks expire
            EDITS[what](bricks[replica], *args)
            return None
        if step[0] == "stat":
            st = await vol.stat(step[1])
            return st.st_mode, st.st_nlink, 0 if st.st_mode & 0o040000 else st.st_size
        result = await getattr(vol, step[0])(*step[1:])
        return sorted(result) if isinstance(result, list) else result
    except OSError as error:
        return type(error).__name__, error.errno


def tree(brick: Path) -> dict[str, object]:
    """Return the contents of a brick, by path."""
    found: dict[str, object] = {}
    for parent, subdirectories, files in os.walk(brick):
        if parent == str(brick):
            subdirectories.remove(".glusterfs")
        for name in (*subdirectories, *files):
            path = Path(parent, name)
            kind: object = (
                os.readlink(path) if path.is_symlink() else path.read_bytes() if path.is_file() else "directory"
            )
            found[RANDOM.sub("*", str(path.relative_to(brick)))] = kind
    return found

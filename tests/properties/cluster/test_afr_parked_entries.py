"""A heal hides what is in its way for a moment. No file of a person may stay hidden, whatever was put in its place, and
wherever the heal is killed."""

import itertools
import os
import shutil
from collections.abc import Callable, Container
from contextlib import suppress
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.cases import soak
from tests.support.models.by_hand import link_to_moved, tree
from tests.support.models.killed_client import Life, Mortal
from volgraph import HealReport
from volgraph.graph import FOPS
from volgraph.translators import Afr, Posix

Tree = dict[str, object]


def folder(path: Path) -> None:
    path.mkdir()
    (path / "in").write_bytes(b"in a folder")


KINDS: dict[str, Callable[[Path], None]] = {
    "file": lambda path: path.write_bytes(b"a file") and None,
    "folder": folder,
    "symlink": lambda path: path.symlink_to("elsewhere"),
    "fifo": os.mkfifo,
}


def heal(
    bricks: list[Path], fops: int | None = None, counted: Container[str] = FOPS, **options: object
) -> HealReport | None:
    """Heal the copies. None: the healer was killed after so many fops."""
    reports: list[HealReport] = []

    async def main() -> None:
        life = Life(counted=counted)
        copies = [
            Mortal(brick.name, (Posix(f"{brick.name}-disk", directory=str(brick)),), life=life) for brick in bricks
        ]
        async with volgraph.open(Afr("mirror", copies, self_heal_daemon=False)) as vol:
            life.left = fops
            report = await vol.heal(**options)
            if life.left is None or life.left >= 0:
                reports.append(report)

    with suppress(OSError):
        anyio.run(main)
    return reports[0] if reports else None


def hidden(bricks: list[Path]) -> list[str]:
    return [path for brick in bricks for path in tree(brick) if ".volgraph-" in path]


@pytest.fixture
def bricks(tmp_path: Path) -> list[Path]:
    for name in "ab":
        (tmp_path / name).mkdir()
    return [tmp_path / name for name in "ab"]


@pytest.mark.parametrize(("old", "new"), list(itertools.permutations(KINDS, 2)))
def test_nothing_stays_hidden_if_another_type_takes_the_place(old: str, new: str, bricks: list[Path]) -> None:
    (bricks[0] / "d").mkdir()
    KINDS[old](bricks[0] / "d" / "x")
    heal(bricks, full=True)
    (bricks[1] / "d" / "x").rename(bricks[1] / "y")
    KINDS[new](bricks[1] / "d" / "x")
    heal(bricks, full=True)
    assert not hidden(bricks)
    report = heal(bricks, resolve="source=b")
    assert report is not None
    assert report.clean
    assert not hidden(bricks)
    assert tree(bricks[0]) == tree(bricks[1])
    assert {"d/x", "y"} <= tree(bricks[0]).keys()


def moved_and_killed(bricks: list[Path], fops: int, counted: Container[str] = FOPS) -> bool:
    """A folder is moved on one copy, and a symlink is left there. The heal is killed. False: it came to its end."""
    for brick in bricks:
        shutil.rmtree(brick)
        brick.mkdir()
    (bricks[0] / "d").mkdir()
    folder(bricks[0] / "d" / "x")
    heal(bricks, full=True)
    link_to_moved(bricks[1], "d/x", "y")
    return heal(bricks, fops, counted, full=True) is None


ENTRY_FOPS = {"create", "link", "mkdir", "mknod", "rename", "rmdir", "symlink", "unlink"}
CHANGING_FOPS = {*ENTRY_FOPS, "fxattrop", "removexattr", "setattr", "setxattr", "writev", "xattrop"}


@pytest.mark.parametrize("counted", [CHANGING_FOPS, soak(FOPS)], ids=["after each change", "after each fop"])
def test_the_heal_after_a_killed_one_finds_what_is_hidden(counted: Container[str], bricks: list[Path]) -> None:
    fops, was_hidden = 1, 0
    while moved_and_killed(bricks, fops, counted):
        was_hidden += bool(hidden(bricks))
        heal(bricks)
        assert not hidden(bricks), fops
        fops += 1
    assert was_hidden


def test_what_only_a_killed_heal_has_left_gets_its_name_back(bricks: list[Path]) -> None:
    fops = 1
    while moved_and_killed(bricks, fops, ENTRY_FOPS) and not hidden(bricks):
        fops += 1
    assert hidden(bricks)
    shutil.rmtree(bricks[1] / "y")
    heal(bricks)
    assert not hidden(bricks)
    for brick in bricks:
        assert b"in a folder" in tree(brick).values()

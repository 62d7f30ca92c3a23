"""A heal temporarily parks an entry that blocks it under a hidden name.

No entry may stay parked, whatever replaces it and wherever the heal is killed.
"""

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
from tests.support.models.killed_client import FopBudget
from tests.support.models.out_of_band import link_to_moved, tree
from tests.support.rules import blame_mirror
from volgraph import HealReport
from volgraph.graph import FOPS
from volgraph.testing import FaultInjector
from volgraph.translators import Posix

type Tree = dict[str, object]


def make_directory(path: Path) -> None:
    path.mkdir()
    (path / "in").write_bytes(b"in a folder")


KINDS: dict[str, Callable[[Path], None]] = {
    "file": lambda path: path.write_bytes(b"a file") and None,
    "directory": make_directory,
    "symlink": lambda path: path.symlink_to("elsewhere"),
    "fifo": os.mkfifo,
}


def heal(
    bricks: list[Path], fops: int | None = None, counted: Container[str] = FOPS, **options: object
) -> HealReport | None:
    """Heal the bricks. Return None if the healer was killed, which happens after `fops` fops."""
    reports: list[HealReport] = []

    async def main() -> None:
        budget = FopBudget(counted=counted)
        copies = [
            FaultInjector(brick.name, (Posix(f"{brick.name}-disk", directory=str(brick)),), decide=budget.decide)
            for brick in bricks
        ]
        async with volgraph.open(blame_mirror("mirror", copies, self_heal_daemon=False)) as vol:
            budget.left = fops
            report = await vol.heal(**options)
            if budget.left is None or budget.left >= 0:
                reports.append(report)

    with suppress(OSError):
        anyio.run(main)
    return reports[0] if reports else None


def parked(bricks: list[Path]) -> list[str]:
    return [path for brick in bricks for path in tree(brick) if ".volgraph-" in path]


@pytest.fixture
def bricks(tmp_path: Path) -> list[Path]:
    for name in "ab":
        (tmp_path / name).mkdir()
    return [tmp_path / name for name in "ab"]


@pytest.mark.parametrize(("old", "new"), list(itertools.permutations(KINDS, 2)))
def test_type_change_leaves_no_parked_entry_after_heal(old: str, new: str, bricks: list[Path]) -> None:
    (bricks[0] / "d").mkdir()
    KINDS[old](bricks[0] / "d" / "x")
    heal(bricks, full=True)
    (bricks[1] / "d" / "x").rename(bricks[1] / "y")
    KINDS[new](bricks[1] / "d" / "x")
    heal(bricks, full=True)
    assert not parked(bricks)
    report = heal(bricks, resolve="source=b")
    assert report is not None
    assert report.clean
    assert not parked(bricks)
    assert tree(bricks[0]) == tree(bricks[1])
    assert {"d/x", "y"} <= tree(bricks[0]).keys()


def moved_and_killed(bricks: list[Path], fops: int, counted: Container[str] = FOPS) -> bool:
    """Replace a moved directory with a symlink on one replica, and kill the heal. Return False if it finished."""
    for brick in bricks:
        shutil.rmtree(brick)
        brick.mkdir()
    (bricks[0] / "d").mkdir()
    make_directory(bricks[0] / "d" / "x")
    heal(bricks, full=True)
    link_to_moved(bricks[1], "d/x", "y")
    return heal(bricks, fops, counted, full=True) is None


ENTRY_FOPS = {"create", "link", "mkdir", "mknod", "rename", "rmdir", "symlink", "unlink"}
CHANGING_FOPS = {*ENTRY_FOPS, "fxattrop", "removexattr", "setattr", "setxattr", "writev", "xattrop"}


@pytest.mark.parametrize("counted", [CHANGING_FOPS, soak(FOPS)], ids=["after each change", "after each fop"])
def test_next_heal_clears_entries_parked_by_killed_heal(counted: Container[str], bricks: list[Path]) -> None:
    fops, was_parked = 1, 0
    while moved_and_killed(bricks, fops, counted):
        was_parked += bool(parked(bricks))
        heal(bricks)
        assert not parked(bricks), fops
        fops += 1
    assert was_parked


def test_parked_entry_that_is_the_last_copy_is_restored(bricks: list[Path]) -> None:
    fops = 1
    while moved_and_killed(bricks, fops, ENTRY_FOPS) and not parked(bricks):
        fops += 1
    assert parked(bricks)
    shutil.rmtree(bricks[1] / "y")
    heal(bricks)
    assert not parked(bricks)
    for brick in bricks:
        assert b"in a folder" in tree(brick).values()

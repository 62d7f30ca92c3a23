"""A real tree in every shape of stack: a brick is lost, the tree changed, the brick comes back and is healed; and then
the disks themselves are compared."""

from collections.abc import Iterable
from pathlib import Path

import pytest

import volgraph
from tests.support.cases import soak
from tests.support.scenarios.brick_contents import contents
from tests.support.scenarios.real_trees import LocalFiles, Plan, make_tree, plan
from tests.support.scenarios.serving import Served, client, until_state
from tests.support.scenarios.shapes import SHAPES, Shape
from volgraph.graph import State, Translator
from volgraph.opening import loop_options
from volgraph.translators import Afr, Posix

pytestmark = pytest.mark.anyio

FILES = {"mirror": 300}
SOME_FILES, FEW_FILES = 100, 60
TREE = b"/tree/"
LIKE_THE_COMMANDS = pytest.param(("asyncio", loop_options()), id="asyncio")
"""With uvloop where it is installed, as the commands run."""


def local(folder: Path, names: Iterable[str]) -> dict[str, Translator]:
    """Bricks of this process."""
    return {name: Posix(name, directory=str(folder / name)) for name in names}


class Expected:
    """The tree beside the volume, to which the same happens."""

    def __init__(self, folder: Path, files: int) -> None:
        self.folder = folder
        folder.mkdir()
        make_tree(folder / "tree", files)
        self.plan: Plan = plan(folder / "tree")
        self.tree = folder / "tree"

    async def fill(self, volume: volgraph.Volume) -> None:
        await volume.copy_in(self.tree, "/tree")
        await self.plan.prepare(volume, TREE)
        await self.plan.prepare(LocalFiles(self.tree), b"")

    async def change(self, volume: volgraph.Volume) -> None:
        await self.plan.carry_out(volume, TREE)
        await self.plan.carry_out(LocalFiles(self.tree), b"")

    def wrong(self, shape: Shape, folder: Path) -> list[str]:
        return shape.wrong(folder, contents(self.folder, is_brick=False))


def made(folder: Path, shape: Shape) -> None:
    for name in shape.bricks:
        (folder / name).mkdir()


async def at_rest(afrs: list[Afr]) -> None:
    """Directories stay marked for a while, for changes to come. And a healer that looks at them sets marks in the afrs
    below it, for a moment."""
    while True:
        for afr in reversed(afrs):
            await afr.crawler.rest()
            await afr.rest()
        if all(afr.crawler._running is None for afr in afrs):
            return


@pytest.mark.parametrize("anyio_backend", [LIKE_THE_COMMANDS])
@pytest.mark.parametrize("kind", SHAPES)
async def test_a_served_brick_is_killed_and_its_tree_heals(kind: str, tmp_path: Path) -> None:
    shape, expected, lost = SHAPES[kind], Expected(tmp_path / "expected", FILES.get(kind, SOME_FILES)), "a"
    made(tmp_path, shape)
    with Served.brick(tmp_path / lost) as server:
        bricks = local(tmp_path, shape.bricks) | {lost: client(lost, server)}
        async with volgraph.open(shape.build(bricks)) as volume:
            await expected.fill(volume)
            await at_rest(volume.graph.find(Afr))
            assert expected.wrong(shape, tmp_path) == []
            server.kill()
            await until_state(volume, lost, State.DOWN)
            await expected.change(volume)
            server.start()
            await until_state(volume, lost, State.UP)
            report = await volume.heal()
            assert (report.pending, report.split_brain, report.failed) == ([], [], [])
    assert expected.wrong(shape, tmp_path) == []


LOST = [
    soak("mirror", "a"),
    ("mirror", "b"),
    soak("binary tree", "a"),
    soak("binary tree", "d"),  # CI loses one leaf of each shape in the test above
    ("binary tree", "ac"),
    ("binary tree", "cd"),
    soak("unify over mirrors", "a"),
    soak("unify over mirrors", "d"),
    soak("unify over mirrors", "m"),
    ("unify over mirrors", "bcn"),
    soak("mirror of unifies", "b"),
    ("mirror of unifies", "c"),
    soak("mirror of unifies", "m"),
    ("mirror of unifies", "n"),
]


@pytest.mark.parametrize("anyio_backend", ["trio"])
@pytest.mark.parametrize(("kind", "lost"), LOST)
async def test_the_directories_of_some_bricks_are_away_for_a_while(kind: str, lost: str, tmp_path: Path) -> None:
    """As a disk that was not mounted: the volume is opened without it."""
    shape, expected = SHAPES[kind], Expected(tmp_path / "expected", FEW_FILES)
    made(tmp_path, shape)
    async with volgraph.open(shape.build(local(tmp_path, shape.bricks))) as volume:
        await expected.fill(volume)
    for name in lost:
        (tmp_path / name).rename(tmp_path / f"{name}-away")
    async with volgraph.open(shape.build(local(tmp_path, shape.bricks))) as volume:
        await expected.change(volume)
    for name in lost:
        (tmp_path / f"{name}-away").rename(tmp_path / name)
    assert expected.wrong(shape, tmp_path) != []
    async with volgraph.open(shape.build(local(tmp_path, shape.bricks))) as volume:
        report = await volume.heal()
        assert (report.pending, report.split_brain, report.failed) == ([], [], [])
    assert expected.wrong(shape, tmp_path) == []

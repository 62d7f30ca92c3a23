"""A real file tree on every stack shape: bricks miss changes, return and are healed, and the disks are compared."""

from collections.abc import Iterable
from pathlib import Path

import pytest

import volgraph
from tests.support.cases import nightly, nightly_except, soak
from tests.support.scenarios.brick_contents import contents
from tests.support.scenarios.real_trees import LocalFiles, Plan, make_tree, plan
from tests.support.scenarios.serving import ServerProcess, client, until_state
from tests.support.scenarios.topologies import TOPOLOGIES, Topology
from volgraph.graph import State, Translator
from volgraph.opening import loop_options
from volgraph.translators import Afr, Posix

pytestmark = pytest.mark.anyio

FEW_FILES = 60
FILES = {"mirror": 300}  # enough for every size of file
TREE = b"/tree/"
CLI_BACKEND = pytest.param(("asyncio", loop_options()), id="asyncio")
"""With uvloop where it is installed, as the commands run."""


def local(directory: Path, names: Iterable[str]) -> dict[str, Translator]:
    """Bricks of this process."""
    return {name: Posix(name, directory=str(directory / name)) for name in names}


class Expected:
    """A reference tree outside the volume, which gets the same changes."""

    def __init__(self, directory: Path, files: int) -> None:
        self.directory = directory
        directory.mkdir()
        make_tree(directory / "tree", files)
        self.plan: Plan = plan(directory / "tree")
        self.tree = directory / "tree"

    async def fill(self, volume: volgraph.Volume) -> None:
        await volume.copy_in(self.tree, "/tree")
        await self.plan.prepare(volume, TREE)
        await self.plan.prepare(LocalFiles(self.tree), b"")

    async def change(self, volume: volgraph.Volume) -> None:
        await self.plan.apply(volume, TREE)
        await self.plan.apply(LocalFiles(self.tree), b"")

    def wrong(self, shape: Topology, directory: Path) -> list[str]:
        return shape.violations(directory, contents(self.directory, is_brick=False))


def make_bricks(directory: Path, shape: Topology) -> None:
    for name in shape.bricks:
        (directory / name).mkdir()


async def wait_until_idle(afrs: list[Afr]) -> None:
    """Wait until all mirrors are idle.

    Directories stay dirty for a while after a change, and a healer that examines them briefly dirties the afrs below.
    """
    while True:
        for afr in reversed(afrs):
            await afr.healer.rest()
            await afr.rest()
        if all(afr.healer._running is None for afr in afrs):
            return


@pytest.mark.parametrize("anyio_backend", [CLI_BACKEND])
@pytest.mark.parametrize("kind", nightly_except(TOPOLOGIES, ci=["recommended"]))
async def test_file_tree_heals_after_brick_server_is_killed(kind: str, tmp_path: Path) -> None:
    shape, expected, lost = TOPOLOGIES[kind], Expected(tmp_path / "expected", FILES.get(kind, FEW_FILES)), "a"
    make_bricks(tmp_path, shape)
    with ServerProcess.brick(tmp_path / lost) as server:
        bricks = local(tmp_path, shape.bricks) | {lost: client(lost, server)}
        async with volgraph.open(shape.build(bricks)) as volume:
            await expected.fill(volume)
            await wait_until_idle(volume.graph.find(Afr))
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
    soak("binary tree", "d"),  # the test above loses one leaf of each shape
    ("binary tree", "ac"),
    nightly("binary tree", "cd"),
    soak("unify over mirrors", "a"),
    soak("unify over mirrors", "d"),
    soak("unify over mirrors", "m"),
    ("unify over mirrors", "bcn"),
    soak("mirror of unifies", "b"),
    ("mirror of unifies", "c"),
    soak("mirror of unifies", "m"),
    nightly("mirror of unifies", "n"),
]


@pytest.mark.parametrize("anyio_backend", ["trio"])
@pytest.mark.parametrize(("kind", "lost"), LOST)
async def test_file_tree_heals_after_brick_directories_return(kind: str, lost: str, tmp_path: Path) -> None:
    """The volume is opened without them, as with unmounted disks."""
    shape, expected = TOPOLOGIES[kind], Expected(tmp_path / "expected", FEW_FILES)
    make_bricks(tmp_path, shape)
    async with volgraph.open(shape.build(local(tmp_path, shape.bricks))) as volume:
        await expected.fill(volume)
    for name in lost:
        (tmp_path / name).rename(tmp_path / f"{name}-offline")
    async with volgraph.open(shape.build(local(tmp_path, shape.bricks))) as volume:
        await expected.change(volume)
    for name in lost:
        (tmp_path / f"{name}-offline").rename(tmp_path / name)
    assert expected.wrong(shape, tmp_path) != []
    async with volgraph.open(shape.build(local(tmp_path, shape.bricks))) as volume:
        report = await volume.heal()
        assert (report.pending, report.split_brain, report.failed) == ([], [], [])
    assert expected.wrong(shape, tmp_path) == []

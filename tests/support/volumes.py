"""Fixtures: an open volume over each kind of stack, and an installed plugin."""

import shutil
import tomllib
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

import volgraph
from tests.support.cases import nightly_except
from tests.support.mirrors import memory_mirror
from tests.support.rules import blame_mirror
from volgraph import Graph, Seams, Translator
from volgraph.testing.runtime.network import SimNetwork
from volgraph.translators import Afr, Client, Memory, Posix, Server, Unify

PORT = 24007

each_mirror = pytest.mark.parametrize("build", [Afr.recommended, blame_mirror], ids=["recommended", "blame"])
"""Run a test with the constructor of a strict mirror, and with that of one that follows the blame rules."""


def memory(workdir: Path) -> Translator:
    return Memory("m")


def posix(workdir: Path) -> Translator:
    (workdir / "brick").mkdir()
    return Posix("p", directory=str(workdir / "brick"))


def unified(workdir: Path) -> Translator:
    return Unify("all", (Memory("a"), Memory("b")), namespace=Memory("names"))


def remote(workdir: Path) -> Translator:
    return Client("far", remote_host="server", remote_port=PORT, remote_subvolume="brick")


def recommended(workdir: Path) -> Translator:
    """One replica is served, so that the calls also cross the wire."""
    return Afr.recommended("mirror", (remote(workdir), Memory("a"), Memory("b")), read_subvolume="far")


STACKS = {
    "memory": memory,
    "posix": posix,
    "recommended": recommended,
    "mirror": lambda _: memory_mirror(),
    "unify": unified,
    "remote": remote,
}


@pytest.fixture(params=nightly_except(STACKS, ci=STACKS.keys() - {"remote"}))
async def vol(request: pytest.FixtureRequest, tmp_path: Path, anyio_backend: str) -> AsyncIterator[volgraph.Volume]:
    """An empty volume over each stack. The server is for the stacks `recommended` and `remote`."""
    network = SimNetwork(seed=1, delay=(0.0, 0.0))
    server = Server("server", (Memory("brick"),), listen_port=PORT, auth={"brick": "*"})
    async with Graph(server, Seams(network=network.at("server"))):
        top = STACKS[request.param](tmp_path)
        async with volgraph.open(top, seams=Seams(network=network.at("client"))) as volume:
            yield volume


@pytest.fixture
async def scratch(anyio_backend: str) -> AsyncIterator[volgraph.Volume]:
    """An empty volume in memory, for tests that do not depend on the stack."""
    async with volgraph.open(Memory("m")) as volume:
        yield volume


@pytest.fixture
def install(tmp_path: Path) -> Callable[[Path], Path]:
    """A function that installs a package's modules and entry points in a site directory, and returns that."""
    site = tmp_path / "site"

    def put(package: Path) -> Path:
        project = tomllib.loads((package / "pyproject.toml").read_text())
        meta = project["project"]
        record = site / f"{meta['name'].replace('-', '_')}-{meta['version']}.dist-info"
        record.mkdir(parents=True)
        for module in project["tool"]["setuptools"]["py-modules"]:
            shutil.copy(package / f"{module}.py", site)
        metadata = f"Metadata-Version: 2.1\nName: {meta['name']}\nVersion: {meta['version']}\n"
        (record / "METADATA").write_text(metadata)
        lines = [
            f"[{group}]\n" + "".join(f"{name} = {where}\n" for name, where in points.items())
            for group, points in meta["entry-points"].items()
        ]
        (record / "entry_points.txt").write_text("\n".join(lines))
        return site

    return put

"""A git repository in the brick of an ordinary user.

git's objects are read-only files, which git renames and links, and `git fsck` checks every bit. The repository is
copied in and out through the volume, and is used in the brick directory itself.
"""

import os
import shutil
import subprocess
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.storage.unprivileged import run_unprivileged, user_directory
from volgraph.translators import Memory, Posix

pytestmark = pytest.mark.skipif(shutil.which("git") is None, reason="needs git")

on_both = pytest.mark.parametrize("backend", ["asyncio", "trio"])


def git(where: Path, *command: str) -> str:
    own = {"GIT_AUTHOR_NAME": "a", "GIT_AUTHOR_EMAIL": "a@b", "GIT_COMMITTER_NAME": "a", "GIT_COMMITTER_EMAIL": "a@b"}
    env = {"PATH": os.environ["PATH"], "HOME": str(where), "GIT_CONFIG_NOSYSTEM": "1", "LC_ALL": "C", **own}
    done = subprocess.run(["git", "-C", str(where), *command], env=env, capture_output=True, text=True)
    assert done.returncode == 0, f"git {' '.join(command)}: {done.stdout}{done.stderr}"
    return done.stdout


def make_repository(place: Path) -> None:
    """Two branches, a merge, a program, a symlink, loose objects and a pack."""
    place.mkdir()
    git(place, "init", "--quiet", "--initial-branch", "main")
    for number in range(6):
        (place / f"file-{number}").write_text(f"{number}\n" * 500)
        git(place, "add", ".")
        git(place, "commit", "--quiet", "--message", f"number {number}")
        if number == 2:
            git(place, "switch", "--quiet", "--create", "side")
            (place / "program").write_text("#!/bin/sh\n")
            (place / "program").chmod(0o755)
            os.symlink("program", place / "link")
            git(place, "add", ".")
            git(place, "commit", "--quiet", "--message", "side")
            git(place, "switch", "--quiet", "main")
            git(place, "gc", "--quiet")
    git(place, "merge", "--quiet", "--no-edit", "side")


def assert_intact(place: Path, head: str) -> None:
    git(place, "fsck", "--full", "--strict")
    assert git(place, "rev-parse", "HEAD") == head
    assert git(place, "status", "--porcelain") == ""


async def scenario(directory: Path) -> None:
    source, brick = directory / "source", directory / "brick"
    brick.mkdir()
    make_repository(source)
    head = git(source, "rev-parse", "HEAD")
    git(directory, "clone", "--quiet", str(source), str(brick / "clone"))  # before there is a brick: it is adopted

    async with volgraph.open(Posix("brick", directory=str(brick))) as vol:
        await vol.copy_in(source, "/copy")
        await vol.copy_out("/clone", directory / "out-of-clone")
        await vol.rename("/clone", "/moved")
    for place in (brick / "copy", brick / "moved", directory / "out-of-clone"):
        assert_intact(place, head)

    (brick / "moved" / "file-0").write_text("changed in the brick directory\n")
    git(brick / "moved", "commit", "--quiet", "--all", "--message", "changed")
    git(brick / "moved", "gc", "--quiet", "--prune=now")
    head = git(brick / "moved", "rev-parse", "HEAD")
    async with volgraph.open(Posix("brick", directory=str(brick))) as vol:
        await vol.copy_out("/moved", directory / "out")
        assert_intact(directory / "out", head)
        await vol.rmtree("/moved")
        assert sorted(await vol.listdir("/")) == ["copy"]


async def preload_modules(directory: Path) -> None:
    """Loads what the ordinary user's process may not be able to read."""
    async with volgraph.open(Memory("m")) as vol:
        await vol.copy_in(directory, "/copy")
        await vol.copy_out("/copy", directory / "out")


@on_both
def test_git_repository_stays_intact_through_copy_and_rename(backend: str, tmp_path: Path) -> None:
    (tmp_path / "in").mkdir()
    anyio.run(preload_modules, tmp_path / "in", backend=backend)
    with user_directory() as directory:
        run_unprivileged(lambda: str(anyio.run(scenario, directory, backend=backend)))

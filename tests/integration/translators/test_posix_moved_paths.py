"""After a path has been cached, the very next call still sees what another process has done to its directories."""

import os
import shutil
import subprocess
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.storage.unprivileged import run_unprivileged, user_directory
from volgraph.graph import Call
from volgraph.graph.features import PathQuery, resolve_cached
from volgraph.translators import Posix

pytestmark = pytest.mark.anyio


async def use_often(vol, path):
    for _ in range(3):
        await vol.stat(path)


@asynccontextmanager
async def in_use(brick):
    brick.mkdir(parents=True)
    async with volgraph.open(Posix("brick", directory=str(brick))) as vol:
        await vol.makedirs("/a/b/c")
        await vol.write_bytes("/a/b/c/x", b"old")
        await use_often(vol, "/a/b/c/x")
        yield vol


def moved(path):
    path.rename(path.with_name("elsewhere"))


@pytest.mark.parametrize("level", ["a", "a/b", "a/b/c"])
@pytest.mark.parametrize("remove", [moved, shutil.rmtree])
async def test_cached_path_sees_ancestor_replaced_out_of_band(tmp_path, level, remove):
    async with in_use(brick := tmp_path / "brick") as vol:
        for size in (10, 20):  # the second time, the new directory is cached
            shutil.rmtree((brick / level).with_name("elsewhere"), ignore_errors=True)
            remove(brick / level)
            (brick / "a/b/c").mkdir(parents=True)
            (brick / "a/b/c/x").write_bytes(bytes(size))
            assert (await vol.stat("/a/b/c/x")).st_size == size
            await use_often(vol, "/a/b/c/x")


async def test_cached_path_does_not_follow_directory_out_of_brick(tmp_path):
    async with in_use(brick := tmp_path / "brick") as vol:
        (brick / "a").rename(tmp_path / "outside")
        (brick / "a").symlink_to(tmp_path / "outside")
        assert not await vol.exists("/a/b/c/x")


@pytest.mark.parametrize("level", ["disk", "disk/brick"])
async def test_moved_brick_resolves_no_cached_path(tmp_path, level):
    async with in_use(tmp_path / "disk/brick") as vol:
        query = vol.graph.top, Call(), PathQuery(vol._paths._directories[b"a/b/c"], b"a/b/c/x")
        assert resolve_cached(*query).size == 3
        moved(tmp_path / level)
        assert resolve_cached(*query) is None


@pytest.mark.skipif(os.geteuid() != 0, reason="NOT RUN: a mount inside a brick (needs root)")
def test_mount_on_ancestor_hides_cached_path(tmp_path):
    async def main():
        async with in_use(brick := tmp_path / "brick") as vol:
            await anyio.run_process(["mount", "-t", "tmpfs", "none", brick / "a/b"])
            for _ in range(3):
                assert not await vol.exists("/a/b/c/x")

    try:
        anyio.run(main)
    finally:
        subprocess.run(["umount", tmp_path / "brick/a/b"], check=False)


def test_cached_path_still_checks_ancestor_permissions():
    async def main(directory):
        async with in_use(directory / "brick") as vol:
            await vol.chmod("/a", 0o600)
            with pytest.raises(PermissionError):
                await vol.stat("/a/b/c/x")
            await vol.chmod("/a", 0o700)
        return "refused"

    with user_directory() as directory:
        assert run_unprivileged(lambda: anyio.run(main, directory)) == "refused"

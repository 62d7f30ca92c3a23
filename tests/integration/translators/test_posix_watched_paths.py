"""A brick watches directories that are used often, in place of asking where they are. The very next call still sees
what another program has done."""

import errno
import os
import shutil
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.storage.ordinary_user import in_a_process_of_its_own, users_folder
from volgraph.graph import Call, Loc
from volgraph.graph.runtime import syscalls
from volgraph.translators import Posix
from volgraph.translators.storage.posix.disk import paths

pytestmark = pytest.mark.anyio


async def use_often(vol, path):
    for _ in range(paths.USES_MIN + 2):
        await vol.stat(path)


def watches(vol):
    return [path for path, _ in vol.graph.top.brick.directories.watched._known.values()]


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
@pytest.mark.parametrize("take_away", [moved, shutil.rmtree])
async def test_a_directory_on_the_way_is_replaced_by_hand(tmp_path, level, take_away):
    async with in_use(brick := tmp_path / "brick") as vol:
        for size in (10, 20):  # the second time, the new directory is watched
            assert b"a/b/c" in watches(vol)
            shutil.rmtree((brick / level).with_name("elsewhere"), ignore_errors=True)
            take_away(brick / level)
            (brick / "a/b/c").mkdir(parents=True)
            (brick / "a/b/c/x").write_bytes(bytes(size))
            assert (await vol.stat("/a/b/c/x")).st_size == size
            await use_often(vol, "/a/b/c/x")


async def test_no_path_leads_to_a_directory_that_has_left_the_brick(tmp_path):
    async with in_use(brick := tmp_path / "brick") as vol:
        (brick / "a").rename(tmp_path / "outside")
        (brick / "a").symlink_to(tmp_path / "outside")
        assert not await vol.exists("/a/b/c/x")


@pytest.mark.parametrize("level", ["disk", "disk/brick"])
async def test_a_brick_that_is_moved_answers_no_glance(tmp_path, level):
    async with in_use(tmp_path / "disk/brick") as vol:
        question = Call(), Loc(parent=vol._paths._directories[b"a/b/c"], name=b"x"), b"a/b/c/x"
        assert vol.graph.top.glance(*question).size == 3
        moved(tmp_path / level)
        assert vol.graph.top.glance(*question) is None


@pytest.mark.skipif(os.geteuid() != 0, reason="NOT RUN: a mount inside a brick (needs root)")
def test_a_mount_on_the_way_hides_what_is_below(tmp_path):
    async def main():
        async with in_use(brick := tmp_path / "brick") as vol:
            await anyio.run_process(["mount", "-t", "tmpfs", "none", brick / "a/b"])
            for _ in range(2 * paths.USES_MIN):
                assert not await vol.exists("/a/b/c/x")

    try:
        anyio.run(main)
    finally:
        subprocess.run(["umount", tmp_path / "brick/a/b"], check=False)


def test_the_rights_of_an_ordinary_user_on_the_way_still_count():
    async def main(folder):
        async with in_use(folder / "brick") as vol:
            assert watches(vol)
            await vol.chmod("/a", 0o600)
            with pytest.raises(PermissionError):
                await vol.stat("/a/b/c/x")
            await vol.chmod("/a", 0o700)
        return "refused"

    with users_folder() as folder:
        assert in_a_process_of_its_own(lambda: anyio.run(main, folder)) == "refused"


@pytest.mark.parametrize(("call", "code"), [("inotify_init", errno.EMFILE), ("inotify_add_watch", errno.ENOSPC)])
async def test_the_answers_are_the_same_if_the_limits_of_inotify_are_used_up(tmp_path, monkeypatch, call, code):
    def refuse(*args):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(syscalls, call, refuse)
    async with in_use(brick := tmp_path / "brick") as vol:
        assert not watches(vol)
        moved(brick / "a")
        assert not await vol.exists("/a/b/c/x")


def watches_in_the_kernel():
    found = [path for path in [*Path("/proc/self/fdinfo").iterdir()] if path.exists()]
    return sum(path.read_text().count("inotify wd:") for path in found)


async def test_the_watches_are_limited_and_end_with_the_brick(tmp_path, monkeypatch):
    monkeypatch.setattr(paths, "USES_MIN", 1)
    monkeypatch.setattr(paths, "WATCHED_MAX", 30)
    before = watches_in_the_kernel()
    async with in_use(tmp_path / "brick") as vol:
        for number in range(60):
            await vol.makedirs(f"/{number}/x")
            await use_often(vol, f"/{number}/x")
            assert 0 < watches_in_the_kernel() - before <= 30
    assert watches_in_the_kernel() == before

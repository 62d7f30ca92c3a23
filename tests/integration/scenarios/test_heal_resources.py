"""What a heal of many files needs on real disks and through real servers."""

import cProfile
import os
import pstats
import resource
import subprocess
import sys

import pytest

import volgraph
from tests.support.rules import blame_mirror
from tests.support.scenarios.serving import ServerProcess, mirror_of
from tests.support.waiting import HANG_SECONDS
from volgraph.translators import Posix

pytestmark = pytest.mark.anyio

OPEN_FILES = (1024, 1024)


def make_tree(root, directories, sizes):
    for directory in (root / f"d{number}" for number in range(directories)):
        directory.mkdir(parents=True)
        for number, size in enumerate(sizes):
            (directory / f"f{number}").write_bytes(os.urandom(size))
    return root


def contents(root):
    return {path.relative_to(root): path.read_bytes() for path in root.rglob("f*")}


@pytest.mark.nightly
@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
async def test_heal_through_servers_needs_at_most_1024_open_files(tmp_path):
    source = make_tree(tmp_path / "source", 70, [10] * 15 + [70_000])
    for name in "ab":
        (tmp_path / name).mkdir()
    with ServerProcess.brick(tmp_path / "a") as a, ServerProcess.brick(tmp_path / "b") as b:
        spec = tmp_path / "mirror.vol"
        spec.write_text(mirror_of(a, b))
        async with volgraph.open(spec) as volume:
            await volume.mkdir("/d")
            b.stop()
            await volume.copy_in(source, "/t")
        b.start()
        command = [sys.executable, "-m", "volgraph", "heal", spec]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as healer:
            try:
                for process in (a.process, b.process, healer):
                    resource.prlimit(process.pid, resource.RLIMIT_NOFILE, OPEN_FILES)
                output, _ = healer.communicate(timeout=5 * HANG_SECONDS)
            finally:
                healer.kill()
    assert healer.returncode == 0, output
    assert contents(tmp_path / "b/t") == contents(source)


@pytest.mark.nightly
async def test_nested_mirror_heals_small_files_with_few_calls(tmp_path):
    source = make_tree(tmp_path / "source", 1, [100] * 200)

    def stack():
        a, b, c = (Posix(name, directory=str(tmp_path / name)) for name in "abc")
        return blame_mirror("top", [blame_mirror("pair", [a, b], self_heal_daemon=False), c], self_heal_daemon=False)

    for name in "abc":
        (tmp_path / name).mkdir()
    async with volgraph.open(stack()) as volume:
        await volume.mkdir("/d")
    os.rename(tmp_path / "c", tmp_path / "offline")
    async with volgraph.open(stack()) as volume:
        await volume.copy_in(source, "/t")
    os.rename(tmp_path / "offline", tmp_path / "c")
    async with volgraph.open(stack()) as volume:
        with cProfile.Profile() as profile:
            await volume.heal()
    assert contents(tmp_path / "c/t") == contents(source)
    assert pstats.Stats(profile).total_calls < 7500 * 200

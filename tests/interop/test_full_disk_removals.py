"""Under the blame rules, files that are removed from a completely full disk during an outage stay removed."""

import itertools
import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

import volgraph
from tests.support.rules import blame_mirror
from tests.support.simulation.removal_scenarios import FILE_FOPS, gfid_of, unexpected_results
from volgraph.translators import Posix

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root"),
    pytest.mark.usefixtures("on_tmpfs"),
]


@pytest.fixture(autouse=True)
def disk(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    script = "mkdir a; mkfs.ext4 -q -b 4096 -N 600 -m 0 a.img 32M; mount -o loop a.img a"
    if subprocess.run(["sh", "-ec", script], capture_output=True).returncode:
        pytest.skip("cannot mount ext4 here")
    yield
    subprocess.run(["umount", "--lazy", tmp_path / "a"], check=True)


def use_all_blocks():
    with open("a/filler/data", "ab", buffering=0) as filler:
        for size in 1 << 20, 4096, 4096:
            with suppress(OSError):
                while True:
                    os.posix_fallocate(filler.fileno(), filler.seek(0, os.SEEK_END), size)
            os.fsync(filler.fileno())


def use_all_inodes():
    with suppress(OSError):
        for number in itertools.count(len(os.listdir("a/filler"))):
            Path(f"a/filler/{number}").touch()


def mirror():
    bricks = [Posix(name, directory=os.path.abspath(f"{name}/brick")) for name in "ab"]
    return blame_mirror("m", bricks, self_heal_daemon=False)


@pytest.mark.parametrize("fill", [use_all_blocks, use_all_inodes])
async def test_removed_files_are_stale_and_are_not_restored(fill):
    for directory in "a/brick", "a/filler", "b/brick":
        os.makedirs(directory)
    gfids = {}
    async with volgraph.open(top := mirror()) as vol:
        for number in range(12):
            await vol.mkdir(f"/d{number}")
            await vol.write_bytes(path := f"/d{number}/f", b"x" * (number % 2))
            gfids[path] = await gfid_of(top, path)
    os.rename("b", "unplugged")
    async with volgraph.open(mirror()) as vol:
        for path in gfids:
            await vol.unlink(path)
            fill()
    assert os.path.getsize("a/brick/.glusterfs/volgraph.journal-overflow.1")
    os.rename("unplugged", "b")
    shutil.rmtree("a/filler")
    async with volgraph.open(top := mirror()) as vol:
        for gfid in gfids.values():
            assert await unexpected_results(top, gfid, FILE_FOPS) == {}
        assert (await vol.heal()).clean
        assert [path for path in gfids if await vol.exists(path)] == []

"""With strict-writes, removing files frees space on full disks, also during an outage."""

import os
import shutil
import subprocess
from contextlib import ExitStack, suppress

import pytest

import volgraph
from tests.support.cases import soak
from tests.support.cluster.strict_healing import StrictVolume
from volgraph.testing import FaultInjector
from volgraph.translators import Afr, Posix

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root"),
    pytest.mark.usefixtures("on_tmpfs"),
]

BIG = 2 << 20


@pytest.fixture
def disks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        for name in "abc":
            script = f"mkdir {name}; mkfs.ext4 -q -b 4096 -m 0 {name}.img 32M; mount -o loop {name}.img {name}"
            if subprocess.run(["sh", "-ec", script], capture_output=True).returncode:
                pytest.skip("cannot mount ext4 here")
            stack.callback(subprocess.run, ["umount", "--lazy", tmp_path / name], check=True)
            os.mkdir(f"{name}/brick")
        yield


@pytest.fixture(params=["xattr", "sidecar"])
async def s(disks, request):
    bricks = {
        name: Posix(f"disk-{name}", directory=os.path.abspath(f"{name}/brick"), metadata=request.param)
        for name in "abc"
    }
    links = {name: FaultInjector(name, [brick]) for name, brick in bricks.items()}
    afr = Afr("mirror", [*links.values()], strict_writes=True, self_heal_daemon=False)
    async with volgraph.open(afr) as vol:
        await vol.mkdir("/d")
        await vol.write_bytes("/d/big", b"x" * BIG)
        yield StrictVolume(vol, afr, links, bricks)


@pytest.fixture(params=[0, *map(soak, range(1, 16))])
def free_blocks(request):
    """The space that is left decides which write to the sidecar fails first."""
    return request.param


def fill_disks(free_blocks):
    for name in "abc":
        with open(f"{name}/filler", "ab", buffering=0) as filler:
            for size in 1 << 20, 4096, 4096:
                with suppress(OSError):
                    while True:
                        os.posix_fallocate(filler.fileno(), filler.seek(0, os.SEEK_END), size)
                os.fsync(filler.fileno())
            if free_blocks:
                filler.truncate(filler.seek(0, os.SEEK_END) - 4096 * free_blocks)
                os.fsync(filler.fileno())


@pytest.mark.parametrize(("before", "during"), [("", ""), ("", "c"), ("c", "a")], ids=["healthy", "outage", "rolling"])
async def test_unlink_frees_space_on_full_disks(s, before, during, free_blocks):
    await s.cut(before)
    for number in range(15):
        await s.vol.mkdir(f"/d/directory{number}")
        await s.vol.write_bytes(f"/d/file{number}", b"x")
    await s.cut(during)
    fill_disks(free_blocks)
    await s.vol.unlink("/d/big")
    await s.afr.protocol.sweeper.catch_up()
    assert shutil.disk_usage("b").free > BIG // 2
    await s.cut("")
    assert (await s.vol.heal()).clean


async def test_file_whose_recovery_needs_space_can_be_removed(s, free_blocks):
    await s.cut("c")
    async with await s.vol.open("/d/big", "ab") as file:
        await file.write(b"x" * BIG)
    await s.cut("a")
    fill_disks(free_blocks)
    with pytest.raises(OSError, match="No space"):
        await s.vol.chmod("/d/big", 0o600)
    await s.vol.rmtree("/d")
    await s.afr.protocol.sweeper.catch_up()
    assert shutil.disk_usage("c").free > BIG // 2

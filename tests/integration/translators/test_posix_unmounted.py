"""storage/posix: a new brick in the empty mount point of a disk that is not mounted."""

import errno
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import paths
from tests.support.rules import blame_mirror
from tests.support.storage.bricks import running
from tests.support.waiting import HANG_SECONDS
from volgraph.graph import Graph, State
from volgraph.graph.status import Code, cause_of, remedies_of
from volgraph.translators import Posix
from volgraph.translators.common import mountpoints
from volgraph.translators.common.mountpoints import missing_mount

FSTAB = rb"""# <file system> <mount point> <type> <options> <dump> <pass>
UUID=1 / ext4 errors=remount-ro 0 1
UUID=2	/mnt/a	ext4	defaults	0	2
UUID=3 /mnt/my\040photos/ ext4 defaults 0 2
#UUID=4 /mnt/commented ext4 defaults 0 2
UUID=5 none swap sw 0 0
UUID=6 swap swap sw 0 0
/mnt/incomplete
"""
ROOT = b"22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n"


def mounted(point: str) -> bytes:
    return ROOT + f"40 22 8:17 / {point} rw,relatime shared:2 - ext4 /dev/sdb1 rw\n".encode()


@pytest.mark.parametrize(
    ("directory", "table", "missing"),
    [
        ("/mnt/a", ROOT, "/mnt/a"),
        ("/mnt/a/deep/brick", ROOT, "/mnt/a"),
        ("/mnt/my photos/brick", ROOT, "/mnt/my photos"),
        ("/mnt/a", mounted("/mnt/a"), ""),
        ("/mnt/a/deep/brick", mounted("/mnt/a/deep"), ""),
        ("/mnt/a/brick", mounted("/mnt"), "/mnt/a"),
        ("/mnt/my photos", mounted(r"/mnt/my\040photos"), ""),
        ("/mnt/ab", ROOT, ""),
        ("/mnt/commented", ROOT, ""),
        ("/mnt/incomplete", ROOT, ""),
        ("/none", ROOT, ""),
        ("/home/me/brick", b"", ""),
    ],
)
def test_missing_mount_finds_unmounted_fstab_entry(directory: str, table: bytes, missing: str) -> None:
    assert missing_mount(os.fsencode(directory), FSTAB, table) == os.fsencode(missing)


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty mount point that fstab names."""
    point = tmp_path / "disk"
    point.mkdir()
    (tmp_path / "fstab").write_text(f"UUID=1 {point} ext4 defaults 0 2\n")
    monkeypatch.setattr(mountpoints, "FSTAB", str(tmp_path / "fstab"))
    return point


@pytest.mark.anyio
async def test_unmounted_disk_stays_untouched_and_gets_mount_hint(disk: Path) -> None:
    with pytest.raises(OSError) as caught:
        async with running(disk):
            pass

    assert caught.value.errno == errno.ENODEV
    assert cause_of(caught.value) == Code.UNMOUNTED
    assert [remedy.argv for remedy in remedies_of(caught.value)] == [("mount", str(disk))]
    assert os.listdir(disk) == []


@pytest.mark.anyio
async def test_mirror_of_unmounted_disks_stays_down_and_uninitialized(disk: Path, tmp_path: Path) -> None:
    for name in ("a", "b"):
        (disk / name).mkdir()
    bricks = [Posix(name, directory=str(disk / name)) for name in ("a", "b")]
    async with Graph(mirror := blame_mirror("mirror", bricks)) as graph:
        await graph.heard_from_all(HANG_SECONDS)
        assert mirror.state is State.DOWN
        for brick in bricks:
            (problem,) = brick.diagnose()
            assert (problem.code, problem.message) == (Code.UNMOUNTED, brick.down_reason)
            assert [remedy.argv for remedy in problem.remedies] == [("mount", str(disk))]
    assert [os.listdir(disk / name) for name in ("a", "b")] == [[], []]


@pytest.mark.anyio
async def test_mkdir_is_never_suggested_below_possible_mount_point(disk: Path, tmp_path: Path) -> None:
    """Below an empty mount point, the files would go to the system disk."""
    (tmp_path / "usb").mkdir()
    places = {
        "forgotten": [(), ("mkdir", "-p", f"{tmp_path}/forgotten")],
        "disk/a": [("mount", str(disk))],
        "usb/a": [()],
        "usb/none/a": [()],
    }
    bricks = [Posix(name.replace("/", "-"), directory=f"{tmp_path}/{name}") for name in places]
    async with Graph(blame_mirror("mirror", bricks)) as graph:
        await graph.heard_from_all(HANG_SECONDS)
        assert [[remedy.argv for remedy in brick.diagnose()[0].remedies] for brick in bricks] == list(places.values())


@pytest.mark.anyio
async def test_existing_brick_opens_despite_unmounted_fstab_entry(disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """fstab may name a disk that was replaced by a plain directory long ago."""
    with monkeypatch.context() as patch:
        patch.setattr(mountpoints, "FSTAB", "/nowhere/fstab")
        async with running(disk) as driver:
            await driver.file(b"f")
    async with running(disk) as driver:
        assert await driver.names() == [b"f"]


@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("unshare") is None, reason="NOT RUN: needs root, and unshare")
def test_mirror_is_writable_only_after_fstab_disks_are_mounted(tmp_path: Path) -> None:
    """In a mount namespace of its own, with an fstab of its own."""
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
    (tmp_path / "fstab").write_text("".join(f"tmpfs {tmp_path}/{name} tmpfs size=9M 0 0\n" for name in ("a", "b")))
    (tmp_path / "f").write_text("precious")
    bricks = "".join(f"volume {name}\n type storage/posix\n option directory {name}\nend-volume\n" for name in "ab")
    (tmp_path / "m.vol").write_text(f"{bricks}volume m\n type cluster/afr\n subvolumes a b\nend-volume\n")
    volgraph = f"{sys.executable} -m volgraph"
    script = f"""
        mount --bind fstab /etc/fstab || exit 77
        {volgraph} cp f m.vol:/ && echo "written to the disk of the system"
        ls -A a b
        mount {tmp_path}/a && mount {tmp_path}/b || exit 77
        {volgraph} cp f m.vol:/ && {volgraph} cat m.vol:/f
    """
    environment = {**os.environ, "PYTHONPATH": str(paths.ROOT)}
    command = ["unshare", "-m", "sh", "-c", script]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    if done.returncode == 77 or "unshare" in done.stderr:
        pytest.skip("NOT RUN: no mounts of one's own here")

    assert done.stdout == "a:\n\nb:\nprecious"
    for name in ("a", "b"):
        assert f"run: mount {tmp_path}/{name}\n" in done.stderr

"""storage/posix: its directory is missing, or its disk is mounted at the wrong place."""

import errno
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.storage.bricks import in_both_modes, running
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.status import Code, Remedy, cause_of, remedies_of
from volgraph.translators.common.mountpoints import IF_MOVED, create_on_empty_disk, diagnose_missing
from volgraph.translators.storage.posix.disk.diagnose import check_no_nested_brick


class WithMounts(Disk):
    """Reports disks as mounted at these directories."""

    def __init__(self, *points: Path) -> None:
        self.points = points

    def mounts(self) -> bytes:
        return b"".join(b"40 22 8:17 / %b rw - ext4 /dev/sdb1 rw\n" % os.fsencode(point) for point in self.points)


@pytest.fixture
def usb(tmp_path: Path) -> Path:
    """The mount point of a disk, beside other things."""
    (tmp_path / "photos.vol").touch()
    (tmp_path / "usb").mkdir()
    return tmp_path / "usb"


def test_hint_names_mount_point_rather_than_brick_directory(usb: Path) -> None:
    for subdirectory in ("photos", "backup/photos"):
        wanted = f"mount the disk that holds the directory {subdirectory} at {usb}"
        assert diagnose_missing(WithMounts(), f"{usb}/{subdirectory}") == (Code.UNMOUNTED, (Remedy(wanted),))


def test_missing_mount_point_gets_mount_hint(usb: Path) -> None:
    usb.rmdir()

    assert diagnose_missing(WithMounts(), str(usb)) == (Code.UNMOUNTED, (Remedy(f"mount the disk at {usb}"),))


def test_symlinked_brick_is_diagnosed_like_its_target(usb: Path) -> None:
    (link := usb.parent / "link").symlink_to(usb / "photos")

    assert diagnose_missing(WithMounts(), str(link)) == diagnose_missing(WithMounts(), f"{usb}/photos")


@pytest.mark.parametrize(
    ("directory", "point"),
    [
        ("/run/media/anna/USB B/photos", "/run/media/anna/USB B"),
        ("/media/anna/USB/photos/new", "/media/anna/USB"),
        ("/media/disk7/photos/new", ""),
    ],
)
def test_hint_infers_desktop_automount_point(directory: str, point: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pwd.getpwnam", {"anna": 1}.__getitem__)
    _, (mount, *others) = diagnose_missing(WithMounts(), directory)

    assert not point or mount.purpose.endswith(f" {os.path.relpath(directory, point)} at {point}")
    assert others == [IF_MOVED] or not point


def test_missing_parent_suggests_correcting_the_spec(usb: Path) -> None:
    usb.rmdir()

    assert IF_MOVED in diagnose_missing(WithMounts(), f"{usb}/photos")[1]


def test_brick_directory_is_created_only_on_empty_mounted_disk(usb: Path) -> None:
    wanted = f"{usb}/backup/photos"
    create_on_empty_disk(WithMounts(), wanted)
    create_on_empty_disk(WithMounts(usb.parent), wanted)
    assert os.listdir(usb) == []

    (usb / "lost+found").mkdir()
    assert diagnose_missing(WithMounts(usb), wanted)[0] == Code.BLANK
    create_on_empty_disk(WithMounts(usb), wanted)
    assert os.path.isdir(wanted)


def test_brick_directory_is_not_created_beside_other_files(usb: Path) -> None:
    (usb / "letters").mkdir()
    create_on_empty_disk(WithMounts(usb), f"{usb}/photos")

    assert os.listdir(usb) == ["letters"]
    code, remedies = diagnose_missing(WithMounts(usb), f"{usb}/photos")
    assert (code, [remedy.argv for remedy in remedies]) == (Code.UNMOUNTED, [(), ("mkdir", f"{usb}/photos")])


@in_both_modes
@pytest.mark.anyio
async def test_directory_containing_a_brick_is_refused_as_brick(mode: str, usb: Path) -> None:
    (usb / "photos").mkdir()
    async with running(usb / "photos", mode=mode):
        pass
    with pytest.raises(OSError) as caught:
        async with running(usb, mode=mode):
            pass

    assert (caught.value.errno, cause_of(caught.value)) == (errno.ENODEV, Code.MISCONFIGURED)
    assert f"{usb}/photos" in remedies_of(caught.value)[0].purpose
    assert os.listdir(usb) == ["photos"]


@pytest.mark.parametrize("subdirectory", ["photos", "backup/photos"])
def test_disk_mounted_at_brick_directory_gets_remount_hints(subdirectory: str, usb: Path) -> None:
    place = usb / subdirectory
    handles = place / subdirectory / ".glusterfs/00/00"
    handles.mkdir(parents=True)
    (handles / "00000000-0000-0000-0000-000000000001").symlink_to("../../..")
    fd = os.open(place, os.O_RDONLY)
    try:
        with pytest.raises(OSError) as caught:
            check_no_nested_brick(WithMounts(place), str(place), fd)
    finally:
        os.close(fd)

    unmount, mount = remedies_of(caught.value)
    assert unmount.argv == ("umount", str(place))
    assert mount.purpose.endswith(f" {usb}")


@pytest.mark.nightly
@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("unshare") is None, reason="NOT RUN: needs root, and unshare")
def test_hints_recover_from_wrongly_mounted_and_replaced_disk(tmp_path: Path) -> None:
    """In a mount namespace of its own."""
    for name in ("a", "b", "disk", "new"):
        (tmp_path / name).mkdir()
    bricks = "".join(
        f"volume {name}\n type storage/posix\n option directory {name}/photos\nend-volume\n" for name in "ab"
    )
    (tmp_path / "m.vol").write_text(f"{bricks}volume m\n type cluster/afr\n subvolumes a b\nend-volume\n")
    (tmp_path / "f").write_text("precious")
    volgraph = f"{sys.executable} -m volgraph"
    script = f"""
        mount -t tmpfs -o size=9M a a && mount -t tmpfs -o size=9M b disk && mount --bind disk b || exit 77
        mkdir a/photos b/photos && {volgraph} cp f m.vol:/ || exit 1
        umount b && mkdir b/photos && mount --bind disk b/photos || exit 77
        {volgraph} accept m.vol b && echo "accepted the wrong directory"
        {volgraph} status m.vol
        umount b/photos && mount --bind disk b && {volgraph} heal m.vol  # that issues a new ticket
        {volgraph} status --check m.vol && echo "all is well"
        umount b && rmdir b/photos
        {volgraph} accept m.vol b && echo "accepted the mount point"; ls -A b
        mount -t tmpfs -o size=9M new b || exit 77
        {volgraph} heal m.vol
        {volgraph} accept m.vol b; cat b/photos/f
    """
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    command = ["unshare", "-m", "sh", "-c", script]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    if done.returncode == 77 or "unshare" in done.stderr:
        pytest.skip("NOT RUN: no mounts of one's own here")

    right = f"umount {tmp_path}/b/photos"
    assert f"{tmp_path}/b/photos is not a brick" in done.stderr
    assert f"run: {right}\n" in done.stdout, done.stdout
    assert "accepted" not in done.stdout
    assert "all is well\n" in done.stdout
    assert f"the disk at {tmp_path}/b is empty" in done.stdout
    assert "run: volgraph accept m.vol b\n" in done.stdout
    assert done.stdout.endswith("precious")

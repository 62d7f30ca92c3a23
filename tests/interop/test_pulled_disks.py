"""A real ext4 below a mirror is shut down, which drops its unwritten data, and is mounted again."""

import fcntl
import os
import shutil
import struct
import subprocess
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

import volgraph
from tests.support.gluster.disk_images import mounted
from tests.support.mirrors import disk_mirror
from volgraph.translators import Posix

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root"),
    pytest.mark.skipif(not shutil.which("mkfs.ext4"), reason="needs mkfs.ext4"),
]

SHUT_DOWN, WITHOUT_FLUSH = 0x8004587D, 2


def pull(disk: Path) -> None:
    fd = os.open(disk, os.O_RDONLY)
    try:
        fcntl.ioctl(fd, SHUT_DOWN, struct.pack("I", WITHOUT_FLUSH))
    finally:
        os.close(fd)


@pytest.mark.parametrize("is_pulled", [True, False])
def test_pulled_disk_is_suspect_at_next_start(tmp_path: Path, is_pulled: bool) -> None:
    image, disk, other = tmp_path / "image", tmp_path / "disk", tmp_path / "b"
    disk.mkdir()
    other.mkdir()
    image.touch()
    os.truncate(image, 16 << 20)
    subprocess.run(["mkfs.ext4", "-q", image], check=True)

    new_graph = partial(disk_mirror, disk / "a", other, self_heal_daemon=False, read_subvolume="a")

    with mounted(image, disk):
        (disk / "a").mkdir()
        with volgraph.open_sync(new_graph()) as vol:
            vol.write_bytes("/x", b"old")
        with suppress(OSError), volgraph.open_sync(new_graph()) as vol:  # the shutdown cannot be recorded
            subprocess.run(["sync", "-f", disk], check=True)  # in tests a brick syncs nothing itself
            vol.write_bytes("/new", b"a photo")
            if is_pulled:
                pull(disk)
    with mounted(image, disk), volgraph.open_sync(new_graph()) as vol:
        assert [brick.suspect for brick in vol.graph.find(Posix)] == [is_pulled, False]
        assert vol.read_bytes("/new") == b"a photo"
        assert vol.heal(verify=True).clean
        assert (disk / "a/new").read_bytes() == b"a photo"

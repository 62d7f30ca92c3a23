"""File systems for bricks."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.gluster.real_gluster import Missing

IMAGE_SIZE = "4G"
MKFS_OPTIONS = "nodiscard,lazy_itable_init=0,lazy_journal_init=0"
"""Keep the image allocated, and leave the kernel no tables to initialize during a measurement."""


def file_system(directory: str) -> str:
    """Return the type of the file system, such as ext4."""
    found = subprocess.run(["df", "--output=fstype", directory], capture_output=True, text=True, check=True)
    return found.stdout.split()[-1]


def is_on_root_file_system(directory: str) -> bool:
    return os.stat(directory).st_dev == os.stat("/").st_dev


@contextmanager
def loop_image(parent: str) -> Iterator[str]:
    """Yield the mount point of a new ext4 in a file below `parent`. Raise `Missing` if none can be mounted.

    Syncs are real, because the loop device syncs the file at each flush.
    """
    if os.geteuid():
        raise Missing("a loop image", "needs root")
    with TemporaryDirectory(prefix="volgraph-bench-", dir=parent) as workdir:
        image, mount_point = Path(workdir, "image"), Path(workdir, "mnt")
        mount_point.mkdir()
        require_success("fallocate", "--length", IMAGE_SIZE, image)
        require_success("mkfs.ext4", "-q", "-E", MKFS_OPTIONS, image)
        try:
            require_success("mount", "-o", "loop", image, mount_point)
            yield str(mount_point)
        finally:
            if mount_point.is_mount():  # the loop device goes with the mount
                # In its own session, it survives a second Ctrl-C.
                subprocess.run(["umount", "--lazy", mount_point], check=True, start_new_session=True)


def require_success(program: str, *arguments: str | Path) -> None:
    """Run a program, and raise `Missing` if it is not installed or fails."""
    if shutil.which(program) is None:
        raise Missing(program)
    done = subprocess.run([program, *arguments], capture_output=True, text=True)
    if done.returncode:
        raise Missing(f"{program} {arguments[0]}", done.stderr.strip().partition("\n")[0])

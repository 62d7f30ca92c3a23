"""Mount new file systems, as root."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

import pytest


@contextmanager
def mounted(point: str, *words: str) -> Iterator[None]:
    if not os.path.exists(point):
        os.makedirs(point)
    done = subprocess.run(["mount", *words, point], capture_output=True, text=True)
    if done.returncode:
        pytest.skip(f"cannot mount a file system here: {done.stderr.strip()}")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", point], check=True)


def file_system(point: str, kind: str) -> AbstractContextManager[None]:
    if kind == "tmpfs":
        return mounted(point, "-t", "tmpfs", "tmpfs")
    if not shutil.which(f"mkfs.{kind}"):
        pytest.skip(f"needs mkfs.{kind}")
    mebibytes, options = {"ext4": (32, ("-b", "4096", "-I", "256")), "xfs": (320, ()), "btrfs": (128, ())}[kind]
    with open(f"{point}.img", "wb") as image:
        image.truncate(mebibytes << 20)
    subprocess.run([f"mkfs.{kind}", "-q", *options, f"{point}.img"], check=True)
    return mounted(point, "-o", "loop", f"{point}.img")

"""Whole programs in a mounted unify, beside mergerfs: `python -m benchmarks.pools` (as root, a minute; `apt install
mergerfs`). Both join three folders in memory (`/dev/shm`)."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.mounts import compare, is_quick
from tests.support.gluster.mounts import bricks, mounted
from tests.support.gluster.volfiles import volume

TURNS = 3
SPEC = bricks("abcd") + volume("pool", "cluster/unify", {"namespace": "d"}, *"abc")


@contextmanager
def ours_mounted(folder: Path) -> Iterator[Path]:
    folder.mkdir()
    with mounted(folder, spec=SPEC) as mount:
        yield mount.path


@contextmanager
def mergerfs_mounted(folder: Path) -> Iterator[Path]:
    """With the policy that is the nearest to ours in all its versions: new files by chance, on any disk."""
    disks, mount = [folder / name for name in "abc"], folder / "mnt"
    for each in (*disks, mount):
        each.mkdir(parents=True)
    options = "category.create=rand,minfreespace=1M"
    subprocess.run(["mergerfs", "-o", options, ":".join(map(str, disks)), mount], check=True)
    try:
        yield mount
    finally:
        subprocess.run(["umount", mount], check=True)


def main() -> int:
    compare({"mergerfs": mergerfs_mounted, "volgraph": ours_mounted}, TURNS, is_quick(__doc__))
    return 0


if __name__ == "__main__":
    sys.exit(main())

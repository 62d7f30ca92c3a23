"""Common tools in a mounted unify, against mergerfs: `python -m benchmarks.pools`.

It needs root and `apt install mergerfs`, and takes a minute. Both pool three directories in `/dev/shm`.
"""

import shutil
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
def ours_mounted(workdir: Path) -> Iterator[Path]:
    workdir.mkdir()
    with mounted(workdir, spec=SPEC) as mount:
        yield mount.path


@contextmanager
def mergerfs_mounted(workdir: Path) -> Iterator[Path]:
    """Mount mergerfs with random placement, the closest policy to unify's that all its versions support."""
    disks, mount = [workdir / name for name in "abc"], workdir / "mnt"
    for each in (*disks, mount):
        each.mkdir(parents=True)
    options = "category.create=rand,minfreespace=1M"
    subprocess.run(["mergerfs", "-o", options, ":".join(map(str, disks)), mount], check=True)
    try:
        yield mount
    finally:
        subprocess.run(["umount", mount], check=True)


def main() -> int:
    quick = is_quick(__doc__)
    if shutil.which("mergerfs") is None:
        print("NOT RUN: needs mergerfs", file=sys.stderr)
        return 1
    compare({"mergerfs": mergerfs_mounted, "volgraph": ours_mounted}, TURNS, quick)
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""Common tools in a mounted unify, against mergerfs: `python -m benchmarks.pools`.

It needs root and `apt install mergerfs`, and takes a minute. Both pool three directories in `/dev/shm`.
"""

import argparse
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.gluster.mounts import bricks, mounted
from tests.support.gluster.volfiles import volume
from tests.support.paths import ROOT

TURNS, BLOCKS = 3, 200
SPEC = bricks("abcd") + volume("pool", "cluster/unify", {"namespace": "d"}, *"abc")

type Seconds = dict[str, float]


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


def time_commands(mount: Path, source: Path, mib: int) -> Seconds:
    """Return the seconds that each command takes, in execution order."""
    durations: Seconds = {}

    def run(name: str, *command: str | Path) -> None:
        began = time.perf_counter()
        subprocess.run(command, check=True, capture_output=True)
        durations[name] = time.perf_counter() - began

    run("cp -r", "cp", "-r", source, mount / "tree")
    run("git clone", "git", "clone", "-q", "--no-hardlinks", source, mount / "clone")
    run("git status", "git", "-C", mount / "clone", "status")
    run("git status again", "git", "-C", mount / "clone", "status")
    run("rm -rf", "rm", "-rf", mount / "tree", mount / "clone")
    blocks = mount / "blocks"
    run("write 1 MiB blocks", "dd", "if=/dev/zero", f"of={blocks}", "bs=1M", f"count={mib}")
    subprocess.run(["dd", f"if={blocks}", "iflag=nocache", "count=0"], check=True, capture_output=True)
    run("read 1 MiB blocks", "dd", f"if={blocks}", "of=/dev/null", "bs=1M")
    blocks.unlink()
    return durations


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="one turn with an empty repository, as a smoke test")
    quick = parser.parse_args().quick
    if shutil.which("mergerfs") is None:
        print("NOT RUN: needs mergerfs", file=sys.stderr)
        return 1
    durations: dict[object, list[Seconds]] = {mergerfs_mounted: [], ours_mounted: []}
    with TemporaryDirectory(dir="/dev/shm") as temporary:
        source = Path(temporary, "source")
        git = ["init"] if quick else ["clone", "--depth", "1", ROOT.as_uri()]
        subprocess.run(["git", *git, "-q", source], check=True)
        for number in range(1 if quick else TURNS):
            for mounter, turns in durations.items():
                with mounter(Path(temporary, f"{mounter.__name__}-{number}")) as mount:
                    turns.append(time_commands(mount, source, 1 if quick else BLOCKS))
    print(f"{'seconds, warm':20}{'mergerfs':>10}{'volgraph':>10}{'ratio':>7}")
    for command in durations[ours_mounted][0]:
        peer, ours = (min(turn[command] for turn in turns) for turns in durations.values())
        print(f"{command:20}{peer:10.2f}{ours:10.2f}{ours / peer:7.2f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())

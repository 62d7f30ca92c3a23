"""Whole programs in a mounted mirror, beside GlusterFS's: `python -m benchmarks.mounts` (as root, one to ten minutes).

All have two copies in memory (`/dev/shm`). GlusterFS runs as it is installed: two brick processes and its FUSE client;
and once more with both bricks in the client, as no one installs it, but as our `volgraph mount` over two directories
works.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.afr import replicate_volfile as without_servers
from tests.support.gluster.mounts import mounted
from tests.support.gluster.real_gluster import Gluster
from tests.support.gluster.volfiles import replicate_volfile

TURNS = 2
BLOCKS = 200
SOURCE = Path(__file__).parents[1]

Seconds = dict[str, float]
Place = Callable[[Path], AbstractContextManager[Path]]
"""Mounts a volume that keeps its files in the given folder."""


def programs(where: Path, source: Path) -> Seconds:
    """The seconds of each program, in the order in which they ran."""
    taken: Seconds = {}

    def run(name: str, *command: str | Path) -> None:
        begun = time.perf_counter()
        subprocess.run(command, check=True, capture_output=True)
        taken[name] = time.perf_counter() - begun

    run("cp -r", "cp", "-r", source, where / "tree")
    run("git clone", "git", "clone", "-q", "--no-hardlinks", source, where / "clone")
    run("git status", "git", "-C", where / "clone", "status")
    run("git status again", "git", "-C", where / "clone", "status")
    run("rm -rf", "rm", "-rf", where / "tree", where / "clone")
    blocks = where / "blocks"
    run("write 1 MiB blocks", "dd", "if=/dev/zero", f"of={blocks}", "bs=1M", f"count={BLOCKS}")
    subprocess.run(["dd", f"if={blocks}", "iflag=nocache", "count=0"], check=True, capture_output=True)
    run("read 1 MiB blocks", "dd", f"if={blocks}", "of=/dev/null", "bs=1M")
    blocks.unlink()
    return taken


@contextmanager
def gluster_mounted(folder: Path) -> Iterator[Path]:
    folder.mkdir()
    with Gluster(folder) as gluster:
        bricks = [gluster.brick(name) for name in "ab"]
        yield gluster.mount("mnt", replicate_volfile([brick.remote for brick in bricks]), "contents").path


@contextmanager
def gluster_alone_mounted(folder: Path) -> Iterator[Path]:
    """Without brick processes."""
    folder.mkdir()
    with Gluster(folder) as gluster:
        yield gluster.mount("mnt", without_servers([folder / name for name in "ab"]), "contents").path


@contextmanager
def ours_mounted(folder: Path) -> Iterator[Path]:
    folder.mkdir()
    with mounted(folder) as mount:
        yield mount.path


def compare(ours: Place, peers: Mapping[str, Place], turns: int = TURNS) -> None:
    """Print the seconds of each program in all of these, and the ratios to the peers."""
    places = (ours, *peers.values())
    taken: list[list[Seconds]] = [[] for _ in places]
    with TemporaryDirectory(dir="/dev/shm") as temporary:
        folder = Path(temporary)
        source = folder / "source"
        subprocess.run(["git", "clone", "-q", "--depth", "1", SOURCE.as_uri(), source], check=True)
        for number in range(turns):
            for which, (place, found) in enumerate(zip(places, taken, strict=True)):
                with place(folder / f"{which}-{number}") as mount:
                    found.append(programs(mount, source))
    print(f"{'seconds':20}{'volgraph':>10}" + "".join(f"{peer:>16}{'ratio':>7}" for peer in peers))
    for name in taken[0][0]:
        mine, *others = (min(turn[name] for turn in found) for found in taken)
        print(f"{name:20}{mine:10.2f}" + "".join(f"{other:16.2f}{mine / other:7.2f}" for other in others))


def main() -> int:
    compare(ours_mounted, {"GlusterFS": gluster_mounted, "in one process": gluster_alone_mounted})
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""Whole programs in a mounted mirror, against a GlusterFS mount: `python -m benchmarks.mounts [--quick]` (as root).

Each volume has two replicas in `/dev/shm`. GlusterFS has its defaults: glusterd creates the volume, and the mount uses
its client volfile and the default kernel caching. volgraph runs with local bricks, and with one server per brick.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.gluster.glusterd import running_cluster
from tests.support.gluster.mounts import afr_volume, mounted, served
from tests.support.gluster.real_gluster import Gluster

TURNS = 2
BLOCKS = 200
SOURCE = Path(__file__).parents[1]

Seconds = dict[str, float]
Place = Callable[[Path], AbstractContextManager[Path]]
"""Mounts a volume that keeps its files in the given folder."""


def programs(where: Path, source: Path, mib: int) -> Seconds:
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
    run("write 1 MiB blocks", "dd", "if=/dev/zero", f"of={blocks}", "bs=1M", f"count={mib}")
    subprocess.run(["dd", f"if={blocks}", "iflag=nocache", "count=0"], check=True, capture_output=True)
    run("read 1 MiB blocks", "dd", f"if={blocks}", "of=/dev/null", "bs=1M")
    blocks.unlink()
    return taken


@contextmanager
def gluster_mounted(folder: Path) -> Iterator[Path]:
    folder.mkdir()
    with running_cluster(folder) as cluster, Gluster(folder) as gluster:
        yield gluster.mount("mnt", cluster.volume("bench", "replica", "2", bricks=2).volfile, "all").path


@contextmanager
def ours_mounted(folder: Path) -> Iterator[Path]:
    folder.mkdir()
    with mounted(folder) as mount:
        yield mount.path


@contextmanager
def served_mounted(directory: Path) -> Iterator[Path]:
    for name in "ab":
        (directory / name).mkdir(parents=True)
    with (
        served(directory / "a", "a") as a,
        served(directory / "b", "b") as b,
        mounted(directory, spec=a + b + afr_volume("mirror", "ab")) as mount,
    ):
        yield mount.path


def is_quick(description: str | None) -> bool:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument(
        "--quick", action="store_true", help="one turn with an empty repository: the figures mean nothing"
    )
    return bool(parser.parse_args().quick)


def compare(places: Mapping[str, Place], turns: int, quick: bool) -> None:
    """Print the best seconds of each program in each place, and the ratio to the first place, which is the peer."""
    taken: dict[str, list[Seconds]] = {name: [] for name in places}
    with TemporaryDirectory(dir="/dev/shm") as temporary:
        source = Path(temporary, "source")
        git = ["init"] if quick else ["clone", "--depth", "1", SOURCE.as_uri()]
        subprocess.run(["git", *git, "-q", source], check=True)
        for number in range(1 if quick else turns):
            for name, place in places.items():
                with place(Path(temporary, f"{name}-{number}")) as mount:
                    taken[name].append(programs(mount, source, 1 if quick else BLOCKS))
    peer, *ours = places
    print(f"{'seconds':20}{peer:>10}" + "".join(f"{name:>12}{'ratio':>7}" for name in ours))
    for program in taken[peer][0]:
        base, *others = (min(turn[program] for turn in found) for found in taken.values())
        print(f"{program:20}{base:10.2f}" + "".join(f"{other:12.2f}{other / base:7.2f}" for other in others))


def main() -> int:
    compare({"GlusterFS": gluster_mounted, "local": ours_mounted, "served": served_mounted}, TURNS, is_quick(__doc__))
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""Common tools in a mounted mirror, against a GlusterFS mount: `python -m benchmarks.mounts [--quick]` (as root).

The replicas are in `/dev/shm`. GlusterFS has its defaults: glusterd creates the volume, and the mount uses its client
volfile and the default kernel caching. Both have two replicas. volgraph runs with local bricks, and with one
server per brick. `benchmarks.deployed` has the recommended mirror.
"""

import argparse
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.gluster.glusterd import running_cluster
from tests.support.gluster.mounts import blame_volume, bricks, mounted, served
from tests.support.gluster.real_gluster import Gluster
from tests.support.gluster.volfiles import volume
from tests.support.rules import BLAME_PAIR

TURNS = 2
BLOCKS = 200
SOURCE = Path(__file__).parents[1]

type Seconds = dict[str, float]
type Mounter = Callable[[Path], AbstractContextManager[Path]]
"""Mounts a volume whose bricks are in the given directory."""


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


@contextmanager
def gluster_mounted(workdir: Path) -> Iterator[Path]:
    workdir.mkdir()
    with running_cluster(workdir) as cluster, Gluster(workdir) as gluster:
        created = cluster.volume("bench", "replica", "2", bricks=2)
        yield gluster.mount("mnt", created.volfile, "all").path


@contextmanager
def ours_mounted(workdir: Path) -> Iterator[Path]:
    workdir.mkdir()
    with mounted(workdir, spec=bricks("ab") + blame_volume("mirror", "ab")) as mount:
        yield mount.path


@contextmanager
def served_mirror(workdir: Path, names: str, options: Mapping[str, str]) -> Iterator[str]:
    """Start one server per letter, and yield the spec of their mirror with these afr options."""
    for name in names:
        (workdir / name).mkdir(parents=True)
    with ExitStack() as stack:
        clients = "".join(stack.enter_context(served(workdir / name, name)) for name in names)
        yield clients + volume("mirror", "cluster/afr", dict(options), *names)


@contextmanager
def served_mounted(workdir: Path) -> Iterator[Path]:
    with served_mirror(workdir, "ab", BLAME_PAIR) as spec, mounted(workdir, spec=spec) as mount:
        yield mount.path


MOUNTS: dict[str, Mounter] = {
    "GlusterFS": gluster_mounted,
    "local": ours_mounted,
    "served": served_mounted,
}


def is_quick(description: str | None) -> bool:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument(
        "--quick", action="store_true", help="one turn with an empty repository: the figures mean nothing"
    )
    return bool(parser.parse_args().quick)


def compare(mounters: Mapping[str, Mounter], turns: int, quick: bool) -> None:
    """Print each command's best time on each mount, and its ratio to the first mount, which is the peer."""
    durations: dict[str, list[Seconds]] = {name: [] for name in mounters}
    with TemporaryDirectory(dir="/dev/shm") as temporary:
        source = Path(temporary, "source")
        git = ["init"] if quick else ["clone", "--depth", "1", SOURCE.as_uri()]
        subprocess.run(["git", *git, "-q", source], check=True)
        for number in range(1 if quick else turns):
            for name, mounter in mounters.items():
                with mounter(Path(temporary, f"{name}-{number}")) as mount:
                    durations[name].append(time_commands(mount, source, 1 if quick else BLOCKS))
    peer, *ours = mounters
    print(f"{'seconds':20}{peer:>10}" + "".join(f"{name:>15}{'ratio':>7}" for name in ours))
    for command in durations[peer][0]:
        base, *others = (min(turn[command] for turn in results) for results in durations.values())
        print(f"{command:20}{base:10.2f}" + "".join(f"{other:15.2f}{other / base:7.2f}" for other in others))


def main() -> int:
    compare(MOUNTS, TURNS, is_quick(__doc__))
    return 0


if __name__ == "__main__":
    sys.exit(main())

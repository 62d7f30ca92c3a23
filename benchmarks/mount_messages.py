"""Messages per file that a mount sends to all its servers, including the unlocks and sweeps that follow a command.

`python -m benchmarks.mount_messages MIRROR [--nocto]` (as root) runs one turn, and lists the procedures.

To be independent of the machine, the mount has `--cache 3600`, and its caches are expired before each command,
as after a pause with the default of a second. A command that runs "again" keeps them. Eager locks still end by a timer,
and the replicas' mtimes differ by chance, so the table has the best of three turns.
"""

import argparse
import json
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import attrs
import pytest

from benchmarks.measure import QUICK, Scale
from benchmarks.tables import Row, Table
from tests.support.gluster.mounts import Mounted, mounted, require_fuse, served
from tests.support.gluster.volfiles import volume
from tests.support.rules import BLAME_PAIR, STRICT

FILES = 200
TURNS = 3
SETTLE_SECONDS = 2.3
"""The time after a change in which eager locks end."""
RELEASE_SECONDS = 0.2
"""The time after a read in which its file is released."""

MIRRORS = {"blame": ("ab", BLAME_PAIR), "recommended": ("abc", STRICT)}
BOUNDS = {
    "cp -r": {"blame": 16, "recommended": 16},
    "git clone": {"blame": 27, "recommended": 32},
    "git status": {"blame": 5, "recommended": 4.5},
    "rm -rf": {"recommended": 12},
    "git status again, nocto": {"blame": 0.5, "recommended": 0.7},
    "import again, nocto": {"blame": 0.5, "recommended": 0.7},
}
COUNTED = (sys.executable, "-m", "benchmarks.counted_mount")
GIT_SETTINGS = ("user.name=a", "user.email=a@example.org", "gc.auto=0", "core.preloadIndex=true")
GIT = ("git", *(word for setting in GIT_SETTINGS for word in ("-c", setting)))
IMPORT = "import sys; sys.path.insert(0, sys.argv[1]); [__import__(name) for name in sys.argv[2:]]"

type Command = Sequence[str | Path]
_busy = threading.RLock()
"""Held while a command runs. Mounts are measured concurrently, but only their pauses overlap."""


def mount_messages(scale: Scale) -> Table:
    files, turns, settle = (10, 1, RELEASE_SECONDS) if scale is QUICK else (FILES, TURNS, SETTLE_SECONDS)
    table = Table("mount messages", f"per file of {files}, to two servers (blame) or three", "wall", [])
    try:
        require_fuse()
    except pytest.skip.Exception as reason:
        return attrs.evolve(table, rows=[Row("all", not_run=str(reason).removeprefix("NOT RUN: "))])

    def best_rows(mirror: str, nocto: bool) -> list[Row]:
        results = [count_turn(mirror, nocto, files, settle) for _ in range(turns)]
        best = {step: min(each[step].total() for each in results) / files for step in results[0]}
        return [_row(mirror, f"{step}, nocto" if nocto else step, count) for step, count in best.items()]

    with ThreadPoolExecutor() as pool:
        for rows in [pool.submit(best_rows, mirror, nocto) for mirror in MIRRORS for nocto in (False, True)]:
            table.rows.extend(rows.result())
    return table


def _row(mirror: str, step: str, count: float) -> Row:
    row = Row(f"{mirror}: {step}", figure=f"{count:.2f}")
    if mirror not in BOUNDS.get(step, {}):
        return row
    return attrs.evolve(row, bound=f"<= {BOUNDS[step][mirror]}", met=count <= BOUNDS[step][mirror])


@contextmanager
def _served_mirror(workdir: Path, names: str, options: Mapping[str, str]) -> Iterator[str]:
    """Start one server per letter, and yield the spec of their mirror with these afr options."""
    for name in names:
        (workdir / name).mkdir(parents=True)
    with ExitStack() as stack:
        clients = "".join(stack.enter_context(served(workdir / name, name)) for name in names)
        yield clients + volume("mirror", "cluster/afr", dict(options), *names)


def count_turn(mirror: str, nocto: bool, files: int, settle: float) -> dict[str, Counter[str]]:
    """Return the messages of each step on a new volume, by procedure."""
    with TemporaryDirectory(dir="/dev/shm") as name, ExitStack() as stack:
        with _busy:
            modules = source_repository(source := Path(name, "source"), files)
            spec = stack.enter_context(_served_mirror(Path(name), *MIRRORS[mirror]))
            options = "cache=3600,nocto" if nocto else "cache=3600"
            mount = stack.enter_context(mounted(Path(name), "-o", options, spec=spec, program=COUNTED))
        return dict(_count_steps(mount, source, modules, settle))


def source_repository(source: Path, files: int) -> list[str]:
    """Commit a Python package of modules of 1 to 16 KiB to git. Return their names."""
    modules = [f"pkg.p{number // 100}.q{number // 10 % 10}.m{number % 10}" for number in range(files)]
    _make_source(source, modules)
    return modules


def _make_source(source: Path, modules: Sequence[str]) -> None:
    rng = random.Random(1)
    for module in modules:
        path = source / f"{module.replace('.', '/')}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"# {rng.randbytes(rng.randrange(500, 8000)).hex()}\n")
    for command in ("init -q", "add .", "commit -qm all", "repack -adq"):
        _run([*GIT, "-C", source, *command.split()])


def _count_steps(
    mount: Mounted, source: Path, modules: Sequence[str], settle: float
) -> Iterator[tuple[str, Counter[str]]]:
    def count(command: Command, pause: float = settle, *, again: bool = False) -> Counter[str]:
        if again:  # the first repeat fetches the access times that reading has changed
            _run(command)
            time.sleep(pause)
        with _busy:
            _take_counts(mount, expire=not again)
            _run(command)
        time.sleep(pause)
        return _take_counts(mount)

    tree, clone = mount.path / "tree", mount.path / "clone"
    status: Command = [*GIT, "-C", clone, "status"]
    imports: Command = [sys.executable, "-B", "-S", "-c", IMPORT, tree, *modules]
    tree.mkdir()
    time.sleep(settle)
    yield "cp -r", count(["cp", "-r", source / "pkg", tree])
    yield "git clone", count([*GIT, "clone", "-q", "--no-hardlinks", source, clone])
    for _ in range(2):  # git rereads the files that are as new as its index
        _run(status)
    time.sleep(settle)
    yield "git status", count(status)
    yield "git status again", count(status, again=True)
    yield "import", count(imports, RELEASE_SECONDS)
    yield "import again", count(imports, RELEASE_SECONDS, again=True)
    yield "rm -rf", count(["rm", "-rf", tree])


def _run(command: Command) -> None:
    with _busy:
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def _take_counts(mount: Mounted, *, expire: bool = False) -> Counter[str]:
    assert mount.process.stdout is not None
    mount.process.send_signal(signal.SIGUSR2 if expire else signal.SIGUSR1)
    return Counter(json.loads(next(line for line in mount.process.stdout if line.startswith("{"))))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mirror", choices=MIRRORS, help="blame has two servers, recommended has three")
    parser.add_argument("--nocto", action="store_true", help="mount with this option")
    options = parser.parse_args()
    for step, counts in count_turn(options.mirror, options.nocto, FILES, SETTLE_SECONDS).items():
        procedures = ", ".join(f"{count} {name}" for name, count in counts.most_common() if count)
        print(f"{step:17}{counts.total() / FILES:6.2f}  {procedures}")


if __name__ == "__main__":
    main()

"""The cost of calls in a mounted mirror, by directory size and number of callers.

Run `python -m benchmarks.mount_sizes 100 100000` as root. The peer is GlusterFS, set up as in `benchmarks.mounts`.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.mounts import gluster_mounted, ours_mounted

SIZES = 100, 10_000
CALLERS = 1, 4, 16
CALLS = 960
"""The number of calls of each kind, divided among the callers."""

Call = Callable[[str], object]
Table = dict[tuple[int, int, str], float]
"""Microseconds per call, keyed by directory size, number of callers and operation."""


def create(path: str) -> None:
    os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY))


def read(path: str) -> None:
    with open(path, "rb") as file:
        file.read()


CALLS_BY_NAME: dict[str, Call] = {"create": create, "stat": os.stat, "open and read": read, "unlink": os.unlink}
"""Applied in this order to each caller's files."""


def time_concurrently(call: Call, directory: Path, callers: int, count: int) -> float:
    """Return the microseconds per call when `callers` threads share the work."""

    def work(caller: int) -> None:
        for number in range(caller, count, callers):
            call(f"{directory}/new-{number}")

    began = time.perf_counter()
    with ThreadPoolExecutor(callers) as threads:
        list(threads.map(work, range(callers)))
    return (time.perf_counter() - began) / count * 1e6


def measure(mount: Path, sizes: list[int]) -> Table:
    table: Table = {}
    for size in sizes:
        directory = mount / f"with-{size}"
        directory.mkdir()
        time_concurrently(lambda path: create(path.replace("new", "old")), directory, 4, size)
        for command in (["ls"], ["ls", "-l"]):
            began = time.perf_counter()
            subprocess.run([*command, directory], check=True, stdout=subprocess.DEVNULL)
            table[size, 1, " ".join(command)] = (time.perf_counter() - began) / size * 1e6
        for callers in CALLERS:
            for name, call in CALLS_BY_NAME.items():
                table[size, callers, name] = time_concurrently(call, directory, callers, CALLS)
    return table


def main(arguments: list[str]) -> int:
    sizes = [int(argument) for argument in arguments] or [*SIZES]
    with TemporaryDirectory(dir="/dev/shm") as temporary:
        with ours_mounted(Path(temporary) / "ours") as mount:
            ours = measure(mount, sizes)
        with gluster_mounted(Path(temporary) / "theirs") as mount:
            theirs = measure(mount, sizes)
    print(f"{'entries':>7}{'callers':>9}  {'µs per call':14}{'volgraph':>9}{'GlusterFS':>11}{'ratio':>7}")
    for (entries, callers, call), mine in ours.items():
        peer = theirs[entries, callers, call]
        print(f"{entries:7}{callers:9}  {call:14}{mine:9.0f}{peer:11.0f}{mine / peer:7.2f}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

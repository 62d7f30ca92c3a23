"""`python -m benchmarks.where OPERATION`: where the time of one operation on two local copies goes, layer by layer.

The CPU time is taken without a profiler. A second run under one tells each layer's share of it, and counts the calls.
So the times are estimates, and the numbers of calls are exact: they show whether a change saves work on a busy machine,
too.
"""

from __future__ import annotations

import argparse
import cProfile
import pstats
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import anyio
import attrs

import volgraph
from benchmarks.afr import mirror
from benchmarks.names import in_memory
from benchmarks.stacks import BLOCK, PIECE

OPERATIONS = {
    "create": "create + 4 KiB write + close",
    "stat": "stat",
    "read": "open + read + close",
    "write": "4 KiB overwrite of an open file",
    "large": "1 MiB read of an open file",
    "rename": "rename",
    "unlink": "unlink",
}
"""In the order in which they are done to each file."""
SYSTEM = "system calls"
LAYERS = {
    "translators/cluster/afr/": "cluster/afr",
    "translators/storage/": "storage/posix",
    "graph/": "graph",
    "volgraph/": "Volume API",
}
"""By the beginning of a file's path in the package; the first that fits counts."""
OTHER = "event loop and others"
CALL = "<built-in method posix."
"""How a profile names the system calls. One function of that module, `fspath`, is none."""
WARM_UP = 10
"""Files of each turn that do not count: the first change in a directory locks it for the others."""
FOLDER = "/folder"

Function = tuple[str, int, str]
"""File, line and name, as `pstats` has them. Functions in C have the file `~`."""
Step = Callable[[int], Awaitable[object]]


@attrs.define
class Shares:
    """What a profile says of one operation: by layer, the seconds and the number of Python calls; and the system
    calls."""

    seconds: Counter[str]
    calls: Counter[str]
    system: Counter[str]


def layer_of(file: str) -> str:
    """The layer that a file of Python code belongs to. The methods that attrs writes have the name of their class."""
    if file.startswith("<attrs generated"):
        inside = file.split()[-1].replace(".", "/")
    else:
        inside = file.removeprefix(str(Path(volgraph.__file__).parent.parent)).lstrip("/")
    paths = inside, inside.removeprefix("volgraph/")  # a checkout has graph/ and translators/ beside the package
    return next((layer for start, layer in LAYERS.items() if any(path.startswith(start) for path in paths)), OTHER)


def shares_of(profile: cProfile.Profile, count: int) -> Shares:
    """Per operation. A function in C counts for the layer that calls it, unless it is a system call."""
    shares = Shares(Counter(), Counter(), Counter())
    stats: dict[Function, Any] = pstats.Stats(profile).stats  # type: ignore[attr-defined]
    for (file, _, name), (_, calls, own, _, callers) in stats.items():
        if name.startswith(CALL) and name != f"{CALL}fspath>":
            shares.system[name.removeprefix(CALL).rstrip(">")] += calls / count
            shares.seconds[SYSTEM] += own / count
        elif file == "~":
            for (above, _, _), (_, _, part, _) in callers.items():
                shares.seconds[layer_of(above)] += part / count
        else:
            shares.seconds[layer_of(file)] += own / count
            shares.calls[layer_of(file)] += calls / count
    shares.calls[SYSTEM] = sum(shares.system.values())
    return shares


def steps(vol: volgraph.Volume, file: volgraph.File) -> dict[str, Step]:
    """Each operation, on the file with this number."""

    async def create(number: int) -> None:
        async with vol.open(f"{FOLDER}/file-{number}", "xb") as new:
            await new.write(BLOCK)

    return {
        "create": create,
        "stat": lambda number: vol.stat(f"{FOLDER}/file-{number}"),
        "read": lambda number: vol.read_bytes(f"{FOLDER}/file-{number}"),
        "write": lambda number: file.pwrite(BLOCK, 0),
        "large": lambda number: file.pread(len(PIECE), 0),
        "rename": lambda number: vol.rename(f"{FOLDER}/file-{number}", f"{FOLDER}/moved-{number}"),
        "unlink": lambda number: vol.unlink(f"{FOLDER}/moved-{number}"),
    }


async def measured(operation: str, files: int, turns: int, folder: str | None) -> tuple[float, Shares]:
    """CPU seconds of one operation in the best turn, and what a profile of one more turn says."""
    with TemporaryDirectory(prefix="volgraph-bench-", dir=folder) as bricks:
        async with volgraph.open(mirror(Path(bricks))) as vol:
            await vol.mkdir(FOLDER)
            async with vol.open("/open", "x+b") as file:
                await file.write(PIECE)
                profile = cProfile.Profile()
                times = [await one_turn(steps(vol, file), operation, files) for _ in range(turns)]
                await one_turn(steps(vol, file), operation, files, profile)
    return min(times), shares_of(profile, files)


async def one_turn(
    every: dict[str, Step], operation: str, files: int, profile: cProfile.Profile | None = None
) -> float:
    """Do everything to each file, and return the CPU seconds of one `operation`."""
    seconds = 0.0
    for name, step in every.items():
        for number in range(WARM_UP):
            await step(number)
        watched = profile if name == operation else None
        if watched is not None:
            watched.enable()
        began = time.process_time()
        for number in range(WARM_UP, WARM_UP + files):
            await step(number)
        took = time.process_time() - began
        if watched is not None:
            watched.disable()
        if name == operation:
            seconds = took / files
    return seconds


def as_text(operation: str, seconds: float, shares: Shares) -> str:
    whole = sum(shares.seconds.values())
    lines = [f"{OPERATIONS[operation]}, two local copies: {seconds * 1e6:.0f} us of CPU time", f"{'':24}     us  calls"]
    for layer in (*reversed(LAYERS.values()), SYSTEM, OTHER):
        part = seconds * shares.seconds[layer] / whole
        lines.append(f"  {layer:22} {part * 1e6:6.0f} {shares.calls[layer]:6.1f}")
    by_number = ", ".join(f"{name} {calls:.3g}" for name, calls in shares.system.most_common())
    return "\n".join([*lines, f"  {SYSTEM}: {by_number}"])


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.where", description=__doc__)
    parser.add_argument("operation", nargs="+", choices=OPERATIONS, metavar="OPERATION", help=", ".join(OPERATIONS))
    parser.add_argument("--files", type=int, default=200, help="how many files a turn has (200)")
    parser.add_argument("--turns", type=int, default=5, help="how many turns are timed; the best one counts (5)")
    parser.add_argument("--folder", default=in_memory(), help="where the bricks are made; by default in memory")
    options = parser.parse_args(arguments)
    found = [
        as_text(operation, *anyio.run(measured, operation, options.files, options.turns, options.folder))
        for operation in options.operation
    ]
    print("\n\n".join(found))
    return 0


if __name__ == "__main__":
    sys.exit(main())

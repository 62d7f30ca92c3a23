"""`python -m benchmarks.layers OPERATION`: break down the CPU time of an operation on two local replicas by layer.

The total is measured without a profiler. A second, profiled run gives each layer's share and counts the calls. The
times are estimates, but the counts are exact, so they show the effect of a change even on a busy machine.
"""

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
from benchmarks.stacks import BLOCK, CHUNK, tmpfs_directory

OPERATIONS = {
    "create": "create + 4 KiB write + close",
    "stat": "stat",
    "read": "open + read + close",
    "write": "4 KiB overwrite of an open file",
    "large": "1 MiB read of an open file",
    "rename": "rename",
    "unlink": "unlink",
}
"""Applied to each file in this order."""
SYSTEM = "system calls"
LAYERS = {
    "translators/cluster/afr/": "cluster/afr",
    "translators/storage/": "storage/posix",
    "graph/": "graph",
    "volgraph/": "Volume API",
}
"""Maps a path prefix in the package to its layer. The first match wins."""
OTHER = "event loop and others"
SYSCALL_PREFIX = "<built-in method posix."
"""The prefix of system calls in a profile. `fspath` has it too, but is not a system call."""
WARM_UP = 10
"""The number of untimed files per turn, because the first change in a directory takes its eager lock."""
DIRECTORY = "/folder"

type Function = tuple[str, int, str]
"""File, line and name, as `pstats` has them. Functions in C have the file `~`."""
type Step = Callable[[int], Awaitable[object]]


@attrs.define
class Breakdown:
    """The profile of one operation: seconds and Python calls by layer, and system calls by name."""

    seconds: Counter[str]
    calls: Counter[str]
    system: Counter[str]


def layer_of(file: str) -> str:
    """Return the layer of a source file. Methods that attrs generates are attributed by their class's module."""
    if file.startswith("<attrs generated"):
        relative = file.split()[-1].replace(".", "/")
    else:
        relative = file.removeprefix(str(Path(volgraph.__file__).parent.parent)).lstrip("/")
    paths = relative, relative.removeprefix("volgraph/")  # a checkout has graph/ and translators/ beside the package
    return next((layer for start, layer in LAYERS.items() if any(path.startswith(start) for path in paths)), OTHER)


def breakdown_of(profile: cProfile.Profile, count: int) -> Breakdown:
    """Return the cost per operation. C functions other than system calls are charged to the calling layer."""
    breakdown = Breakdown(Counter(), Counter(), Counter())
    stats: dict[Function, Any] = pstats.Stats(profile).stats  # type: ignore[attr-defined]
    for (file, _, name), (_, calls, own, _, callers) in stats.items():
        if name.startswith(SYSCALL_PREFIX) and name != f"{SYSCALL_PREFIX}fspath>":
            breakdown.system[name.removeprefix(SYSCALL_PREFIX).rstrip(">")] += calls / count
            breakdown.seconds[SYSTEM] += own / count
        elif file == "~":
            for (caller, _, _), (_, _, part, _) in callers.items():
                breakdown.seconds[layer_of(caller)] += part / count
        else:
            breakdown.seconds[layer_of(file)] += own / count
            breakdown.calls[layer_of(file)] += calls / count
    breakdown.calls[SYSTEM] = sum(breakdown.system.values())
    return breakdown


def steps(vol: volgraph.Volume, file: volgraph.File) -> dict[str, Step]:
    """Return the operations. Each takes the number of a file."""

    async def create(number: int) -> None:
        async with vol.open(f"{DIRECTORY}/file-{number}", "xb") as new:
            await new.write(BLOCK)

    return {
        "create": create,
        "stat": lambda number: vol.stat(f"{DIRECTORY}/file-{number}"),
        "read": lambda number: vol.read_bytes(f"{DIRECTORY}/file-{number}"),
        "write": lambda number: file.pwrite(BLOCK, 0),
        "large": lambda number: file.pread(len(CHUNK), 0),
        "rename": lambda number: vol.rename(f"{DIRECTORY}/file-{number}", f"{DIRECTORY}/moved-{number}"),
        "unlink": lambda number: vol.unlink(f"{DIRECTORY}/moved-{number}"),
    }


async def measure(operation: str, files: int, turns: int, directory: str | None) -> tuple[float, Breakdown]:
    """Return the CPU seconds per operation in the best turn, and the profile of one more turn."""
    with TemporaryDirectory(prefix="volgraph-bench-", dir=directory) as bricks:
        async with volgraph.open(mirror(Path(bricks))) as vol:
            await vol.mkdir(DIRECTORY)
            async with vol.open("/open", "x+b") as file:
                await file.write(CHUNK)
                profile = cProfile.Profile()
                times = [await one_turn(steps(vol, file), operation, files) for _ in range(turns)]
                await one_turn(steps(vol, file), operation, files, profile)
    return min(times), breakdown_of(profile, files)


async def one_turn(
    all_steps: dict[str, Step], operation: str, files: int, profile: cProfile.Profile | None = None
) -> float:
    """Apply every step to each file. Return the CPU seconds per call of `operation`."""
    seconds = 0.0
    for name, step in all_steps.items():
        for number in range(WARM_UP):
            await step(number)
        profiler = profile if name == operation else None
        if profiler is not None:
            profiler.enable()
        began = time.process_time()
        for number in range(WARM_UP, WARM_UP + files):
            await step(number)
        elapsed = time.process_time() - began
        if profiler is not None:
            profiler.disable()
        if name == operation:
            seconds = elapsed / files
    return seconds


def as_text(operation: str, seconds: float, breakdown: Breakdown) -> str:
    total = sum(breakdown.seconds.values())
    lines = [
        f"{OPERATIONS[operation]}, two local replicas: {seconds * 1e6:.0f} us of CPU time",
        f"{'':24}     us  calls",
    ]
    for layer in (*reversed(LAYERS.values()), SYSTEM, OTHER):
        part = seconds * breakdown.seconds[layer] / total
        lines.append(f"  {layer:22} {part * 1e6:6.0f} {breakdown.calls[layer]:6.1f}")
    by_number = ", ".join(f"{name} {calls:.3g}" for name, calls in breakdown.system.most_common())
    return "\n".join([*lines, f"  {SYSTEM}: {by_number}"])


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.layers", description=__doc__)
    parser.add_argument("operation", nargs="+", choices=OPERATIONS, metavar="OPERATION", help=", ".join(OPERATIONS))
    parser.add_argument("--files", type=int, default=200, help="files per turn (200)")
    parser.add_argument("--turns", type=int, default=5, help="timed turns, of which the best is reported (5)")
    parser.add_argument("--directory", "--folder", default=tmpfs_directory(), help="where to create the bricks (tmpfs)")
    options = parser.parse_args(arguments)
    results = [
        as_text(operation, *anyio.run(measure, operation, options.files, options.turns, options.directory))
        for operation in options.operation
    ]
    print("\n\n".join(results))
    return 0


if __name__ == "__main__":
    sys.exit(main())

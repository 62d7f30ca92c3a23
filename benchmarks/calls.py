"""The tables `local` and `put`: the recommended mirror and its peers, in rotating turns, with real syncs."""

import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import gettempdir
from typing import NamedTuple

from benchmarks.deployed.client import CALLER, Request
from benchmarks.deployed.contenders import IN_MEMORY, GlusterVolume, System
from benchmarks.deployed.turns import skip_reason
from benchmarks.disks import file_system, is_on_root_file_system, loop_image
from benchmarks.measure import QUICK, Scale
from benchmarks.systems import Floor, LocalGluster, LocalMirror, Minio, ServedMirror
from benchmarks.tables import Row, Table
from tests.support.gluster.real_gluster import Missing
from tests.support.paths import ROOT

LOCAL, PUT = "local", "put"
GLUSTER, MINIO, FLOOR, BLAME_RULES = "GlusterFS", "MinIO", "floor", "blame rules"
CALLERS = 16
FILES, MOVED, PUTS = "/srv/app/files", "/srv/app/moved", "/srv/app/puts"
DIRECTORIES = (FILES, MOVED, *(f"{PUTS}{caller}" for caller in range(CALLERS)))
IDLE_SECONDS = 0.002
"""The pause before the CPU time is read. While a process still runs, its clock lags by up to a scheduler tick."""
START_ERRORS = (AssertionError, OSError, RuntimeError, subprocess.SubprocessError)
"""What a peer raises if it is installed but fails to start. `wait_until` reports a timeout as an AssertionError."""


class Size(NamedTuple):
    turns: int = 5
    calls: int = 60
    puts: int = 16
    puts_per_caller: int = 3
    large_put: int = 64 << 20


QUICK_SIZE = Size(turns=1, calls=2, puts=1, puts_per_caller=1, large_put=2 << 20)

type Steps = Callable[[Size, int], dict[str, Request]]
"""Returns the requests of a turn by name, in the order in which they must run."""
type Start = Callable[[ExitStack, str], System]


class Setting(NamedTuple):
    """Systems that take turns, all with their bricks below `parent`. `ours` also takes a checkout."""

    name: str
    parent: str
    ours: Callable[[ExitStack, str, Path], System]
    peers: Mapping[str, Start]


# --- workloads -------------------------------------------------------------------------------------------------------


def _small_calls(size: Size, turn: int) -> dict[str, Request]:
    calls, files, renamed, moved = size.calls, f"{FILES}/", f"{FILES}/renamed", f"{MOVED}/"
    return {
        "write_bytes, new": Request("write", files, calls),
        "stat": Request("stat", files, calls),
        "read_bytes": Request("read", files, calls),
        "write_bytes, existing": Request("write", files, calls),
        "listdir": Request("listdir", FILES, 4),
        "chmod": Request("chmod", files, calls),
        "rename": Request("rename", files, calls, target=renamed),
        "move between directories": Request("rename", renamed, calls, target=moved),
        "unlink": Request("unlink", moved, calls),
        "mkdir": Request("mkdir", moved, calls),
        "rmdir": Request("rmdir", moved, calls),
        # These two are so short that the cost of a request would show in fewer calls.
        "pwrite": Request("pwrite", "/blocks", 10 * calls),
        "pread": Request("pread", "/blocks", 10 * calls),
        "pwrite and fsync": Request("pwrite and fsync", "/synced", calls // 2),
    }


def _puts(size: Size, turn: int) -> dict[str, Request]:
    """All steps but the first replace the files of the previous turn."""
    directory, calls = f"{PUTS}0", CALLERS * size.puts_per_caller
    return {
        "new": Request("put", f"{directory}/new{turn}-", size.puts),
        "replace": Request("put", f"{directory}/old", size.puts),
        f"{CALLERS} callers, one directory": Request("put", f"{directory}/shared", calls, CALLERS),
        f"{CALLERS} callers, {CALLERS} directories": Request("put", f"{PUTS}{CALLER}/own", calls, CALLERS),
        "large": Request("put", f"{directory}/large", size=size.large_put),
    }


# --- turns -----------------------------------------------------------------------------------------------------------


def _prepare(system: System) -> System:
    for directory in DIRECTORIES:
        system.call(Request("makedirs", directory))
    return system


def _start_peer(stack: ExitStack, parent: str, name: str, start: Start) -> System | Missing:
    own_stack = stack.enter_context(ExitStack())
    try:
        return _prepare(start(own_stack, parent))
    except Missing as error:
        missing = error
    except START_ERRORS as error:
        last_line = str(error).strip().rpartition("\n")[2]
        missing = Missing(name, f"did not start: {last_line}")
    own_stack.close()  # what did start must not load the machine
    return missing


def _take_turn(systems: Sequence[System], steps: Mapping[str, Request]) -> None:
    """Run each step on every system, before the next step begins."""
    for name, request in steps.items():
        for system in systems:
            before = system.cpu_seconds()
            wall = system.call(request._replace(settle=True))
            time.sleep(IDLE_SECONDS)
            system.results[name].add(wall / request.calls, (system.cpu_seconds() - before) / request.calls)


def _take_turns(systems: Sequence[System], steps: Steps, size: Size) -> None:
    """Fill the systems' results. Each turn begins with the next system."""
    _take_turn(systems, steps(size, 0))  # it warms up, and creates the files that are replaced
    for system in systems:
        system.results.clear()
    for turn in range(1, size.turns + 1):
        first = turn % len(systems)
        _take_turn([*systems[first:], *systems[:first]], steps(size, turn))


# --- tables ----------------------------------------------------------------------------------------------------------


def _row(name: str, step: str, system: System | Missing, peer_name: str, peer: System | Missing) -> Row:
    if isinstance(system, Missing):
        return Row(name, not_run=skip_reason(system))
    if isinstance(peer, Missing):
        return Row(name, system.results[step], not_run=skip_reason(peer))
    return Row(name, system.results[step], peer_name, peer.results[step])


def _rows(setting: str, ours: System, peers: Mapping[str, System | Missing], with_peers: bool) -> Iterator[Row]:
    """Compare a checkout with GlusterFS and MinIO. `with_peers` adds each other peer against GlusterFS."""
    for step in ours.results:
        name = f"{setting}: {step}"
        yield _row(name, step, ours, GLUSTER, peers[GLUSTER])
        if MINIO in peers:
            yield _row(f"{name}, against {MINIO}", step, ours, MINIO, peers[MINIO])
        for peer_name, peer in peers.items():
            if with_peers and peer_name != GLUSTER:
                yield _row(f"{name} ({peer_name})", step, peer, GLUSTER, peers[GLUSTER])


def _tables(
    name: str, about: str, settings: Sequence[Setting], steps: Steps, size: Size, baseline: Path | None
) -> list[Table]:
    """Return the table of this checkout, and that of the checkout `baseline` from the same turns."""
    checkouts = {name: ROOT, f"{name}, baseline": baseline} if baseline else {name: ROOT}
    tables = {title: Table(title, about, "wall", []) for title in checkouts}
    for setting in settings:
        with ExitStack() as stack:
            ours = {title: _prepare(setting.ours(stack, setting.parent, path)) for title, path in checkouts.items()}
            peers = {each: _start_peer(stack, setting.parent, each, start) for each, start in setting.peers.items()}
            running = [peer for peer in peers.values() if isinstance(peer, System)]
            _take_turns([*ours.values(), *running], steps, size)
        for title, system in ours.items():
            tables[title].rows.extend(_rows(setting.name, system, peers, with_peers=title == name))
    return list(tables.values())


def local(scale: Scale, baseline: Path | None = None, loop: str = "uvloop") -> list[Table]:
    size, disk = QUICK_SIZE if scale is QUICK else Size(), gettempdir()
    ours = partial(LocalMirror, loop=loop)
    peers = {GLUSTER: LocalGluster, BLAME_RULES: partial(ours, checkout=ROOT, recommended=False), FLOOR: Floor}
    settings = [Setting("memory", IN_MEMORY, ours, peers), Setting("disk", disk, ours, peers)]
    about = f"the recommended mirror of three local bricks, in memory and on {file_system(disk)} (wall time per call)"
    return _tables(LOCAL, about, settings, _small_calls, size, baseline)


def _disk_for_minio(stack: ExitStack) -> tuple[str, str]:
    """Return a directory and its description. It is off the root file system if possible, since MinIO refuses that."""
    directory = gettempdir()
    kind = file_system(directory)
    if not is_on_root_file_system(directory):
        return directory, kind
    try:
        return stack.enter_context(loop_image(directory)), f"ext4 in a loop image on {kind}"
    except Missing as missing:
        return directory, f"{kind}, for lack of {skip_reason(missing)}"


def put(scale: Scale, baseline: Path | None = None, loop: str = "uvloop") -> list[Table]:
    size = QUICK_SIZE if scale is QUICK else Size()
    with ExitStack() as stack:
        disk, kind = _disk_for_minio(stack)
        settings = [
            Setting(
                "disks", disk, partial(LocalMirror, loop=loop), {GLUSTER: LocalGluster, MINIO: Minio, FLOOR: Floor}
            ),
            Setting("servers", disk, partial(ServedMirror, loop=loop), {GLUSTER: GlusterVolume, MINIO: Minio}),
        ]
        about = f"4 KiB, or {size.large_put >> 20} MiB if large, to three replicas on {kind} (wall time per call)"
        return _tables(PUT, about, settings, _puts, size, baseline)

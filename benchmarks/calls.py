"""The tables `local` and `put`: the strict mirror and its peers, in rotating turns, with real syncs."""

import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import gettempdir
from typing import NamedTuple

from benchmarks.deployed.client import CALLER, CALLERS, Request
from benchmarks.deployed.contenders import IN_MEMORY, GlusterVolume, System
from benchmarks.deployed.turns import skip_reason
from benchmarks.disks import file_system, is_on_root_file_system, loop_image
from benchmarks.measure import QUICK, Scale
from benchmarks.systems import Floor, LocalGluster, LocalMirror, Minio, ServedMirror
from benchmarks.tables import Row, Table
from tests.support.gluster.real_gluster import Missing
from tests.support.paths import ROOT

LOCAL, PUT = "local", "put"
GLUSTER, MINIO, FLOOR = "GlusterFS", "MinIO", "floor"
TOP = "/srv/app"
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
    """Each step has a directory of its own in each turn."""
    calls = size.calls

    def cold(operation: str, name: str = "", **options: str) -> Request:
        return Request(operation, f"{TOP}/{name or operation}{turn}/", calls, existing=calls, **options)

    return {
        "write_bytes, new": cold("write", "new")._replace(existing=0),
        "write_bytes, existing": cold("write"),
        "stat": cold("stat"),
        "stat, warm": cold("stat"),
        "read_bytes": cold("read"),
        "read_bytes, warm": cold("read"),
        "listdir": cold("listdir")._replace(calls=1),
        "chmod": cold("chmod"),
        "rename": cold("rename", target=f"{TOP}/rename{turn}/renamed"),
        "move between directories": cold("rename", "move", target=f"{TOP}/moved{turn}/"),
        "unlink": cold("unlink"),
        "mkdir": cold("mkdir")._replace(existing=0),
        "rmdir": cold("rmdir"),
        # These two are so short that the cost of a request would show in fewer calls.
        "pwrite, warm": Request("pwrite", "/blocks", 10 * calls),
        "pread, warm": Request("pread", "/blocks", 10 * calls),
        "pwrite and fsync, warm": Request("pwrite and fsync", "/synced", calls // 2),
    }


def _puts(size: Size, turn: int) -> dict[str, Request]:
    def replacing(path: str, calls: int, callers: int = 1) -> Request:
        return Request("put", f"{path}{turn}-", calls, callers, existing=calls)

    directory, calls = f"{TOP}/puts0", CALLERS * size.puts_per_caller
    return {
        "new": Request("put", f"{directory}/new{turn}-", size.puts),
        "replace": replacing(f"{directory}/old", size.puts),
        f"{CALLERS} callers, one directory": replacing(f"{directory}/shared", calls, CALLERS),
        f"{CALLERS} callers, {CALLERS} directories": replacing(f"{TOP}/puts{CALLER}/own", calls, CALLERS),
        "large, warm": Request("put", f"{directory}/large", size=size.large_put),  # one for each turn would not fit
    }


# --- turns -----------------------------------------------------------------------------------------------------------


def _start_peer(
    stack: ExitStack, parent: str, name: str, start: Start, requests: Sequence[Request]
) -> System | Missing:
    own_stack = stack.enter_context(ExitStack())
    try:
        (peer := start(own_stack, parent)).prepare(requests)
        return peer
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
    _take_turn(systems, steps(size, 0))  # it warms up the code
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
    requests = [request for turn in range(size.turns + 1) for request in steps(size, turn).values()]
    for setting in settings:
        with ExitStack() as stack:
            ours = {title: setting.ours(stack, setting.parent, path) for title, path in checkouts.items()}
            for system in ours.values():
                system.prepare(requests)
            peers = {
                each: _start_peer(stack, setting.parent, each, start, requests) for each, start in setting.peers.items()
            }
            running = [peer for peer in peers.values() if isinstance(peer, System)]
            _take_turns([*ours.values(), *running], steps, size)
        for title, system in ours.items():
            tables[title].rows.extend(_rows(setting.name, system, peers, with_peers=title == name))
    return list(tables.values())


def local(scale: Scale, baseline: Path | None = None, loop: str = "uvloop") -> list[Table]:
    size, disk = QUICK_SIZE if scale is QUICK else Size(), gettempdir()
    ours = partial(LocalMirror, loop=loop)
    peers = {GLUSTER: LocalGluster, FLOOR: Floor}
    settings = [Setting("memory", IN_MEMORY, ours, peers), Setting("disk", disk, ours, peers)]
    about = f"the strict mirror of three local bricks, in memory and on {file_system(disk)} (wall time per call)"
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

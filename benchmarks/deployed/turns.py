"""The workloads, and the turns in which the contenders run them."""

import argparse
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import batched
from pathlib import Path
from typing import NamedTuple

from benchmarks.deployed.client import CALLERS, Request
from benchmarks.deployed.contenders import Contender, Deployment, GlusterVolume
from benchmarks.deployed.network import delayed_network, measure_round_trip
from benchmarks.measure import QUICK, Scale
from benchmarks.mount_messages import GIT, source_repository
from benchmarks.tables import Row, Table, duration
from tests.support.gluster.real_gluster import Missing, require_fuse
from tests.support.paths import ROOT

DEPLOYED = "deployed"
ROUND_TRIP_SECONDS = 0.0005
CLIENTS = 4
TOP = "/srv/app"
OFFLINE = "one server offline: "


class Size(NamedTuple):
    turns: int = 3
    calls: int = 64
    entries: int = 200
    source_files: int = 100
    pause: float = 1.1
    """The seconds between steps, in which deferred work ends and caches expire."""


class Step(NamedTuple):
    """`run` returns the seconds for `units` calls, files or blocks. A step without a name prepares the next."""

    name: str
    units: int
    run: Callable[[Contender], float]
    pauses: int = 1
    """0 if it defers no work; 2 to let the eager lock of a directory end, and its sweep run."""
    requests: Sequence[Request] = ()
    """Another client prepares their directories and cold files."""


def _calls(name: str, *requests: Request, pauses: int = 1) -> Step:
    units = sum(each.calls for each in requests)
    return Step(name, units, lambda contender: contender.call(*requests), pauses, requests)


def _cold(operation: str, directory: str, calls: int, callers: int = 1) -> Request:
    return Request(operation, f"{TOP}/{directory}/", calls, callers, existing=calls)


def _setup(size: Size) -> Iterator[Step]:
    yield _calls("", *(Request("write", f"{TOP}/first{each}-") for each in range(CLIENTS)), pauses=0)
    yield _calls("", Request("write stream", f"{TOP}/large", size.calls), pauses=2)


def _reads(size: Size, turn: int, prefix: str = "") -> Iterator[Step]:
    suffix = f"{turn}-offline" if prefix else f"{turn}"
    listing = _cold("listdir", f"listed{suffix}", size.entries)._replace(calls=1)
    yield _calls(f"{prefix}read 1 MiB, warm", Request("read stream", f"{TOP}/large", size.calls), pauses=0)
    yield _calls(f"{prefix}stat", _cold("stat", f"stat{suffix}", size.calls), pauses=0)
    yield _calls(f"{prefix}read_bytes", _cold("read", f"read{suffix}", size.calls), pauses=0)
    yield _calls(f"{prefix}listdir", listing, pauses=0)


def _api(size: Size, turn: int) -> Iterator[Step]:
    calls = size.calls
    yield from _reads(size, turn)
    yield _calls("read_bytes, 16 callers", _cold("read", f"many{turn}", 2 * calls, CALLERS), pauses=0)
    yield _calls("write_bytes, new", Request("write", f"{TOP}/new{turn}/", calls), pauses=2)
    yield _calls("write_bytes, existing", _cold("write", f"existing{turn}", calls))
    yield _calls("write and replace", _cold("replace", f"replaced{turn}", calls), pauses=2)
    yield _calls("unlink", _cold("unlink", f"removed{turn}", calls), pauses=2)
    yield _calls("write and fsync", Request("commit", f"{TOP}/scratch", calls), pauses=0)
    yield _calls("write 1 MiB", Request("write stream", f"{TOP}/scratch", calls), pauses=0)
    yield _calls("write_bytes, new, 16 callers", Request("write", f"{TOP}/filled{turn}/", 2 * calls, CALLERS), pauses=2)
    shares = (Request("write", f"{TOP}/shared{turn}/{each}-", calls // 2) for each in range(CLIENTS))
    yield _calls(f"{CLIENTS} clients fill one directory", *shares, pauses=2)


def _programs(source: Path, size: Size, turn: int) -> Iterator[Step]:
    def step(name: str, *command: str | Path, units: int = size.source_files, pauses: int = 1) -> Step:
        return Step(name and f"mount: {name}", units, lambda contender: contender.run(*command), pauses)

    def on_cold_tree(name: str, *command: str, pauses: int = 0) -> Step:
        """The tree has the shape of `source`: ten files in each directory."""
        tree, shares = f"{command[0]}{turn}", batched(range(size.source_files), 10)
        files = [_cold("read", f"{tree}/p/{number}", len(share)) for number, share in enumerate(shares)]
        return step(name, *command, f".{TOP}/{tree}", pauses=pauses)._replace(requests=files)

    status, dd = (*GIT, "-C", f"clone{turn}", "status"), ("dd", "status=none", "bs=1M")
    yield on_cold_tree("ls -lR", "ls", "-lR")
    yield on_cold_tree("grep -r", "grep", "-rc", "")
    yield on_cold_tree("rm -r", "rm", "-r", pauses=2)
    yield step("cp -r", "cp", "-r", source / "pkg", f"tree{turn}")
    yield step("git clone", *GIT, "clone", "-q", "--no-hardlinks", source, f"clone{turn}")
    yield step("first git status, warm", *status)  # git rereads the files that are as new as its index
    yield step("git status, warm", *status, pauses=0)
    yield step("write 1 MiB", *dd, "if=/dev/zero", "of=large", f"count={size.calls}", units=size.calls)
    yield step("", *dd, "if=large", "iflag=nocache", "count=0", pauses=0)
    yield step("read 1 MiB, warm", *dd, "if=large", units=size.calls, pauses=0)
    yield step("", "rm", "large")


def _outage(size: Size, turn: int) -> Iterator[Step]:
    yield from _reads(size, turn, OFFLINE)
    yield _calls(f"{OFFLINE}write_bytes, new", Request("write", f"{TOP}/offline{turn}/", size.calls), pauses=2)


def _take_turn(contenders: Sequence[Contender], steps: Iterator[Step], pause: float) -> None:
    """Run each step on every contender. Its CPU time includes the work that it defers to the pause."""
    for step in steps:
        before = {each: each.cpu_seconds() for each in contenders}
        walls = {each: step.run(each) for each in contenders}
        time.sleep(step.pauses * pause)
        for each in contenders if step.name else ():
            each.results[step.name].add(walls[each] / step.units, (each.cpu_seconds() - before[each]) / step.units)


def _measure(contenders: Sequence[Contender], size: Size) -> list[Row]:
    """Fill the contenders' results. Return a row for what could not run."""

    def take_turns(steps: Callable[[Size, int], Iterator[Step]]) -> None:
        for turn in range(size.turns):
            _take_turn(contenders[:: -1 if turn % 2 else 1], steps(size, turn), size.pause)

    source = contenders[0].workdir / "source"
    programs = partial(_programs, source)
    steps = [step for phase in (_api, programs, _outage) for turn in range(size.turns) for step in phase(size, turn)]
    for each in contenders:
        each.prepare(request for step in steps for request in step.requests)
    _take_turn(contenders, _setup(size), size.pause)
    take_turns(_api)
    skipped = []
    try:
        require_fuse()
        if shutil.which("git") is None:
            raise Missing("git")
    except Missing as missing:
        skipped.append(Row("mount", not_run=skip_reason(missing)))
    else:
        source_repository(source, size.source_files)
        for each in contenders:
            each.mount()
        take_turns(programs)
    for each in contenders:
        each.kill_server()
    time.sleep(2 * size.pause)
    take_turns(_outage)
    return skipped


def _rows(ours: Contender, peer: Contender | Missing, size: Size) -> Iterator[Row]:
    for name, series in ours.results.items():
        if isinstance(peer, Missing):
            yield Row(name, series, not_run=skip_reason(peer))
        else:
            yield Row(name, series, "GlusterFS", peer.results[name])
    for step in _reads(size, 0):
        offline, online = ours.results[OFFLINE + step.name], ours.results[step.name]
        yield Row(f"cost of the outage: {step.name}", offline, "all online", online)


def checkout_directory(path: str) -> Path:
    """Refuse any other directory, with which Python would silently import the installed volgraph."""
    if not Path(path, "volgraph/__init__.py").is_file():
        raise argparse.ArgumentTypeError(f"{path} is not a checkout of volgraph")
    return Path(path).resolve()


def skip_reason(missing: Missing) -> str:
    return str(missing).removeprefix("NOT RUN: ")


@contextmanager
def deployment_network() -> Iterator[None]:
    """Enter the network of the servers. Raise `Missing` if this machine cannot run a deployment."""
    with delayed_network(ROUND_TRIP_SECONDS):
        if shutil.which("openssl") is None:
            raise Missing("openssl")
        yield


def deployed(scale: Scale, baseline: Path | None = None) -> list[Table]:
    """Return the table of this checkout, and that of the checkout `baseline` from the same turns."""
    size = Size(turns=1, calls=2, entries=4, source_files=2, pause=0) if scale is QUICK else Size()
    about = "what init --deploy writes, with TLS, against GlusterFS's replica 3 without"
    with ExitStack() as stack:
        try:
            stack.enter_context(deployment_network())
        except Missing as missing:
            return [Table(DEPLOYED, about, "wall", [Row("all", not_run=skip_reason(missing))])]
        about += f"; a round trip takes {duration(measure_round_trip())} (wall time per call or file)"
        checkouts = {DEPLOYED: ROOT, f"{DEPLOYED}, baseline": baseline}
        ours = {name: Deployment(stack, checkout) for name, checkout in checkouts.items() if checkout}
        contenders: list[Contender] = [*ours.values()]
        peer: Contender | Missing
        try:
            contenders.insert(1, peer := GlusterVolume(stack))  # its turns are adjacent to those of both checkouts
        except Missing as missing:
            peer = missing
        skipped = _measure(contenders, size)
    return [Table(name, about, "wall", [*_rows(each, peer, size), *skipped]) for name, each in ours.items()]

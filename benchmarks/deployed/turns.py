"""The workloads, and the turns in which the contenders run them."""

import argparse
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.deployed.client import Request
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
EXISTING = "/srv/app/existing"
OFFLINE = "one server offline: "


class Size(NamedTuple):
    turns: int = 3
    calls: int = 64
    entries: int = 200
    source_files: int = 100
    pause: float = 1.1
    """The seconds between steps, in which caches expire."""


class Step(NamedTuple):
    """`run` returns the seconds for `units` calls, files or blocks. A step without a name prepares the next."""

    name: str
    units: int
    run: Callable[[Contender], float]
    pauses: int = 1
    """0 if the next step uses other files; 2 to let the eager lock of a directory end, and its sweep run."""


def _calls(name: str, *requests: Request, pauses: int = 1) -> Step:
    return Step(name, sum(each.calls for each in requests), lambda contender: contender.call(*requests), pauses)


def _setup(size: Size) -> Iterator[Step]:
    yield _calls("", Request("makedirs", EXISTING), pauses=0)
    yield _calls("", *(Request("write", f"/srv/app/first{each}-") for each in range(CLIENTS)), pauses=0)
    for number in range(size.turns):
        for kind in ("data", "shared", "offline"):
            yield _calls("", Request("makedirs", f"/srv/app/{kind}{number}"), pauses=0)
    yield _calls("", Request("write stream", "/srv/app/large", size.calls), pauses=0)
    yield _calls("", Request("write", f"{EXISTING}/", size.entries, 16), pauses=2)


def _reads(size: Size, prefix: str = "") -> Iterator[Step]:
    yield _calls(f"{prefix}read 1 MiB", Request("read stream", "/srv/app/large", size.calls), pauses=0)
    yield _calls(f"{prefix}stat", Request("stat", f"{EXISTING}/", 2 * size.calls))
    yield _calls(f"{prefix}read_bytes", Request("read", f"{EXISTING}/", 2 * size.calls))
    yield _calls(f"{prefix}listdir", Request("listdir", EXISTING, 5))


def _api(size: Size, turn: int) -> Iterator[Step]:
    files, calls = f"/srv/app/data{turn}/", size.calls
    yield from _reads(size)
    yield _calls("read_bytes, 16 callers", Request("read", f"{EXISTING}/", 2 * calls, 16), pauses=0)
    yield _calls("write_bytes, new", Request("write", files, calls), pauses=2)
    yield _calls("write_bytes, existing", Request("write", files, calls))
    yield _calls("write and replace", Request("replace", files, calls), pauses=2)
    yield _calls("unlink", Request("unlink", files, calls), pauses=2)
    yield _calls("write and fsync", Request("commit", "/srv/app/scratch", calls), pauses=0)
    yield _calls("write 1 MiB", Request("write stream", "/srv/app/scratch", calls), pauses=0)
    yield _calls("write_bytes, new, 16 callers", Request("write", files, 2 * calls, 16), pauses=2)
    shares = (Request("write", f"/srv/app/shared{turn}/{each}-", calls // 2) for each in range(CLIENTS))
    yield _calls(f"{CLIENTS} clients fill one directory", *shares, pauses=2)


def _programs(source: Path, size: Size, turn: int) -> Iterator[Step]:
    def step(name: str, *command: str | Path, units: int = size.source_files, pauses: int = 1) -> Step:
        return Step(name and f"mount: {name}", units, lambda contender: contender.run(*command), pauses)

    status, dd = (*GIT, "-C", "clone", "status"), ("dd", "status=none", "bs=1M")
    yield step("cp -r", "cp", "-r", source / "pkg", "tree")
    yield step("git clone", *GIT, "clone", "-q", "--no-hardlinks", source, "clone")
    yield step("first git status", *status)  # git rereads the files that are as new as its index
    yield step("git status", *status)
    yield step("ls -lR", "ls", "-lR", "tree", pauses=0)
    yield step("write 1 MiB", *dd, "if=/dev/zero", "of=large", f"count={size.calls}", units=size.calls)
    yield step("", *dd, "if=large", "iflag=nocache", "count=0", pauses=0)
    yield step("read 1 MiB", *dd, "if=large", units=size.calls, pauses=0)
    yield step("rm -rf", "rm", "-rf", "tree", "clone", "large", units=2 * size.source_files, pauses=2)


def _outage(size: Size, turn: int) -> Iterator[Step]:
    yield from _reads(size, OFFLINE)
    yield _calls(f"{OFFLINE}write_bytes, new", Request("write", f"/srv/app/offline{turn}/", size.calls), pauses=2)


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
        source_repository(source := contenders[0].workdir / "source", size.source_files)
        for each in contenders:
            each.mount()
        take_turns(partial(_programs, source))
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
    for step in _reads(size):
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

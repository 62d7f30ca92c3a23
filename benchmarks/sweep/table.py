"""The table `sweep`: its options, the turns that the checkouts take, and its rows."""

import argparse
import json
import os
import pstats
import re
import select
import signal
import statistics
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks.deployed.contenders import IN_MEMORY
from benchmarks.disks import file_system
from benchmarks.measure import Series
from benchmarks.sweep.processes import Usage
from benchmarks.sweep.worker import Request, Sample
from benchmarks.sweep.workloads import WORKLOADS, Workload
from benchmarks.tables import Row, Table
from tests.support.gluster.mounts import abort
from tests.support.paths import ROOT

SWEEP = "sweep"
LAYOUTS = {"local-3": (3, False), "local-2": (2, False), "served-3": (3, True), "served-2": (2, True)}
"""The number of replicas, and whether they are behind servers."""
ITEMS, QUICK_ITEMS = (20, 200), (3,)
SECONDS_MAX, SECONDS_PER_ITEM_MAX = 120, 0.5  # for one sample, with its set-up
BOOTSTRAP = f"import sys, volgraph; sys.path.insert(0, {str(ROOT)!r}); from benchmarks.sweep.worker import main; main()"
"""Imports the volgraph of `PYTHONPATH`, and then the benchmarks of this checkout."""


def add_options(parser: argparse.ArgumentParser) -> None:
    def sizes(text: str) -> list[int]:
        return sorted(map(int, text.split(",")))

    def rows(pattern: str) -> list[str]:
        try:
            names = [name for name in WORKLOADS if re.search(pattern, name)]
        except re.PatternError as error:
            raise argparse.ArgumentTypeError(str(error)) from None
        if not names:
            raise argparse.ArgumentTypeError(f"no row matches {pattern}")
        return names

    add = parser.add_argument_group(f"options of the table {SWEEP}").add_argument
    add("--rows", type=rows, default=[*WORKLOADS], metavar="REGEX", help="run only the rows that match")
    add("--layout", action="append", choices=LAYOUTS, help="run only this layout; may be repeated")
    add("--items", type=sizes, metavar="N,N", help="the files of a tree, with which all rows scale (20,200)")
    add("--seed", type=int, default=1, help="generates the names, sizes, trees and orders (1)")
    add("--turns", type=int, default=1, choices=range(1, 100), metavar="N", help="samples of each row (1)")
    add("--directory", type=Path, default=IN_MEMORY, help=f"where to create the bricks ({IN_MEMORY})")
    orders = pstats.Stats.sort_arg_dict_default
    add("--profile", choices=orders, metavar="ORDER", help="print the client's profile, by tottime or cumtime")


class WorkerError(Exception):
    """A sample has failed. The argument is the end of the worker's log."""


class Checkout:
    """The worker of one checkout. It starts on demand, and again after a failure."""

    def __init__(self, path: Path, parent: Path) -> None:
        self._path, self._parent = path, parent
        self._stack = ExitStack()
        self._worker: subprocess.Popen[str] | None = None

    def measure(self, request: Request, seconds: float) -> Sample:
        worker = self._worker or self._start()
        self._log.write_text("")
        with suppress(BrokenPipeError):  # the log has the reason
            os.write(worker.stdin.fileno(), f"{json.dumps(request)}\n".encode())
        has_replied = select.select([worker.stdout], [], [], seconds)[0]
        if has_replied and (line := worker.stdout.readline()):
            usage, floor, profile = json.loads(line)
            return Sample(Usage(*usage), Usage(*floor), profile)
        log = self._log.read_text(errors="replace")
        self.stop()
        raise WorkerError(log.strip() if has_replied else f"{log}no reply within {seconds:.0f} s")

    def _start(self) -> subprocess.Popen[str]:
        workdir = Path(self._stack.enter_context(TemporaryDirectory(prefix="volgraph-bench-", dir=self._parent)))
        (workdir / "mnt").mkdir()
        self._stack.callback(abort, workdir / "mnt")
        self._log = workdir / "log"
        environment = {"PYTHONPATH": str(self._path), "XDG_STATE_HOME": str(workdir), "PYTHONDONTWRITEBYTECODE": ""}
        with self._log.open("a") as log:
            self._worker = subprocess.Popen(
                [sys.executable, "-P", "-c", BOOTSTRAP],
                cwd=workdir,
                env=os.environ | environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,
            )
        self._stack.enter_context(self._worker)
        self._stack.callback(os.killpg, self._worker.pid, signal.SIGKILL)  # its servers and its mount too
        return self._worker

    def stop(self) -> None:
        self._stack.close()
        self._worker = None


class Contender(NamedTuple):
    """A mirror of a checkout, at one size."""

    name: str
    checkout: Checkout
    mirror: str
    items: int


OURS, SMALL = "this checkout", "this checkout at the smallest size"


def _contenders(ours: Checkout, baseline: Checkout | None, replicas: int, items: Sequence[int]) -> Iterator[Contender]:
    """A baseline runs only at the largest size."""
    if len(items) > 1:
        yield Contender(SMALL, ours, "plain", items[0])
    if baseline:
        yield Contender("plain", baseline, "plain", items[-1])
    yield Contender(OURS, ours, "plain", items[-1])  # its turns are adjacent to both of the baseline's
    if baseline and replicas > 2:  # not every checkout has a recommended pair
        yield Contender("recommended", baseline, "recommended", items[-1])


def _figures(count: int, samples: dict[str, list[Sample]]) -> dict[str, float]:
    """Return the columns after the times. Each is the median of the turns."""
    ours = [sample.usage for sample in samples[OURS]]

    def ratio(others: list[Usage]) -> float:
        return statistics.median(mine.cpu / other.cpu for mine, other in zip(ours, others, strict=True))

    figures = {"items": count, "/ floor": ratio([sample.floor for sample in samples[OURS]])}
    for name, column in {SMALL: "growth", "plain": "/ plain", "recommended": "/ recommended"}.items():
        if name in samples:
            figures[column] = ratio([sample.usage for sample in samples[name]])
    figures["syncs"] = statistics.median(usage.syncs for usage in ours)
    figures["messages"] = statistics.median(usage.messages for usage in ours)
    return figures


def _row(workload: Workload, layout: str, contenders: list[Contender], options: argparse.Namespace) -> Row:
    """Measure a row. The order of `contenders` reverses after each turn, also for the next row."""
    samples: dict[str, list[Sample]] = {each.name: [] for each in contenders}
    if not workload.scale:
        samples.pop(SMALL, None)
    failures = []
    for _ in range(options.turns):
        for name, checkout, mirror, items in [each for each in contenders if each.name in samples]:
            order = options.profile if name == OURS else None
            request = Request(workload.name, mirror, *LAYOUTS[layout], workload.count(items), options.seed, order)
            try:
                samples[name].append(checkout.measure(request, SECONDS_MAX + SECONDS_PER_ITEM_MAX * items))
            except WorkerError as error:
                who = name if name in (OURS, SMALL) else f"the baseline's {name} mirror"
                print(f"{workload.name}, {layout}, {who}:\n{error}\n", file=sys.stderr)
                failures.append(f"{who}: {str(error).rpartition('\n')[2]}")
                del samples[name]
        contenders.reverse()
    if OURS not in samples:
        return Row(workload.name, failure="; ".join(failures))
    if options.profile:
        print(f"{workload.name}, {layout}:\n{samples[OURS][-1].profile}")
    series = Series([each.usage.wall for each in samples[OURS]], [each.usage.cpu for each in samples[OURS]])
    count = workload.count(max(each.items for each in contenders))
    return Row(workload.name, series, columns=_figures(count, samples), failure="; ".join(failures))


def _can_mount() -> bool:
    return os.geteuid() == 0 and os.access("/dev/fuse", os.R_OK | os.W_OK)


def sweep(options: argparse.Namespace) -> Iterator[Table]:
    """Yield one table for each layout."""
    items = options.items or (QUICK_ITEMS if options.quick else ITEMS)
    about = f"a plain mirror on {file_system(options.directory)}, seed {options.seed} (CPU time per item)"
    with ExitStack() as stack:
        ours = Checkout(ROOT, options.directory)
        baseline = options.baseline and Checkout(options.baseline, options.directory)
        for checkout in filter(None, (ours, baseline)):
            stack.callback(checkout.stop)
        for layout in options.layout or LAYOUTS:
            contenders, rows = [*_contenders(ours, baseline, LAYOUTS[layout][0], items)], []
            for workload in map(WORKLOADS.get, options.rows):
                if workload.interface == "mount" and not _can_mount():
                    rows.append(Row(workload.name, not_run="root and /dev/fuse"))
                else:
                    rows.append(_row(workload, layout, contenders, options))
            yield Table(f"{SWEEP}, {layout}", about, "cpu", rows)

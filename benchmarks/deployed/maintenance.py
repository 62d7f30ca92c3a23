"""What heals and scrubs cost the applications of a deployment. The bricks are on a disk, so that syncs count."""

import json
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import gettempdir
from typing import NamedTuple

from benchmarks.deployed import writer
from benchmarks.deployed.client import Request
from benchmarks.deployed.contenders import Deployment
from benchmarks.deployed.turns import deployment_network, skip_reason
from benchmarks.measure import QUICK, Scale, Series
from benchmarks.tables import Row, Table, duration
from tests.support.gluster.real_gluster import Missing
from tests.support.paths import ROOT
from tests.support.waiting import wait_until
from volgraph.translators.cluster.afr.mirror.heal.service import STAYS_SECONDS
from volgraph.translators.cluster.afr.mirror.replicas import QUICK_BYTES_MAX
from volgraph.translators.storage.strict.parking import RECORD_KEY
from volgraph.translators.storage.strict.terms import DIRTY_KEY

MAINTENANCE = "maintenance"
COPIES_MAX = 7
"""The free space that is needed, in large files: each brick also gets a conflict copy."""
HEAL_SECONDS_MAX = 900
LARGE = "large"


class Size(NamedTuple):
    mebibytes: tuple[int, ...] = (128, 1280)
    directories: int = 40
    files_per_directory: int = 100
    undisturbed_seconds: float = 5.0


class Writer:
    """A process of `writer.py`."""

    def __init__(self, site: Deployment, path: str, *flags: str) -> None:
        self._site = site
        self.process = site.start_client(writer.__file__, site.spec, path, *flags)
        site.read_line(self.process)

    def toggle(self) -> str:
        print(file=self.process.stdin, flush=True)
        return self._site.read_line(self.process)

    def during(self, event: Callable[[], object]) -> tuple[Series, Series]:
        """Return the times of the calls, and those of the event, with the CPU time of all processes."""
        self.toggle()
        wall, cpu = time.perf_counter(), self._site.total_cpu_seconds()
        event()
        calls, cost = Series(), Series([time.perf_counter() - wall], [self._site.total_cpu_seconds() - cpu])
        for sample in json.loads(self.toggle()):
            calls.add(*sample)
        return calls, cost


def _longest(calls: Series) -> Series:
    wall, cpu = max(zip(calls.wall, calls.cpu, strict=True))
    return Series([wall], [cpu])


def _mean(calls: Series) -> Series:
    return Series([sum(calls.wall) / len(calls.wall)], [sum(calls.cpu) / len(calls.cpu)])


def _cost_text(cost: Series) -> str:
    return f"takes {duration(cost.best('wall'))}, CPU {duration(cost.best('cpu'))}"


# --- a large file ----------------------------------------------------------------------------------------------------


def _stored(site: Deployment, key: str) -> list[bytes]:
    """Return an xattr of the file on each brick."""
    copies = [brick / LARGE for brick in site.bricks]
    return [os.getxattr(copy, key) if key in os.listxattr(copy) else b"" for copy in copies]


def _restart(site: Deployment) -> None:
    """Let a server miss a write, and wait for the background heal. A command would take that over."""

    def is_current() -> bool:
        return len(set(_stored(site, RECORD_KEY))) == 1

    with site.stopped_server():
        wait_until(lambda: not is_current(), "a write without the server")
    wait_until(is_current, "the heal", HEAL_SECONDS_MAX)


def _replace_disk(site: Deployment) -> None:
    with site.stopped_server():
        site.erase_brick()
    site.accept()


def _scrub(site: Deployment) -> None:
    site.volgraph("scrub", site.spec)


def _add_rot(path: Path) -> None:
    """Change several pages, which the writer will hardly all overwrite, and keep the mtime."""
    before = path.stat()
    with path.open("r+b") as file:
        file.seek(before.st_size // 2)
        file.write(os.urandom(16 * writer.BYTES))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def _large_file(site: Deployment, size: Size, mebibytes: int) -> Iterator[Row]:
    began = time.monotonic()
    site.call(Request("write stream", f"/{LARGE}", mebibytes))
    os.sync()
    first, successor = Writer(site, f"/{LARGE}"), Writer(site, f"/{LARGE}")
    undisturbed = _longest(first.during(lambda: time.sleep(size.undisturbed_seconds))[0])

    def row(name: str, event: Callable[[Deployment], None]) -> Row:
        calls, cost = first.during(lambda: event(site))
        name = f"{mebibytes} MiB, longest write: {name}"
        return Row(name, _longest(calls), "undisturbed", undisturbed, figure=_cost_text(cost))

    yield row("scrub", _scrub)
    if mebibytes << 20 > QUICK_BYTES_MAX:  # a keeper that has just started postpones such a file
        time.sleep(max(0.0, began + STAYS_SECONDS - time.monotonic()))
    yield row("restart", _restart)
    yield row("disk replacement", _replace_disk)
    _add_rot(site.bricks[-1] / LARGE)
    yield row("scrub and repair", _scrub)

    first.toggle()
    wait_until(lambda: all(map(any, _stored(site, DIRTY_KEY))), "the dirty flags")
    site.kill(first.process)
    calls, _ = successor.during(lambda: None)
    yield Row(f"{mebibytes} MiB, first write after a writer is killed", _longest(calls), "undisturbed", undisturbed)


# --- small files -----------------------------------------------------------------------------------------------------


def _small_files(site: Deployment, size: Size) -> Iterator[Row]:
    for number in range(size.directories):
        site.call(Request("makedirs", f"/{number}"))
        site.call(Request("write", f"/{number}/", size.files_per_directory, 16))
    os.sync()
    creator = Writer(site, "/0")
    creator.during(lambda: time.sleep(size.undisturbed_seconds / 2))  # the other client releases its eager locks
    before, _ = creator.during(lambda: time.sleep(size.undisturbed_seconds))
    with site.stopped_server():
        site.erase_brick()
    calls, cost = creator.during(site.accept)
    name = f"{size.directories * size.files_per_directory} files, disk replacement"
    yield Row(name, cost)
    yield Row(f"{name}: mean create", _mean(calls), "undisturbed", _mean(before))
    yield Row(f"{name}: longest create", _longest(calls), "undisturbed", _longest(before))


def _rows(checkout: Path, size: Size) -> Iterator[Row]:
    """Each workload has a deployment of its own, which is removed before the next."""
    for mebibytes in size.mebibytes:
        if shutil.disk_usage(gettempdir()).free < COPIES_MAX * mebibytes << 20:
            yield Row(f"{mebibytes} MiB", not_run=f"needs {COPIES_MAX * mebibytes} MiB of free space in {gettempdir()}")
            continue
        with ExitStack() as stack:
            yield from _large_file(Deployment(stack, checkout, gettempdir()), size, mebibytes)
    with ExitStack() as stack:
        yield from _small_files(Deployment(stack, checkout, gettempdir()), size)


def maintenance(scale: Scale, baseline: Path | None = None) -> Iterator[Table]:
    """Yield the table of this checkout, and then that of the checkout `baseline`."""
    size = Size((1,), directories=2, files_per_directory=4, undisturbed_seconds=0.2) if scale is QUICK else Size()
    about = "a client of the deployed mirror writes 4 KiB ten times a second (wall time, one turn)"
    for name, checkout in {MAINTENANCE: ROOT, f"{MAINTENANCE}, baseline": baseline}.items():
        if checkout is not None:
            try:
                with deployment_network():
                    rows = list(_rows(checkout, size))
            except Missing as missing:
                rows = [Row("all", not_run=skip_reason(missing))]
            yield Table(name, about, "wall", rows)

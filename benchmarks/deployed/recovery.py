"""What a fault costs the strict mirror, by the number of its files. Each row is printed when it is measured."""

import argparse
import filecmp
import os
import random
import re
import shutil
import signal
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, suppress
from importlib.util import find_spec
from itertools import product
from multiprocessing import get_context
from pathlib import Path
from tempfile import gettempdir
from typing import NamedTuple

from benchmarks.deployed import counting
from benchmarks.deployed.client import Request
from benchmarks.deployed.contenders import Deployment, Process
from benchmarks.deployed.maintenance import Writer
from benchmarks.deployed.turns import checkout_directory
from benchmarks.deployed.writer import PUT_PAUSE_SECONDS
from benchmarks.disks import file_system
from benchmarks.measure import QUICK, Scale, Series
from benchmarks.tables import Row, Table, duration, write_json
from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.translators.storage.strict.terms import DIRTY_KEY

RECOVERY = "recovery"
LAYOUTS = ("one", "many")
FILES_PER_DIRECTORY = 250
"""In the layout `many`."""
GFIDS_PER_RUN = 1024
"""A client gives this many consecutive files the same handle directory."""
OLD_TIMES = (1e9, 1e9)
SPACE_PER_FILE = 4 * 4096
"""A block on each brick, and a margin for entries and handles."""
BUSY = "0"
"""The directory in which clients write. Its old file `0` is the one that events damage."""
HEAL_SECONDS_PER_FILE_MAX = 0.05
"""It only ends a heal that makes no progress."""
POLL_SECONDS = 0.1
IDLE_SECONDS, IDLE_LOAD = 0.3, 0.03


class Cost(NamedTuple):
    cpu_seconds: float
    syncs: float
    client_mebibytes: int
    server_mebibytes: int
    puts: int
    longest_put: float
    seconds: float

    def without_puts(self, undisturbed: Cost) -> Cost:
        """Subtract what the same number of puts cost without a fault."""
        share = self.puts / undisturbed.puts
        cpu_seconds, syncs = self.cpu_seconds - share * undisturbed.cpu_seconds, self.syncs - share * undisturbed.syncs
        return self._replace(cpu_seconds=cpu_seconds, syncs=syncs)

    def __str__(self) -> str:
        redundant = f"{self.seconds:.1f} s" if self.seconds else ""
        counts = (f"{round(self.syncs):,}", self.client_mebibytes, self.server_mebibytes, self.puts)
        return _columns(f"{self.cpu_seconds:.1f} s", *counts, duration(self.longest_put), redundant)


def _columns(*cells: object) -> str:
    return "".join(f"{cell:>13}" for cell in cells)


HEADING = Row(
    "files, directories: event",
    figure=_columns("CPU", "syncs", "client MiB", "server MiB", "puts", "longest put", "redundant"),
)


# --- the volume ------------------------------------------------------------------------------------------------------


def _seed(brick: Path, files: int, directories: int) -> None:
    """Write what `put` leaves on a brick: each file, its gfid and its handle. Every brick gets the same."""
    rng = random.Random(0)
    for first in range(0, files, GFIDS_PER_RUN):
        prefix = rng.randbytes(2)
        handles = f"{brick}/.glusterfs/{prefix.hex('/')}"
        os.makedirs(handles, 0o700, exist_ok=True)
        for number in range(first, min(first + GFIDS_PER_RUN, files)):
            gfid = uuid.UUID(bytes=prefix + rng.randbytes(14), version=4)
            path = f"{brick}/{number % directories}/{number}"
            fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
            os.write(fd, b"%100d" % number)
            os.setxattr(fd, "trusted.gfid", gfid.bytes)
            os.utime(fd, OLD_TIMES)
            os.close(fd)
            os.link(path, f"{handles}/{gfid}")
    for number in range(directories):
        os.utime(brick / str(number), OLD_TIMES)


def _peak_mebibytes(process: Process) -> int:
    """Return the peak resident size, or 0 if the process has just exited."""
    found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())
    return int(found[1]) >> 10 if found else 0


class Site(Deployment):
    """A deployment with old files, in which only commands heal, so that each event is the same work in every run."""

    program = (counting.__file__,)

    def __init__(self, stack: ExitStack, checkout: Path, files: int, directories: int) -> None:
        self.command_mebibytes = 0
        """The peak of the commands that have run since it was reset."""
        super().__init__(stack, checkout, gettempdir(), keepers=False)
        self.files, self.directories = files, directories
        self._patience = HANG_SECONDS + files * HEAL_SECONDS_PER_FILE_MAX
        self.damaged = self.bricks[-1] / BUSY / "0"
        self.spec.write_text(
            self.spec.read_text().replace("  subvolumes", "  option self-heal-daemon off\n  subvolumes")
        )
        for number in range(directories):
            self.call(Request("makedirs", f"/{number}"))
        self.close_clients()
        with ProcessPoolExecutor(len(self.bricks), get_context("spawn")) as pool:
            for seeded in [pool.submit(_seed, brick, files, directories) for brick in self.bricks]:
                seeded.result()

    def close_clients(self) -> None:
        """Let the clients of `call` exit, which releases their locks."""
        while self._clients:
            self.close(self._clients.pop())

    def close(self, process: Process) -> None:
        self._pids.remove(process.pid)
        process.communicate()
        if process.returncode:
            raise self._failure(process)

    def restart_cleanly(self) -> None:
        """Make all files old, and give each event new servers."""
        os.sync()
        while self._servers:
            self.stop_server()
        self.start_servers()
        self.wait_until_idle()

    def crash(self, hosts: int) -> None:
        """Kill the last servers, and make their bricks look like those of rebooted hosts."""
        for server in self._servers[-hosts:]:
            server.kill()
        for _ in range(hosts):
            self.kill(self._servers.pop())
        for brick in self.bricks[-hosts:]:
            owner = brick / ".glusterfs/volgraph.owner"
            record, changes = re.subn(r"(?m)^boot .*", f"boot {uuid.uuid4()}", owner.read_text())
            assert changes == 1, record
            owner.write_text(record)

    def heal(self) -> None:
        self.volgraph("heal", "--until-healthy", f"{self._patience:.0f}", self.spec)

    def start_writer(self) -> Writer:
        return Writer(self, f"/{BUSY}", "--put")

    def syncs(self) -> int:
        return (self.workdir / counting.SYNCS).stat().st_size

    def server_mebibytes(self) -> int:
        return max(map(_peak_mebibytes, self._servers))

    def wait_until_idle(self) -> None:
        """Wait for background work, such as a crashed server's sweep of its handles."""

        def is_idle() -> bool:
            before = self.cpu_seconds()
            time.sleep(IDLE_SECONDS)
            return self.cpu_seconds() - before < IDLE_LOAD * IDLE_SECONDS

        wait_until(is_idle, "idle servers", self._patience)

    def verify(self, every_file: bool) -> None:
        """Require a healthy volume, the same entries on all bricks, and equal contents of all or the changed files."""
        self.volgraph("status", self.spec)
        first, *others = self.bricks
        found = 0
        for directory in map(str, range(self.directories)):
            names = set(os.listdir(first / directory))
            found += sum(map(str.isdecimal, names))
            compared = [name for name in names if every_file or name == self.damaged.name or not name.isdecimal()]
            for brick in others:
                _, different, unread = filecmp.cmpfiles(first / directory, brick / directory, compared, shallow=False)
                if wrong := [*different, *unread, *names.symmetric_difference(os.listdir(brick / directory))]:
                    raise RuntimeError(f"{len(wrong)} files differ in {brick / directory}, such as {wrong[0]}")
        if found != self.files:
            raise RuntimeError(f"the bricks have {found} of {self.files} old files")

    def _wait_for_output(self, process: Process) -> str:
        while True:  # the `ru_maxrss` of a child would include this process's peak
            self.command_mebibytes = max(self.command_mebibytes, _peak_mebibytes(process))
            with suppress(subprocess.TimeoutExpired):
                return process.communicate(timeout=POLL_SECONDS)[0]


class Meter:
    """Measures from its creation, which is the end of a fault."""

    def __init__(self, site: Site, earlier_puts: Sequence[float] = ()) -> None:
        self._site, self._earlier_puts = site, earlier_puts
        self._began, self._cpu_seconds, self._syncs = time.perf_counter(), site.total_cpu_seconds(), site.syncs()
        site.command_mebibytes = 0

    def finish(self, writer: Writer, *steps: Callable[[], object]) -> Cost:
        """Run the steps of a recovery beside the writer, and let that exit."""
        site = self._site
        puts, _ = writer.during(lambda: [step() for step in steps])
        seconds = time.perf_counter() - self._began
        site.wait_until_idle()
        cost = Cost(
            cpu_seconds=site.total_cpu_seconds() - self._cpu_seconds,
            syncs=site.syncs() - self._syncs,
            client_mebibytes=max(site.command_mebibytes, _peak_mebibytes(writer.process)),
            server_mebibytes=site.server_mebibytes(),
            puts=len(puts.wall),
            longest_put=max([*puts.wall, *self._earlier_puts]),
            seconds=seconds,
        )
        site.close(writer.process)
        return cost


# --- events ----------------------------------------------------------------------------------------------------------


def _warm_writer(site: Site) -> Writer:
    writer = site.start_writer()
    writer.during(lambda: None)
    return writer


def _miss_puts(site: Site, writer: Writer, fault: Callable[[], object]) -> list[float]:
    """Take the last server offline beside the writer, until it has missed a put. Return the seconds of each."""
    puts, _ = writer.during(fault)
    missed, _ = writer.during(lambda: None)
    return puts.wall + missed.wall


def _overwrite_old_file(site: Site) -> bytes:
    """Make a change that is not synced. Return the contents to which a power loss may revert the file."""
    old = site.damaged.read_bytes()
    site.call(Request("write", f"/{BUSY}/"))
    site.close_clients()
    return old


def _damage(path: Path, contents: bytes) -> None:
    before = path.stat()
    path.write_bytes(contents)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def _undisturbed(site: Site, puts: int) -> Cost:
    writer = _warm_writer(site)
    return Meter(site).finish(writer, lambda: time.sleep(puts * PUT_PAUSE_SECONDS))._replace(seconds=0)


def _restart(site: Site) -> Cost:
    writer = _warm_writer(site)
    puts = _miss_puts(site, writer, site.stop_server)
    return Meter(site, puts).finish(writer, site.start_servers, site.heal)


def _killed_client(site: Site) -> Cost:
    def is_dirty(directory: Path) -> bool:
        return DIRTY_KEY in os.listxattr(directory) and any(os.getxattr(directory, DIRTY_KEY))

    writer, victim = site.start_writer(), site.start_writer()
    victim.toggle()
    site.kill(victim.process)
    if not all(is_dirty(brick / BUSY) for brick in site.bricks):
        raise RuntimeError("the client released its directory before it was killed")
    return Meter(site).finish(writer, site.heal)


def _crash(site: Site) -> Cost:
    old, writer = _overwrite_old_file(site), _warm_writer(site)
    puts = _miss_puts(site, writer, lambda: site.crash(hosts=1))
    _damage(site.damaged, old)
    return Meter(site, puts).finish(writer, site.start_servers, site.heal)


def _power_cut(site: Site) -> Cost:
    old, victim = _overwrite_old_file(site), site.start_writer()
    victim.toggle()
    site.kill(victim.process)
    site.crash(hosts=len(site.bricks))
    _damage(site.damaged, old)
    meter = Meter(site)
    site.start_servers()
    return meter.finish(site.start_writer(), site.heal)


def _new_disk(site: Site) -> Cost:
    writer = _warm_writer(site)
    puts = _miss_puts(site, writer, site.stop_server)
    site.erase_brick()
    return Meter(site, puts).finish(writer, site.start_servers, site.accept, site.heal)


def _scrub(site: Site) -> Cost:
    writer = _warm_writer(site)
    _damage(site.damaged, os.urandom(site.damaged.stat().st_size))
    return Meter(site).finish(writer, lambda: site.volgraph("scrub", site.spec))


EVENTS = {
    "restart": _restart,
    "killed-client": _killed_client,
    "crash": _crash,
    "power-cut": _power_cut,
    "new-disk": _new_disk,
    "scrub": _scrub,
}


# --- the table -------------------------------------------------------------------------------------------------------


class Plan(NamedTuple):
    files: Sequence[int] = (20_000, 200_000)
    layouts: Sequence[str] = LAYOUTS
    events: Sequence[str] = tuple(EVENTS)
    undisturbed_puts: int = 40


QUICK_PLAN = Plan(files=(200,), layouts=("one",), undisturbed_puts=2)


def _obstacle(files: int) -> str:
    """Return why this machine cannot measure a volume of that size, if it cannot."""
    if os.geteuid():
        return "needs root, to write the bricks' trusted xattrs"
    if shutil.which("openssl") is None or find_spec("cryptography") is None:
        return "needs openssl and the cipher extra, for TLS"
    if shutil.disk_usage(gettempdir()).free < files * SPACE_PER_FILE:
        return f"needs {files * SPACE_PER_FILE >> 20} MiB of free space in {gettempdir()}"
    return ""


def _growth(costs: Mapping[tuple[int, str, str], Cost], smallest: int) -> Iterator[Row]:
    """Compare each time until redundancy with that on the smallest volume. The keys are files, layout and event."""
    for (files, layout, event), cost in costs.items():
        base = costs.get((smallest, layout, event))
        if files != smallest and base is not None:
            ours, peer = (Series([each.seconds], [each.cpu_seconds]) for each in (cost, base))
            yield Row(f"{files:,} against {smallest:,} in {layout}: {event}", ours, f"{smallest:,} files", peer)


def _rows(checkout: Path, plan: Plan) -> Iterator[Row]:
    """One volume serves all events of its size and layout, and is removed before the next."""
    yield HEADING
    costs = {}
    for files, layout in product(plan.files, plan.layouts):
        directories = 1 if layout == "one" else max(1, files // FILES_PER_DIRECTORY)
        name = f"{files:,} in {directories:,}"
        if obstacle := _obstacle(files):
            yield Row(name, not_run=obstacle)
            continue
        with ExitStack() as stack:
            site = Site(stack, checkout, files, directories)
            site.restart_cleanly()
            undisturbed = _undisturbed(site, plan.undisturbed_puts)
            yield Row(f"{name}: no fault", figure=str(undisturbed))
            for event in plan.events:
                site.restart_cleanly()
                cost = costs[files, layout, event] = EVENTS[event](site).without_puts(undisturbed)
                site.verify(every_file=event == "new-disk")
                yield Row(f"{name}: {event}", figure=str(cost))
    yield from _growth(costs, min(plan.files))


def _about() -> str:
    disk = file_system(gettempdir())
    return f"three servers with bricks on {disk}; an event's CPU and syncs exclude those of undisturbed puts"


def recovery(scale: Scale, baseline: Path | None = None) -> Iterator[Table]:
    """Yield the table of this checkout, and then that of the checkout `baseline`."""
    plan = QUICK_PLAN if scale is QUICK else Plan()
    for name, checkout in {RECOVERY: ROOT, f"{RECOVERY}, baseline": baseline}.items():
        if checkout is not None:
            yield Table(name, _about(), "wall", list(_rows(checkout, plan)))


def _list_of(convert: Callable[[str], object]) -> Callable[[str], list[object]]:
    def comma_separated(text: str) -> list[object]:
        return [convert(word) for word in text.split(",")]

    return comma_separated


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.deployed.recovery", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="smoke test: too few files for meaningful figures")
    parser.add_argument("--files", type=_list_of(int), metavar="N,...", help="by default 20000,200000")
    parser.add_argument("--layout", dest="layouts", type=_list_of(str), metavar="LAYOUT,...", help=",".join(LAYOUTS))
    parser.add_argument("--events", type=_list_of(str), metavar="EVENT,...", help=",".join(EVENTS))
    about = "measure the volgraph of that checkout instead"
    parser.add_argument("--checkout", type=checkout_directory, default=ROOT, metavar="DIR", help=about)
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the rows to FILE too")
    options = parser.parse_args(arguments)
    chosen = {field: value for field in Plan._fields if (value := getattr(options, field, None))}
    plan = (QUICK_PLAN if options.quick else Plan())._replace(**chosen)
    if unknown := {*plan.layouts}.difference(LAYOUTS) | {*plan.events}.difference(EVENTS):
        parser.error(f"unknown layout or event: {', '.join(sorted(unknown))}")
    if min(plan.files) < 1:
        parser.error("--files must be positive")
    table = Table(RECOVERY, _about(), "wall", [])
    print(f"{RECOVERY} of {options.checkout}: {table.about}\n")
    for row in _rows(options.checkout, plan):
        table.rows.append(row)
        if (ratio := table.ratio(row)) is not None:
            print(f"{row.name} takes {ratio:.1f} times as long")
        else:
            print(f"{row.name:34}{row.figure or f'NOT RUN: {row.not_run}'}", flush=True)
        if options.json is not None:
            write_json([table], options.json)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the servers and remove the bricks, as at Ctrl-C
    main()

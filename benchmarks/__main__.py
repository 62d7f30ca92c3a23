"""`python -m benchmarks [--quick] [--only TABLE] [--json FILE]`: measure, and print one table for each subject."""

import argparse
import logging
import os
import platform
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path

import anyio

from benchmarks import (
    calls,
    cipher,
    counts,
    heals,
    inodes,
    io_modes,
    jobs,
    listings,
    mount_messages,
    offsite,
    paths,
    profiles,
    sharing,
    slow_link,
    strict,
    tiers,
    trees,
    unify,
)
from benchmarks.deployed.maintenance import MAINTENANCE, maintenance
from benchmarks.deployed.recovery import RECOVERY, recovery
from benchmarks.deployed.turns import DEPLOYED, checkout_directory, deployed
from benchmarks.measure import FULL, QUICK, Scale
from benchmarks.sweep.table import SWEEP, add_options, sweep
from benchmarks.tables import Table, as_text, write_json

ASYNC: dict[str, Callable[[Scale], Awaitable[Table]]] = {
    "io-mode": io_modes.io_modes,
    "features/cipher": cipher.cipher,
    "inodes": inodes.inodes,
    "cluster/unify": unify.unify,
    "cluster paths": paths.cluster_paths,
    "cluster listings": listings.cluster_listings,
    "profile": profiles.profile,
    "trees": trees.trees,
    "served heal": heals.served_heal,
    "offsite": offsite.offsite,
    "sharing": sharing.sharing,
}
SIMULATED: dict[str, Callable[[Scale], Table]] = {
    "counts": counts.counts,
    "jobs": jobs.jobs,
    "recommended": strict.recommended_mirror,
    "tiers": tiers.tiers,
    "slow link": slow_link.slow_link,
    "mount messages": mount_messages.mount_messages,
}
"""These run their own event loops, mostly simulated ones."""
CALLS = {calls.PUT: calls.put, calls.LOCAL: calls.local}
DEPLOYMENTS = {DEPLOYED: deployed, MAINTENANCE: maintenance, RECOVERY: recovery}
WITH_BASELINE = (SWEEP, *CALLS, *DEPLOYMENTS)
TABLES = [SWEEP, *CALLS, DEPLOYED, MAINTENANCE, *ASYNC, *SIMULATED, RECOVERY]
"""The last takes longer than all others together."""


def main(arguments: Sequence[str] | None = None) -> int:
    options = _options(arguments)
    logging.disable(logging.WARNING)  # several tables take replicas offline on purpose
    machine = f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}"
    print(f"{platform.node()}: Python {platform.python_version()} with {options.loop}, {machine}")
    print("best and median turn, and the best by the other clock; ratio: best to best, and the median of the pairs\n")
    began = time.monotonic()
    tables = []
    for table in _tables(options):
        tables.append(table)
        print(as_text(table), flush=True)
        if options.json is not None:  # after each table, so that an interrupted run keeps them
            write_json(tables, options.json)
    for skipped in dict.fromkeys(f"{each.name}: {row.not_run}" for each in tables for row in each.rows if row.not_run):
        print(f"NOT RUN in {skipped}")
    missed = [f"{table.name}: {row.name}" for table in tables for row in table.rows if row.met is False]
    for name in missed:
        print(f"MISSED in {name}")
    failed = [f"{table.name}: {row.name}: {row.failure}" for table in tables for row in table.rows if row.failure]
    for failure in failed:
        print(f"FAILED in {failure}")
    print(f"{time.monotonic() - began:.0f} s")
    return 1 if failed or (missed and not options.quick) else 0


def _tables(options: argparse.Namespace) -> Iterator[Table]:
    scale, loop, baseline = QUICK if options.quick else FULL, options.loop, options.baseline
    for name in options.only or TABLES:
        if name == SWEEP:
            yield from sweep(options)
        elif name in CALLS:
            yield from CALLS[name](scale, baseline, loop)
        elif name in DEPLOYMENTS:
            yield from DEPLOYMENTS[name](scale, baseline)
        elif name in SIMULATED:
            yield SIMULATED[name](scale)
        else:
            yield anyio.run(ASYNC[name], scale, backend_options={"use_uvloop": loop == "uvloop"})


def _options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="smoke test: too few calls for meaningful figures")
    parser.add_argument("--only", action="append", choices=TABLES, help="run only this table; may be repeated")
    loops = ["uvloop", "asyncio"] if find_spec("uvloop") else ["asyncio"]
    about = "the event loop; by default the one that the commands, fsspec and open_sync use"
    parser.add_argument("--loop", choices=loops, default=loops[0], help=about)
    parser.add_argument("--json", type=Path, metavar="FILE", help="write every turn of every row to FILE too")
    about = f"also time the volgraph of this checkout, in the tables {', '.join(WITH_BASELINE)}"
    parser.add_argument("--baseline", type=checkout_directory, metavar="DIR", help=about)
    add_options(parser)
    options = parser.parse_args(arguments)
    if options.baseline and set(WITH_BASELINE).isdisjoint(options.only or TABLES):
        parser.error(f"--baseline needs one of the tables {', '.join(WITH_BASELINE)}")
    return options


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the servers and unmount, as at Ctrl-C
    sys.exit(main())

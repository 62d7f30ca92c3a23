"""drain and balance: migrate files between the disks of a `cluster/unify` while it is in use."""

import argparse
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from itertools import groupby
from typing import Any

from volgraph.graph.status import SPEC, Remedy, hint
from volgraph.graph.status.text import counted, duration
from volgraph.volspec.problem import printable
lazy from volgraph.graph.admin import MigrationReport

from ..admin import Admin, admin_of, without_self_heal
from ..opening import started
from ..text import SpecWords, human
from .common import (
    add_command,
    add_spec_options,
    at_work,
    if_interrupted,
    linked,
    require_spec_first,
    run,
    whole_volume,
    words_of,
)
from .heal_output import Speed, hint_lines

ABOUT = (
    "Clients can keep reading and writing meanwhile. If the command is interrupted, run it again to resume. Each file"
    " that cannot be moved is listed with the reason, and the exit status is then 1."
)
SHOWN = 20
"""The number of unmoved files that are listed per reason."""


def register(commands: Any) -> None:
    parser = add_command(commands, "drain", f"{ABOUT} The disk gets no new files from then on.")
    parser.add_argument("spec", metavar="SPEC", help="the volume")
    parser.add_argument("child", metavar="CHILD", help="the disk's name on the subvolumes line")
    parser.add_argument("--undo", action="store_true", help="move nothing, and place new files on the disk again")
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(drain_command, args))
    parser = add_command(
        commands,
        "balance",
        f"{ABOUT} The disks are balanced when none is more than 5 % above the overall usage. With `scheduler switch`,"
        " files also move to the disks of their pattern.",
    )
    parser.add_argument("spec", metavar="SPEC", help="the volume")
    parser.add_argument(
        "--fewer-copies",
        action="store_true",
        help="also move files to disks that keep fewer replicas, such as from a mirror to a single disk",
    )
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(balance_command, args))


async def drain_command(args: argparse.Namespace) -> int:
    require_spec_first("drain", args.spec, args.child)
    spec = words_of(args, whole_volume("drain", args.spec).spec)
    resume = spec.resolve(Remedy.run("to resume", "drain", args.child))
    async with _opened(args, spec.name) as admin:
        if args.undo:
            await admin.undo_drain(args.child)
            print(printable(f"{args.child} gets new files again"))
            return 0
        with if_interrupted("", resume), _progress(f"{args.spec}: draining {args.child}", has_end=True) as step:
            moved = await admin.drain(args.child, step)
    _print(moved, spec)
    if moved.left:
        print(printable(f"{args.child} is not empty"), hint(resume), sep="\n")
        return 1
    print(printable(f"{args.child} is empty"))
    print(hint(Remedy(f"remove {args.child} from {SPEC}"), spec))
    print(hint(Remedy("to use it again instead", ("volgraph", "drain", "--undo", SPEC, args.child)), spec))
    return 0


async def balance_command(args: argparse.Namespace) -> int:
    spec = words_of(args, whole_volume("balance", args.spec).spec)
    resume = spec.resolve(Remedy.run("to resume", "balance"))
    async with _opened(args, spec.name) as admin:
        with if_interrupted("", resume), _progress(f"{args.spec}: balancing", has_end=False) as step:
            moved = await admin.balance(step, args.fewer_copies)
    _print(moved, spec)
    if moved.more_copies:
        files = "1 file was" if moved.more_copies == 1 else f"{moved.more_copies:,} files were"
        print(f"{files} not moved, because the disks of the pattern keep fewer replicas")
        print(hint(Remedy("to move them anyway", ("volgraph", "balance", "--fewer-copies", SPEC)), spec))
    elif not moved.files and not moved.left:
        print("no disk is more than 5 % above the overall usage, or the spec allows no emptier disk for its files")
    return 1 if moved.left else 0


@asynccontextmanager
async def _opened(args: argparse.Namespace, spec: str) -> AsyncIterator[Admin]:
    async with started(without_self_heal(await linked(args, spec)), args.wait, brief=True) as graph:
        yield admin_of(graph)


def _print(moved: MigrationReport, spec: SpecWords) -> None:
    print(f"moved {counted(moved.files, 'file')}, {human(moved.bytes)}")
    for why, group in groupby(sorted(moved.left, key=lambda each: each.why), key=lambda each: each.why):
        files = list(group)
        for each in files[:SHOWN]:
            print(printable(f"{'stays':11}  {each.path.decode(errors='surrogateescape')}  ({why})"))
        if len(files) > SHOWN:
            print(printable(f"{'stay':11}  {len(files) - SHOWN:,} more  ({why})"))
        for line in hint_lines((remedy for each in files for remedy in each.remedies), spec):
            print(line)


@contextmanager
def _progress(title: str, has_end: bool) -> Iterator[Callable[[MigrationReport], None]]:
    """Show progress, speed and time left: live on a terminal, otherwise once a minute.

    A balance has no known total (`has_end` is false), because that depends on the sizes of the files it encounters.
    """
    with at_work(title) as show:
        speed = Speed(time.monotonic)

        def step(moved: MigrationReport) -> None:
            rate, rest = speed.of(moved.bytes), max(moved.total_bytes - moved.bytes, 0)
            if not has_end:
                show(f"{moved.files:,} files, {human(moved.bytes)}, {human(int(rate))}/s, {moved.scanned:,} scanned")
                return
            files, size = (
                f"{moved.files:,} of {moved.total:,} files",
                f"{human(moved.bytes)} of {human(moved.total_bytes)}",
            )
            left = f", {duration(rest / rate)} left" if rate else ""
            show(f"{files}, {size}, {human(int(rate))}/s{left}")

        yield step

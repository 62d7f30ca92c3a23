"""drain and balance: migrate files between the disks of a `cluster/unify` while it is in use."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from itertools import groupby
from typing import TYPE_CHECKING, Any

import anyio

from volgraph.graph import Graph
from volgraph.volspec.errors import printable

from ..admin import balance, drain, undo_drain, without_self_heal
from ..admin.health import duration
from ..opening import started
from ..text import SpecWords, human
from .common import (
    add_command,
    add_spec_options,
    at_work,
    linked,
    path_or_root,
    require_spec_first,
    run,
    spec_options_of,
)
from .heal_output import Speed

if TYPE_CHECKING:
    from volgraph.graph.admin import MigrationReport

ABOUT = (
    "Programs can go on reading and writing the files meanwhile. If the command is stopped, type it again: it goes on"
    " where it was. A file that stays gets a line with the reason, and the exit status is 1."
)
SHOWN = 20
"""The number of unmoved files that are listed per reason."""


def register(commands: Any) -> None:
    parser = add_command(commands, "drain", f"{ABOUT} From now on the disk gets no new files.")
    parser.add_argument("spec", metavar="SPEC", help="the volume")
    parser.add_argument("child", metavar="CHILD", help="the name that the disk has on the subvolumes line")
    parser.add_argument("--undo", action="store_true", help="move nothing: let the disk get new files again")
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(drain_command, args))
    parser = add_command(
        commands,
        "balance",
        f"{ABOUT} Disks are even when none is fuller than all together by more than 5 %. With `scheduler switch`, files"
        " also go to the disks of their pattern.",
    )
    parser.add_argument("spec", metavar="SPEC", help="the volume")
    parser.add_argument(
        "--fewer-copies",
        action="store_true",
        help="move files also where they have fewer copies: from a mirror to a single disk, if their pattern names it",
    )
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(balance_command, args))


async def drain_command(args: argparse.Namespace) -> int:
    require_spec_first("drain", args.spec, args.child)
    words = SpecWords(args.spec, spec_options_of(args))
    async with _opened(args) as graph:
        if args.undo:
            await undo_drain(graph, args.child)
            print(printable(f"{args.child} gets new files again"))
            return 0
        with (
            _with_resume_hint(words.command("drain", after=args.child)),
            _progress(f"{args.spec}: emptying {args.child}", has_end=True) as step,
        ):
            moved = await drain(graph, args.child, step)
    _print(moved)
    if moved.left:
        print(printable(f"{args.child} is not empty. To go on: {words.command('drain', after=args.child)}"))
        return 1
    print(printable(f"{args.child} is empty: now leave it out of {args.spec}"))
    print(printable(f"To use it again instead: {words.command('drain', '--undo', after=args.child)}"))
    return 0


async def balance_command(args: argparse.Namespace) -> int:
    async with _opened(args) as graph:
        words = SpecWords(args.spec, spec_options_of(args))
        with (
            _with_resume_hint(words.command("balance")),
            _progress(f"{args.spec}: balancing", has_end=False) as step,
        ):
            moved = await balance(graph, step, args.fewer_copies)
    _print(moved)
    if moved.more_copies:
        files = "1 file stays" if moved.more_copies == 1 else f"{moved.more_copies:,} files stay"
        print(f"{files} where more copies are kept than on the disks of the pattern.")
        print(printable(f"To move them there all the same: {words.command('balance', '--fewer-copies')}"))
    elif not moved.files and not moved.left:
        print("No disk is fuller than the others by more than 5 %, or the spec lets its files go to no emptier one.")
    return 1 if moved.left else 0


@asynccontextmanager
async def _opened(args: argparse.Namespace) -> AsyncIterator[Graph]:
    spec = path_or_root(args.spec).spec
    async with started(without_self_heal(await linked(args, spec)), args.wait, brief=True) as graph:
        yield graph


def _print(moved: MigrationReport) -> None:
    print(f"moved {moved.files:,} file{'' if moved.files == 1 else 's'}, {human(moved.bytes)}")
    for why, group in groupby(sorted(moved.left, key=lambda each: each.why), key=lambda each: each.why):
        files = list(group)
        for each in files[:SHOWN]:
            print(printable(f"{'stays':11}  {each.path.decode(errors='surrogateescape')}  ({why})"))
        if len(files) > SHOWN:
            print(printable(f"{'stay':11}  {len(files) - SHOWN:,} more  ({why})"))


@contextmanager
def _with_resume_hint(command: str) -> Iterator[None]:
    """If the work is interrupted, print the command that resumes it."""
    try:
        yield
    except anyio.get_cancelled_exc_class():
        print(printable(f"volgraph: stopped. To go on: {command}"), file=sys.stderr)
        raise


@contextmanager
def _progress(title: str, has_end: bool) -> Iterator[Callable[[MigrationReport], None]]:
    """Show progress, speed and time left on the terminal.

    A balance has no known total (`has_end` is false), because that depends on the sizes of the files it encounters.
    """
    with at_work(title) as say:
        speed = Speed(time.monotonic)

        def step(moved: MigrationReport) -> None:
            rate, rest = speed.of(moved.bytes), max(moved.total_bytes - moved.bytes, 0)
            if not has_end:
                say(f"{moved.files:,} files, {human(moved.bytes)}, {human(int(rate))}/s")
                return
            files, size = (
                f"{moved.files:,} of {moved.total:,} files",
                f"{human(moved.bytes)} of {human(moved.total_bytes)}",
            )
            left = f", {duration(rest / rate)} left" if rate else ""
            say(f"{files}, {size}, {human(int(rate))}/s{left}")

        yield step

"""status: report a volume's health, and the commands that fix any problems."""

from __future__ import annotations

import argparse
import errno
import json
import os
import sys
from time import localtime, strftime
from typing import Any, NoReturn

import anyio

from volgraph.graph.status import Remedy, SpecWords
from volgraph.graph.status.text import refusal
from volgraph.graph.status.tree import with_served
from volgraph.volspec.errors import printable

from ..admin import admin_of, without_self_heal
from ..admin.health import Health, health_text, judge
from ..opening import entered
from .common import (
    UsageError,
    add_command,
    add_spec_options,
    describe,
    linked,
    run,
    spec_options_of,
    strokes,
    warn_if_new,
)

WATCH_SECONDS = 2.0
HOME, CLEAR_LINE, CLEAR_BELOW = "\x1b[H", "\x1b[K", "\x1b[K\x1b[J"
"""ANSI escapes: cursor to the top, clear to the end of the line, clear to the end of the screen."""


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "status",
        "The output begins with the verdict: healthy, degraded, healing, down, or a number of conflicts such as"
        " `1 conflict` (`conflicts` in JSON). Each problem follows with its hints, and then the state of each node."
        " Nothing is changed. The exit status is 1 if the volume is down.",
    )
    parser.add_argument("spec", metavar="SPEC", help="a spec file, gluster://HOST[:PORT]/ID, or a mount point")
    parser.add_argument("--format", choices=("tree", "json"), default="tree", help="output format (default tree)")
    parser.add_argument(
        "--check",
        action="store_true",
        help="print nothing if the volume is healthy; otherwise print the verdict and exit with status 1",
    )
    parser.add_argument(
        "--strict", action="store_true", help="for cron: like --check, but also report conflict copies and exit with 1"
    )
    parser.add_argument(
        "--watch",
        action="store_true",
        help="run until Ctrl-C: redraw on a terminal, otherwise print each new verdict",
    )
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(status, args))


async def status(args: argparse.Namespace) -> int:
    """Print the volume's status. This also works if the volume is down."""
    check = args.check or args.strict
    if check + args.watch + (args.format != "tree") > 1:
        flag = "--strict" if args.strict else "--check"
        raise UsageError(f"status: {flag}, --watch and --format json exclude each other")
    if args.spec.endswith(":/") and not os.path.lexists(args.spec):  # accept `SPEC:/`, like the other commands
        args.spec = args.spec.removesuffix(":/")
    if args.watch:
        await _watch(args)
    health = await _health(args)
    if check:
        failed = health.verdict != "healthy" or (
            args.strict and any(node.versions for node in with_served(health.tree))
        )
        if failed:
            print(printable(f"{args.spec}: {health.sentence}"))
        return int(failed)
    if args.format == "json":
        print(json.dumps(health.as_json(), indent=2))
    else:
        print(health_text(health, strokes()))
    return 0 if health.tree.is_up else 1


async def _health(args: argparse.Namespace) -> Health:
    from ..fuse.mountpoint import is_mount

    if is_mount(args.spec):
        from ..fuse.status import ask

        return await ask(args.spec)
    if os.path.isdir(args.spec):
        mount = Remedy("to mount a volume here", ("volgraph", "mount", "SPEC", args.spec))
        raise refusal(errno.EINVAL, f"{args.spec}: no volume is mounted here", Remedy("name the volume's spec"), mount)
    async with entered(without_self_heal(await linked(args, args.spec)), args.wait, brief=True) as graph:
        health = judge(await admin_of(graph).status(), SpecWords(args.spec, spec_options_of(args)))
        await warn_if_new(graph, args.spec)
    return health


async def _watch(args: argparse.Namespace) -> NoReturn:
    """Poll the status until a signal arrives.

    The bricks are released between polls. If another process holds them with a different spec, that error is shown as
    the status.
    """
    last: object = None
    while True:
        try:
            health = await _health(args)
            news, sentence = _news(health), printable(health.sentence)
            screen = health_text(health, strokes())
        except OSError as error:
            if last is None and error.errno != errno.EBUSY:
                raise
            news = sentence = screen = describe(error)
        if sys.stdout.isatty():
            print(HOME + screen.replace("\n", f"{CLEAR_LINE}\n"), CLEAR_BELOW, sep="\n", end="", flush=True)
        elif news != last:
            print(strftime("%Y-%m-%d %H:%M:%S", localtime()), sentence, flush=True)
        last = news
        await anyio.sleep(WATCH_SECONDS)


def _news(health: Health) -> object:
    """Return the value whose change prints a new line.

    It excludes the reason why a node is offline, because that varies between polls: one sees the replica go, the next
    finds it gone.
    """
    offline = [node.name for node in with_served(health.tree) if not node.is_up]
    return (health.verdict, offline) if offline else health.sentence

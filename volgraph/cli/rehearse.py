"""rehearse: simulate failures of a spec's servers and disks."""

import argparse
import json
from typing import Any

from ..testing.rehearsal.search import SECONDS, rehearse
from ..testing.rehearsal.situations import SITUATIONS
from . import startup
from .common import UsageError, add_command, add_spec_options, at_work, params, plugins, seconds


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "rehearse",
        "The spec's nodes run with their options over simulated disks and servers. None of its bricks, servers, buckets"
        " or key files is opened.",
        "photos.vol --timeline partition",
    )
    parser.add_argument("spec", metavar="SPEC", help="the spec file")
    parser.add_argument(
        "--timeline",
        choices=SITUATIONS,
        metavar="SITUATION",
        help=f"run only this row, and print the timeline of each bad cell: {', '.join(SITUATIONS)}",
    )
    parser.add_argument(
        "--allow",
        action="append",
        default=[],
        metavar="TYPE",
        help="run this installed plugin or scheduler, with any side effects that it has",
    )
    parser.add_argument(
        "--seconds", type=seconds, default=SECONDS, help=f"start no further run after this time (default {SECONDS:g})"
    )
    parser.add_argument("--seed", type=int, default=0, help="select other network delays and task orders (default 0)")
    parser.add_argument("--format", choices=("table", "json"), default="table", help="output format (default table)")
    add_spec_options(parser, waits=False)
    parser.set_defaults(run=print_rehearsal)


def print_rehearsal(args: argparse.Namespace) -> None:
    startup.resume()
    with at_work("rehearsing"):
        result = rehearse(
            args.spec,
            situations=[args.timeline] if args.timeline else None,
            allow=args.allow,
            seconds=args.seconds,
            seed=args.seed,
            top=args.top,
            params=params(args),
            types=plugins(args),
            dialect=args.dialect,
        )
    if not result.rows:
        raise UsageError(f"{args.spec}: the situation '{args.timeline}' does not apply", "run without --timeline")
    if args.format == "json":
        print(json.dumps(result.to_json(), indent=2))
        return
    print(result)
    if bad := [name for name, row in result.rows.items() if row.findings]:
        hint = f"hint: for the timelines of a row, add its name: --timeline {bad[-1]}"
        print(f"\n{result.timelines(args.timeline)}" if args.timeline else hint)

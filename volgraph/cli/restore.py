"""restore: copy files, or the whole volume, back from its off-site copy."""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Iterator
from typing import Any

from volgraph.graph.following import RestoreOutcome, RestoreReport
from volgraph.graph.status import SPEC, Remedy, SpecWords
from volgraph.graph.status.text import hints, human
from volgraph.volspec.errors import printable

from ..admin.offsite import restore_as_json
from .common import UsageError, add_command, add_spec_options, at_work, opened, path_or_root, run, spec_options_of
from .heal_output import PeriodicProgress

ABOUT = (
    "The spec must have a features/follow volume. Files that exist in the volume are left as they are, unless"
    " --overwrite is given, and an interrupted restore resumes when it is run again. A complete restore of the whole"
    " volume takes the target over: from then on it follows this volume, and refuses the one that it was copied from."
    " The exit status is 1 if anything was not restored."
)


def register(commands: Any) -> None:
    parser = add_command(commands, "restore", ABOUT)
    parser.add_argument("spec", metavar="SPEC", help="the volume, or SPEC:/path in place of PATH")
    parser.add_argument("path", nargs="?", metavar="PATH", help="a file or directory tree (default: the whole volume)")
    parser.add_argument("--overwrite", action="store_true", help="replace files that differ from the copy")
    owner = parser.add_mutually_exclusive_group()
    owner.add_argument(
        "--no-takeover", action="store_true", help="leave the target to its present volume, as for a rehearsal"
    )
    owner.add_argument(
        "--anyway",
        action="store_true",
        help="take the target over even if something was not restored; the next round deletes or replaces that there",
    )
    parser.add_argument(
        "--from", dest="source", default="", metavar="VOLUME", help="the features/follow volume, if there are several"
    )
    parser.add_argument("--format", choices=("text", "json"), default="text", help="output format (default text)")
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(restore, args))


async def restore(args: argparse.Namespace) -> int:
    where = path_or_root(args.spec)
    if args.path is not None and (where.path != "/" or not args.path):
        raise UsageError("restore takes one path", "write SPEC /path, or SPEC:/path")
    path = os.path.normpath("/" + (args.path or where.path).lstrip("/"))
    if args.anyway and path != "/":
        raise UsageError("restore --anyway needs the whole volume", "omit the path")
    title = f"{where.spec}:{path}: restoring"
    async with opened(args, where.spec) as volume:
        with at_work(title, PeriodicProgress(title, time.monotonic).say) as say:
            report = await volume.admin.restore(
                path,
                source=args.source,
                overwrite=args.overwrite,
                take_over=not args.no_takeover,
                anyway=args.anyway,
                progress=lambda step: say(f"{step.restored:,} restored, {human(step.bytes)}"),
            )
    if args.format == "json":
        print(json.dumps(restore_as_json(report), indent=2))
    else:
        print(*_lines(report, path, args, SpecWords(where.spec, spec_options_of(args))), sep="\n")
    return int(bool(report.missed))


def _lines(report: RestoreReport, path: str, args: argparse.Namespace, spec: SpecWords) -> Iterator[str]:
    def again(purpose: str, option: str) -> Remedy:
        source = ("--from", args.source) if args.source else ()
        return Remedy(purpose, ("volgraph", "restore", option, *source, SPEC if path == "/" else f"{SPEC}:{path}"))

    for note in report.notes:
        yield printable(f"{note.outcome:11}  {os.fsdecode(note.path)}  ({note.reason})")
    counts = f"{report.unchanged:,} unchanged, {report.missed:,} not restored"
    yield f"{report.restored:,} restored ({human(report.bytes)}), {counts}"
    if any(note.outcome is RestoreOutcome.EXISTS for note in report.notes):
        yield from hints([again("to replace the files that exist", "--overwrite")], spec)
    if report.took_over:
        yield "the target now follows this volume"
        yield from hints([Remedy("to record that there", ("volgraph", "heal", SPEC))], spec)
    elif not report.is_owner and path == "/" and not args.no_takeover:
        yield "the target still belongs to the volume that it was copied from"
        yield from hints([again("to take it over, and give up what was not restored", "--anyway")], spec)

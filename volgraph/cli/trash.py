"""trash: list, restore or permanently remove what a `features/trash` node has kept."""

import argparse
import errno
import json
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import anyio
import attrs

from volgraph.graph import host
from volgraph.graph.admin import Extractable, find_all
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.status import SPEC, Remedy, remedies_of, with_remedies
from volgraph.graph.status.text import counted, hints
from volgraph.volspec.problem import printable

from ..opening import volume_on
from ..text import SpecWords, human, quoted
from ..trash import TrashItem
from ..volume import Volume
from .common import (
    UsageError,
    add_command,
    add_spec_options,
    age,
    complain,
    linked,
    moment,
    name_of,
    one_volume,
    operations_shown,
    path_or_root,
    report,
    run,
    table,
    when,
    words_of,
)
from .restore import location_text

log = get_logger()

SEARCH_SECONDS = 5.0
"""The time that a failed restore may spend on asking an off-site copy, for a hint."""
FLAGS_OF = {"list": ("as_of", "user"), "restore": ("as_of", "to", "user"), "empty": ("older_than",)}
"""The options that each action takes, besides --format."""


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "trash",
        "Each user has their own items, and root can list and restore those of all users. Restoring a file brings back"
        " its latest version, and moves the present one to the trash. Restoring a directory brings back only what is"
        " missing, unless --as-of is given.",
    )
    parser.add_argument(
        "action", choices=tuple(FLAGS_OF), help="list the items, move them back, or remove them for good"
    )
    parser.add_argument("spec", metavar="SPEC", help="the spec of a volume with a trash; SPEC:/path is also accepted")
    parser.add_argument("path", nargs="?", metavar="PATH", help="only the items at or below this path of the volume")
    parser.add_argument(
        "--as-of",
        "--since",
        type=moment,
        metavar="TIME",
        help="list: only what was lost since then; restore: undo those losses, which is not a snapshot. Write a local"
        " time such as '2026-12-29 16:00', or an age such as 2h",
    )
    parser.add_argument(
        "--to", metavar="DIR", help="a directory inside the volume, not on this machine, to restore PATH into"
    )
    parser.add_argument("--user", type=_uid, help="list, restore: only the items of this user, by name or uid")
    parser.add_argument("--older-than", type=age, metavar="AGE", help="empty: only items older than this, such as 7d")
    parser.add_argument("--format", choices=("table", "json"), default="table", help="output format (default table)")
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(trash, args))


def _uid(text: str) -> int:
    with suppress(ValueError):
        if text.isdecimal():
            return int(text)
        if account := host.account(text):
            return account.pw_uid
    raise argparse.ArgumentTypeError(f"'{text}' is not a user")


async def trash(args: argparse.Namespace) -> int:
    for flag in ("as_of", "to", "user", "older_than"):
        if getattr(args, flag) is not None and flag not in FLAGS_OF[args.action]:
            raise UsageError(f"trash {args.action} does not take --{flag.replace('_', '-')}")
    where = path_or_root(args.spec)
    if args.path is not None and where.spec != args.spec:
        raise UsageError("the path is given twice", "write SPEC PATH, or SPEC:/path")
    if args.path == "":  # an unset shell variable must not select everything
        raise UsageError("PATH is empty", "write / for the whole volume")
    if args.action == "restore" and args.path is None and where.spec == args.spec and args.as_of is None:
        raise UsageError("trash restore needs a PATH or --as-of", "write / to restore everything that is missing")
    path, spec = args.path or where.path, words_of(args, where.spec)
    graph = one_volume(await linked(args, where.spec), where.spec)
    copies = [node.name for node in find_all(graph.nodes, Extractable)]  # another process may be running these nodes
    async with volume_on(graph, args.wait, where.spec, brief=True) as volume:
        if args.action == "restore":
            return await _restore(args, volume, spec, path, copies)
        with operations_shown(volume, f"{where.spec}: trash {args.action}"):
            if args.action == "list":
                items = await volume.list_trash(path, since=args.as_of, user=args.user, links=True)
            else:
                items = await volume.empty_trash(path, older_than=args.older_than)
        _print(args, items, "in the trash" if args.action == "list" else "removed for good")
    if items and args.action == "list" and args.format != "json":
        _suggest([Remedy("to restore one", ("volgraph", "trash", "restore", SPEC, "PATH"))], spec)
    return 0


async def _restore(args: argparse.Namespace, volume: Volume, spec: SpecWords, path: str, copies: Sequence[str]) -> int:
    errors = list[OSError]()
    try:
        with operations_shown(volume, f"{spec.name}: trash restore"):
            items = await volume.restore_trash(
                path, as_of=args.as_of, to=args.to, on_error=errors.append, user=args.user
            )
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.EOPNOTSUPP):
            with_remedies(error, [*remedies_of(error), *await _offsite_hints(volume, copies, path, SEARCH_SECONDS)])
        raise
    _print(args, items, "restored")
    if items and args.format != "json":
        print(printable(location_text(spec.name, path, args.to)))
    for failure in errors:
        complain(failure, spec)
    for directory in items.inexact:
        report(f"{quoted(directory)}: its former owner or permissions could not be restored, so access may be narrower")
    if items.occupied and not any(isinstance(error, FileExistsError) for error in errors):
        latest = max(items.occupied, key=lambda item: item.time)
        hint = Remedy("to restore one, name its path; the present file then goes to the trash")
        report(
            f"left out {_count(items.occupied)} whose path exists again, most recently {quoted(latest.path)}", [hint]
        )
    if items.left_out:
        hint = Remedy(f"to restore one, name its path from: {spec.command('trash', 'list', after=path)}")
        report(f"left out {_count(items.left_out)} from earlier or later changes", [hint])
    elif not items and not errors and not items.occupied:
        reason = "nothing there is missing" if args.as_of is None else "nothing there was lost since that time"
        hint = Remedy(f"name a file or choose a time from: {spec.command('trash', 'list', after=path)}")
        report(f"{quoted(path)}: {reason}", [hint])
    has_failed = bool(errors or not items)
    _suggest(await _offsite_hints(volume, copies, path, SEARCH_SECONDS if has_failed else 0), spec)
    return int(has_failed)


async def _offsite_hints(volume: Volume, copies: Sequence[str], path: str, seconds: float) -> list[Remedy]:
    """Name each off-site copy, unless it replies within `seconds` that it lacks the path."""
    found = list[Remedy]()
    for name in copies:
        verb = "may have"
        try:
            with anyio.move_on_after(seconds):
                if seconds and await volume.list_offsite(path, source=name):
                    verb = "has"
        except FileNotFoundError:
            continue
        except OSError as error:
            log_ignored(log, error)
        listing = ("volgraph", "restore", "--list", "--from", name, SPEC, path)
        found.append(Remedy(f"the off-site copy {verb} versions of {path}; to see them", listing))
    return found


def _suggest(remedies: Sequence[Remedy], spec: SpecWords) -> None:
    sys.stdout.flush()
    sys.stderr.writelines(f"{line}\n" for line in hints(remedies, spec))


def _print(args: argparse.Namespace, items: Sequence[TrashItem], state: str) -> None:
    if args.format == "json":
        print(json.dumps([{**attrs.asdict(item), "is_dir": item.is_dir} for item in items], indent=2))
        return
    if items and args.action != "empty":
        headers, rows = ["TIME", "SIZE", "PATH"], [_row(item) for item in items]
        if any(item.removed_by != host.geteuid() for item in items):
            headers = ["UID", *headers]
            rows = [[str(item.removed_by), *row] for item, row in zip(items, rows, strict=True)]
        table(headers, rows)
    sys.stdout.write(f"{_count(items)} {state} ({human(sum(item.size for item in items))})\n")


def _count(items: Sequence[TrashItem]) -> str:
    return counted(len(items), "item")


def _row(item: TrashItem) -> list[str]:
    time = when(int(item.time))
    if item.is_dir:
        return [time, "-", name_of(item.path + "/")]
    return [time, "link" if item.is_link else human(item.size), name_of(item.path)]

"""restore: copy files, or the whole volume, back from its off-site copy."""

import argparse
import errno
import json
import os
import posixpath
import re
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import anyio
import attrs

from volgraph.graph import host
from volgraph.graph.following import RestoreOutcome, RestorePoint, RestoreProgress, RestoreReport
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.status import SPEC, Remedy, SpecWords, remedies_of, with_remedies
from volgraph.graph.status.text import hints, human
from volgraph.volspec.problem import printable

from ..admin.offsite import extract, extraction_points, points_as_json, restore_as_json
from ..volume import Volume
from .common import (
    UsageError,
    add_command,
    add_spec_options,
    at_work,
    linked,
    moment,
    opened,
    path_or_root,
    run,
    table,
    words_of,
)

log = get_logger()

RETRY_SECONDS = 1.0
TRASH_SECONDS = 5.0
"""The time that a restore may spend on searching the trash, for a hint."""
ABOUT = (
    "The spec must have a features/follow volume. Files that exist in the volume are left as they are, unless"
    " --overwrite is given, and an interrupted restore resumes when it is run again. A complete restore of the whole"
    " volume takes the target over: from then on it follows this volume, and refuses the one that it was copied from."
    " The exit status is 1 if anything was not restored, or if the result lacks uploads that were pending."
)
WRITING_FLAGS = ("as_of", "out", "to", "overwrite", "no_takeover", "anyway")


def register(commands: Any) -> None:
    parser = add_command(commands, "restore", ABOUT)
    parser.add_argument("spec", metavar="SPEC", help="the volume, or SPEC:/path in place of PATH")
    parser.add_argument("path", nargs="?", metavar="PATH", help="a file or directory tree (default: the whole volume)")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--list", action="store_true", help="show the available times, or the versions of a file")
    mode.add_argument("--check", action="store_true", help="download and verify every version, and write nothing")
    parser.add_argument(
        "--as-of",
        type=_state_time,
        metavar="TIME",
        help="restore the state at this time: '2026-12-29 16:00', 16:00, 'yesterday 16:00', or an age such as 2h",
    )
    place = parser.add_mutually_exclusive_group()
    place.add_argument(
        "--out",
        metavar="DIR",
        help="put PATH into this local directory; this needs no bricks, and never changes or takes over the target",
    )
    place.add_argument(
        "--to", metavar="DIR", help="a directory inside the volume, not on this machine (see --out), to put PATH into"
    )
    parser.add_argument(
        "--overwrite",
        action="store_true",
        help="replace files that differ or cannot be read; unsent edits become conflict copies",
    )
    owner = parser.add_mutually_exclusive_group()
    owner.add_argument(
        "--no-takeover", action="store_true", help="leave the target to its present volume, as for a rehearsal"
    )
    owner.add_argument(
        "--anyway",
        action="store_true",
        help="take the target over even if some files were not restored; they are then deleted or replaced there",
    )
    parser.add_argument(
        "--from", dest="source", default="", metavar="VOLUME", help="the features/follow volume, if there are several"
    )
    parser.add_argument("--format", choices=("text", "json"), default="text", help="output format (default text)")
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(restore, args))


def _state_time(text: str) -> float:
    """Like `moment`, but a time in the format of --list may be in the future, where a wrong clock has put it."""
    if re.search(r":\d\d\.\d{3}", text):
        with suppress(ValueError, OverflowError):
            return datetime.fromisoformat(text.strip()).timestamp()
    return moment(text)


async def restore(args: argparse.Namespace) -> int:
    where = path_or_root(args.spec)
    if args.path is not None and (where.path != "/" or not args.path):
        raise UsageError("restore takes one path", "write SPEC /path, or SPEC:/path")
    path = posixpath.normpath("/" + (args.path or where.path).lstrip("/"))
    _check_flags(args, path)
    if args.to is not None:
        args.to = posixpath.normpath("/" + args.to.removeprefix(f"{where.spec}:").lstrip("/"))
    if args.out is not None:
        args.out = os.path.realpath(os.path.expanduser(args.out))
    spec = words_of(args, where.spec)
    action = _list if args.list else _check if args.check else _extract if args.out else _restore
    return await action(args, where.spec, path, spec)


def _check_flags(args: argparse.Namespace, path: str) -> None:
    if args.list or args.check:
        for flag in WRITING_FLAGS:
            if getattr(args, flag) not in (None, False):
                raise UsageError(
                    f"restore --{'list' if args.list else 'check'} does not take --{flag.replace('_', '-')}"
                )
    if args.to == "":
        raise UsageError("DIR is empty", "name a directory of the volume, such as /restored")
    if args.out == "" or (args.out and args.out.startswith(f"{path_or_root(args.spec).spec}:")):
        raise UsageError("--out needs a local directory", "for a directory inside the volume, use --to")
    if args.anyway and (args.to or args.out):
        raise UsageError(f"restore {'--to' if args.to else '--out'} never takes the target over", "omit --anyway")
    if args.anyway and path != "/":
        raise UsageError("restore --anyway needs the whole volume", "omit the path")


async def _list(args: argparse.Namespace, name: str, path: str, spec: SpecWords) -> int:
    purpose, place = "to restore one beside the present files", ("--to", "/restored")
    async with AsyncExitStack() as stack:
        try:
            volume = await stack.enter_async_context(opened(args, name))
        except OSError as error:  # the bricks may be lost, and a listing does not need them
            log_ignored(log, error)
            purpose, place = "the volume cannot be opened; to restore one into a local directory", ("--out", "restored")
            points = await extraction_points(await linked(args, name), path, args.source)
        else:
            async with _suggesting_trash(volume, path):
                points = await volume.list_offsite(path, source=args.source)
    if args.format == "json":
        print(json.dumps(points_as_json(points), indent=2))
    else:
        table(("time", "files", "size", "changed", "state"), list(map(_point_row, points)))
        print(*hints([_command(purpose, args, path, "--as-of", "TIME", *place)], spec), sep="\n")
    return 0


@contextmanager
def _progress_shown(title: str) -> Iterator[RestoreProgress]:
    with at_work(title) as set_text:
        yield lambda step: set_text(f"{step.restored + step.checked:,} done, {human(step.bytes)}")


async def _check(args: argparse.Namespace, name: str, path: str, spec: SpecWords) -> int:
    async with opened(args, name) as volume:
        with _progress_shown(f"{name}:{path}: checking") as progress:
            report = await volume.check_offsite(path, source=args.source, progress=progress)
    return _print(args, report, _check_summary(report), spec)


async def _restore(args: argparse.Namespace, name: str, path: str, spec: SpecWords) -> int:
    async with opened(args, name) as volume, _suggesting_trash(volume, path):
        with _progress_shown(f"{name}:{path}: restoring") as progress:
            report = await volume.restore_offsite(
                path,
                as_of=args.as_of,
                to=args.to,
                overwrite=args.overwrite,
                take_over=not args.no_takeover,
                anyway=args.anyway,
                source=args.source,
                progress=progress,
            )
        in_trash = [] if args.format == "json" else await _trash_hints(volume, path)
    return _print(args, report, [*_summary(report, args, name, path), *in_trash], spec)


async def _extract(args: argparse.Namespace, name: str, path: str, spec: SpecWords) -> int:
    try:
        with _progress_shown(f"{name}:{path}: restoring") as progress:
            report = await _extract_with_retry(args, name, path, progress)
    except OSError as error:
        remedies = [_with_out(each, args.out) for each in remedies_of(error)]
        if isinstance(error, PermissionError) and not remedies and host.geteuid() != 0:
            remedies = [Remedy("a copy on a brick can be read only by root, and by the user who sends it")]
        with_remedies(error, remedies)
        raise
    summary = list(_summary(report, args, name, path))
    if any(note.outcome is RestoreOutcome.FAILED for note in report.notes):
        summary.append(Remedy("if the volume has sent changes meanwhile, repeat this restore, which resumes"))
    return _print(args, report, summary, spec)


async def _extract_with_retry(
    args: argparse.Namespace, name: str, path: str, progress: RestoreProgress
) -> RestoreReport:
    """With --wait, retry for that time while the target is offline."""
    deadline = anyio.current_time() + (args.wait if args.patient else 0)
    while True:
        graph = await linked(args, name)
        try:
            return await extract(
                graph, path, args.source, progress, args.out, as_of=args.as_of, overwrite=args.overwrite
            )
        except OSError as error:
            if error.errno != errno.ENOTCONN or anyio.current_time() >= deadline:
                raise
            log_ignored(log, error)
        await anyio.sleep(RETRY_SECONDS)


def _with_out(remedy: Remedy, out: str | None) -> Remedy:
    """Return a remedy that restores below `out`, if that is given, and not into a directory of the volume."""
    if out is None or "--to" not in remedy.argv:
        return remedy
    argv, at = remedy.argv, remedy.argv.index("--to")
    return attrs.evolve(remedy, argv=(*argv[:at], "--out", out + argv[at + 1], *argv[at + 2 :]))


async def _trash_hints(volume: Volume, path: str) -> list[Remedy]:
    """Name the trash if it is known to have something at or below a path."""
    with anyio.move_on_after(TRASH_SECONDS), best_effort(log):
        if await volume.list_trash(path):
            return [Remedy(f"the trash has items of {path}; to see them", ("volgraph", "trash", "list", SPEC, path))]
    return []


@asynccontextmanager
async def _suggesting_trash(volume: Volume, path: str) -> AsyncIterator[None]:
    try:
        yield
    except OSError as error:
        if in_trash := await _trash_hints(volume, path):
            with_remedies(error, [*remedies_of(error), *in_trash])
        raise


def _print(args: argparse.Namespace, report: RestoreReport, summary: Iterable[str | Remedy], spec: SpecWords) -> int:
    """Print the result, and return the exit status."""
    if args.format == "json":
        print(json.dumps(restore_as_json(report), indent=2))
    else:
        for note in report.notes:
            print(printable(f"{note.outcome:11}  {host.fsdecode(note.path)}  ({note.reason})"))
        for line in summary:
            print(*hints([line], spec) if isinstance(line, Remedy) else [printable(line)])
    return int(not report.is_whole)


# --- text output ------------------------------------------------------------------------------------------------------


def time_text(seconds: float) -> str:
    """Format the time of a state so that --as-of selects it: rounded up, and with its zone in a repeated hour."""
    try:
        zoned = (datetime.fromtimestamp(seconds, UTC) + timedelta(microseconds=999)).astimezone()
        local = zoned.replace(tzinfo=None)
        return (local if local.astimezone() == zoned else zoned).isoformat(" ", "milliseconds")
    except OverflowError, ValueError, OSError:  # the index may hold any number
        return f"@{seconds}"


def _point_row(point: RestorePoint) -> Sequence[str]:
    state = f"{point.pending:,} pending" if point.pending else "complete"
    until = "" if point.until is None else f", until {time_text(point.until)}"
    return time_text(point.time), f"{point.files:,}", human(point.bytes), f"{point.changed:,}", state + until


def _command(purpose: str, args: argparse.Namespace, path: str, *options: str) -> Remedy:
    source = ("--from", args.source) if args.source else ()
    return Remedy(purpose, ("volgraph", "restore", *options, *source, SPEC if path == "/" else f"{SPEC}:{path}"))


def _pending_warning(report: RestoreReport) -> str:
    complete = report.last_complete
    earlier = "no earlier state is complete" if complete is None else f"the last complete one is {time_text(complete)}"
    return f"warning: this state is incomplete, with {report.pending:,} pending; {earlier}"


def _check_summary(report: RestoreReport) -> Iterator[str | Remedy]:
    yield f"{report.checked:,} verified ({human(report.bytes)}), {report.missed:,} failed"
    if report.pending:
        yield _pending_warning(report)
    if report.missed:
        yield Remedy(
            "if an object is named as damaged and the volume still has that file, move the object off the target"
        )
        yield Remedy("to send the missing objects of the present files again", ("volgraph", "heal", SPEC))


def location_text(spec: str, path: str, to: str | None, out: str | None = None) -> str:
    """Return the line that says where a restore has put a path of the volume."""
    path = posixpath.normpath("/" + path.lstrip("/"))
    if out is not None:
        return f"the result is at {os.path.normpath(os.path.join(out, posixpath.basename(path)))}"
    if to is not None:
        path = posixpath.normpath(posixpath.join("/", to.lstrip("/"), posixpath.basename(path)))
    return f"the result is inside the volume, at {spec}:{path}"


def _place_options(args: argparse.Namespace) -> list[str]:
    """Return the given options that say where the files go, or that otherwise rule a takeover out."""
    place = ["--out", args.out] if args.out else ["--to", args.to] if args.to else []
    return [*place, "--no-takeover"] if args.no_takeover else place


def _summary(report: RestoreReport, args: argparse.Namespace, name: str, path: str) -> Iterator[str | Remedy]:
    as_of: tuple[str, ...] = ()
    counts = f"{report.unchanged:,} unchanged, {report.missed:,} not restored"
    yield f"{report.restored:,} restored ({human(report.bytes)}), {counts}"
    if args.as_of is not None and report.time is not None:
        as_of = ("--as-of", time_text(report.time))
        yield f"this is the state of {time_text(report.time)}"
    if report.saved:
        yield f"{report.saved:,} saved as conflict copies (*.conflict-local-*), because the target lacks their contents"
    if report.restored or report.unchanged:
        yield location_text(name, path, args.to, args.out)
    if report.pending:
        yield _pending_warning(report)
    if report.last_complete is not None:
        earlier = ("--as-of", time_text(report.last_complete), "--to", "/last-complete")
        yield _with_out(_command("to restore that beside the present files", args, path, *earlier), args.out)
    if any(note.outcome is RestoreOutcome.EXISTS for note in report.notes):
        yield "the present files were kept, because --overwrite was not given"
        beside = (*as_of, "--to", posixpath.join(args.to or "/", "restored"))
        yield _with_out(_command("to restore them beside the present files", args, path, *beside), args.out)
    elif not report.restored and args.as_of is None:
        yield _command("to see the earlier states", args, path, "--list")
    if report.took_over:
        yield "the target now follows this volume"
        yield Remedy("to record that there", ("volgraph", "heal", SPEC))
    elif not report.is_owner and path == "/" and not _place_options(args):
        yield "the target still belongs to the volume that it was copied from"
        yield _command("to take it over, and give up what is missing", args, path, "--anyway", *as_of)

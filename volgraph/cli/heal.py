"""heal: bring every replica up to date, and apply the operator's decisions on conflicts and membership."""

from __future__ import annotations

import argparse
import errno
import json
import math
import os
import stat
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, NamedTuple

import anyio

from volgraph.graph import State
from volgraph.graph.admin import Finding, Remaining
from volgraph.graph.errors import ReplicasDiffer
from volgraph.graph.healing import HealItem, HealReport
from volgraph.graph.status import SPEC, Remedy, refusal, remedies_of
from volgraph.graph.status.diagnosis import not_up
from volgraph.graph.status.text import hints, lines, with_remedies
from volgraph.graph.status.tree import nodes_of
from volgraph.graph.walk import fill_paths
from volgraph.volspec.errors import printable

from ..admin import Admin, admin_of, without_self_heal
from ..admin.heal import OldDiskEntries
from ..admin.health import is_tiered, missing_children, progress_of, remedies_on_servers
from ..admin.membership import children_of_mirrors, children_of_pools
from ..admin.pools import has_mirrored_pools
from ..opening import entered, started, warn_of_missing_replicas
from ..text import SpecWords
from ..vfs.dirs import stat_result
from ..volume import Volume
from .common import (
    UsageError,
    VolumePath,
    add_command,
    add_spec_options,
    at_work,
    byte_rate,
    foreign_owner_hints,
    linked,
    name_of,
    opened,
    path_or_root,
    run,
    seconds,
    spec_options_of,
    suggesting_similar_path,
    warn_if_new,
)
from .common import report as report_problem
from .files import when
from .heal_output import (
    FREE_SPACE,
    HealedLines,
    PeriodicProgress,
    ProgressLine,
    found_as_json,
    found_lines,
    hint_lines,
    is_left,
    lines_of,
    missing_lines,
    obstacles,
    quarantine_lines,
    report_as_json,
    run_heal,
)

# --- --forget: permanently remove a mirror's replica or a unify's disk ------------------------------------------------


async def _stale_warning(admin: Admin) -> str:
    """Say how recent the available replicas are, since the missing one may have newer data. Return "" if unknown."""
    newest = await admin.latest_change()
    return f"the available replicas were last changed at {when(newest // 10**9)}" if newest else ""


async def heal_forget(args: argparse.Namespace, where: VolumePath) -> int:
    """Forget a replica or disk.

    Without `--anyway`, raise ENODATA if the remaining replicas are known to lack something, since this may be the only
    complete one.
    """
    name, spec = args.forget, SpecWords(where.spec, spec_options_of(args))
    in_spec = without_self_heal(await linked(args, where.spec))
    replicas = children_of_mirrors(in_spec)
    async with entered(in_spec, args.wait, brief=True) as graph:
        admin = admin_of(graph)
        left = await admin.forget(name, args.anyway)
        last_change = await _stale_warning(admin)
    if not left.is_whole and not args.anyway:
        _list_incomplete(left)
        raise _refused(name, left)
    remove = Remedy(f"remove {name} from {SPEC}")
    print(printable(f"{name} is forgotten"))
    if name in children_of_pools(in_spec) or not replicas:
        _print_hints(spec, remove, run_heal("if it had files, their entries remain; to list them"))
        return 0
    print(printable(f"warning: {name} may have newer files{f': {last_change}' if last_change else ''}"))
    for replica in left.empty:
        print(printable(f"warning: {replica} is empty, and is used as it is"))
    for replica in left.incomplete:
        print(printable(f"warning: {replica} is used as it is: entries may be missing, and files may be old"))
    _list_incomplete(left)
    _print_hints(
        spec,
        *[remove] * (name in replicas),
        *[run_heal("if only a part of a file is left, to see how to use it", "--info")] * any(left.incomplete.values()),
        run_heal("if the disk is found again, to list what differs", "--accept", name),
    )
    return 0


def _print_hints(spec: SpecWords, *remedies: Remedy) -> None:
    for line in hints(remedies, spec):
        print(line)


def _list_incomplete(left: Remaining) -> None:
    for path in sorted({path for paths in left.incomplete.values() for path in paths}):
        print(printable(f"{'incomplete':11}  {os.fsdecode(path)}"))


def _refused(name: str, left: Remaining) -> OSError:
    others, state = (left.empty, "empty") if left.empty else (tuple(left.incomplete), "incomplete")
    return refusal(
        errno.ENODATA,
        f"{name} is not forgotten: it may be the only complete replica,"
        f" as {' and '.join(others)} {'is' if len(others) == 1 else 'are'} {state}",
        run_heal(f"bring {name} back; then", *(("--accept", others[0]) if left.empty else ())),
        run_heal(f"only if {name} is lost for good", "--forget", name, "--anyway"),
    )


# --- --versions: list conflict copies, with commands to remove or restore them ----------------------------------------

WITHOUT_FILE = "without a file and perhaps the only copy"


class Risk(NamedTuple):
    """Why a conflict copy may hold the only copy of the latest work, worded for one file and for a count."""

    of_one: str
    of_many: str


async def list_conflict_copies(args: argparse.Namespace, where: VolumePath) -> int:
    async with opened(args, where.spec) as volume, suggesting_similar_path(volume, where):
        found = await _below(volume, where.path)
        risks = {path: risk for path, st in found if (risk := await _risk_of(volume, path, st))}
        for path, st in found:
            is_directory = stat.S_ISDIR(st.st_mode)
            size = "directory" if is_directory else f"{st.st_size:,} byte{'' if st.st_size == 1 else 's'}"
            if args.discard:
                if path in risks and risks[path].of_many == WITHOUT_FILE:
                    print(printable(f"{'discarding':11}  {name_of(path)}  {risks[path].of_one}"), flush=True)
                await (volume.rmtree(path) if is_directory else volume.unlink(path))
            elif path in risks:
                size += f", {risks[path].of_one}"
            about = f"{size}  {when(st.st_mtime_ns // 10**9)}"
            print(printable(f"{'discarded' if args.discard else 'kept':11}  {name_of(path)}  {about}"))
        version = next((path for path, st in found if not stat.S_ISDIR(st.st_mode)), "")
        file = version and await _real_file_of(volume, version)
        directory = next((path for path, st in found if stat.S_ISDIR(st.st_mode)), "")
        own_name = directory and await _free_name_for(volume, directory)
        strays = [each for each in await volume.admin.check(where.path, change=False) if each.kind == "stray"]
    words = SpecWords(where.spec, spec_options_of(args))
    print(f"{len(found):,} {'discarded' if args.discard else 'kept'}")
    if found and not args.discard:
        _print_hints(words, *_advice(found, risks.values(), file, own_name, where))
    for line in found_lines([each for each in strays if count_conflict_copies_among([each])], words):
        print(line)  # a unify lists its mirrors' conflict copies only after its next heal
    return 0


def _advice(
    found: Sequence[tuple[str, os.stat_result]],
    risks: Iterable[Risk],
    file: str,
    own_name: str,
    where: VolumePath,
) -> Iterator[Remedy]:
    """Yield the commands that restore or remove conflict copies.

    `file` is the original of the first one. `own_name` is an unused name for the first directory, which is more than a
    version: its files may exist nowhere else.
    """
    directories = [path for path, st in found if stat.S_ISDIR(st.st_mode)]
    files = [path for path, st in found if not stat.S_ISDIR(st.st_mode)]
    if files:
        yield Remedy("to use one in place of its file", ("volgraph", "mv", f"{SPEC}:{files[0]}", f"{SPEC}:{file}"))
    if directories:
        rename = ("volgraph", "mv", f"{SPEC}:{directories[0]}", f"{SPEC}:{own_name}")
        yield Remedy("a directory may have files that exist nowhere else; to keep it", rename)
    yield Remedy("to remove one", ("volgraph", "rm", *["-r"] * (not files), f"{SPEC}:{(files or directories)[0]}"))
    counts = Counter(risk.of_many for risk in risks)
    at_risk = "".join(f", {count:,} of them {what}" for what, count in counts.items())
    purpose = f"to remove them all{at_risk}{', directories too' * bool(directories)}"
    yield run_heal(purpose, "--versions", "--discard", path=where.path)


async def _free_name_for(volume: Volume, directory: str) -> str:
    """Return an unused name for a saved directory, since `mv` would move it into an existing one.

    Part of a table keeps its leading `_`.
    """
    from volgraph.translators.common.cluster import without_tag

    above, kept = os.path.split(directory)
    name, number = os.path.join(above, os.fsdecode(without_tag(os.fsencode(kept)))), 2
    while await volume.exists(f"{name}-{number}"):
        number += 1
    return f"{name}-{number}"


async def _risk_of(volume: Volume, version: str, st: os.stat_result) -> Risk | None:
    """Return the risk of discarding a conflict copy. It is None for a directory, or if the original is no older."""
    if stat.S_ISDIR(st.st_mode):
        return None
    try:
        file = await volume.lstat(await _real_file_of(volume, version))
    except FileNotFoundError:
        return Risk(f"there is no file {name_of(_file_of(version))}, so this may be the only copy", WITHOUT_FILE)
    except OSError as error:
        why = os.strerror(error.errno or errno.EIO)
        return Risk(f"its file cannot be read ({why})", "beside a file that cannot be read")
    return Risk("newer than its file", "newer than the file") if st.st_mtime_ns > file.st_mtime_ns else None


def _file_of(version: str) -> str:
    from volgraph.translators.common.cluster import file_of

    above, name = os.path.split(version)
    return os.path.join(above, os.fsdecode(file_of(os.fsencode(name))))


async def _real_file_of(volume: Volume, version: str) -> str:
    """Return the path of a conflict copy's original, even if the copy's name was truncated."""
    from volgraph.translators.common.cluster import may_be_conflict_copy_of, may_be_shortened

    above, name = os.path.split(version)
    if may_be_shortened(os.fsencode(name)) and not await volume.exists(_file_of(version)):
        names = await volume.listdir(above)
        files = [each for each in names if may_be_conflict_copy_of(os.fsencode(name), os.fsencode(each))]
        if len(files) == 1:
            return os.path.join(above, files[0])
    return _file_of(version)


def count_conflict_copies_among(healed: Iterable[HealItem | Finding]) -> int:
    """Count the conflict copies among these objects."""
    from volgraph.translators.common.cluster import is_conflict_copy

    return sum(is_conflict_copy(os.path.basename(item.path)) for item in healed if item.path is not None)


async def _below(volume: Volume, path: str) -> Sequence[tuple[str, os.stat_result]]:
    """Find the conflict copies at or below a path, or those of the file at that path.

    A directory that was saved as a whole counts as one.
    """
    from volgraph.translators.common.cluster import is_conflict_copy

    st = await volume.lstat(path)
    if is_conflict_copy(os.fsencode(os.path.basename(path))):
        return [(path, st)]
    is_directory = stat.S_ISDIR(st.st_mode)
    found, todo = [], [path if is_directory else os.path.dirname(path)]
    while todo:
        with suppress(ReplicasDiffer):  # skip a directory until its own conflict is resolved
            async for entry in volume.scandir(todo.pop()):
                if is_conflict_copy(os.fsencode(entry.name)):
                    if is_directory or _file_of(entry.path) == path:
                        found.append((entry.path, stat_result(entry.iatt)))
                elif is_directory and entry.is_dir():
                    todo.append(entry.path)
    return sorted(found, key=lambda each: each[0])


# --- --lost: list or discard a unify's files that no disk has any more ------------------------------------------------


async def lost_files(args: argparse.Namespace, where: VolumePath) -> int:
    """List or discard lost files. While a disk is offline, nothing counts as lost and nothing is removed."""
    words = SpecWords(where.spec, spec_options_of(args))
    async with opened(args, where.spec) as volume:
        try:
            found = await volume.admin.check(where.path, change=args.discard, discard=args.discard, anyway=args.anyway)
        except OSError as error:
            if args.discard and error.errno == errno.ENOTCONN:
                error.strerror = f"nothing is removed: {error.strerror}"
            raise
        tree = await volume.admin.current()
    missing = missing_children(tree)
    kind = "discarded" if args.discard else "lost"
    for line in found_lines([each for each in found if each.kind in (kind, "failed")], words, where.path, tree=tree):
        print(line)
    print(f"{sum(each.kind == kind for each in found):,} {kind}")
    for line in missing_lines(missing, words):
        print(line)
    return int(bool(missing) or any(each.kind == "failed" for each in found))


# --- the command ------------------------------------------------------------------------------------------------------

ABOUT = (
    "Each object gets one line of output. `healed`: all replicas are now equal. `pending`: a replica"
    " is offline; heal again when it is back. `conflict`: the replicas have different versions and"
    " you must choose one; the command for each version is shown. `failed`: an error occurred."
    " `away`: a replica or another part of the volume is offline, and the files of that part are not"
    " healed. Mirrors behind servers are healed too. The exit status is 1 if anything is left to do."
)


PROGRESS_SECONDS = 0.5
SHOWN = 20
"""The number of objects listed per kind, on a terminal or while a replica is filled. The rest are counted by directory.

For objects still pending after a heal, the limit applies to any output.
"""


def register(commands: Any) -> None:
    parser = add_command(commands, "heal", ABOUT)
    parser.add_argument(
        "spec",
        metavar="SPEC[:/path]",
        help="the volume's spec or mount point; with a path, only that file or directory tree",
    )
    parser.add_argument(
        "--info", action="store_true", help="list pending heals and conflicts without changing anything"
    )
    parser.add_argument(
        "--verify",
        "--full",
        action="store_true",
        help="compare all files of all replicas byte by byte, not only those known to differ",
    )
    parser.add_argument(
        "--until-healthy",
        type=seconds,
        metavar="SECONDS",
        help="for a rolling restart: heal and wait until every replica is online, current and used by the running"
        " clients; after SECONDS, print what is outstanding and exit with status 1",
    )
    _add_decisions(parser)
    parser.add_argument(
        "--rate",
        type=byte_rate,
        metavar="SIZE",
        help="copy and compare at most SIZE per second, such as 20MB; by default a heal leaves half of the"
        " time to other clients of the volume",
    )
    parser.add_argument(
        "--list",
        action="store_true",
        help="print every object and conflicting entry; by default a terminal shows 20 of each kind, then"
        " counts by directory",
    )
    parser.add_argument("--format", choices=("text", "json"), default="text", help="output format (default text)")
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(heal, args) if args.until_healthy is None else _heal_until_healthy(args))


def _heal_until_healthy(args: argparse.Namespace) -> int:
    from .heal_wait import HealthWait

    where = path_or_root(args.spec)
    jobs = (args.info, args.verify, args.resolve, args.versions, args.lost, args.accept, args.forget, args.adopt)
    modifiers = (args.keep, args.discard, args.join, args.anyway, args.list, args.format == "json")
    if any(jobs) or any(modifiers):
        raise UsageError("heal --until-healthy can be combined only with --rate")
    if where.path != "/":
        raise UsageError("heal --until-healthy covers the whole volume", "name the spec without a path")
    return HealthWait(args, where.spec).run()


def _add_decisions(parser: argparse.ArgumentParser) -> None:
    """Add the options that list and resolve what a heal cannot decide by itself."""
    parser.add_argument(
        "--resolve",
        metavar="RULE",
        help="resolve conflicts by RULE: source=CHILD, newest, largest or majority. The other versions are"
        " saved as conflict copies, named like NAME.conflict-CHILD-DATE.jpg",
    )
    parser.add_argument("--versions", action="store_true", help="list the conflict copies instead of healing")
    parser.add_argument(
        "--lost",
        action="store_true",
        help="list the files of a cluster/unify that no disk has, instead of healing",
    )
    parser.add_argument(
        "--discard",
        action="store_true",
        help="with --resolve or --versions: delete the other versions; with --lost: remove the entries of lost files",
    )
    parser.add_argument(
        "--accept",
        metavar="CHILD",
        help="resync this replica from the others: its disk is new or restored, or its directory was always empty",
    )
    parser.add_argument(
        "--join",
        action="store_true",
        help="with --accept: merge the files of a disk from another mirror into this one",
    )
    parser.add_argument("--forget", metavar="CHILD", help="permanently remove this replica or disk from the volume")
    parser.add_argument(
        "--anyway",
        action="store_true",
        help="with --forget or --accept: use the other replicas as they are, even if they are empty, outdated"
        " or incomplete; with --lost --discard: do not leave it to the mirror that has used this pool",
    )
    parser.add_argument(
        "--adopt",
        action="store_true",
        help="for a cluster/unify: add files that exist only on a disk to the namespace; this also rebuilds a"
        " lost namespace",
    )
    parser.add_argument(
        "--keep",
        metavar="CHILD",
        default="",
        help="for a file that is on several disks of a cluster/unify: keep the one on CHILD and remove the others",
    )


def _refuse_conflicting_options(args: argparse.Namespace, where: VolumePath) -> None:
    changes = (args.verify, args.resolve is not None, args.accept)
    others = (args.info, *changes, args.forget, args.adopt, args.keep)
    for option, is_set in (("--versions", args.versions), ("--lost", args.lost)):
        if is_set and (any(others) or args.format == "json" or args.versions is args.lost):
            raise UsageError(f"heal {option} can be combined only with --discard")
    if args.versions or args.lost:
        return
    if args.info and any((*changes, args.discard, args.adopt, args.keep)):
        raise UsageError("heal --info cannot be combined with options that change the volume")
    if args.discard and args.resolve is None:
        raise UsageError("heal --discard needs --resolve, --versions or --lost")
    if args.keep and where.path in ("", "/"):
        raise UsageError("heal --keep needs a file", "name it as SPEC:/path")
    if args.join and not args.accept:
        raise UsageError("heal --join needs --accept")
    if args.anyway and not (args.forget or args.accept):
        raise UsageError("heal --anyway needs --forget or --accept")
    if args.forget and (args.info or any(changes) or args.format == "json"):
        raise UsageError("heal --forget can be combined only with --anyway")


async def heal(args: argparse.Namespace) -> int:
    where = path_or_root(args.spec)
    _refuse_conflicting_options(args, where)
    if args.versions:
        return await list_conflict_copies(args, where)
    if args.lost:
        return await lost_files(args, where)
    if args.forget:
        return await heal_forget(args, where)
    words = SpecWords(where.spec, spec_options_of(args))
    # Accept before opening the volume, which may be down until the replica is accepted.
    before, old = await _accepted(args, where) if args.accept else (None, ())
    adopted = await _namespaces_built(args, where) if args.adopt else []
    limit = SHOWN if (args.accept or sys.stdout.isatty()) and not args.list else math.inf
    healed = HealedLines(limit)
    async with opened_to_inspect(args, where.spec) if args.info else opened_to_heal(args, where.spec) as volume:
        async with suggesting_similar_path(volume, where):
            with _with_resume_hint(args):
                report = await (volume.pending(where) if args.info else _healed(args, volume, where, healed))
        if before is not None:
            report.healed = [*(await fill_paths(volume.graph.top, before)).healed, *report.healed]
            await volume.admin.add_restored_entries(old, report)
        try:
            with _with_resume_hint(args):
                found = adopted + await volume.admin.check(where.path, args.adopt, args.keep, not args.info)
                if not args.info and any(each.kind == "adopted" for each in found):
                    # Only now can the mirrors below see these files and find that their replicas differ.
                    again = await _healed(args, volume, where, healed)
                    again.healed[:0] = report.healed
                    again.unlisted += report.unlisted
                    report = again
        except OSError:
            if report.items and args.format != "json":  # a later heal could not report the restored entries
                healed.end(report.healed)
                print(*lines_of(report, words, healed=False, limit=limit, all_names=args.list), sep="\n")
            raise
        # Query while the volume is open: a protocol client goes down as soon as it is closed.
        advised = await volume.admin.needs_decision()
        tree = await volume.admin.current()
        out = [node for node in nodes_of(tree) if node.is_up and node.is_quarantined]
        missing = missing_children(tree)
        offline = [child.name for parent, child in missing if parent.is_mirror]
        if (missing or not report.clean) and any(node.remote for node in volume.graph.nodes):
            tree = await volume.admin.status()  # includes the volumes behind servers
    all_seen = all(parent.is_mirror for parent, _ in missing)  # only a mirror has an offline child's files elsewhere
    if missing and is_tiered(tree):  # an offline child may hide a subtree that needs a heal
        all_seen = False
    status = 0 if report.clean and all_seen and not out and not advised and not is_left(found) else 1
    if args.format == "json":
        result = {**report_as_json(report, out, advised, missing, words), "found": found_as_json(found, words)}
        print(json.dumps(result, indent=2))
        return status
    healed.end(report.healed)
    waiting = limit if args.info or args.list else SHOWN  # keep the hints below from being buried
    for line in lines_of(report, words, healed=False, limit=limit, all_names=args.list, pending=waiting):
        print(line)
    if not args.info and (count := count_conflict_copies_among(report.healed)):
        print(f"{count:,} saved as {'a conflict copy' if count == 1 else 'conflict copies'}")
        _print_hints(words, run_heal("to list all conflict copies", "--versions"))
    for line in lines(*obstacles(report, offline), spec=words):
        print(line)
    for line in missing_lines(missing, words):
        print(line)
    for line in hint_lines(remedies_on_servers(tree), words):
        print(line)
    for line in found_lines(found, words, where.path, limit, tree):
        print(line)
    for line in foreign_owner_hints(volume.graph, report):
        print(line)
    for line in (*quarantine_lines(out, words), *lines(*advised, spec=words)):
        print(line)
    return status


async def _accepted(args: argparse.Namespace, where: VolumePath) -> tuple[HealReport, Sequence[OldDiskEntries]]:
    """Accept a replica. Return what that healed, and the entries that only its disk had beforehand."""
    async with entered(without_self_heal(await linked(args, where.spec)), args.wait, brief=True) as graph:
        admin = admin_of(graph)
        try:
            with _with_resume_hint(args):
                old = await admin.entries_only_on(args.accept)
                return await admin.accept(args.accept, args.join, args.anyway), old
        except OSError as error:
            remedies = remedies_of(error)
            if any("--forget" in each.argv for each in remedies) and (last_change := await _stale_warning(admin)):
                error.strerror = f"{error.strerror}; {last_change}"
            elif error.errno == errno.ENOTCONN and not remedies:  # a replica went offline midway
                with_remedies(error, [Remedy("when it is back, repeat this command")])
            elif error.errno in (errno.ENOSPC, errno.EDQUOT):
                with_remedies(error, [FREE_SPACE, *remedies])
            raise


async def _namespaces_built(args: argparse.Namespace, where: VolumePath) -> list[Finding]:
    """Rebuild lost namespaces before opening the volume. A mirror of pools that all lost theirs is down."""
    spec = without_self_heal(await linked(args, where.spec))
    if not has_mirrored_pools(spec):
        return []
    async with entered(spec, args.wait, brief=True) as graph:
        found = [] if graph.top.state is State.UP else await admin_of(graph).check(adopt=True)
    return [each for each in found if each.kind in ("adopted", "empty")]


@contextmanager
def _with_resume_hint(args: argparse.Namespace) -> Iterator[None]:
    """If filling a replica is interrupted, print that it is incomplete and how to resume."""
    try:
        yield
    except anyio.get_cancelled_exc_class():
        if args.accept:
            resume = run_heal("to resume", "--accept", args.accept)
            spec = SpecWords(path_or_root(args.spec).spec, spec_options_of(args))
            report_problem(f"interrupted: {args.accept} is still incomplete", [spec.resolve(resume)])
        raise


async def _healed(args: argparse.Namespace, volume: Volume, where: VolumePath, healed: HealedLines) -> HealReport:
    """Heal, printing each object as soon as it is healed if its path is already known."""

    def step(report: HealReport) -> None:
        line.healed(len(report.healed))
        for item in report.healed:
            if item.path is not None and args.format == "text":
                healed.show(item)

    how = {"resolve": args.resolve, "verify": args.verify or args.accept is not None, "discard": args.discard}
    with progress_shown(volume, f"{where}: {'comparing all replicas' if args.verify else 'healing'}") as line:
        return await volume.heal(where, **how, progress=step, rate=args.rate)


@contextmanager
def progress_shown(volume: Volume, title: str) -> Iterator[ProgressLine]:
    """Show a heal's progress, speed and time left: live on a terminal, otherwise once a minute."""
    over = False

    async def poll(line: ProgressLine) -> None:
        while not over:
            began = time.monotonic()
            with suppress(OSError):  # the owner of the bricks has exited, which the heal reports
                line.progressed(progress_of(await volume.admin.current()))
            await anyio.sleep(PROGRESS_SECONDS + 5 * (time.monotonic() - began))  # each query slows an owner down

    with at_work(title, PeriodicProgress(title, time.monotonic).say) as say:
        line = ProgressLine(say, time.monotonic)
        volume.graph.tasks.start_daemon(poll(line))
        try:
            yield line
        finally:
            over = True


@asynccontextmanager
async def opened_to_heal(args: argparse.Namespace, spec: str) -> AsyncIterator[Volume]:
    """Open a volume with background healing off, since those heals would be missing from the output."""
    async with started(without_self_heal(await linked(args, spec)), args.wait, brief=True) as graph:
        volume = Volume(graph, label=spec)
        try:
            yield volume
        finally:
            volume.close()


@asynccontextmanager
async def opened_to_inspect(args: argparse.Namespace, spec: str) -> AsyncIterator[Volume]:
    """Open a volume for inspection, with background healing off."""
    async with entered(without_self_heal(await linked(args, spec)), args.wait, brief=True) as graph:
        if graph.top.state is not State.UP:
            raise not_up(graph.top, args.wait, SpecWords(spec, spec_options_of(args)))
        await warn_of_missing_replicas(graph)
        await warn_if_new(graph, spec)
        volume = Volume(graph, label=spec)
        try:
            yield volume
        finally:
            volume.close()

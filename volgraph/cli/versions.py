"""versions: list conflict copies, with the commands that fetch or remove them."""

import argparse
import errno
import os
import posixpath
import stat
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from volgraph.graph import host
from volgraph.graph.admin import Finding
from volgraph.graph.errors import ReplicasDiffer
from volgraph.graph.healing import HealItem
from volgraph.graph.status import SPEC, Remedy
from volgraph.graph.status.text import counted
from volgraph.volspec.problem import printable
lazy from volgraph.translators.common.cluster import (
    DATABASE_LOGS,
    database_of,
    file_of,
    is_block_copy,
    is_conflict_copy,
    is_conflict_copy_of,
    may_be_conflict_copy_of,
    may_be_shortened,
    without_tag,
)

from ..vfs.dirs import stat_result
from ..volume import Volume
from .common import (
    VolumePath,
    add_command,
    add_spec_options,
    add_subtree_argument,
    name_of,
    opened,
    operations_shown,
    path_or_root,
    run,
    suggesting_similar_path,
    when,
    words_of,
)
from .heal_output import found_lines, print_hints, unused_local_path

WITHOUT_FILE = "without a file and perhaps the only copy"


class Risk(NamedTuple):
    """Why a conflict copy may hold the only copy of the latest work, worded for one file and for a count."""

    of_one: str
    of_many: str


ONLY_BLOCKS = Risk("only the disputed blocks", "with disputed blocks that may exist nowhere else")


def register(commands: Any) -> None:
    about = "A conflict copy is a losing version that `resolve` or a heal has saved beside its file."
    parser = add_command(commands, "versions", about, example="photos.vol:/trip")
    add_subtree_argument(parser)
    parser.add_argument("--discard", action="store_true", help="remove the conflict copies")
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(versions, args))


async def versions(args: argparse.Namespace) -> int:
    where = path_or_root(args.spec)
    async with opened(args, where.spec) as volume, suggesting_similar_path(volume, where):
        with operations_shown(volume, f"{where}: searching"):
            found = await _below(volume, where.path)
        risks = {path: risk for path, st in found if (risk := await _risk_of(volume, path, st))}
        for path, st in found:
            await _list_or_discard(volume, path, st, risks.get(path), args.discard)
        version = next(_whole_files(found), "")
        file = version and await _real_file_of(volume, version)
        if file and await _has_database_log(volume, (version, file)):
            file = ""
        directory = next((path for path, st in found if stat.S_ISDIR(st.st_mode)), "")
        own_name = directory and await _free_name_for(volume, directory)
        strays = [each for each in await volume.admin.check(where.path, change=False) if each.kind == "stray"]
    words = words_of(args, where.spec)
    print(f"{len(found):,} {'discarded' if args.discard else 'kept'}")
    if found and not args.discard:
        print_hints(words, *_advice(found, risks.values(), file, own_name, where))
    for line in found_lines([each for each in strays if count_conflict_copies_among([each])], words):
        print(line)  # a unify lists its mirrors' conflict copies only after its next heal
    return 0


async def _list_or_discard(volume: Volume, path: str, st: os.stat_result, risk: Risk | None, discard: bool) -> None:
    """Print the line for one conflict copy, and remove it if `discard` is set."""
    is_directory = stat.S_ISDIR(st.st_mode)
    size = "directory" if is_directory else counted(st.st_size, "byte")
    if discard:
        if risk and risk.of_many == WITHOUT_FILE:
            print(printable(f"{'discarding':11}  {name_of(path)}  {risk.of_one}"), flush=True)
        await (volume.rmtree(path) if is_directory else volume.unlink(path))
    elif risk:
        size += f", {risk.of_one}"
    about = f"{size}  {when(st.st_mtime_ns // 10**9)}"
    print(printable(f"{'discarded' if discard else 'kept':11}  {name_of(path)}  {about}"))


def _whole_files(found: Iterable[tuple[str, os.stat_result]]) -> Iterator[str]:
    return (path for path, st in found if not stat.S_ISDIR(st.st_mode) and not _is_block_copy(path))


def _is_block_copy(path: str) -> bool:
    return is_block_copy(host.fsencode(posixpath.basename(path)))


def _advice(
    found: Sequence[tuple[str, os.stat_result]],
    risks: Iterable[Risk],
    file: str,
    own_name: str,
    where: VolumePath,
) -> Iterator[Remedy]:
    """Yield the commands that fetch or remove conflict copies. None of them overwrites a file.

    `file` is the original of the first whole one, unless that is part of a database. `own_name` is an unused name for
    the first directory, which is more than a version: its files may exist nowhere else.
    """
    directories = [path for path, st in found if stat.S_ISDIR(st.st_mode)]
    files = [path for path, st in found if not stat.S_ISDIR(st.st_mode)]
    whole = [*_whole_files(found)]
    if whole != files:
        yield Remedy("a copy of disputed blocks is zero elsewhere: never move it over its file")
        yield Remedy('keep it until you have checked the file; see "Ties" in the reference of cluster/afr')
    if whole and not file:
        yield Remedy("a database and its -wal or -journal file belong together: open them in place, or move them all")
    elif whole:
        which = "one" if whole == files else "a whole copy"
        fetch = ("volgraph", "cp", f"{SPEC}:{whole[0]}", unused_local_path(file, "other"))
        yield Remedy(f"to fetch {which} and compare it with its file", fetch)
    if directories:
        rename = ("volgraph", "mv", f"{SPEC}:{directories[0]}", f"{SPEC}:{own_name}")
        yield Remedy("a directory may have files that exist nowhere else; to keep it", rename)
    operands = [f"{SPEC}:{files[0]}"] if files else ["-r", f"{SPEC}:{directories[0]}"]
    yield Remedy("to remove one", ("volgraph", "rm", *operands))
    counts = Counter(risk.of_many for risk in risks)
    at_risk = "".join(f", {count:,} of them {what}" for what, count in counts.items())
    purpose = f"to remove them all{at_risk}{', directories too' * bool(directories)}"
    yield Remedy.run(purpose, "versions", "--discard", path=where.path)


async def _has_database_log(volume: Volume, paths: Sequence[str]) -> bool:
    """Return whether one of these files, which share a directory, is the log of a database or has one."""
    logs = {database_of(host.fsencode(posixpath.basename(path))) + suffix for path in paths for suffix in DATABASE_LOGS}
    return not logs.isdisjoint(map(host.fsencode, await volume.listdir(posixpath.dirname(paths[0]))))


async def _free_name_for(volume: Volume, directory: str) -> str:
    """Return an unused name for a saved directory, since `mv` would move it into an existing one.

    Part of a table keeps its leading `_`.
    """
    above, kept = posixpath.split(directory)
    name, number = posixpath.join(above, host.fsdecode(without_tag(host.fsencode(kept)))), 2
    while await volume.exists(f"{name}-{number}"):
        number += 1
    return f"{name}-{number}"


async def _risk_of(volume: Volume, version: str, st: os.stat_result) -> Risk | None:
    """Return the risk of discarding a conflict copy. It is None for a directory, or if the original is no older."""
    if stat.S_ISDIR(st.st_mode):
        return None
    if _is_block_copy(version):
        return ONLY_BLOCKS
    try:
        file = await volume.lstat(await _real_file_of(volume, version))
    except FileNotFoundError:
        return Risk(f"there is no file {name_of(_file_of(version))}, so this may be the only copy", WITHOUT_FILE)
    except OSError as error:
        why = host.strerror(error.errno or errno.EIO)
        return Risk(f"its file cannot be read ({why})", "beside a file that cannot be read")
    return Risk("newer than its file", "newer than the file") if st.st_mtime_ns > file.st_mtime_ns else None


def _file_of(version: str) -> str:
    above, name = posixpath.split(version)
    return posixpath.join(above, host.fsdecode(file_of(host.fsencode(name))))


async def _real_file_of(volume: Volume, version: str) -> str:
    """Return the path of a conflict copy's original, even if the copy's name was truncated."""
    above, name = posixpath.split(version)
    if may_be_shortened(host.fsencode(name)) and not await volume.exists(_file_of(version)):
        names = await volume.listdir(above)
        files = [each for each in names if may_be_conflict_copy_of(host.fsencode(name), host.fsencode(each))]
        if len(files) == 1:
            return posixpath.join(above, files[0])
    return _file_of(version)


def count_conflict_copies_among(healed: Iterable[HealItem | Finding]) -> int:
    """Count the conflict copies among these objects."""
    return sum(is_conflict_copy(posixpath.basename(item.path)) for item in healed if item.path is not None)


async def _below(volume: Volume, path: str) -> Sequence[tuple[str, os.stat_result]]:
    """Find the conflict copies at or below a path, or those of the file at that path.

    A directory that was saved as a whole counts as one.
    """
    st = await volume.lstat(path)
    if is_conflict_copy(host.fsencode(posixpath.basename(path))):
        return [(path, st)]
    is_directory, name = stat.S_ISDIR(st.st_mode), host.fsencode(posixpath.basename(path))
    found, todo = [], [path if is_directory else posixpath.dirname(path)]
    while todo:
        with suppress(ReplicasDiffer):  # skip a directory until its own conflict is resolved
            async for entry in volume.scandir(todo.pop()):
                if is_conflict_copy(host.fsencode(entry.name)):
                    if is_directory or is_conflict_copy_of(host.fsencode(entry.name), name):
                        found.append((entry.path, stat_result(entry.iatt)))
                elif is_directory and entry.is_dir():
                    todo.append(entry.path)
    return sorted(found, key=lambda each: each[0])

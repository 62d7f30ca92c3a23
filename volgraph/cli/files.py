"""ls, tree, cat, stat, mkdir, mv, rm: files and directories inside volumes."""

import argparse
import errno
import os
import posixpath
import stat as mode_bits
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from volgraph.graph import ROOT_GFID, host
from volgraph.graph.status import Remedy
from volgraph.graph.status.text import with_remedies

from ..vfs.dirs import DirEntry, stat_result
from ..vfs.file import IO_BYTES_MAX
from ..volume import Volume, refuse_link_onto_its_file
from .common import (
    NOT_MADE_ABOVE,
    UsageError,
    VolumePath,
    add_command,
    add_spec_options,
    complain,
    full_path,
    is_same_spec,
    name_of,
    opened,
    operations_shown,
    path_or_root,
    report,
    run,
    strokes,
    suggest_mkdir,
    suggest_similar_path,
    volumes,
    warn_if_new,
    when,
    words_of,
)

type Work = Callable[[argparse.Namespace, Volume, VolumePath], Awaitable[None]]

DOTS = (".", "..")


def register(commands: Any) -> None:
    def add(name: str, work: Work, *flags: tuple[str, str], root: bool = False) -> None:
        """Add a command that runs `work` on each path. With `root`, a bare spec means the root of its volume."""
        parser = add_command(commands, name)
        for flag, meaning in flags:
            parser.add_argument(flag, action="store_true", help=meaning, dest=flag.lstrip("-"))
        metavar, also = ("SPEC[:/path]", "; without :/path, its root") if root else ("SPEC:/path", "")
        parser.add_argument("places", nargs="+", metavar=metavar, help=f"a path inside the volume of a spec{also}")
        add_spec_options(parser)
        parser.set_defaults(run=lambda args: run(at_each, args, path_or_root if root else full_path, work))

    add(
        "ls",
        ls,
        ("-l", "also print mode, owner, size and time"),
        ("-N", "print names without quoting, even on a terminal"),
        root=True,
    )
    add("tree", tree, root=True)
    add("cat", cat)
    add("stat", stat, root=True)
    add("mkdir", mkdir, ("-p", "create missing parents, and accept an existing directory"))
    add(
        "rm",
        rm,
        ("-r", "remove directories recursively"),
        ("-f", "ignore paths that do not exist"),
        ("--everything", "with -r: allow SPEC:/, which removes everything in the volume"),
    )
    parser = add_command(commands, "mv")
    parser.add_argument("old", metavar="SPEC:/old", help="the current path")
    parser.add_argument("new", metavar="SPEC:/new", help="the new path, or a directory to move into")
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(mv, args))


async def at_each(args: argparse.Namespace, parse: Callable[[str], VolumePath], work: Work) -> int:
    """Run `work` on each path argument. On an error, print it, continue with the rest, and return 1."""
    paths = [parse(text) for text in args.places]
    status, seen = 0, set[str]()
    async with volumes(args) as volume_of:
        for where in paths:
            volume = await volume_of(where.spec)
            if work in (ls, tree, cat, stat) and where.spec not in seen:
                await warn_if_new(volume.graph, where.spec)
            seen.add(where.spec)
            try:
                await work(args, volume, where)
            except OSError as error:
                if error.filename is None:  # not from the volume: stdout is closed, or its disk is full
                    raise
                await suggest_similar_path(volume, where, error)
                complain(error, words_of(args, where.spec))
                status = 1
    return status


# --- ls, tree ---------------------------------------------------------------------------------------------------------


async def ls(args: argparse.Namespace, volume: Volume, where: VolumePath) -> None:
    st = await volume.lstat(where)
    listed, broken_off = [(where.path, st)], None
    if mode_bits.S_ISDIR(st.st_mode):
        found, broken_off = await _entries(volume, where.path)
        listed = [(entry.name, stat_result(entry.iatt)) for entry in found]
        if len(args.places) > 1:
            print(f"{name_of(str(where))}:")
        if not listed and not broken_off:
            await warn_if_empty_replica(args, volume, where)
    for name, each in sorted(listed):
        print(await _long(volume, where.join(name), name, each, args.N) if args.l else name_of(name, args.N))
    if broken_off:
        raise broken_off


async def warn_if_empty_replica(args: argparse.Namespace, volume: Volume, where: VolumePath) -> None:
    """Print advice when the root is empty, since the mirror may have one empty replica and one full one."""
    if (await volume.stat(where)).st_ino == ROOT_GFID.ino:
        for problem in map(words_of(args, where.spec).resolve_problem, await volume.admin.needs_decision()):
            report(f"{where.spec}: {problem.message}", problem.remedies)


async def _long(volume: Volume, where: VolumePath, name: str, st: os.stat_result, literal: bool) -> str:
    time = when(st.st_mtime_ns // 10**9)
    if not (st.st_nlink or st.st_ctime_ns):  # only the file type is known
        kind = mode_bits.filemode(st.st_mode)[0]
        return f"{kind}????????? {'?':>5} {'?':>5} {'?':>10} {'?':>{len(time)}} {name_of(name, literal)}"
    shown = await _with_target(volume, where, name, st, literal)
    return f"{mode_bits.filemode(st.st_mode)} {st.st_uid:5} {st.st_gid:5} {st.st_size:10} {time} {shown}"


async def _with_target(volume: Volume, where: VolumePath, name: str, st: os.stat_result, literal: bool = False) -> str:
    if not mode_bits.S_ISLNK(st.st_mode):
        return name_of(name, literal)
    return f"{name_of(name, literal)} -> {name_of(await volume.readlink(where), literal)}"


async def tree(args: argparse.Namespace, volume: Volume, where: VolumePath) -> None:
    lines = strokes()
    counts = [0, 0]
    todo, broken_off = await _branches(volume, where.path, "")
    if not todo and not broken_off:
        await warn_if_empty_replica(args, volume, where)
    print(name_of(str(where)))
    while todo:
        lead, last, entry = todo.pop()
        shown = name_of(entry.name)
        if entry.is_symlink():
            shown += f" -> {name_of(await volume.readlink(entry.path))}"
        print(f"{lead}{lines.end if last else lines.fork}{shown}")
        counts[not entry.is_dir()] += 1
        if entry.is_dir():
            try:
                branches, error = await _branches(volume, entry.path, lead + (lines.gap if last else lines.bar))
            except OSError as unreadable:  # reported after the rest of the tree
                branches, error = [], unreadable
            todo += branches
            broken_off = broken_off or error
    directories, others = counts
    print(f"\n{directories} director{'y' if directories == 1 else 'ies'}, {others} other{'' if others == 1 else 's'}")
    if broken_off:
        raise broken_off


async def _branches(
    volume: Volume, path: str, lead: str
) -> tuple[list[tuple[str, bool, DirEntry[str]]], OSError | None]:
    """Return a directory's entries in reverse order, for `tree` to pop, and any listing error.

    Each entry comes with its line prefix and whether it is the last in its directory.
    """
    found, broken_off = await _entries(volume, path)
    found.sort(key=lambda entry: entry.name, reverse=True)
    return [(lead, number == 0, entry) for number, entry in enumerate(found)], broken_off


async def _entries(volume: Volume, path: str) -> tuple[list[DirEntry[str]], OSError | None]:
    """Return a directory's entries, and the error if the listing broke off. A partial listing is still shown."""
    found: list[DirEntry[str]] = []
    try:
        async for entry in volume.scandir(path):
            found.append(entry)
    except OSError as error:
        if not found:
            raise
        return found, error
    return found, None


# --- cat, stat --------------------------------------------------------------------------------------------------------


async def cat(args: argparse.Namespace, volume: Volume, where: VolumePath) -> None:
    async with volume.open(where, "rb") as file:
        while data := await file.read(IO_BYTES_MAX):
            sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


async def stat(args: argparse.Namespace, volume: Volume, where: VolumePath) -> None:
    st = await volume.lstat(where)
    kind = mode_bits.filemode(st.st_mode)
    print(await _with_target(volume, where, str(where), st))
    print(f"  mode   {kind} ({mode_bits.S_IMODE(st.st_mode):04o})  links {st.st_nlink}  inode {st.st_ino}")
    print(f"  owner  {st.st_uid}:{st.st_gid}")
    print(f"  size   {st.st_size} bytes in {st.st_blocks} blocks")
    for name, ns in (("access", st.st_atime_ns), ("modify", st.st_mtime_ns), ("change", st.st_ctime_ns)):
        seconds, part = divmod(ns, 10**9)
        print(f"  {name} {when(seconds)}.{part:09d}")


# --- mkdir, rm, mv ----------------------------------------------------------------------------------------------------


async def mkdir(args: argparse.Namespace, volume: Volume, where: VolumePath) -> None:
    await warn_of_backslash(volume, where)
    if args.p:
        await volume.makedirs(where, exist_ok=True)
        return
    try:
        await volume.mkdir(where)
    except FileNotFoundError as error:
        error.strerror = NOT_MADE_ABOVE
        raise


async def rm(args: argparse.Namespace, volume: Volume, where: VolumePath) -> None:
    try:
        st = await volume.lstat(where)
    except FileNotFoundError, NotADirectoryError:
        if args.f:
            return
        raise
    if not mode_bits.S_ISDIR(st.st_mode):
        await volume.unlink(where)
    elif args.r and last_name(where) in DOTS:
        raise OSError(errno.EINVAL, "refusing to remove '.' or '..'", str(where))
    elif args.r and not args.everything and st.st_ino == ROOT_GFID.ino:
        error = OSError(errno.EPERM, "refusing to remove the volume root", str(where))
        raise with_remedies(error, [Remedy("pass --everything to confirm")])
    elif args.r:
        with operations_shown(volume, f"{where}: removing"):
            await volume.rmtree(where)
    else:
        raise OSError(errno.EISDIR, "Is a directory (use rm -r)", str(where))


async def mv(args: argparse.Namespace) -> None:
    old, new = full_path(args.old), full_path(args.new)
    if not is_same_spec(old.spec, new.spec):
        raise UsageError("mv works within one volume", "use cp, then rm")
    async with opened(args, old.spec) as volume:
        try:
            await warn_of_backslash(volume, new)
            goal = await destination_of(volume, old, new)
            await refuse_link_onto_its_file(volume, old, goal)
            await _refuse_same_file(volume, old, goal)
            await volume.rename(old, goal)
        except OSError as error:
            await suggest_similar_path(volume, old, error)
            await suggest_mkdir(volume, new, error)
            raise


async def _refuse_same_file(volume: Volume, old: VolumePath, new: VolumePath) -> None:
    """Raise EINVAL if both paths name one object. A rename would succeed, and leave `old` in place."""
    with suppress(FileNotFoundError, NotADirectoryError):  # the rename reports these
        if os.path.samestat(await volume.lstat(old), await volume.lstat(new)):
            raise OSError(errno.EINVAL, "Are the same file", str(old), None, str(new))


async def warn_of_backslash(volume: Volume, typed: VolumePath) -> None:
    """On Windows, warn if a name that does not exist yet has a backslash, which was probably meant as a separator."""
    before, backslash, after = typed.path.rpartition("\\")
    if host.IS_WINDOWS and backslash and not await volume.exists(before + backslash + after.partition("/")[0]):
        report(f"warning: {typed}: in a volume, a backslash is part of the name", [Remedy("separate names with /")])


async def destination_of(volume: Volume, source: VolumePath, target: VolumePath) -> VolumePath:
    """Return the destination. As in cp(1) and mv(1), a directory as target gets the source's name appended."""
    return target.join(last_name(source)) if await is_directory(volume, target) else target


async def is_directory(volume: Volume, where: VolumePath) -> bool:
    return await volume.exists(where) and mode_bits.S_ISDIR((await volume.stat(where)).st_mode)


def last_name(source: VolumePath | str) -> str:
    syntax = posixpath if isinstance(source, VolumePath) else os.path
    return str(syntax.basename(os.fspath(source).rstrip("/" + syntax.sep)))

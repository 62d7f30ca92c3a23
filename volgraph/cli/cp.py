"""cp: copy files and directories into a volume, out of it, or from one volume to another."""

import argparse
import errno
import glob
import os
import posixpath
import stat as mode_bits
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import anyio.lowlevel
from attrs import define, field

from volgraph.graph import Call, Gfid, Graph, Loc, Translator, children_first, host
from volgraph.graph.admin import Healable, find_all
from volgraph.graph.graph import written_nodes
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.status import Remedy
from volgraph.graph.status.text import counted, prose_list, with_remedies
from volgraph.translators.storage.strict.mode import ModeUser
from volgraph.volspec.spec import YAML_SUFFIXES
lazy from volgraph.translators.cluster.distribute import link_file_target

from ..admin.membership import children_of_mirrors
from ..copy import Copy, LocalTree, Tree
from ..copy.copy import CopyCount, InsideBrick, Written
from ..copy.trees import Identity, VolumeReader, VolumeTree, bytes_in, identity_of
from ..text import human
from ..vfs.bricks import bricks_of
from ..vfs.file import READ
from ..volume import Volume
from .common import (
    NOT_MADE,
    NOT_MADE_ABOVE,
    UsageError,
    VolumePath,
    add_command,
    add_spec_options,
    any_path,
    at_work,
    complain,
    is_same_spec,
    linked,
    one_volume,
    progress,
    report,
    run,
    suggest_similar_path,
    volumes,
    warn_if_new,
    watched,
    with_colon,
    with_divider,
    with_slash,
    words_of,
)
from .files import DOTS, is_directory, last_name, warn_of_backslash

log = get_logger()

# --- --copy: reading one replica --------------------------------------------------------------------------------------
# The replica is read without its mirror, which would refuse an incomplete file.


def mirrors_above(graph: Graph, copy: str) -> list[Healable]:
    """Return the mirrors above a replica that can flag an incomplete file."""
    return [mirror for mirror in find_all(_above(graph, copy), Healable).values() if mirror.partial_file_key()]


def _above(graph: Graph, name: str) -> list[Translator]:
    return [node for node in children_first(graph.top) if any(each.name == name for each in children_first(node)[:-1])]


@define
class OneCopy(VolumeTree):
    """The tree of one replica.

    An incomplete file is copied, as it may be all that is left, but with a warning, as it may look complete. A
    distribute link file is refused, because it would look like an empty file.
    """

    mirrors: Sequence[Healable] = ()
    parts: int = field(init=False, default=0)

    @asynccontextmanager
    async def reading(self, path: str, follow: bool) -> AsyncIterator[VolumeReader]:
        async with await self.volume._open(path, READ, 0, follow) as file:
            reader = await self._reader_of(file)
            if not reader.size and (place := await link_file_target(self.volume.graph.top, Loc(file._fd.gfid))):
                fact = f"{self.volume.graph.top.name} has only a link to this file, which is stored on {place}"
                error = OSError(errno.ENODATA, fact, self.named(path))
                raise with_remedies(error, [Remedy(f"read it with --copy {place}")])
            if self.mirrors and await self._may_be_part(file._fd.gfid):
                self.parts += 1
                fact = f"{self.named(path)}: {self.volume.graph.top.name} may have only a part of this file"
                report(fact, [Remedy("check it, or read it from another replica")])
            yield reader

    async def _may_be_part(self, gfid: Gfid) -> bool:
        """Return whether a mirror has flagged the file as incomplete, or its flag cannot be read."""
        try:
            tests = {mirror.partial_file_key(): mirror.is_partial_file for mirror in self.mirrors}
            found = await self.volume.graph.top.lookup(Call(xdata=dict.fromkeys(tests, 1)), Loc(gfid))
            xdata = found.xdata or {}
            return any(isinstance(xdata.get(key), bytes) and test(xdata[key]) for key, test in tests.items())
        except OSError as error:
            log_ignored(log, error)
            return True


# --- the command ------------------------------------------------------------------------------------------------------


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "cp",
        "Times, modes, links and extended attributes are preserved, as with cp -a. With -r, a symlink"
        " given as FROM is copied as a symlink; write FROM/ for the directory that it points to. If a"
        " file cannot be copied completely, the error is printed and the partial file is removed. An"
        " existing file is replaced atomically, which needs space for both versions, unless a rename would"
        " change more than its contents. `cp -r FROM/. TO` resumes an interrupted copy of a directory.",
    )
    parser.add_argument("-r", action="store_true", help="copy directories recursively")
    parser.add_argument(
        "--copy",
        metavar="CHILD",
        help="read from this replica only, even a file in conflict; TO must be outside the volume",
    )
    parser.add_argument(
        "--summary", action="store_true", help="print what was copied to stderr, even if that is not a terminal"
    )
    parser.add_argument("sources", nargs="+", metavar="FROM", help="a local path or SPEC:/path")
    parser.add_argument("target", metavar="TO", help="a local path or SPEC:/path: the new name, or a directory")
    add_spec_options(parser)
    parser.set_defaults(run=lambda args: run(cp, args))


async def cp(args: argparse.Namespace) -> int:
    """Copy each source. On an error, print it, continue with the rest, and return 1."""
    sources, target = [each for text in args.sources for each in _expanded(any_path(text))], any_path(args.target)
    if isinstance(target, str):
        _check_local_target(args, sources, target)
    mirrors: list[Healable] = []
    if args.copy is not None:
        for source in sources:
            mirrors += await _require_copy(args, source, target)
    copies = argparse.Namespace(**{**vars(args), "top": args.copy})
    status, counts, began = 0, list[CopyCount](), time.monotonic()
    async with volumes(args) as volume_of, volumes(copies) as copy_of:
        read_from = volume_of if args.copy is None else copy_of

        async def tree_of(source: VolumePath | str) -> Tree:
            if isinstance(source, str):
                return LocalTree()
            volume = await read_from(source.spec)
            return VolumeTree(volume) if args.copy is None else OneCopy(volume, mirrors)

        there, destination_of = await _target(volume_of, target, len(sources) > 1)
        written: Written | None = {} if len(sources) > 1 else None
        for source in sources:
            here = await tree_of(source)
            try:
                goal = destination_of(source)
                copy = Copy(here, there, on_error=complain, written=written)
                count = await _copy(args, copy, source, goal, is_named=goal is target)
            except OSError as error:
                if isinstance(error, InsideBrick) and isinstance(target, VolumePath) and isinstance(source, str):
                    graph = (await volume_of(target.spec)).graph
                    error.strerror = f"{error.strerror}{_brick_path_hint(args, graph, source, target.spec)}"
                if isinstance(source, VolumePath) and error.filename == str(source):
                    await suggest_similar_path(await read_from(source.spec), source, error)
                complain(error)
                count = CopyCount(failed=1)
            counts.append(count)
            status |= count.failed > 0 or (args.r and isinstance(here, OneCopy) and here.parts > 0)
    if args.summary or sys.stderr.isatty():  # scripts and cron expect silence on success
        print(_summary(counts, time.monotonic() - began), file=sys.stderr)
    return status


def _expanded(source: VolumePath | str) -> Sequence[VolumePath | str]:
    """Expand `*` and `?` in a local path on Windows, whose shells do not. A pattern without a match is kept."""
    if not host.IS_WINDOWS or isinstance(source, VolumePath):
        return [source]
    drive, rest = os.path.splitdrive(source)
    if "*" not in rest and "?" not in rest:
        return [source]
    return sorted(glob.glob(drive + rest.replace("[", "[[]"), include_hidden=True)) or [source]


def _check_local_target(args: argparse.Namespace, sources: list[VolumePath | str], target: str) -> None:
    """Refuse a local target that was probably meant to be in a volume."""
    if any(isinstance(source, str) for source in sources):
        texts = [args.target, *args.sources]
        hints = (*map(with_slash, texts), *map(with_divider, texts), *map(with_colon, texts), *map(_as_volume, texts))
        meant = next(filter(None, hints), "SPEC:/path")
        raise UsageError("both are local paths", f"write one of them as {meant}, or use the system's cp")
    if meant := _meant(target, sources):
        raise UsageError(
            f"{target} is ambiguous", f"write {meant} for a path in the volume, or ./{target} for a local file"
        )


def _summary(counts: Sequence[CopyCount], seconds: float) -> str:
    """Return a line such as `copied 12 files and 2 directories, 8.2 MiB in 1.4 s (5.9 MiB/s); 1 failed`."""
    files = sum(each.files + each.links + each.symlinks + each.specials for each in counts)
    directories, failed = sum(each.directories for each in counts), sum(each.failed for each in counts)
    size = sum(each.bytes for each in counts)
    what = counted(files, "file")
    if directories:
        what += f" and {directories:,} director{'y' if directories == 1 else 'ies'}"
    speed = f" ({human(int(size / seconds))}/s)" if seconds >= 1 else ""
    return f"copied {what}, {human(size)} in {seconds:.1f} s{speed}{f'; {failed:,} failed' * bool(failed)}"


def _meant(target: str, sources: Sequence[VolumePath | str]) -> str:
    """Suggest `photos.vol:/` if the target looks like a mistyped volume path. Otherwise return "".

    Without this check the copy would become a local file, or even overwrite the spec.
    """
    if meant := with_colon(target) or (_is_spec(target.partition(":")[0]) and with_slash(target)):
        return meant
    return "" if all(_is_spec(last_name(source)) for source in sources) else _as_volume(target)


def _as_volume(text: str) -> str:
    """Suggest `photos.vol:/` for `photos.vol` if that is a spec file. Otherwise return ""."""
    return f"{text}:/" if _is_spec(text) and os.path.isfile(text) else ""


def _is_spec(name: str) -> bool:
    return not name.startswith(("./", f".{os.sep}")) and name.lower().endswith((".vol", *YAML_SUFFIXES))


def _brick_path_hint(args: argparse.Namespace, graph: Graph, source: str, spec: str) -> str:
    """Return a hint to use `--copy` for a source that was given as a path inside a brick, or ""."""
    path = os.path.realpath(source)
    for copy, directory in bricks_of(graph).items():
        inside = os.path.relpath(path, os.path.realpath(directory))
        if inside != "." and inside.split("/")[0] not in ("..", ".glusterfs"):
            words = ["--copy", copy, "-r"] if os.path.isdir(path) else ["--copy", copy]
            command = words_of(args, spec).command("cp", *words, path=f"/{inside}")
            return f"; to get what {copy} has there: {command} NEW_NAME"
    return ""


async def _require_copy(args: argparse.Namespace, source: VolumePath | str, target: VolumePath | str) -> list[Healable]:
    """Validate `--copy`. Return the mirrors that can flag an incomplete file on that replica."""
    if isinstance(source, str):
        raise UsageError(f"{source}: --copy reads one replica of a volume", "write SPEC:/path")
    if isinstance(target, VolumePath) and is_same_spec(target.spec, source.spec):
        raise UsageError(
            f"{target}: --copy cannot write to the same volume", "copy to a local path first, then into the volume"
        )
    graph = one_volume(await linked(args, source.spec), source.spec)
    # The mirrors do not start, so the mode of their bricks is unknown. Each mode has its own flag for a partial file.
    stored = one_volume(await linked(args, source.spec), source.spec)
    for node in reversed(written_nodes(stored.top)):
        if isinstance(node, ModeUser):
            node.assume_stored()
    if not _above(stored, args.copy) and args.copy != stored.top.name:
        known = ", ".join(children_of_mirrors(graph)) or "none"
        raise UsageError(
            f"{source.spec} has no replica '{args.copy}' (it has: {known})",
            "read a replica behind a server on that machine, with the server's spec",
        )
    if passed := _readers_above(stored, args.copy):
        how = f"warning: {args.copy} is read as stored, bypassing {prose_list(passed)} above it"
        report(how)
    return mirrors_above(graph, args.copy) + mirrors_above(stored, args.copy)


def _readers_above(graph: Graph, copy: str) -> list[str]:
    """Return the nodes above a replica that may transform the data read, such as a cipher."""
    above = _above(graph, copy)
    # Clusters only choose the child to read from.
    clusters = [node for node in find_all(above, Healable) if node.children_allowed != (1, 1)]
    return [node.name for node in above if node not in clusters and type(node).readv is not Translator.readv]


async def _target(
    volume_of: Callable[[str], Awaitable[Volume]], target: VolumePath | str, several: bool
) -> tuple[Tree, Callable[[VolumePath | str], VolumePath | str]]:
    """Return the destination tree, and a function that maps a source to its destination path.

    Raise ENOENT if the target's parent does not exist, and ENOTDIR if there are several sources and the target is not a
    directory.
    """
    tree: Tree
    if isinstance(target, VolumePath):
        volume = await volume_of(target.spec)
        await warn_if_new(volume.graph, target.spec)
        await warn_of_backslash(volume, target)
        tree = VolumeTree(volume)
        into = await is_directory(volume, target)
        is_there = into or await volume.exists(target)
        is_above = is_there or await volume.exists(posixpath.dirname(os.fspath(target).rstrip("/")))
    else:
        tree = LocalTree()
        into, is_there = os.path.isdir(target), os.path.exists(target)
        is_above = is_there or _may_be_there(tree.parent(target.rstrip("/" + os.sep)))
    if not is_above:
        raise OSError(errno.ENOENT, NOT_MADE_ABOVE, str(target))
    if several and not into:
        raise OSError(errno.ENOTDIR, "Not a directory" if is_there else NOT_MADE, str(target))

    def destination_of(source: VolumePath | str) -> VolumePath | str:
        if not into:
            return target
        name = last_name(source)
        if name in DOTS:  # the directory's entries are copied; `TO/..` would be outside the destination
            name = ""
        goal = target.join(name) if isinstance(target, VolumePath) else tree.child(target, name)
        tree.require_valid(name, os.fspath(goal))
        return goal

    return tree, destination_of


def _may_be_there(path: str) -> bool:
    """Return False only if the path definitely does not exist."""
    try:
        os.stat(path)
    except OSError as error:
        return error.errno != errno.ENOENT
    return True


async def _copy(
    args: argparse.Namespace, copy: Copy, source: VolumePath | str, goal: VolumePath | str, is_named: bool
) -> CopyCount:
    """Copy one source. `is_named` means that `goal` is TO itself, and not an entry of it."""
    here, path = copy.source, os.fspath(source)
    st = await here.stat(path, False)
    follow = not mode_bits.S_ISLNK(st.st_mode) or await _follows(args, here, path)
    if follow and mode_bits.S_ISLNK(st.st_mode):
        st = await here.stat(path, True)
    if follow and not args.r and not mode_bits.S_ISREG(st.st_mode):
        code, kind = (errno.EISDIR, "Is a directory") if mode_bits.S_ISDIR(st.st_mode) else (errno.EINVAL, "Not a file")
        raise OSError(code, f"{kind} (use cp -r)", str(source))
    if str(goal).endswith(("/", os.sep) if isinstance(goal, str) else "/") and not mode_bits.S_ISDIR(st.st_mode):
        raise OSError(errno.ENOENT, NOT_MADE, str(goal))
    size = await _total_bytes(here, path, st) if watched() else None
    with progress(f"{source} -> {goal}", size) as copy.progress:
        return await copy.run(path, os.fspath(goal), follow, is_named)


async def _total_bytes(tree: Tree, path: str, st: os.stat_result) -> int:
    """Return the number of bytes that a copy of `path` transfers: without holes, and once for all links to a file."""
    total, linked_files, todo = 0, set[Identity](), [(path, st)]
    with at_work(f"measuring {tree.named(path)}"):
        while todo:
            path, st = todo.pop()
            if mode_bits.S_ISDIR(st.st_mode):
                with best_effort(log):  # the copy reports it
                    todo += [(tree.child(path, name), each) async for name, each in tree.entries(path)]
                await anyio.lowlevel.checkpoint()
            elif mode_bits.S_ISREG(st.st_mode) and identity_of(st) not in linked_files:
                total += bytes_in(st)
                if st.st_nlink > 1:
                    linked_files.add(identity_of(st))
    return total


async def _follows(args: argparse.Namespace, tree: Tree, link: str) -> bool:
    """Return whether to follow a symlink named on the command line.

    As with cp(1), it is followed only without -r. With --copy the symlink itself may be in conflict, so it is followed
    only if it points to a regular file.
    """
    if args.r:
        return False
    try:
        return mode_bits.S_ISREG((await tree.stat(link, True)).st_mode) or args.copy is None
    except FileNotFoundError:
        if args.copy is None:
            raise OSError(errno.ENOENT, "Is a dangling symlink (use cp -r)", tree.named(link)) from None
    except OSError:
        return args.copy is None
    return False

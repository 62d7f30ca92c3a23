"""The targets of a copy or move of several files. They stay inside the destination, and no two get the same file."""

import errno
import os
import posixpath
from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator
from pathlib import PurePosixPath
from stat import S_ISDIR
from typing import Any

from fsspec.utils import other_paths

from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.concurrency import run_concurrently

from ..vfs.dirs import CONCURRENT_LOOKUPS

log = get_logger()

type Stat = Callable[[str], Awaitable[os.stat_result]]
"""Follows symlinks, in a volume or on this host."""

ONE_NAME = "Two files would get this name, and one of them would be lost"


async def local_stat(path: str) -> os.stat_result:
    return os.stat(path)


def targets_of(sources: list[str], destination: Any, into: bool, flatten: bool) -> list[str]:
    """Return the target of each source, as `other_paths` does, unless the destination is already a list of them.

    A source that ends in `.` or `..` has no name of its own, so it stands for its contents, as in GNU cp.
    """
    if not sources:
        return []
    if not isinstance(destination, str):
        return list(other_paths(sources, destination))
    targets = []
    for relative in other_paths(sources, "/", exists=into, flatten=flatten):
        names = [name for name in relative.split("/") if name not in ("", ".", "..")]
        targets.append("/".join([destination.rstrip("/"), *names]) or "/")
    return targets


async def refuse_lossy_copies(sources: list[str], targets: list[str], stat_source: Stat, stat_target: Stat) -> None:
    """Raise EINVAL if two different files would be copied to one. Directories may merge."""
    if len(targets) < 2:
        return
    parents = await _stat_all(stat_target, map(posixpath.dirname, targets))
    existing = await _stat_all(stat_target, [each for each in targets if posixpath.dirname(each) in parents])
    first: dict[Hashable, tuple[str, str]] = {}
    rivals: list[tuple[str, str, str]] = []
    for source, target in zip(sources, targets, strict=False):
        # A copy writes through a symlink, and into a file that has hard links.
        key = _identity(existing[target]) if target in existing else _entry(target, parents)
        earlier_source, earlier_target = first.setdefault(key, (source, target))
        if earlier_source == source:
            continue
        if stat_target is local_stat and _are_folded(earlier_target, target, existing.get(target)):
            continue  # `Download` refuses the second name alone, and copies the other files
        rivals.append((earlier_source, source, target))
    found = await _stat_all(stat_source, [source for rival in rivals for source in rival[:2]])
    for one, other, target in rivals:
        is_same_file = one in found and other in found and _identity(found[one]) == _identity(found[other])
        are_directories = all(each in found and S_ISDIR(found[each].st_mode) for each in (one, other))
        if not is_same_file and not are_directories:
            raise OSError(errno.EINVAL, ONE_NAME, target)


def _are_folded(one: str, other: str, found: os.stat_result | None) -> bool:
    """Return whether two local paths of one entry differ in a way that only the file system ignores, such as case."""
    has_hard_links = found is not None and not S_ISDIR(found.st_mode) and found.st_nlink > 1
    mine, theirs = ({path, *path.parents} for path in map(PurePosixPath, (one, other)))
    has_symlink = any(os.path.islink(path) for path in mine ^ theirs)
    return posixpath.normpath(one) != posixpath.normpath(other) and not has_hard_links and not has_symlink


async def refuse_overwritten_sources(sources: list[str], targets: list[str], stat: Stat) -> None:
    """Raise EINVAL if a copy would replace a file before reading it, as that of `/d/` to `/` does with a `/d/d`."""
    if len(sources) < 2:
        return
    parents = await _stat_all(stat, map(posixpath.dirname, sources + targets))
    written: set[Hashable] = set()
    unread = []
    for source, target in zip(sources, targets, strict=False):
        if _entry(source, parents) in written:
            unread.append(source)
        written.add(_entry(target, parents))
    for source, found in (await _stat_all(stat, unread)).items():
        if not S_ISDIR(found.st_mode):
            raise OSError(errno.EINVAL, "Would be overwritten by this copy before it is copied itself", source)


async def refuse_lossy_moves(sources: list[str], targets: list[str], stat: Stat, lstat: Stat) -> None:
    """Raise EINVAL if a target is also another target or source, or an entry of a directory that moves there."""
    moves = [(old, new) for old, new in zip(sources, targets, strict=True) if old != new]
    if len(sources) < 2:
        return
    parents = await _stat_all(stat, map(posixpath.dirname, sources + targets))
    taken = {_entry(each, parents) for each in sources}
    for _, new in moves:
        if _entry(new, parents) in taken:
            raise OSError(errno.EINVAL, ONE_NAME, new)
        taken.add(_entry(new, parents))
    arrivals = dict(_nested_targets(moves))
    for path in await _stat_all(lstat, arrivals):
        raise OSError(errno.EINVAL, ONE_NAME, arrivals[path])


def _nested_targets(moves: list[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    """For each target below an earlier one, yield the path that the earlier move would bring there, and the target."""
    origins: dict[PurePosixPath, str] = {}
    for old, new in moves:
        target = PurePosixPath(posixpath.normpath(new))
        for above in origins.keys() & target.parents:
            yield posixpath.join(origins[above], target.relative_to(above)), new
        origins[target] = old


async def _stat_all(stat: Stat, paths: Iterable[str]) -> dict[str, os.stat_result]:
    """Return the attributes of the paths that can be identified. The copy or move itself reports any error."""
    found: dict[str, os.stat_result] = {}

    async def ask(path: str) -> None:
        with best_effort(log):
            if (st := await stat(path)).st_ino:  # some local file systems have no inode numbers
                found[path] = st

    await run_concurrently(ask, list(dict.fromkeys(paths)), CONCURRENT_LOOKUPS)
    return found


def _identity(st: os.stat_result) -> Hashable:
    return st.st_dev, st.st_ino


def _entry(path: str, parents: dict[str, os.stat_result]) -> Hashable:
    """Return a key that is equal for all spellings of one directory entry."""
    parent, name = posixpath.split(path)
    return (_identity(parents[parent]), name) if parent in parents else posixpath.normpath(path)

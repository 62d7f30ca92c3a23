"""Read the changelog counters and heal indices of a brick, by path."""

import os
import struct
from collections.abc import Sequence
from pathlib import Path

import attrs

PREFIX = "trusted.afr."
NO_COUNTERS = (".volgraph-id", ".volgraph-milestone")
MOVED = ".volgraph-moved"
GFID = "trusted.gfid"

type Counters = tuple[int, int, int]
"""Data, metadata, entry."""
type CountersByKey = dict[str, Counters]
"""Nonzero counters. The key is `dirty`, the index of a blamed child, or `1 moved` if child 1 missed a move."""


@attrs.frozen
class ObjectState:
    """The type and the counters of one object on one brick."""

    kind: str = "nothing"
    counters: CountersByKey = attrs.field(factory=dict)


NOTHING = ObjectState()


@attrs.frozen
class Changelog:
    """The changelog of a tree on one brick. Paths are relative to the top of the tree, which is `.`."""

    objects: dict[str, ObjectState]
    indices: dict[str, set[str]]
    """The paths in the indices `xattrop` and `dirty`."""
    changed_names: dict[str, set[str]]
    """The index `entry-changes`: the changed entries of each directory."""


def read_changelogs(bricks: Sequence[Path], top: str) -> list[Changelog]:
    """Return the changelog of the directory `top` on each brick."""
    tops = [brick / top for brick in bricks]
    objects = [paths(each) for each in tops]
    names = [_names_by_gfid(each, found) for each, found in zip(tops, objects, strict=True)]
    everywhere = {gfid: name for known in names for gfid, name in known.items()}  # an index may list a removed gfid
    return [
        _read_changelog(brick, brick / top, found, {**everywhere, **known})
        for brick, found, known in zip(bricks, objects, names, strict=True)
    ]


def _names_by_gfid(top: Path, objects: Sequence[Path]) -> dict[bytes, list[str]]:
    names: dict[bytes, list[str]] = {}
    for path in objects:
        names.setdefault(os.getxattr(path, GFID, follow_symlinks=False), []).append(str(path.relative_to(top)))
    return names


def _read_changelog(brick: Path, top: Path, objects: Sequence[Path], names: dict[bytes, list[str]]) -> Changelog:
    indices = brick / ".glusterfs/indices"

    def indexed(index: str) -> dict[str, Path]:
        """Return the index entries that belong to this tree. The index's base file is skipped."""
        found = {}
        for path in indices.joinpath(index).iterdir() if indices.joinpath(index).is_dir() else ():
            if not path.name.startswith(index):
                for name in names.get(bytes.fromhex(path.name.replace("-", "")), ()):
                    found[name] = path
        return found

    return Changelog(
        objects={str(path.relative_to(top)): ObjectState(kind_of(path), counters_of(path)) for path in objects},
        indices={index: set(indexed(index)) for index in ("xattrop", "dirty")},
        changed_names={name: set(os.listdir(path)) for name, path in indexed("entry-changes").items()},
    )


def paths(top: Path) -> list[Path]:
    found = [top]
    for directory, subdirectories, files in os.walk(top):
        found += [Path(directory, name) for name in (*subdirectories, *files)]
    return found


def kind_of(path: Path) -> str:
    if path.is_symlink():
        return "symlink"
    return "directory" if path.is_dir() else "file" if path.is_file() else "special file"


def counters_of(path: Path) -> CountersByKey:
    found: CountersByKey = {}
    for name in os.listxattr(path, follow_symlinks=False):
        if name.startswith(PREFIX) and not name.endswith(NO_COUNTERS):
            value = os.getxattr(path, name, follow_symlinks=False)
            if any(value):
                data, metadata, entry = struct.unpack(">3I", value)
                key = name.removeprefix(PREFIX).removesuffix(MOVED).rpartition("-")[2]
                found[f"{key} moved" if name.endswith(MOVED) else key] = data, metadata, entry
    return found

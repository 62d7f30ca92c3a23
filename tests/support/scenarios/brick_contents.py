"""Read and compare the contents of brick directories with plain system calls."""

import hashlib
import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import attrs

INTERNAL_DIRECTORY = b".glusterfs"
JOURNAL = b".volgraph-journal"
"""The file that an open unify keeps in its namespace."""
GFID = "trusted.gfid"
NO_COUNTERS = (".volgraph-id", ".volgraph-milestone")


@attrs.frozen
class Object:
    """The properties of one entry that must be equal on all replicas."""

    kind: str
    mode: int
    links: int
    contents: str
    """Size and hash of a file, target of a symlink."""
    xattrs: tuple[tuple[str, bytes], ...]
    gfid: bytes
    """Empty if the brick uses sidecar metadata."""

    @property
    def as_entry(self) -> Object:
        """The object as a unify's namespace stores it: without contents, link count or file xattrs."""
        is_directory = self.kind == "directory"
        return attrs.evolve(self, contents="", links=0, xattrs=self.xattrs if is_directory else ())


type Contents = dict[bytes, Object]


def contents(brick: Path, *, is_brick: bool = True) -> Contents:
    """Return every object below a directory by path, except for the root and a brick's internal files."""
    found: Contents = {}
    root = os.fsencode(brick)
    for directory, subdirectories, files in os.walk(root):
        if directory == root:
            subdirectories[:] = [name for name in subdirectories if not name.startswith(INTERNAL_DIRECTORY)]
            files = [name for name in files if name != JOURNAL]
        for name in (*subdirectories, *files):
            path = os.path.join(directory, name)
            with suppress(FileNotFoundError):  # removed since the listing
                found[os.path.relpath(path, root)] = _object(path, is_brick)
    return found


def _object(path: bytes, is_brick: bool) -> Object:
    st = os.lstat(path)
    kind, contents, links = "directory", "", 0
    if stat.S_ISLNK(st.st_mode):
        kind, contents = "symlink", os.fsdecode(os.readlink(path))
    elif stat.S_ISREG(st.st_mode):
        with open(path, "rb") as file:
            kind, contents = "file", f"{st.st_size} {hashlib.file_digest(file, 'sha256').hexdigest()}"
    if kind != "directory":
        links = st.st_nlink - (1 if is_brick else 0)  # without the gfid handle
    names = os.listxattr(path, follow_symlinks=False)
    xattrs = tuple((name, os.getxattr(path, name)) for name in sorted(names) if name.startswith("user."))
    gfid = os.getxattr(path, GFID, follow_symlinks=False) if GFID in names else b""
    return Object(kind, stat.S_IMODE(st.st_mode), links, contents, xattrs, gfid)


def without_gfids(found: Contents) -> Contents:
    return {path: attrs.evolve(each, gfid=b"") for path, each in found.items()}


def without_links(found: Contents) -> Contents:
    return {path: attrs.evolve(each, links=0) for path, each in found.items()}


def differences(left: Contents, right: Contents) -> list[str]:
    """Describe each difference between two trees."""
    found = []
    for path in sorted(left.keys() | right.keys()):
        a, b = left.get(path), right.get(path)
        if a is None or b is None:
            found.append(f"{path!r}: only on the {'right' if a is None else 'left'}: {a or b}")
        elif a != b:
            fields = [name for name in attrs.fields_dict(Object) if getattr(a, name) != getattr(b, name)]
            details = ", ".join(f"{name} {getattr(a, name)!r} / {getattr(b, name)!r}" for name in fields)
            found.append(f"{path!r}: {details}")
    return found


def union_of(bricks: Iterable[Path]) -> tuple[Contents, list[str]]:
    """Return the union of a unify's children, and any placement violations.

    A file must be on exactly one child. A directory must be on all, with the same gfid and mode.
    """
    parts = {brick.name: contents(brick) for brick in bricks}
    union: Contents = {}
    violations: list[str] = []
    for path in sorted({path for part in parts.values() for path in part}):
        holders = {name: part[path] for name, part in parts.items() if path in part}
        first = next(iter(holders.values()))
        if first.kind == "directory":
            if len(holders) != len(parts):
                violations.append(f"{path!r}: a directory, but only on {', '.join(holders)}")
            if len({(each.kind, each.mode, each.gfid) for each in holders.values()}) > 1:
                violations.append(f"{path!r}: differs between {', '.join(holders)}")
        elif len(holders) > 1:
            violations.append(f"{path!r}: on {', '.join(holders)}")
        union[path] = first
    return union, violations


def entries(found: Contents, *, xattrs: bool) -> Contents:
    """Return a tree as a namespace stores it. Directories keep their xattrs only with `xattrs`."""
    stripped = {path: each.as_entry for path, each in found.items()}
    return stripped if xattrs else {path: attrs.evolve(each, xattrs=()) for path, each in stripped.items()}


def pending_heals(brick: Path) -> list[str]:
    """Return the nonzero changelog counters and the heal index entries. Only root can see the counters."""
    found = []
    for directory, subdirectories, files in os.walk(os.fsencode(brick)):
        subdirectories[:] = [name for name in subdirectories if not name.startswith(INTERNAL_DIRECTORY)]
        links = [name for name in subdirectories if os.path.islink(os.path.join(directory, name))]
        for path in (directory, *(os.path.join(directory, name) for name in (*links, *files))):
            with suppress(FileNotFoundError, NotADirectoryError):  # a healer may remove it or replace its parent
                found += _counters(path)
    for index in ("xattrop", "dirty"):
        listed = brick / ".glusterfs/indices" / index
        if listed.is_dir():
            found += [f"{brick.name} {index} {name}" for name in os.listdir(listed) if not name.startswith(index)]
    return found


def _counters(path: bytes) -> list[str]:
    names = os.listxattr(path, follow_symlinks=False)
    counters = [name for name in names if name.startswith("trusted.afr.") and not name.endswith(NO_COUNTERS)]
    values = {name: os.getxattr(path, name, follow_symlinks=False) for name in counters}
    return [f"{path!r}: {name} {value.hex()}" for name, value in values.items() if any(value)]

"""The contents of a real directory, or of a disk image after a power loss."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from typing import NamedTuple, TypeAlias

from .model import ROOT, Image


class Found(NamedTuple):
    mode: int
    """Includes the file type bits."""
    data: bytes
    """The contents of a file, or the target of a symlink."""
    first: str
    """The object's first path, which is the same for all hard links to it."""
    xattrs: frozenset[tuple[str, bytes]] = frozenset()
    """Only filled in for an image."""

    def __str__(self) -> str:
        if stat.S_ISDIR(self.mode):
            return "a folder"
        if stat.S_ISLNK(self.mode):
            return f"a symlink to {os.fsdecode(self.data)}"
        return repr(self.data) if len(self.data) <= 60 else f"{self.data[:40]!r}... ({len(self.data)} bytes)"


Contents: TypeAlias = dict[str, Found]
"""Maps each relative path to what is there."""


def contents_of_image(image: Image) -> Contents:
    paths = {ROOT: ""}
    found: Contents = {}
    for above, name, thing in image.tree():
        path = os.path.join(paths[above], os.fsdecode(name))
        first = paths.setdefault(thing, path)
        born = image.objects[thing]
        data = born.target if stat.S_ISLNK(born.mode) else image.data.get(thing, b"")
        xattrs = frozenset((name, value) for (_, name), value in image.xattrs(thing).items())
        found[path] = Found(image.attributes.get((thing, "mode"), born.mode), data, first, xattrs)
    return found


def contents_of_folder(folder: str) -> Contents:
    """Read a real directory tree. Sockets are skipped, because they hold no data."""
    firsts: dict[int, str] = {}
    found: Contents = {}
    for path in _below(folder):
        st = os.lstat(path)
        if not stat.S_ISSOCK(st.st_mode):
            relative = os.path.relpath(path, folder)
            found[relative] = Found(st.st_mode, _data(path, st.st_mode), firsts.setdefault(st.st_ino, relative))
    return found


def _below(folder: str) -> Iterator[str]:
    for entry in sorted(os.scandir(folder), key=lambda entry: entry.name):
        yield entry.path
        if entry.is_dir(follow_symlinks=False):
            yield from _below(entry.path)


def _data(path: str, mode: int) -> bytes:
    if stat.S_ISLNK(mode):
        return os.fsencode(os.readlink(path))
    if not stat.S_ISREG(mode):
        return b""
    with open(path, "rb") as file:
        return file.read()


def differences(one: Contents, other: Contents) -> list[str]:
    """Return the paths whose mode or data differ. `first` and `xattrs` are not compared."""
    return sorted(path for path in one.keys() | other.keys() if _plain(one.get(path)) != _plain(other.get(path)))


def _plain(found: Found | None) -> tuple[int, bytes] | None:
    return found and (found.mode, found.data)

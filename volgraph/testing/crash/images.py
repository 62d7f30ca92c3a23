"""Read the contents of a directory, and materialize the disk image that a power loss leaves."""

import os
import stat
from collections.abc import Iterator
from typing import NamedTuple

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
            return "a directory"
        if stat.S_ISLNK(self.mode):
            return f"a symlink to {os.fsdecode(self.data)}"
        return repr(self.data) if len(self.data) <= 60 else f"{self.data[:40]!r}... ({len(self.data)} bytes)"


type Contents = dict[str, Found]
"""Maps each relative path to what is there."""


def contents_of_image(image: Image) -> Contents:
    paths = {ROOT: ""}
    found: Contents = {}
    for above, name, obj in image.tree():
        path = os.path.join(paths[above], os.fsdecode(name))
        first = paths.setdefault(obj, path)
        born = image.objects[obj]
        data = born.target if stat.S_ISLNK(born.mode) else image.data.get(obj, b"")
        xattrs = frozenset((name, value) for (_, name), value in image.xattrs(obj).items())
        found[path] = Found(image.attributes.get((obj, "mode"), born.mode), data, first, xattrs)
    return found


def contents_of_directory(directory: str) -> Contents:
    """Read a real directory tree. Sockets are skipped, because they hold no data."""
    firsts: dict[int, str] = {}
    found: Contents = {}
    for path in _below(directory):
        st = os.lstat(path)
        if not stat.S_ISSOCK(st.st_mode):
            relative = os.path.relpath(path, directory)
            found[relative] = Found(st.st_mode, _data(path, st.st_mode), firsts.setdefault(st.st_ino, relative))
    return found


def _below(directory: str) -> Iterator[str]:
    for entry in sorted(os.scandir(directory), key=lambda entry: entry.name):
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


# --- materializing a disk image ---------------------------------------------------------------------------------------


def rebuild(image: Image, directory: str) -> dict[int, int]:
    """Write `image` into the empty `directory`, and return a map from inode number to object."""
    paths = {ROOT: os.fsencode(directory)}
    for above, name, obj in image.tree():
        path = paths[above] + b"/" + name
        if obj in paths:
            os.link(paths[obj], path, follow_symlinks=False)
        else:
            paths[obj] = path
            _make(image, obj, path)
    for obj, path in paths.items():
        _apply_attributes(image, obj, path)
    return {os.lstat(path).st_ino: obj for obj, path in paths.items()}


def _make(image: Image, obj: int, path: bytes) -> None:
    born = image.objects[obj]
    if born.is_dir:
        os.mkdir(path)
    elif stat.S_ISLNK(born.mode):
        os.symlink(born.target, path)
    elif stat.S_ISREG(born.mode):
        fd = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY)
        os.write(fd, image.data.get(obj, b""))
        os.close(fd)
    else:
        os.mknod(path, born.mode, born.device)


def _apply_attributes(image: Image, obj: int, path: bytes) -> None:
    born = image.objects[obj]
    owner = image.attributes.get((obj, "owner"), born.owner)
    if owner != (os.geteuid(), os.getegid()):
        os.chown(path, *owner, follow_symlinks=False)
    if not stat.S_ISLNK(born.mode):
        os.chmod(path, stat.S_IMODE(image.attributes.get((obj, "mode"), born.mode)))
    for (_, key), value in image.xattrs(obj).items():
        os.setxattr(path, key, value, follow_symlinks=False)

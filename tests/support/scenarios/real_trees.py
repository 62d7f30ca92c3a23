"""A reproducible tree of files on disk, and a plan of changes to it.

The plan runs on anything with the methods of a `Volume`. Running it on a plain directory (`LocalFiles`) gives the
expected contents of every brick.
"""

import asyncio
import os
import random
import shutil
import stat
import sys
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Protocol

SIZES = (0, 1, 100, 511, 1000, 3000, 4095, 4096, 4097, 10_000)
LARGE_SIZES = (65_536, 131_073, 1 << 20, (1 << 20) + 1, 3_000_000)
MODES = (0o644, 0o600, 0o755, 0o444, 0o640, 0o664, 0o400, 0o711)
DIRECTORY_MODES = (0o755, 0o700, 0o2775, 0o1777)
ODD_NAMES = (
    b" leading and trailing ",
    b"-rf",
    b"new\nline",
    b"tab\tquote'double\"back\\slash",
    b"...",
    b"*?[a]",
    b"\xff\xfe not utf-8",
    "naïve-日本語".encode(),
    b"n" * 255,
    b".hidden",
    b"a:b",
    b"#~$;&|",
)
FILES_PER_DIRECTORY = 20


class OpenFile(Protocol):
    async def write(self, data: bytes, /) -> int: ...
    async def pwrite(self, data: bytes, offset: int, /) -> int: ...


class Files(Protocol):
    """The subset of `Volume` that the changes use."""

    def open(self, path: bytes, mode: str, /) -> AbstractAsyncContextManager[OpenFile]: ...
    async def write_bytes(self, path: bytes, data: bytes, /) -> int: ...
    async def mkdir(self, path: bytes, mode: int = 0o777, /) -> None: ...
    async def rename(self, old: bytes, new: bytes, /) -> None: ...
    async def unlink(self, path: bytes, /) -> None: ...
    async def rmtree(self, path: bytes, /) -> None: ...
    async def symlink(self, target: bytes, path: bytes, /) -> None: ...
    async def link(self, old: bytes, new: bytes, /) -> None: ...
    async def chmod(self, path: bytes, mode: int, /) -> None: ...
    async def truncate(self, path: bytes, size: int, /) -> None: ...
    async def setxattr(self, path: bytes, name: str, value: bytes, /) -> None: ...
    async def removexattr(self, path: bytes, name: str, /) -> None: ...


# --- the tree ----------------------------------------------------------------------------------------------------


def make_tree(directory: Path, files: int, seed: int = 1) -> None:
    """Create nested directories with symlinks and `files` regular files of various sizes, modes and names."""
    rng = random.Random(seed)
    directory.mkdir()
    directories = [os.fsencode(directory)]
    for number in range(max(16, files // FILES_PER_DIRECTORY)):
        path = os.path.join(rng.choice(directories[:12]), b"d%d" % number)
        os.mkdir(path)
        directories.append(path)
    names = list(ODD_NAMES)
    for number in range(files):
        name = names.pop() if names and number % 5 == 0 else b"f%d" % number
        _write(os.path.join(rng.choice(directories), name), content(rng, number))
    _make_links(directories, rng)
    for number, path in enumerate(sorted(_files_below(directory))):
        os.chmod(path, MODES[number % len(MODES)])
    for number, path in enumerate(directories[1:]):
        os.chmod(path, DIRECTORY_MODES[number % len(DIRECTORY_MODES)])


def content(rng: random.Random, number: int) -> bytes:
    """Return file contents: mostly small, some empty, some above 1 MiB. One in fifty has a long run of zeros."""
    size = LARGE_SIZES[number // 60 % len(LARGE_SIZES)] if number % 60 == 7 else SIZES[number % len(SIZES)]
    data = rng.randbytes(size)
    return data[: size // 4] + bytes(size // 2) + data[: size // 4] if number % 50 == 7 else data


def _make_links(directories: list[bytes], rng: random.Random) -> None:
    for number, path in enumerate(directories[1::3]):
        os.symlink(b"../" * (number % 4) + b"d%d" % number, os.path.join(path, b"link%d" % number))
        os.symlink(b"nowhere/" + rng.randbytes(20).hex().encode(), os.path.join(path, b"dangling%d" % number))


def _write(path: bytes, data: bytes) -> None:
    with open(path, "wb") as file:
        file.write(data)


def _files_below(directory: Path) -> list[bytes]:
    found = []
    for path, _, names in os.walk(os.fsencode(directory)):
        found += [os.path.join(path, name) for name in names]
    return [path for path in found if not os.path.islink(path)]


# --- the changes -------------------------------------------------------------------------------------------------


def plan(directory: Path, seed: int = 2) -> Plan:
    """Choose the changes for the tree in this directory."""
    root = os.fsencode(directory)
    files = [os.path.relpath(path, root) for path in sorted(_files_below(directory))]
    directories = [
        os.path.relpath(os.path.join(path, name), root)
        for path, names, _ in os.walk(root)
        for name in sorted(names)
        if not os.path.islink(os.path.join(path, name))
    ]
    rng = random.Random(seed)
    rng.shuffle(files)
    files.sort(key=lambda path: not os.lstat(os.path.join(root, path)).st_mode & stat.S_IWUSR)  # writable files first
    return Plan(files, sorted(directories), rng)


class Plan:
    """Every kind of data, metadata and entry change, several times each."""

    def __init__(self, files: list[bytes], directories: list[bytes], rng: random.Random) -> None:
        self.rng = rng
        share = max(3, len(files) // 40)
        self.groups = [files[start : start + share] for start in range(0, 13 * share, share)]
        self.directories = directories

    async def prepare(self, tree: Files, root: bytes) -> None:
        """Set the xattrs that the changes will remove."""
        for name in self.groups[7]:
            await tree.setxattr(root + name, "user.from-before", b"to be removed")

    async def apply(self, tree: Files, root: bytes) -> None:
        """Make all changes below `root`. Every call makes the same ones."""
        state = self.rng.getstate()
        await self._change_contents(tree, root)
        await self._change_attributes(tree, root)
        await self._change_names(tree, root)
        await self._change_directories(tree, root)
        self.rng.setstate(state)

    async def _change_contents(self, tree: Files, root: bytes) -> None:
        overwritten, appended, patched, cut, grown = self.groups[:5]
        for number, name in enumerate(overwritten):
            await tree.write_bytes(root + name, self.rng.randbytes(SIZES[number % len(SIZES)]))
        for name in appended:
            async with tree.open(root + name, "ab") as file:
                await file.write(self.rng.randbytes(777))
        for name in patched:
            async with tree.open(root + name, "r+b") as file:
                await file.pwrite(b"in the middle", 50)
        for name in cut:
            await tree.truncate(root + name, 10)
        for name in grown:
            await tree.truncate(root + name, 5000)

    async def _change_attributes(self, tree: Files, root: bytes) -> None:
        chmodded, tagged, untagged = self.groups[5:8]
        for number, name in enumerate(chmodded):
            await tree.chmod(root + name, (0o600, 0o751, 0o666)[number % 3])
        for name in tagged:
            await tree.setxattr(root + name, "user.colour", self.rng.randbytes(30))
            await tree.setxattr(root + name, "user.empty", b"")
        for name in untagged:
            await tree.removexattr(root + name, "user.from-before")
        for number, name in enumerate(self.directories[::9]):
            await tree.chmod(root + name, (0o711, 0o770)[number % 2])
            await tree.setxattr(root + name, "user.place", name[:10])

    async def _change_names(self, tree: Files, root: bytes) -> None:
        moved, replaced, removed, replacing, recycled = self.groups[8:13]
        targets = self.directories
        for number, name in enumerate(moved):
            await tree.rename(root + name, root + targets[number * 7 % len(targets)] + b"/moved%d" % number)
        for over, name in zip(replaced, replacing, strict=True):
            await tree.rename(root + name, root + over)
        for name in removed:
            await tree.unlink(root + name)
        for number, name in enumerate(recycled):
            await tree.rename(root + name, root + name[:200] + b".old")
            if number % 3 == 0:
                await tree.write_bytes(root + name, b"a new file under an old name")
            elif number % 3 == 1:
                await tree.symlink(b"was a file", root + name)
            else:
                await tree.mkdir(root + name)
                await tree.write_bytes(root + name + b"/inside", b"was a file")
            await tree.link(root + name[:200] + b".old", root + b"linked%d" % number)

    async def _change_directories(self, tree: Files, root: bytes) -> None:
        leaves = [
            name for name in self.directories if not any(other.startswith(name + b"/") for other in self.directories)
        ]
        gone, renamed, moved, became_a_file = leaves[:2], leaves[2], leaves[3], leaves[4]
        for name in gone:
            await tree.rmtree(root + name)
        await tree.rename(root + renamed, root + renamed + b"-renamed")
        await tree.write_bytes(root + renamed + b"-renamed/new", b"in a directory that moved")
        await tree.mkdir(root + b"fresh", 0o750)
        await tree.mkdir(root + b"fresh/deep")
        await tree.rename(root + moved, root + b"fresh/deep/moved here")
        await tree.write_bytes(root + b"fresh/large", self.rng.randbytes(1_500_000))
        await tree.write_bytes(root + b"fresh/empty", b"")
        await tree.symlink(b"deep/moved here", root + b"fresh/link")
        await tree.rmtree(root + became_a_file)
        await tree.write_bytes(root + became_a_file, b"was a directory")
        ancestor = self.directories[0]
        await tree.rename(root + ancestor, root + b"above")  # its subtree includes earlier changes


class LocalFile:
    def __init__(self, fd: int) -> None:
        self.fd = fd

    async def write(self, data: bytes) -> int:
        return os.write(self.fd, data)

    async def pwrite(self, data: bytes, offset: int) -> int:
        return os.pwrite(self.fd, data, offset)


class LocalFiles:
    """Implements `Files` on a local directory, as the reference for a volume."""

    def __init__(self, directory: Path) -> None:
        self.directory = os.fsencode(directory)

    @asynccontextmanager
    async def open(self, path: bytes, mode: str) -> AsyncIterator[OpenFile]:
        with open(self.at(path), mode, buffering=0) as file:
            yield LocalFile(file.fileno())

    def at(self, path: bytes) -> bytes:
        return os.path.join(self.directory, path.lstrip(b"/"))

    async def write_bytes(self, path: bytes, data: bytes) -> int:
        _write(self.at(path), data)
        return len(data)

    async def mkdir(self, path: bytes, mode: int = 0o777) -> None:
        os.mkdir(self.at(path), mode)

    async def rename(self, old: bytes, new: bytes) -> None:
        os.rename(self.at(old), self.at(new))

    async def unlink(self, path: bytes) -> None:
        os.unlink(self.at(path))

    async def rmtree(self, path: bytes) -> None:
        shutil.rmtree(self.at(path))

    async def symlink(self, target: bytes, path: bytes) -> None:
        os.symlink(target, self.at(path))

    async def link(self, old: bytes, new: bytes) -> None:
        os.link(self.at(old), self.at(new))

    async def chmod(self, path: bytes, mode: int) -> None:
        os.chmod(self.at(path), mode)

    async def truncate(self, path: bytes, size: int) -> None:
        os.truncate(self.at(path), size)

    async def setxattr(self, path: bytes, name: str, value: bytes) -> None:
        os.setxattr(self.at(path), name, value)

    async def removexattr(self, path: bytes, name: str) -> None:
        os.removexattr(self.at(path), name)


def main(step: str, tree: str, target: str) -> None:
    """`python -m tests.support.scenarios.real_trees fill|change TREE TARGET`: apply the plan for TREE to TARGET.

    It runs in its own process because a mount may hang.
    """
    changes, files = plan(Path(tree)), LocalFiles(Path(target))
    if step == "fill":
        shutil.copytree(tree, target, symlinks=True)
        asyncio.run(changes.prepare(files, b""))
    else:
        asyncio.run(changes.apply(files, b""))


if __name__ == "__main__":
    main(*sys.argv[1:])

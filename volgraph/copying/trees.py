"""The interface of a copy's source and target. Paths are str; names that are not text go through `os.fsdecode`."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from volgraph.graph import Buffer

Identity = tuple[int, int]
"""The st_dev and st_ino of an object. st_dev is 0 in a volume, so a volume's object never matches a local one."""


CLEAN_UP_SECONDS = 5.0
"""How long a cancelled copy may take to remove an incomplete file and to finish its directories."""

Begun = Callable[[Identity | None], None]
"""Called with the identity of a file that the copy created, or with None if the file already existed."""


def identity_of(st: os.stat_result) -> Identity:
    return st.st_dev, st.st_ino


class Reader(Protocol):
    """An open source file."""

    async def read(self, size: int, offset: int) -> Buffer:
        """Return at most `size` bytes, and none at the end of the file."""
        ...

    async def data_after(self, offset: int) -> tuple[int, int] | None:
        """Return the start and end of the next data range, or None if only a hole follows."""
        ...

    async def xattrs(self) -> Mapping[str, bytes]: ...


class Writer(Protocol):
    """A new or truncated target file. Until `finish`, a new file is accessible only to its owner."""

    @property
    def bytes_at_once(self) -> int:
        """The most efficient size for one write."""
        ...

    async def write(self, data: Buffer, offset: int) -> None: ...

    async def finish(self, st: os.stat_result, size: int | None, xattrs: Mapping[str, bytes]) -> None:
        """Set owner, xattrs, mode and times. Also set `size` if given, as the file may end in a hole."""
        ...


class Tree(Protocol):
    """The source or target of a copy. Creating a name that exists raises EEXIST, except in `writing`."""

    def named(self, path: str) -> str:
        """Return `path` as it should appear in error messages."""
        ...

    def bricks(self) -> frozenset[Identity]:
        """Return the identities of the local directories in which a volume stores its data."""
        ...

    @property
    def is_remote(self) -> bool:
        """Whether each operation waits for another process."""
        ...

    async def stat(self, path: str, follow: bool) -> os.stat_result: ...
    def entries(self, path: str) -> AsyncIterator[tuple[str, os.stat_result]]: ...
    async def readlink(self, path: str) -> str: ...
    async def xattrs(self, path: str, follow: bool) -> Mapping[str, bytes]: ...
    def reading(self, path: str, follow: bool) -> AbstractAsyncContextManager[Reader]: ...

    def writing(
        self, path: str, follow: bool, begun: Begun, needs: int = 0, only_new: bool = False, keeps: bool = False
    ) -> AbstractAsyncContextManager[Writer]:
        """Create a file or truncate the existing one, and open it for writing.

        `begun` is called as soon as that has happened, even if the caller is cancelled meanwhile. An existing file is
        left unchanged with ENOSPC if there is no space for `needs` bytes, and with EEXIST if `only_new` is true. With
        `keeps`, it is not truncated.
        """
        ...

    @property
    def whole_max(self) -> int:
        """The maximum file size for `make_whole`, or -1 if that is not supported."""
        ...

    async def make_whole(
        self, path: str, follow: bool, st: os.stat_result, contents: Buffer, xattrs: Mapping[str, bytes]
    ) -> bool:
        """Create a file that gets its name only once complete. Return False if unsupported or the name is taken."""
        ...

    async def mkdir(self, path: str) -> None: ...
    async def symlink(self, target: str, path: str) -> None: ...
    async def mknod(self, path: str, mode: int, device: int) -> None: ...
    async def link(self, old: str, new: str) -> None: ...
    async def unlink(self, path: str) -> None: ...
    async def finish(self, path: str, st: os.stat_result, xattrs: Mapping[str, bytes]) -> None:
        """Set owner, xattrs, mode and times of anything but a regular file."""
        ...

"""What a copy needs of each of its two sides. A path is a str; `os.fsdecode` makes one of a name that is not text."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from volgraph.graph import Buffer

Identity = tuple[int, int]
"""st_dev and st_ino of an object. st_dev is 0 in a volume, so no object of a volume is taken for a local one."""


CLEAN_UP_SECONDS = 5.0
"""How long a cancelled copy may take to remove an incomplete file and to finish its directories."""

Begun = Callable[[Identity | None], None]
"""Gets the file that a copy has made; None if the file was there before."""


def identity_of(st: os.stat_result) -> Identity:
    return st.st_dev, st.st_ino


class Reader(Protocol):
    """An open file of the source."""

    async def read(self, size: int, offset: int) -> Buffer:
        """At most `size` bytes; none at the end of the file."""
        ...

    async def data_after(self, offset: int) -> tuple[int, int] | None:
        """Where the next data begin and end. None if only a hole follows."""
        ...

    async def xattrs(self) -> Mapping[str, bytes]: ...


class Writer(Protocol):
    """A new or emptied file of the target. Until `finish`, only its owner may use a new file."""

    @property
    def bytes_at_once(self) -> int:
        """To write this much with one call is fastest."""
        ...

    async def write(self, data: Buffer, offset: int) -> None: ...

    async def finish(self, st: os.stat_result, size: int | None, xattrs: Mapping[str, bytes]) -> None:
        """Set owner, xattrs, mode and times; also the size, if the file may end in a hole."""
        ...


class Tree(Protocol):
    """One side of a copy. A name that is already taken is EEXIST; only `writing` opens the file that is there."""

    def named(self, path: str) -> str:
        """How an error names a path of this side."""
        ...

    def bricks(self) -> frozenset[Identity]:
        """The local directories in which a volume keeps its data."""
        ...

    @property
    def is_remote(self) -> bool:
        """Does each step wait for another process?"""
        ...

    async def stat(self, path: str, follow: bool) -> os.stat_result: ...
    def entries(self, path: str) -> AsyncIterator[tuple[str, os.stat_result]]: ...
    async def readlink(self, path: str) -> str: ...
    async def xattrs(self, path: str, follow: bool) -> Mapping[str, bytes]: ...
    def reading(self, path: str, follow: bool) -> AbstractAsyncContextManager[Reader]: ...

    def writing(
        self, path: str, follow: bool, begun: Begun, needs: int = 0, only_new: bool = False, keeps: bool = False
    ) -> AbstractAsyncContextManager[Writer]:
        """Make a file, or empty the one that is there. `begun` is called as soon as that has happened, also if the
        caller is cancelled meanwhile. The file that is there stays as it is with ENOSPC, if there is no room for
        `needs` bytes, and with EEXIST, if the caller wants `only_new` ones. `keeps`: it is not emptied."""
        ...

    @property
    def whole_max(self) -> int:
        """How long a file may be that `make_whole` takes. -1: it takes none."""
        ...

    async def make_whole(
        self, path: str, follow: bool, st: os.stat_result, contents: Buffer, xattrs: Mapping[str, bytes]
    ) -> bool:
        """Make a file that gets its name when it is complete. False: this tree cannot, or the name is taken."""
        ...

    async def mkdir(self, path: str) -> None: ...
    async def symlink(self, target: str, path: str) -> None: ...
    async def mknod(self, path: str, mode: int, device: int) -> None: ...
    async def link(self, old: str, new: str) -> None: ...
    async def unlink(self, path: str) -> None: ...
    async def finish(self, path: str, st: os.stat_result, xattrs: Mapping[str, bytes]) -> None:
        """Set owner, xattrs, mode and times of anything but a regular file."""
        ...

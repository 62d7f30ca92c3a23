"""The per-fd state of a brick: open files and open directories."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeAlias

from volgraph.graph import Gfid
from volgraph.graph.lazy_attrs import define

from .listed_names import ListedNames

OPEN_FLAGS = os.O_ACCMODE | os.O_APPEND | os.O_TRUNC | os.O_SYNC | os.O_NOATIME
"""The open flags that take effect. O_DIRECT is not, because callers would have to supply aligned buffers."""
WRITING = os.O_WRONLY | os.O_RDWR
O_SYNC = os.O_SYNC


class Returning:
    """A slot that survives the removal and return of its disk.

    The `fd` attribute is deleted when the disk goes. The first access to it reopens the file, so fops need no explicit
    check.
    """

    __slots__ = ("_open",)

    def leave(self, open: Callable[[Any], int]) -> None:
        """Mark the file as closed. `open` will reopen it when the disk is back."""
        self._open = open
        del self.fd

    if TYPE_CHECKING:
        fd: int
    else:

        def __getattr__(self, name: str) -> int:
            if name != "fd":
                raise AttributeError(name)
            self.fd = self._open(self)
            return self.fd


@define(eq=False)
class OpenFile(Returning):
    """The slot of an open file. `fd` is -1 once it is closed.

    O_SYNC in `flags` is not passed to the kernel. Instead, each write is synced on a thread before the reply.
    """

    fd: int
    gfid: Gfid
    flags: int
    hidden: int = 0


@define(eq=False)
class OpenDirectory(Returning):
    """The slot of an open directory.

    `names` is the listing in progress. `index` is the name of the heal index that a virtual directory represents.
    """

    fd: int
    gfid: Gfid
    names: ListedNames | None = None
    index: str | None = None
    flags: int = os.O_RDONLY | os.O_DIRECTORY
    hidden: int = 0


Slot: TypeAlias = OpenFile | OpenDirectory

"""The per-fd state of a brick: open files, open directories, and the snapshot of a directory listing."""

import os
from array import array
from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from attrs import define

from volgraph.graph import Gfid, host

# --- listing snapshots ------------------------------------------------------------------------------------------------
# A compact snapshot of a directory's entries is kept for the duration of one listing.

_TAIL = 2
"""The bytes that follow each name: a NUL, which occurs in no name and sorts first, and the dirent type."""


class ListingSnapshot:
    """A sorted list of names with their dirent types.

    A reader without an open directory gets a new snapshot for each page, and sorting keeps their order consistent.

    All names share one bytes object. One object per name would take ten times the memory, and Python could return
    little of it on close, because the brick's cached objects are allocated in between.
    """

    __slots__ = ("_ends", "_text")

    def __init__(self, named: Iterable[tuple[bytes, int]]) -> None:
        pieces = sorted(b"%b\0%c" % each for each in named)
        self._text = b"".join(pieces)
        self._ends = array("Q", accumulate(map(len, pieces)))

    def behind(self, number: int) -> Iterator[tuple[bytes, int]]:
        """Yield the name and type of each entry after the first `number`."""
        ends, text = self._ends, self._text
        start = ends[number - 1] if 0 < number <= len(ends) else 0
        for at in range(number, len(ends)):
            end = ends[at]
            yield text[start : end - _TAIL], text[end - 1]
            start = end


# --- fd slots ---------------------------------------------------------------------------------------------------------

OPEN_FLAGS = host.O_ACCMODE | os.O_APPEND | os.O_TRUNC | host.O_SYNC | host.O_NOATIME
"""The open flags that take effect. O_DIRECT is not, because callers would have to supply aligned buffers."""
WRITING = os.O_WRONLY | os.O_RDWR
O_SYNC = host.O_SYNC


class ReopenableSlot:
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
class OpenFile(ReopenableSlot):
    """The slot of an open file. `fd` is -1 once it is closed.

    O_SYNC in `flags` is not passed to the kernel. Instead, each write is synced on a thread before the reply.
    """

    fd: int
    gfid: Gfid
    flags: int
    hidden: int = 0


@define(eq=False)
class OpenDirectory(ReopenableSlot):
    """The slot of an open directory.

    `names` is the listing in progress. `index` is the name of the heal index that a virtual directory represents.
    """

    fd: int
    gfid: Gfid
    names: ListingSnapshot | None = None
    index: str | None = None
    flags: int = os.O_RDONLY | host.O_DIRECTORY
    hidden: int = 0


type Slot = OpenFile | OpenDirectory

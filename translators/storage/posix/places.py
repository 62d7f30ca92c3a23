"""Where an object is: a name below an open directory. Names are never joined into longer paths."""

from __future__ import annotations

import os
import stat as mode_bits
from functools import lru_cache
from typing import TypeAlias

from volgraph.graph import ROOT_GFID, Gfid, Iatt
from volgraph.graph.lazy_attrs import define

from ..name_rules import RESERVED_IN_ROOT

Place: TypeAlias = tuple[Gfid, bytes]
"""A name as the volume sees it: the parent's gfid, and one component."""

NOWHERE: Place = (ROOT_GFID, RESERVED_IN_ROOT)
"""A place where no object of the volume can be."""

READ_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
"""How a directory is opened, even after a check: a symlink may stand at its name by now."""

READ_FILE = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
"""How a file is opened, even after a check: a fifo may stand at its name by now, and opening it would wait for a
writer."""

Where: TypeAlias = bytes | int
"""What a call on extended attributes takes: an open descriptor, or a path made by `where`."""


def where(dir_fd: int, name: bytes) -> bytes:
    """A path to a name below an open directory, for calls that take no dir_fd. The name itself is not followed."""
    return b"/proc/self/fd/%d/%s" % (dir_fd, name)


@lru_cache(maxsize=1024)
def itself(fd: int) -> bytes:
    """A path to an open directory. Unlike `.` below it, this path needs no right to search the directory."""
    return b"/proc/self/fd/%d/" % fd


@lru_cache(maxsize=1024)
def link_to(fd: int) -> bytes:
    """The symlink by which the kernel tells where an open directory is now."""
    return b"/proc/self/fd/%d" % fd


@define(eq=False)
class Found:
    """An object of the brick, and how system calls reach it: `name` below the open directory `dir_fd`.

    For a directory found by gfid, `name` is the path `itself`; for other objects it is the handle or a name. `gfid` is
    null if another program put the object into the brick and no lookup has given it a gfid. `hidden` is 1 if the handle
    is a hard link, which callers do not see in the link count. `readable`: `dir_fd` is the object itself, open for
    reading.
    """

    gfid: Gfid
    dir_fd: int
    name: bytes
    st: os.stat_result
    hidden: int = 0
    readable: bool = False

    @property
    def where(self) -> Where:
        if self.readable:
            return self.dir_fd
        return self.name if self.name.startswith(b"/") else where(self.dir_fd, self.name)

    @property
    def iatt(self) -> Iatt:
        return Iatt(self.gfid, self.st, self.hidden)

    @property
    def is_dir(self) -> bool:
        return mode_bits.S_ISDIR(self.st.st_mode)

    @property
    def is_file(self) -> bool:
        return mode_bits.S_ISREG(self.st.st_mode)

    @property
    def is_symlink(self) -> bool:
        return mode_bits.S_ISLNK(self.st.st_mode)

    @property
    def names_left(self) -> int:
        """How many names the object has that callers can see."""
        return self.st.st_nlink - self.hidden

"""The process's reserve of file descriptors.

The kernel always assigns the lowest free number. The highest numbers below the limit stay free if nothing
that is held for long may take them, so the descriptors in use need not be counted.
"""

import errno
import os
from enum import IntEnum

from volgraph.graph.host import IS_LINUX

if IS_LINUX:
    import resource

SHORTAGE = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOMEM))
"""The errors that describe the process or its machine. They are no evidence about a disk or a file."""

RESERVE_MIN, RESERVE_MAX = 32, 4096
"""Between these bounds, the reserve is an eighth of the soft limit."""


class Use(IntEnum):
    """What a descriptor is held for. The value is the number of quarters of the reserve that it must leave free.

    The last quarter is for descriptors that last only one call, as for the changelog and the health check.
    """

    CACHE = 8
    """A cache. The margin lets every replica of a mirror shed its cache before one refuses an open."""
    FILE = 4
    """An application's open file or directory."""
    INTERNAL = 2
    """A healer's open file or directory, or a call that waits for a thread."""
    CONNECTION = 1


def soft_limit() -> int:
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def may_hold(descriptor: int, use: Use) -> bool:
    """Return whether a descriptor with this number is outside the part of the reserve that `use` must leave free."""
    limit = soft_limit()
    return descriptor < limit - min(max(limit // 8, RESERVE_MIN), RESERVE_MAX, limit // 4) * use // 4


def is_available(use: Use) -> bool:
    """Return whether the next descriptor may be held for `use`."""
    if not IS_LINUX:  # no brick needs a reserve
        return True
    try:
        lowest = os.open(b"/", os.O_PATH)
    except OSError as error:
        if error.errno not in SHORTAGE:
            raise
        return False
    os.close(lowest)
    return may_hold(lowest, use)

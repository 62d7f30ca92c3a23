"""Range checks for the numeric arguments of fops.

A brick rejects a number that no object can have. Passed to a system call, it would raise an exception other than
`OSError`, or be interpreted as a different number.
"""

from __future__ import annotations

import errno

from volgraph.graph import NOW_NS, NewAttributes, fail

OFFSET_MAX = (1 << 63) - 1
ID_MAX = (1 << 32) - 2
"""The highest uid or gid. The next value makes chown(2) leave the owner unchanged."""
SECONDS_MAX = (1 << 63) - 1
"""The latest timestamp, in seconds since the epoch. The earliest is `-SECONDS_MAX - 1`."""
DEVICE_MAX = (1 << 32) - 1

XATTR_CREATE = 1
"""A flag of setxattr: the attribute must be new."""
XATTR_REPLACE = 2
"""A flag of setxattr: the attribute must exist."""


def check_offset(offset: int) -> None:
    """Raise EINVAL if a byte offset or a size is out of range."""
    if not 0 <= offset <= OFFSET_MAX:
        raise fail(errno.EINVAL, f"offset {offset}")


def check_attributes(new: NewAttributes) -> None:
    """Raise EINVAL if the owner, the group or a timestamp is out of range."""
    for number in (new.uid, new.gid):
        if number is not None and not 0 <= number <= ID_MAX:
            raise fail(errno.EINVAL, f"owner {number}")
    for time_ns in (new.atime_ns, new.mtime_ns):
        if time_ns is None or time_ns == NOW_NS:
            continue
        if not -SECONDS_MAX - 1 <= time_ns // 10**9 <= SECONDS_MAX:
            raise fail(errno.EINVAL, f"time {time_ns}")


def check_device(rdev: int) -> None:
    """Raise EINVAL if a device number is out of range."""
    if not 0 <= rdev <= DEVICE_MAX:
        raise fail(errno.EINVAL, f"device {rdev}")


def check_xattr_flags(flags: int) -> None:
    """Raise EINVAL for unknown setxattr flags."""
    if flags & ~(XATTR_CREATE | XATTR_REPLACE):
        raise fail(errno.EINVAL, f"flags {flags}")

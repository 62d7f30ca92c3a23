"""The owner, mode and xattrs that a copy preserves."""

from __future__ import annotations

import errno
import os
import stat as mode_bits
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

NO_HOLES = frozenset((errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS))
"""Errors that mean the source cannot report the holes of a file."""
NO_XATTRS = frozenset((errno.EOPNOTSUPP, errno.EPERM, errno.EACCES))
"""Errors that mean the source or target refuses an xattr. The xattr is then skipped, as `cp -a` does."""

PRIVATE = 0o600
"""The permissions of a file until its copy is complete."""

CAPABILITY = "security.capability"
"""The xattr for file capabilities. A write or a change of owner removes it, so it is set last."""

NEVER_COPIED = (
    *("trusted.afr.", "trusted.gfid", "trusted.pgfid.", "trusted.glusterfs.", "trusted.volgraph."),
    *("security.selinux", "security.ima", "security.evm"),
)
"""Prefixes of the xattrs by which a brick or the system describes one particular object."""


def kept(xattrs: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the xattrs to copy. Only root may set any other than `user.` xattrs and ACLs."""
    wanted = (
        ("user.", "system.posix_acl_", "trusted.", "security.") if os.geteuid() == 0 else ("user.", "system.posix_acl_")
    )
    return {
        name: value for name, value in xattrs.items() if name.startswith(wanted) and not name.startswith(NEVER_COPIED)
    }


def owner_of(st: os.stat_result) -> tuple[int, int] | None:
    """Return the uid and gid for a copy, or None if this process is not root and so cannot change owners."""
    return (st.st_uid, st.st_gid) if os.geteuid() == 0 else None


def mode_of(st: os.stat_result, owned: bool) -> int:
    """Return the permissions for a copy. `owned` means that the copy has the owner of its source.

    An executable keeps its set-id bits only if it keeps its owner and group. Otherwise it would run as a different
    user.
    """
    mode = mode_bits.S_IMODE(st.st_mode)
    if owned or mode_bits.S_ISDIR(st.st_mode) or (st.st_uid, st.st_gid) == (os.geteuid(), os.getegid()):
        return mode
    return mode & ~(mode_bits.S_ISUID | mode_bits.S_ISGID)


@contextmanager
def ignoring_refused_xattrs() -> Iterator[None]:
    """Suppress the errors for an xattr that cannot be read or set."""
    try:
        yield
    except OSError as error:
        if error.errno not in NO_XATTRS:
            raise

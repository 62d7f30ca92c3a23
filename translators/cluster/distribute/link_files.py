"""How the mode and the `linkto` xattr encode link files and migrating files.

A file that is not on its hashed child has a link file there: an empty file with the same gfid, and the name of the
child that has the data. When GlusterFS migrates a file, the file and a link file swap roles:

    mode                        linkto      the file is
    01000                       a child     on that child
    any that includes 03000     a child     here, and migrating there: changes must reach both
    any other                               here
"""

from __future__ import annotations

import stat as mode_bits

from volgraph.graph import Iatt, Xdata

LINKTO_KEY = "trusted.glusterfs.dht.linkto"
"""The xattr that holds the name of the other child, NUL-terminated."""

LINK_MODE = mode_bits.S_ISVTX
COPIED_MODE = mode_bits.S_ISGID | mode_bits.S_ISVTX


def linkto_of(xdata: Xdata | None) -> str:
    """Return the name of the other child, or ""."""
    value = None if xdata is None else xdata.get(LINKTO_KEY)
    return value.rstrip(b"\0").decode(errors="replace") if isinstance(value, bytes) else ""


def looks_like_a_link(iatt: Iatt) -> bool:
    """Return whether the mode is that of a link file. A user's file may have the same mode, but has no `linkto`."""
    return iatt.is_file and mode_bits.S_IMODE(iatt.mode) == LINK_MODE


def is_link(iatt: Iatt, xdata: Xdata | None) -> bool:
    return xdata is not None and LINKTO_KEY in xdata and looks_like_a_link(iatt) and bool(linkto_of(xdata))


def looks_copied(iatt: Iatt) -> bool:
    """Return whether the mode is that of a migrating file."""
    return iatt.is_file and iatt.mode & COPIED_MODE == COPIED_MODE


def without_copied_mode(iatt: Iatt) -> Iatt:
    """Return the attributes of a migrating file as callers see them."""
    return iatt.replaced(mode=iatt.mode & ~COPIED_MODE)

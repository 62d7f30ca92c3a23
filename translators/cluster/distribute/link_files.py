"""Link files, and files on the move: what the mode of an object and its `linkto` say together.

A file that is not on the child where its name is hashed to has a link file there: empty, with the same gfid, and with
the name of the child that has the file. While GlusterFS moves a file to another child, the two change places:

    mode                        linkto      the file is
    01000                       a child     there
    any, with 03000 in it       a child     here, and being copied there: changes must reach both
    any other                               here
"""

from __future__ import annotations

import stat as mode_bits

from volgraph.graph import Iatt, Xdata

LINKTO_KEY = "trusted.glusterfs.dht.linkto"
"""The extended attribute with the name of the other child, and a NUL."""

LINK_MODE = mode_bits.S_ISVTX
COPIED_MODE = mode_bits.S_ISGID | mode_bits.S_ISVTX


def linkto_of(xdata: Xdata | None) -> str:
    """The name of the other child, or ""."""
    value = None if xdata is None else xdata.get(LINKTO_KEY)
    return value.rstrip(b"\0").decode(errors="replace") if isinstance(value, bytes) else ""


def looks_like_a_link(iatt: Iatt) -> bool:
    """Can this be a link file? A file of a user may have the same mode: then it has no `linkto`."""
    return iatt.is_file and mode_bits.S_IMODE(iatt.mode) == LINK_MODE


def is_link(iatt: Iatt, xdata: Xdata | None) -> bool:
    return xdata is not None and LINKTO_KEY in xdata and looks_like_a_link(iatt) and bool(linkto_of(xdata))


def looks_copied(iatt: Iatt) -> bool:
    """Can this be a file that is being copied to another child?"""
    return iatt.is_file and iatt.mode & COPIED_MODE == COPIED_MODE


def without_copied_mode(iatt: Iatt) -> Iatt:
    """The attributes that callers see of a file that is being copied."""
    return iatt.replaced(mode=iatt.mode & ~COPIED_MODE)

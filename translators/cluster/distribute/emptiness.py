"""Check that a directory can be removed: no child may have anything in it but dangling link files."""

from __future__ import annotations

import errno
import os

from volgraph.graph import Entry, Fd, Gfid, Loc, Translator, fail

from .children import Children
from .copies import ABSENT
from .link_files import LINKTO_KEY, is_link

LISTING_BYTES = 64 * 1024


async def links_in_empty(children: Children, directory: Gfid) -> dict[Translator, list[bytes]]:
    """Return the link files left in a directory, by child. Raise ENOTEMPTY if there is anything else.

    These link files are dangling, because a file is always in the same directory as its link files.
    """
    asked = [children.tasks.start(_links_on(children, child, directory)) for child in children.all]
    return {child: await links for child, links in zip(children.all, asked, strict=True)}


async def _links_on(children: Children, child: Translator, directory: Gfid) -> list[bytes]:
    try:
        entries = await entries_on(children, child, directory)
    except OSError as error:
        if error.errno in ABSENT:
            return []
        raise
    for entry in entries:
        if entry.iatt is None or not is_link(entry.iatt, entry.xdata):
            raise fail(errno.ENOTEMPTY, os.fsdecode(entry.name))
    return [entry.name for entry in entries]


async def entries_on(children: Children, child: Translator, directory: Gfid) -> list[Entry]:
    """Return the first page of a directory's entries on one child. For a small directory, that is all of them."""
    fd = Fd(directory, os.O_RDONLY | os.O_DIRECTORY, is_dir=True)
    call = children.own_call({LINKTO_KEY: 256})
    await child.opendir(call, Loc(directory), fd)
    try:
        return (await child.readdirp(call, fd, LISTING_BYTES, 0)).entries
    finally:
        child.release(fd)

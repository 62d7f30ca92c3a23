"""Entries in the roots of the namespace and the children that are hidden from callers."""

from __future__ import annotations

import errno
import os

from volgraph.graph import ROOT_GFID, Call, Entries, Fd, Loc, Translator, fail

DEBTS = Loc(parent=ROOT_GFID, name=b".volgraph-debts")
"""The backlog directory. It exists only while the backlog has entries."""
JOURNAL = Loc(parent=ROOT_GFID, name=b".volgraph-journal")
"""The intent journal of a process with exclusive access. It exists only while that process runs, or after a crash."""

HIDDEN = frozenset((DEBTS.name, JOURNAL.name))
STAGING = Loc(parent=ROOT_GFID, name=b".volgraph-moving")
"""The staging directory on a child, for copies that are not complete yet."""
RESERVED = HIDDEN | {STAGING.name}
LOST_AND_FOUND = Loc(parent=ROOT_GFID, name=b"lost+found")
"""Belongs to the local file system of a disk. The one in the namespace has no gfid, and is hidden."""


def is_hidden(loc: Loc) -> bool:
    return loc.name in HIDDEN and loc.parent == ROOT_GFID


def refuse_reserved(call: Call, new: Loc) -> None:
    """Raise EPERM if an application creates a reserved name, as the object would be hidden or removed.

    Calls from translators (negative pid) are allowed.
    """
    if new.name in RESERVED and new.parent == ROOT_GFID and call.pid >= 0:
        raise fail(errno.EPERM, f"{os.fsdecode(new.name)}: a cluster/unify needs this name itself; choose another one")


async def listed(namespace: Translator, attributes: bool, call: Call, fd: Fd, size: int, offset: int) -> Entries:
    """Return one page of a namespace listing, without hidden entries.

    An empty page would end the listing, so if all entries are filtered out, the next page is returned.
    """
    page = await (namespace.readdirp if attributes else namespace.readdir)(call, fd, size, offset)
    if fd.gfid == ROOT_GFID:
        entries = [entry for entry in page.entries if not await _is_left_out(namespace, entry.name)]
        if page.entries and not entries and not page.end:
            return await listed(namespace, attributes, call, fd, size, page.entries[-1].offset)
        page.entries = entries
    return page


async def _is_left_out(namespace: Translator, name: bytes) -> bool:
    if name == LOST_AND_FOUND.name:
        try:
            await namespace.lookup(Call(), LOST_AND_FOUND)
        except OSError as error:
            return error.errno == errno.ENODATA
    return name in HIDDEN

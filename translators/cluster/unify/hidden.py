"""What stands in the roots of the namespace and the children, and callers do not see."""

from __future__ import annotations

import errno
import os

from volgraph.graph import ROOT_GFID, Call, Entries, Fd, Loc, Translator, fail

DEBTS = Loc(parent=ROOT_GFID, name=b".volgraph-debts")
"""The folder of debts (see debts.py). Is there only while there are some."""
JOURNAL = Loc(parent=ROOT_GFID, name=b".volgraph-journal")
"""The file of a program that has the disks to itself (see journal.py). Is there only while such a program is at work,
or after it was killed."""

HIDDEN = frozenset((DEBTS.name, JOURNAL.name))
STAGING = Loc(parent=ROOT_GFID, name=b".volgraph-moving")
"""The folder of a child with files that are not complete yet (see copying.py)."""
RESERVED = HIDDEN | {STAGING.name}
LOST_AND_FOUND = Loc(parent=ROOT_GFID, name=b"lost+found")
"""It belongs to the file system of a disk. That of the namespace has no gfid, and is hidden."""


def is_hidden(loc: Loc) -> bool:
    return loc.name in HIDDEN and loc.parent == ROOT_GFID


def refuse_reserved(call: Call, new: Loc) -> None:
    """EPERM: what a program made at this name would be hidden or removed. Translators (pid below zero) may."""
    if new.name in RESERVED and new.parent == ROOT_GFID and call.pid >= 0:
        raise fail(errno.EPERM, f"{os.fsdecode(new.name)}: a cluster/unify needs this name itself; choose another one")


async def listed(namespace: Translator, attributes: bool, call: Call, fd: Fd, size: int, offset: int) -> Entries:
    """A part of a listing of the namespace, without what is hidden. A part without entries would end the listing: then
    the next part is read."""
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

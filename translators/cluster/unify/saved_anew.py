"""Adopt a file that was replaced out of band, directly on its disk.

Editors and rsync save by writing a new file and giving it the old name. That is equivalent to an in-place edit, which
is visible immediately, so the new file also takes over the name in the volume. The old file becomes an orphan if it
still has a name on the disk, such as `notes~`.

All of these conditions must hold. Otherwise the other file may have had the name first, for example on a disk that was
offline or restored:

1. The child has the old file, or the old file's label names the child.
2. The backlog has no entry for the old file.
3. The new file has no gfid, or it was written after the last change to the namespace entry. The second case is needed
   because a mirror assigns a gfid to everything it finds.
"""

from __future__ import annotations

import errno

from volgraph.graph import Gfid, Iatt, Loc, Translator
from volgraph.graph.missed import CLOCKS_DIFFER_NS

from .adopting import enter, with_gfid
from .debts import folder_of_debts, read_debts
from .holders import Found, object_at
from .locking import locked
from .members import Members
from .transaction import read_settled
from .verdict import ABSENT


async def follow_saved_file(members: Members, child: Translator, loc: Loc, gfid: Gfid, is_asked: bool = False) -> bool:
    """Adopt the object that `child` has at `loc` in place of the file `gfid`. Return whether it was adopted.

    `is_asked` means that the operator requested the adoption of orphans. Any regular file then replaces a lost one.
    """

    async def follow() -> bool:
        async with locked(members, (loc,)):
            old = await object_at(members, members.own_call(), loc)
            is_lost = is_asked and old.is_lost and not members.left_out
            if old.gfid != gfid or not (is_lost or await is_saved_anew(members, child, loc, old)):
                return False
            new = await with_gfid(members, child, loc)
            if not new.is_file or not await _may_be_entered(members, new):
                return False
            members.change.resolve(None)
            await members.namespace.unlink(members.own_call(), loc)
            await enter(members, child, loc, new)
            return True

    return await read_settled(members, follow)


async def is_saved_anew(members: Members, child: Translator, loc: Loc, old: Found) -> bool:
    """Return whether the three conditions above hold, without changing anything."""
    if old.replaced_on is not child or await _is_owed(members, old.gfid):
        return False
    try:
        new = (await child.lookup(members.own_call(), loc)).iatt
    except OSError as error:
        return error.errno == errno.ENODATA
    return new.mtime_ns > old.entry.iatt.ctime_ns + (0 if members.is_alone else CLOCKS_DIFFER_NS)


async def _may_be_entered(members: Members, file: Iatt) -> bool:
    """Return False if the namespace already has all the file's links: a write here would modify another file."""
    try:
        return (await members.namespace.lookup(members.own_call(), Loc(file.gfid))).iatt.nlink < file.nlink
    except FileNotFoundError:
        return True


async def _is_owed(members: Members, gfid: Gfid) -> bool:
    try:
        return bool(await read_debts(members, await folder_of_debts(members), gfid))
    except OSError as error:
        if error.errno not in ABSENT:
            raise
        return False

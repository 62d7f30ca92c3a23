"""A file that a person or a program has saved anew on its disk itself, past the volume.

Editors and rsync write a new file, and give it the old name. That is an edit like one in place, which is seen at once.
So the new file takes the name in the volume, too. The old one is a stray from then on, if it still has a name there,
such as `notes~`.

All of this must hold, or the other file may have had the name first, as on a disk that was away or restored:

1. The child has the old file, or is named by its label.
2. The child has missed no change of the old file.
3. The new file has no gfid. Or it was written after the last change of the entry in the namespace: a mirror gives a
   gfid to all that it finds.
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
    """`child` has another object at the name of the file `gfid`. True if that has taken its place.

    `is_asked`: a person wants strays to be entered. Then each file takes the place of one that is lost."""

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
    """Do the three rules hold? Nothing is changed."""
    if old.replaced_on is not child or await _is_owed(members, old.gfid):
        return False
    try:
        new = (await child.lookup(members.own_call(), loc)).iatt
    except OSError as error:
        return error.errno == errno.ENODATA
    return new.mtime_ns > old.entry.iatt.ctime_ns + (0 if members.is_alone else CLOCKS_DIFFER_NS)


async def _may_be_entered(members: Members, file: Iatt) -> bool:
    """Not if the volume knows the file by all its names: a write to this name would change another file."""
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

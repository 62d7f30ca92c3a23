"""A file that a person or a program has saved anew on its disk itself, past the volume.

Editors and rsync write a new file, and give it the old name. That is an edit like one in place, which is seen at once.
So the new file takes the name in the volume, too. The old one is a stray from then on, if it still has a name there,
such as `notes~`.
"""

from __future__ import annotations

import errno

from volgraph.graph import Gfid, Loc, Translator

from .adopting import enter, with_gfid
from .debts import folder_of_debts, read_debts
from .labels import label_of
from .locking import locked
from .members import Members
from .paying import is_at
from .verdict import ABSENT


async def follow_saved_file(members: Members, child: Translator, loc: Loc, gfid: Gfid) -> bool:
    """`child` has an object without a gfid at the name of the file `gfid`. True if that has taken its place.

    Not if the label names another child, or if the child has missed a change of the file: then the object may have had
    the name first."""
    async with locked(members, (loc,)):
        if not await is_at(members, members.namespace, gfid, loc) or await _is_owed(members, gfid):
            return False
        label = await label_of(members, gfid)
        if label is None or members.child_with(label.disk) is not child or not await _lacks_gfid(members, child, loc):
            return False
        iatt = await with_gfid(members, child, loc)
        if not iatt.is_file:
            return False
        members.change.resolve(None)
        await members.namespace.unlink(members.own_call(), loc)
        await enter(members, child, loc, iatt)
        return True


async def _lacks_gfid(members: Members, child: Translator, loc: Loc) -> bool:
    try:
        await child.lookup(members.own_call(), loc)
    except OSError as error:
        return error.errno == errno.ENODATA
    return False


async def _is_owed(members: Members, gfid: Gfid) -> bool:
    try:
        return bool(await read_debts(members, await folder_of_debts(members), gfid))
    except OSError as error:
        if error.errno not in ABSENT:
            raise
        return False

"""Find objects that fsck has moved to the `lost+found` of a disk.

Such an object has lost its name on the disk, but not its gfid. The namespace still has the name, so a heal moves the
object back. Until then the files in such a directory remain readable, and a drain that overlooked them would report the
disk as empty.
"""

from __future__ import annotations

import errno
from contextlib import suppress

from volgraph.graph import ROOT_LOC, Call, Iatt, Loc, Translator, fan_out
from volgraph.graph.errors import DAMAGED, UNUSABLE
from volgraph.graph.whole_listing import entries_of

from .hidden import LOST_AND_FOUND
from .members import Members
from .paying import is_at
from .verdict import DAMAGED_THERE


async def why_unreadable(members: Members, child: Translator, loc: Loc) -> str:
    """Return why a child's entry is damaged or unusable, or "" if it is neither."""
    (there,) = await fan_out((child,), Translator.lookup, members.own_call(), loc)
    return DAMAGED_THERE if there.errno in DAMAGED else UNUSABLE.get(there.errno, "")


async def found_by_fsck(members: Members, child: Translator) -> list[tuple[Loc, Iatt]]:
    """Return the objects in the child's `lost+found` that belong to the volume; none if access is denied."""
    found, call = list[tuple[Loc, Iatt]](), members.own_call()
    # Listing the directory needs a gfid. Do not assign one on a full disk: storing it would fail, and so would later
    # listings of the root.
    has_room = (await child.statfs(call, ROOT_LOC)).room
    asking = Call(pid=call.pid, xdata={"gfid-req": members.unify.seams.new_gfid()} if has_room else None)
    (there,) = await fan_out((child,), Translator.lookup, asking, LOST_AND_FOUND)
    if there.errno in (errno.ENOENT, errno.ENODATA):
        return found
    with suppress(NotADirectoryError, PermissionError):
        folder = there.reply.iatt.gfid
        if not await is_at(members, members.namespace, folder, Loc(folder)):  # otherwise it is an ordinary directory
            for entry in await entries_of(child, call, folder, True):
                if (iatt := entry.iatt) and await is_at(members, members.namespace, iatt.gfid, Loc(iatt.gfid)):
                    found.append((Loc(parent=folder, name=entry.name), iatt))
    return found

"""Follow the operator's resolution of a conflict between two files with one name on a mirror child.

The namespace lists the file that was saved last. If the operator chose the other file, it takes over the entry.
Otherwise the next lookup would undo the decision and restore the file that the namespace lists.
"""

from __future__ import annotations

from volgraph.graph import Loc, Translator

from .adopting import enter
from .labels import label_of
from .locking import locked
from .members import Members
from .paying import is_at


async def follow_decision(members: Members, child: Translator, loc: Loc) -> None:
    """Make the namespace entry at `loc` refer to the file that was chosen on `child`.

    Raise ENOENT if the namespace or the child has nothing there, and EIO if the conflict is unresolved.
    """
    call = members.own_call()
    async with locked(members, (loc,)):
        old, new = [(await node.lookup(call, loc)).iatt for node in (members.namespace, child)]
        if not (old.is_file and new.is_file) or await is_at(members, members.namespace, new.gfid, Loc(new.gfid)):
            return
        label = await label_of(members, old.gfid)
        if label is not None and members.child_with(label.disk) is child:
            members.change.resolve(None)
            await members.namespace.unlink(call, loc)
            await enter(members, child, loc, new)

"""A person has decided which of two files stands at a name in a mirror below.

The namespace has the file that was saved last. If the other one was chosen, it takes that entry. Otherwise the next
lookup would undo the decision, and put the file of the namespace back.
"""

from __future__ import annotations

from volgraph.graph import Loc, Translator

from .adopting import enter
from .labels import label_of
from .locking import locked
from .members import Members
from .paying import is_at


async def follow_decision(members: Members, child: Translator, loc: Loc) -> None:
    """ENOENT: the namespace or the child has nothing there. EIO: it is not decided."""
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

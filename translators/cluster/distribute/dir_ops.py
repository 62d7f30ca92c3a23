"""The fops on a directory's attributes, which go to all children."""

import errno
from collections.abc import Awaitable, Callable, Iterable

from volgraph.graph import (
    Acknowledged,
    Attributes,
    Call,
    Changed,
    Gfid,
    Iatt,
    Loc,
    NewAttributes,
    Outcome,
    Translator,
    fan_out,
)
from volgraph.graph.errors import ABSENT
from volgraph.graph.logs import best_effort, get_logger, ignoring

from .dir_heal import count_missed, mds_child
from .members import MDS_KEY, Children, asking, joined, permissions

log = get_logger("distribute")

type Change = Callable[[Translator, Call], Awaitable[Acknowledged]]


async def stat(children: Children, call: Call, directory: Gfid) -> Attributes:
    """Return the merged attributes. As in a lookup, mode and owner are those of the MDS child if it is online."""
    outcomes = await fan_out(children.require_any_up(), Translator.stat, call, Loc(directory))
    replies = {outcome.child: outcome.value for outcome in outcomes if outcome.value is not None}
    if not replies:
        raise _first_error(outcomes)
    first, copies = next(iter(replies.values())), [reply.iatt for reply in replies.values()]
    if len(set(map(permissions, copies))) > 1:
        with ignoring(log, errno.ENOTCONN, *ABSENT):
            first = replies.get(await mds_child(children, directory), first)
    return Attributes(joined(first.iatt, copies), first.xdata)


async def setattr(children: Children, call: Call, directory: Gfid, new: NewAttributes) -> Changed:
    """Set attributes on the MDS child first, then on the others. An offline child gets them on a later lookup."""
    first = await mds_child(children, directory)
    changed = await first.setattr(call, Loc(directory), new)
    others = [child for child in children.up if child is not first]
    outcomes = await fan_out(others, Translator.setattr, call, Loc(directory), new)
    replies = [changed, *(outcome.value for outcome in outcomes if outcome.value is not None)]
    return Changed(_joined(reply.pre for reply in replies), _joined(reply.post for reply in replies), changed.xdata)


def _joined(copies: Iterable[Iatt | None]) -> Iatt | None:
    some = [iatt for iatt in copies if iatt is not None]
    return joined(some[0], some) if some else None


async def change_xattrs(children: Children, call: Call, directory: Gfid, change: Change, again: Change) -> Acknowledged:
    """Set or remove xattrs, on the MDS child first.

    Its `MDS_KEY` counter is nonzero until all copies have the change. `again` is the variant of `change` for the other
    copies, which may have missed an earlier change.
    """
    first = await mds_child(children, directory)
    asked = await first.lookup(asking(children.own_call()), Loc(directory))
    marked = MDS_KEY in (asked.xdata or {})
    if marked:
        await count_missed(children, first, directory, -1)
    try:
        reply = await change(first, call)
    except OSError as error:
        if marked and error.errno != errno.ENOTCONN:
            with best_effort(log):
                await count_missed(children, first, directory, 1)
        raise
    others = [children.tasks.start(_attempt(again, child, call)) for child in children.all if child is not first]
    if all([await done for done in others]) and marked:
        await count_missed(children, first, directory, 1)
    return reply


async def _attempt(change: Change, child: Translator, call: Call) -> bool:
    try:
        await change(child, call)
    except OSError as error:
        return error.errno == errno.ENODATA
    return True


def _first_error(outcomes: list[Outcome[Attributes]]) -> OSError:
    errors = [outcome.error for outcome in outcomes if outcome.error is not None]
    return next((error for error in errors if error.errno not in ABSENT), errors[0])

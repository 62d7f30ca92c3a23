"""Metadata changes, including xattrs. Each runs in a transaction of its own."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Concatenate, ParamSpec, TypeVar

import attrs

from volgraph.graph import NOW_NS, Call, Fd, Loc, NewAttributes
from volgraph.graph.lazy_attrs import define
from volgraph.graph.missed import Stood, copy_tag, empty

from ..changelog import Kind
from ..locks.child_locks import InodeLock
from ..locks.open_files import OpenFiles
from ..reads.inspecting import readable_for
from ..reads.lookup import object_at
from ..reads.removed_files import left_with_a_name
from ..replica_set import ReplicaSet
from .change import Change, carried_out_alone
from .transaction import Transaction

R = TypeVar("R")
P = ParamSpec("P")
T = TypeVar("T", Loc, Fd)


@define(eq=False)
class TimeChange(Change[R]):
    """A change of the mtime, which journals the old attributes for the replicas that miss it.

    Size and mtime are used to detect out-of-band edits on an offline replica. Without the journal entry the replica
    would look edited, and a file removed later would be resurrected from it.
    """

    def note_missed(self) -> None:
        gfid, copies = self.transaction.gfids[0], self.transaction.afr.copies
        reply: Any = self.reply
        before, after = reply.pre, reply.post
        if before is None or after is None or before.is_dir:
            return
        told = dict.fromkeys(self._tags_of_unknown(), Stood.of(before).or_changed_to(after))
        told |= {copy_tag(copies.keys.pending[child]): empty(gfid) for child in copies.stand_ins(gfid)}
        self.note(gfid, b"", Stood.of(before), told)


async def change_attributes(
    afr: ReplicaSet,
    files: OpenFiles,
    fop: Callable[Concatenate[Any, Call, T, P], Awaitable[R]],
    call: Call,
    target: T,
    *args: P.args,
    **_: P.kwargs,
) -> R:
    """Change the attributes of an object on all replicas. Raise EIO if no copy is known to be good."""
    there = await object_at(afr, call, target)
    if isinstance(there, Fd):
        await files.caught_up(there)
    await readable_for(afr, call, there)
    left_out = await left_with_a_name(afr, there)
    transaction = Transaction(afr, Kind.METADATA, [InodeLock.for_metadata(there)], [there])
    transaction.live -= left_out
    sets_time = isinstance(args[0], NewAttributes) and args[0].mtime_ns is not None
    if sets_time and not call.attributes:
        call = attrs.evolve(call, attributes=True)
    change: Change[R] = (TimeChange if sets_time else Change)(transaction, call, fop, (there, *args))
    return (await carried_out_alone(change)).reply


def dated(afr: ReplicaSet, new: NewAttributes) -> NewAttributes:
    """Replace `NOW_NS` with the current time, so that replicas do not each use their own clock."""
    now = {name: afr.seams.clock.time_ns() for name in ("atime_ns", "mtime_ns") if getattr(new, name) == NOW_NS}
    return attrs.evolve(new, **now) if now else new

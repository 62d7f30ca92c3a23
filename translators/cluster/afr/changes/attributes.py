"""How attributes are changed, including extended ones. Each change has a transaction of its own."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Concatenate, ParamSpec, TypeVar

import attrs

from volgraph.graph import NOW_NS, Call, Fd, Loc, NewAttributes

from ..changelog import Kind
from ..locks.child_locks import InodeLock
from ..locks.open_files import OpenFiles
from ..reads.inspecting import readable_for
from ..reads.lookup import object_at
from ..replica_set import ReplicaSet
from .change import Change, carried_out_alone
from .transaction import Transaction

R = TypeVar("R")
P = ParamSpec("P")
T = TypeVar("T", Loc, Fd)


async def change_attributes(
    afr: ReplicaSet,
    files: OpenFiles,
    fop: Callable[Concatenate[Any, Call, T, P], Awaitable[R]],
    call: Call,
    target: T,
    *args: P.args,
    **_: P.kwargs,
) -> R:
    """Change attributes of one object on all copies. EIO if no copy is known to be good."""
    there = await object_at(afr, call, target)
    if isinstance(there, Fd):
        await files.caught_up(there)
    await readable_for(afr, call, there)
    transaction = Transaction(afr, Kind.METADATA, [InodeLock.for_metadata(there)], [there])
    done: Change[R] = await carried_out_alone(Change(transaction, call, fop, (there, *args)))
    return done.reply


def dated(afr: ReplicaSet, new: NewAttributes) -> NewAttributes:
    """Replace "now" by the present time. Otherwise each copy would set the time of its own clock."""
    now = {name: afr.seams.clock.time_ns() for name in ("atime_ns", "mtime_ns") if getattr(new, name) == NOW_NS}
    return attrs.evolve(new, **now) if now else new

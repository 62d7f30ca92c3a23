"""xattrop from a mirror above. Its dirty flags are changed without a transaction; all other counters need one.

A transaction here sends three xattrops of its own, so each level of a tree would triple the work at the bricks. A dirty
flag needs no lock and no pre-op, because it need not be equal on all replicas. The invariant is:

    On every good replica the flag is at least the number of changes that the mirror above has in progress.

A surplus only costs a comparison. These rules keep the invariant:

- The shortcut is taken only while all replicas are online, good, and bricks of volgraph, which never count below zero.
- A replica that misses the change is blamed, and a heal copies the flag to it like any attribute.
- A lookup returns the highest flag of all good replicas, so the healer above finds and removes every surplus.
- Replicas that differ only in such flags are not in conflict.

Pending counters always take a transaction: a surplus of blame could be a split-brain.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, TypeVar

from volgraph.graph import Call, Fd, Loc, Outcome, Translator, XattropKind, Xattrs, fan_out
from volgraph.graph.missed import MISSED_KEY

from ..changelog import ZEROS, Kind, is_dirty_key, unpacked
from ..locks.child_locks import InodeLock
from ..locks.open_files import OpenFiles
from ..reads.inspecting import readable_for
from ..reads.lookup import object_at
from ..replica_set import ReplicaSet
from ..verdict import symmetric_error
from .attributes import change_attributes
from .change import Change, carried_out_alone
from .transaction import Transaction

T = TypeVar("T", Loc, Fd)

ADD = XattropKind.ADD_ARRAY
AMOUNTS = struct.Struct(">3i")
"""The signed numbers that an xattrop adds to the three counters of a key."""


async def change_counters(
    afr: ReplicaSet, files: OpenFiles, call: Call, target: T, kind: XattropKind, values: Mapping[str, bytes]
) -> Xattrs:
    """Carry out xattrop or fxattrop on all replicas."""
    target = await object_at(afr, call, target)
    flags = {key: each for key, each in values.items() if is_dirty_key(key) and len(each) == AMOUNTS.size and any(each)}
    if kind == ADD and flags and await _may_skip_transaction(afr, call, target):
        others = {**values, **dict.fromkeys(flags, ZEROS)}
        if not any(map(any, others.values())) and call.asked(MISSED_KEY) is None:
            return await _change_flags(afr, call, target, values)
        if all(max(AMOUNTS.unpack(each)) <= 0 for each in flags.values()):  # the flag covers the time in between
            await change_attributes(afr, files, _fop(target), call, target, ADD, others)
            return await change_counters(afr, files, call.with_xdata(None), target, ADD, {**_reading(values), **flags})
    reply: Xattrs = await change_attributes(afr, files, _fop(target), call, target, kind, values)
    return reply


async def _may_skip_transaction(afr: ReplicaSet, call: Call, target: Loc | Fd) -> bool:
    copies = afr.copies
    if len(copies.up) < len(copies.keys.pending) or afr.laggard_timeout or not afr.has_only_our_bricks:
        return False
    slot = target.slots.get(afr) if isinstance(target, Fd) else None
    if slot is not None and (slot.missing or slot.lost):
        return False
    if not copies.last_readable(target.gfid):
        await readable_for(afr, call, target)
    return len(copies.up) == len(copies.keys.pending) and copies.all_good_at_last(target.gfid)


async def _change_flags(afr: ReplicaSet, call: Call, target: Loc | Fd, values: Mapping[str, bytes]) -> Xattrs:
    """Send the change to all replicas without a transaction.

    Unless all reply alike, a transaction then blames those that failed and reads the counters from a good one.
    """
    outcomes = await fan_out(afr.children, _fop(target), call, target, ADD, values)
    for child, outcome in enumerate(outcomes):
        if outcome.errno == errno.EOVERFLOW:
            with suppress(OSError):
                outcomes[child] = Outcome(outcome.child, await _add_down_to_zero(outcome.child, call, target, values))
    if (error := symmetric_error(outcomes)) is not None:
        raise error
    if all(each.ok and each.reply.values == outcomes[0].reply.values for each in outcomes):
        reply: Xattrs = outcomes[0].reply
        return reply
    transaction = Transaction(afr, Kind.METADATA, [InodeLock.for_metadata(target)], [target])
    transaction.drop(dict(enumerate(outcomes)))
    change: Change[Xattrs] = Change(transaction, call, _fop(target), (target, ADD, _reading(values)))
    return (await carried_out_alone(change)).reply


async def _add_down_to_zero(child: Translator, call: Call, target: Loc | Fd, values: Mapping[str, bytes]) -> Xattrs:
    """Subtract no more than this replica has. The healer above subtracts the highest flag of all replicas."""
    xattrop = getattr(child, _fop(target).__name__)
    stored = (await xattrop(call, target, ADD, _reading(values))).values
    limited = {
        key: AMOUNTS.pack(*map(max, AMOUNTS.unpack(each), (-count for count in unpacked(stored.get(key)))))
        for key, each in values.items()
        if any(each)
    }
    reply: Xattrs = await xattrop(call, target, ADD, {**values, **limited})
    return reply


def _reading(values: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the xattrop values that only read these keys."""
    return {key: bytes(len(each)) for key, each in values.items()}


def _fop(target: Loc | Fd) -> Any:
    return Translator.fxattrop if isinstance(target, Fd) else Translator.xattrop

"""The fast path for entry operations in which every replica was good and replied immediately and identically.

This is nearly always the case on local disks, and leaves nothing to evaluate.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeVar

from volgraph.graph import Call, Made, Removed, Xdata
from volgraph.graph.missed import STOOD_KEY, Standing

from .transaction import Transaction

R = TypeVar("R")


def plain_reply(transaction: Transaction, call: Call, generation: int, replies: Sequence[Any]) -> Any | None:
    """Choose the caller's reply from one per child, or return None if `Change` must evaluate them.

    `generation` is the membership epoch in which the fop was sent.
    """
    afr, everywhere, first = transaction.afr, transaction.good_in_all, replies[0]
    copies = afr.copies
    if type(first) is Removed:
        told = afr.choice.of(everywhere, transaction.gfids[0]) if call.attributes else 0  # else all are identical
        return without_stood(call, replies[told])
    gfid = first.iatt.gfid
    for reply in replies:
        if reply.iatt.gfid != gfid:
            return None
    if type(first) is not Made:  # a replica that missed a write would report stale attributes after a rename
        is_good = copies.known_readable(gfid) == everywhere
        return without_stood(call, replies[afr.choice.of(everywhere, gfid)]) if is_good else None
    if gfid != call.asked("gfid-req") or copies.keys.arbiters or copies.keys.said_to_stand_in(call.xdata):
        return None
    state = copies.inodes[gfid]
    if state.changed_at > transaction.began:
        return None
    state.generation, state.readable = generation, everywhere
    return replies[afr.choice.of(everywhere, gfid)]


def without_stood(call: Call, reply: R) -> R:
    """Remove the pre-images from a reply if only this afr, and not the caller, asked for them."""
    xdata: Xdata | None = reply.xdata  # type: ignore[attr-defined]
    if type(xdata) is Standing and call.xdata is None:
        reply.xdata = None  # type: ignore[attr-defined]
    elif xdata is not None and STOOD_KEY in xdata and call.asked(STOOD_KEY) is None:
        others = {key: xdata[key] for key in xdata if key != STOOD_KEY} if len(xdata) > 1 else None
        reply.xdata = others  # type: ignore[attr-defined]
    return reply

"""The reply to a change of names where nothing is unusual: every copy was good, and has done the same at once. That is
nearly always so on local disks, and then there is nothing to judge."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeVar

from volgraph.graph import Call, Made, Removed, Xdata
from volgraph.graph.missed import STOOD_KEY, Standing

from .transaction import Transaction

R = TypeVar("R")


def plain_reply(transaction: Transaction, call: Call, generation: int, replies: Sequence[Any]) -> Any | None:
    """The reply for the caller, out of one from each child. None: they have to be judged (see `Change`). `generation`
    is that of `Copies` when the fop was wound."""
    afr, everywhere, first = transaction.afr, transaction.good_in_all, replies[0]
    copies = afr.copies
    if type(first) is Removed:
        told = afr.choice.of(everywhere, transaction.gfids[0]) if call.attributes else 0  # else all say the same
        return without_stood(call, replies[told])
    gfid = first.iatt.gfid
    for reply in replies:
        if reply.iatt.gfid != gfid:
            return None
    if type(first) is not Made:  # a copy that has missed a write would tell old attributes of what was moved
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
    """The reply without the answer to a question that only this afr has asked."""
    xdata: Xdata | None = reply.xdata  # type: ignore[attr-defined]
    if type(xdata) is Standing and call.xdata is None:
        reply.xdata = None  # type: ignore[attr-defined]
    elif xdata is not None and STOOD_KEY in xdata and call.asked(STOOD_KEY) is None:
        others = {key: xdata[key] for key in xdata if key != STOOD_KEY} if len(xdata) > 1 else None
        reply.xdata = others  # type: ignore[attr-defined]
    return reply

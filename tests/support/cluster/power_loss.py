"""Simulate a power loss of the bricks of a mirror."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import attrs

from tests.support.cluster.bench import Bench
from volgraph.graph import (
    ROOT_GFID,
    Acknowledged,
    Call,
    Fd,
    Gfid,
    Loc,
    LookedUp,
    ReadyReply,
    Translator,
)
from volgraph.graph.xdata import SUSPECT_KEY
from volgraph.translators.cluster.afr.heal.resync import TRUSTED


def lose_power(bench: Bench, *losers: int) -> None:
    for loser in losers:
        bench.switches[loser].turn(False)
        bench.bricks[loser].crash("synced")
    for loser in losers:
        bench.bricks[loser].restart()
        bench.switches[loser].turn(True)


async def pin(bench: Bench, child: int, gfid: Gfid, *, is_dir: bool = False) -> None:
    """What one copy has of an object is on its disk."""
    brick, fd = bench.bricks[child], Fd(gfid, is_dir=is_dir)
    await (brick.fsyncdir if is_dir else brick.fsync)(Call(), fd)


@attrs.define(eq=False)
class LostPower(Translator):
    """Stands for a brick after a loss of power: its root says so, until it is told that it is trusted."""

    suspect: bool = True

    def lookup(self, call: Call, loc: Loc) -> Any:
        answer: Any = self.child.lookup(call, loc)
        if not self.suspect or loc.gfid != ROOT_GFID:
            return answer
        reply: LookedUp = answer.value
        return ReadyReply(LookedUp(reply.iatt, reply.postparent, {**(reply.xdata or {}), SUSPECT_KEY: 1}))

    def setxattr(self, call: Call, loc: Loc, values: Mapping[str, bytes], flags: int = 0) -> Any:
        if SUSPECT_KEY not in values:
            return self.child.setxattr(call, loc, values, flags)
        assert (call.pid < 0, loc.gfid, dict(values)) == (True, ROOT_GFID, {SUSPECT_KEY: TRUSTED})
        self.suspect = False
        return ReadyReply(Acknowledged())

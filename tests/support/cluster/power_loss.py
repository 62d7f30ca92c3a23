"""Simulate a power loss of the bricks of a mirror."""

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
from volgraph.translators.cluster.afr.mirror.membership.resync import TRUSTED


def lose_power(bench: Bench, *children: int) -> None:
    for child in children:
        bench.links[child].go_down()
        bench.bricks[child].crash("synced")
    for child in children:
        bench.bricks[child].restart()
        bench.links[child].come_up()


async def sync_on_brick(bench: Bench, child: int, gfid: Gfid, *, is_dir: bool = False) -> None:
    """Sync an object on one brick."""
    brick, fd = bench.bricks[child], Fd(gfid, is_dir=is_dir)
    await (brick.fsyncdir if is_dir else brick.fsync)(Call(), fd)


@attrs.define(eq=False)
class SuspectBrick(Translator):
    """Simulates a brick after a power loss: its root reports `SUSPECT_KEY` until the healer clears it."""

    suspect: bool = True

    def lookup(self, call: Call, loc: Loc) -> Any:
        ready: Any = self.child.lookup(call, loc)
        if not self.suspect or loc.gfid != ROOT_GFID:
            return ready
        reply: LookedUp = ready.value
        return ReadyReply(LookedUp(reply.iatt, reply.postparent, {**(reply.xdata or {}), SUSPECT_KEY: 1}))

    def setxattr(self, call: Call, loc: Loc, values: Mapping[str, bytes], flags: int = 0) -> Any:
        if SUSPECT_KEY not in values:
            return self.child.setxattr(call, loc, values, flags)
        assert (call.pid < 0, loc.gfid, dict(values)) == (True, ROOT_GFID, {SUSPECT_KEY: TRUSTED})
        self.suspect = False
        return ReadyReply(Acknowledged())

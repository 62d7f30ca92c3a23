"""Concurrent callers share the lookups of parent directories, but never one that was sent before their call."""

import errno

import pytest

from tests.support.protocol.path_hints import A, B, count_messages, make, path_hint
from tests.support.protocol.simulated import CALL, fails
from tests.support.protocol.wired import wired
from tests.support.waiting import until
from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Graph, Loc, ReplyFuture
from volgraph.graph.features import lookup_path
from volgraph.translators import Memory
from volgraph.translators.protocol.wire import handshake

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("anyio_backend", ["asyncio"])]

TO_B = path_hint((A, b"a"), (NULL_GFID, b"b"))


class HeldLookups(Memory):
    """Executes a lookup immediately, and holds its reply until `gate` is resolved."""

    gate = None
    lookups = 0

    async def lookup(self, call, loc):
        reply = await super().lookup(call, loc)
        self.lookups += 1
        if self.gate is not None:
            await self.gate
        return reply


@pytest.fixture
async def served(monkeypatch):
    """A client over a real socket, which treats its server as a GlusterFS brick."""
    monkeypatch.setattr(handshake.Limits, "from_options", lambda answered: handshake.Limits())
    brick = HeldLookups("brick")
    async with Graph(wired(brick)) as graph:
        assert await graph.up(10)
        await make(graph.top, path_hint((A, b"a"), (B, b"b")))
        yield graph.top.client, brick


async def test_parent_lookup_is_shared_among_callers_with_same_uid(served, monkeypatch):
    client, _ = served
    sent = count_messages(monkeypatch)
    pending = [lookup_path(client, CALL, TO_B) for _ in range(5)]
    assert len(sent) == 1 + 5
    pending.append(lookup_path(client, Call(uid=4711), TO_B))
    assert len(sent) == 2 + 6
    assert [(await each).iatt.gfid for each in pending] == [B] * 6


async def test_lookup_already_sent_is_not_shared(served):
    client, brick = served
    brick.gate, brick.lookups = ReplyFuture(), 0
    earlier = lookup_path(client, CALL, TO_B)
    await until(lambda: brick.lookups >= 2)
    await brick.rename(CALL, Loc(A, ROOT_GFID, b"a"), Loc(parent=ROOT_GFID, name=b"moved"))
    client.stat(CALL, Loc(A))  # other messages wait for the end of this turn
    later = lookup_path(client, CALL, TO_B)
    brick.gate.resolve(None)
    assert (await earlier).iatt.gfid == B
    with fails(errno.ESTALE):
        await later

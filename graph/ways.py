"""A way: the places that lead from the root to a name. A whole way is looked up at once, so a path costs one round to a
server, however deep it is.

The directories on it are remembered from earlier lookups. Other clients may have moved them since. So an answer counts
only if each directory still stands at its place.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Protocol, TypeAlias

from .errors import fail
from .futures import ReadyReply, ReplyFuture
from .replies import LookedUp
from .tasks import Tasks
from .types import NULL_GFID, Call, Gfid, Iatt, Loc

Way: TypeAlias = Sequence[Loc]
"""Each place but the last one is a directory, with the gfid that was found there. The first one stands in the root."""


class Node(Protocol):
    """What is used of a `Translator` here."""

    @property
    def tasks(self) -> Tasks: ...
    def glance(self, call: Call, loc: Loc, path: bytes) -> Iatt | None: ...
    def lookup(self, call: Call, loc: Loc) -> Awaitable[LookedUp]: ...


def look_along(node: Node, call: Call, way: Way) -> Awaitable[LookedUp]:
    """What `Translator.lookup_along` does unless a type knows a quicker way."""
    *above, last = way
    if not above:
        return node.lookup(call, last)
    found = node.glance(call, above[-1], b"/".join([place.name for place in above]))
    if found is not None and found.gfid == last.parent:
        return node.lookup(call, last)
    plain = call.with_xdata(None)
    coming = [_asked(node, plain, Loc(parent=place.parent, name=place.name)) for place in above]
    return at_the_end_of(way, [*coming, _asked(node, call, last)])


def at_the_end_of(way: Way, coming: Sequence[ReplyFuture[LookedUp]]) -> ReplyFuture[LookedUp]:
    """The last answer, out of one for each place. No task waits for the answers: it would cost more than they do."""
    last = len(way) - 1
    answer: ReplyFuture[LookedUp] = ReplyFuture()

    def go_on(at: int) -> None:
        """Take the answers in their order, as far as they have come."""
        try:
            while at < last and coming[at].settled:
                if _found(coming[at]) != way[at].gfid:
                    raise fail(errno.ESTALE, way[at].name)
                at += 1
            if coming[at].settled:
                answer.resolve(coming[at].result())
            else:
                coming[at].when_settled(partial(go_on, at))
        except Exception as error:
            answer.reject(error)

    coming[0].when_settled(partial(go_on, 0))
    return answer


def _asked(node: Node, call: Call, loc: Loc) -> ReplyFuture[LookedUp]:
    """The answer to a lookup that has begun."""
    known: ReplyFuture[LookedUp] = ReplyFuture()
    try:
        answer = node.lookup(call, loc)
    except OSError as error:
        known.reject(error)
        return known
    if not isinstance(answer, ReadyReply):
        return node.tasks.coming(answer)
    known.resolve(answer.value)
    return known


def _found(answer: ReplyFuture[LookedUp]) -> Gfid:
    """The object that a lookup has found; NULL_GFID if there is none. ENOTCONN: the node is gone."""
    try:
        return answer.result().iatt.gfid
    except OSError as error:
        if error.errno == errno.ENOTCONN:
            raise
        return NULL_GFID

"""What the project's own sweeps add to the kit's, which drive a graph without an event loop."""

import errno
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from volgraph.graph import Graph, Seams, Translator
from volgraph.testing.sweeps.harness import close_inline, open_inline
from volgraph.testing.sweeps.injection import LATE, OK, REPLY_LATE, REPLY_LOST, REQUEST_LOST, Fate, Phase, failing_late
from volgraph.testing.sweeps.sweep import CHANGE, FATES

LATE_TOO: Mapping[Phase, Sequence[Fate]] = {
    **dict.fromkeys(CHANGE, (*FATES, LATE, REPLY_LATE, failing_late(errno.EIO))),
    Phase.UNLOCK: (OK, REQUEST_LOST, REPLY_LOST, LATE, REPLY_LATE),
}
"""Fates that include late replies, for replicators that do not wait for stragglers.

An unlock is never rejected. Such replicators unlock between two changes, and the second would block on the leaked lock.
"""


async def as_coroutine(fop: Any) -> Any:
    """Wrap any awaitable in a coroutine, as in `run_inline(as_coroutine(brick.lookup(call, loc)))`."""
    return await fop


@contextmanager
def opened_inline(top: Translator, seams: Seams | None = None) -> Iterator[Graph]:
    graph = open_inline(top, seams)
    try:
        yield graph
    finally:
        close_inline(graph)

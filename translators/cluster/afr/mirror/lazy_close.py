"""Lazy close: the caller does not wait for the unlock of a written file, and fds are released in batches.

A flush with `LAZY_CLOSE_KEY` only starts the post-op and unlock, if they have nothing to sync or report. They are not
delayed further, since a client that died meanwhile would leave closed files dirty and locked.

An fd stays open on the replicas until its batch is due, so a reconnect treats it like any other.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from functools import partial

from volgraph.graph import Acknowledged, Call, Fd, ReplyFuture, features_of
from volgraph.graph.runtime.futures import all_settled
from volgraph.graph.xdata import LAZY_CLOSE_KEY

from .protocol import ProtocolFops
from .replica_set import ReplicaSet

BATCH_MAX = 16
DELAY_SECONDS = 0.5
"""The longest that a released fd waits for others."""


class LazyClose:
    """The fds whose release is deferred. This object's slot in an fd says whether it may be."""

    def __init__(self, afr: ReplicaSet, fops: ProtocolFops, release: Callable[[Fd], None]) -> None:
        self._afr, self._fops, self._release_on_replicas = afr, fops, release
        self.batch: dict[Fd, Sequence[ReplyFuture[None]]] = {}
        """Each fd with the work that still uses it."""
        self._is_closed = False

    def flush(self, call: Call, fd: Fd) -> Awaitable[Acknowledged]:
        is_lazy = fd.slots.setdefault(self, True) and self._afr.eager_locks.may_outlast_flush(fd)
        xdata = {key: value for key, value in (call.xdata or {}).items() if key != LAZY_CLOSE_KEY}
        return self._fops.flush(call.with_xdata(xdata or None), fd, is_lazy)

    def exclude(self, fd: Fd) -> None:
        """Never defer the release of this fd, because it may free an application's lock."""
        fd.slots[self] = False

    def defer(self, fd: Fd, pending: Sequence[ReplyFuture[None]]) -> bool:
        """Take over the release of an fd that has the slot. Return False if it must not wait."""
        if not fd.slots.pop(self) or self._is_closed:
            return False
        self.batch[fd] = pending
        if len(self.batch) >= BATCH_MAX:
            self.send()
        elif len(self.batch) == 1:
            self._afr.tasks.start_daemon(self._send_later(fd))
        return True

    async def _send_later(self, first: Fd) -> None:
        await self._afr.seams.clock.sleep(DELAY_SECONDS)
        if first in self.batch:
            self.send()

    def send(self) -> None:
        """Release the fds of the batch as soon as they are unused."""
        if self.batch:
            batch, self.batch = self.batch, {}
            unused = all_settled([work for pending in batch.values() for work in pending])
            unused.when_settled(partial(self._release, list(batch)))

    def close(self) -> None:
        self._is_closed = True
        self.send()

    def _release(self, fds: list[Fd]) -> None:
        with ExitStack() as stack:
            for node in self._afr.servers:
                if (batched_release := features_of(node).batched_release) is not None:
                    stack.enter_context(batched_release())
            for fd in fds:
                self._release_on_replicas(fd)

"""`Connection`: what a `VolumeSync` has open in one process."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import ParamSpec, TypeVar

from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.runtime import log_queue

from ..vfs.front import Front
from ..vfs.portal import OtherLoop
from ..volume import Volume
from .file import FileSync, finalize_in_order, layers_above

P = ParamSpec("P")
R = TypeVar("R")

log = get_logger()

LAST_RECORDS_SECONDS = 60.0
"""How long `close` waits for a stalled log handler, whose write may need a `ping-timeout` to fail over."""


class Connection:
    """An async volume and its event loop. Files, locks and iterators belong to it, and so stay with their process."""

    def __init__(self, volume: Volume, portal: OtherLoop, when_closed: Callable[[], None] | None = None) -> None:
        self._wrapped = volume
        self.portal = portal
        self.closed = self._is_closing = False
        self._when_closed = when_closed
        volume._caller.finalize = portal.finalize
        finalize_in_order(self, volume)  # its owner's `__del__` may still use it

    @property
    def is_inherited(self) -> bool:
        """Whether this process was forked from the one that connected."""
        return os.getpid() != self.portal.process

    def _wait(self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R:
        try:
            if self.portal.cleanups:  # a call sees what a dropped file held
                self.portal.finish_cleanups()
            return self.portal.wait(function, *args, **kwargs)
        except KeyboardInterrupt:  # the files that the application now closes must not wait for the quorum again
            self._end_waits(Front.give_up)
            raise

    def _end_waits(self, end: Callable[[Front], None]) -> None:
        if (front := self._wrapped._caller.front).waits:
            with ignoring(log, errno.ENOTCONN):  # the loop has closed
                self.portal._soon(lambda: end(front))

    def close(self) -> None:
        """Write the queued log records and all buffers, then close the volume. In a forked child, do nothing."""
        if self._is_closing or self.is_inherited:
            return
        self._is_closing = True
        with ExitStack() as steps:  # run in reverse order, each even if others fail
            steps.callback(log_queue.wait_for_delivery)
            if self._when_closed is not None:
                steps.callback(self._when_closed)
            steps.callback(self._wait, self._wrapped.aclose)
            try:
                self._end_waits(Front.close)
                self.portal.finish_cleanups()
                for _ in range(log_queue.DEPTH_MAX):
                    log_queue.wait_for_delivery(LAST_RECORDS_SECONDS)
            finally:
                self.closed = True  # only now, or fsspec would open another volume for a handler
                for layer in layers_above([file for file in self._wrapped._files if file._mode.writable]):
                    if not isinstance(layer, FileSync):  # it buffers nothing
                        steps.callback(layer.close)

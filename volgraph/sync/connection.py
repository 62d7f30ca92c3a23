"""`Connection`: what a `VolumeSync` has open in one process."""

import errno
import gc
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack
from functools import partial

from volgraph.graph import host
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.runtime import log_queue

from ..sharing.owners import refuse_deadlock
from ..vfs.front import Front
from ..vfs.portal import OtherLoop
from ..volume import Volume
from .file import FileSync, finalize_in_order, layers_above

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
        self.earlier_portals: list[OtherLoop] = []
        """The loops that were still writing dropped files when this volume replaced theirs."""
        self.finalize = volume._caller.finalize = partial(portal.finalize, client=volume._caller.client)
        finalize_in_order(self, volume)  # its owner's `__del__` may still use it

    @property
    def is_inherited(self) -> bool:
        """Whether this process was forked from the one that connected."""
        return host.process_key() != self.portal.process

    def _wait[**P, R](self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Make a call that sees what the dropped files held."""
        return self._wait_after((*self.earlier_portals, self.portal), function, *args, **kwargs)

    def _report[**P, R](self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Make a call that must work in an outage, when a dropped file may be waiting for the quorum."""
        return self._wait_after((), function, *args, **kwargs)

    def _wait_after[**P, R](
        self, portals: Iterable[OtherLoop], function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        try:
            for portal in portals:
                portal.finish_cleanups()
            return self.portal.wait(function, *args, **kwargs)
        except KeyboardInterrupt:  # the files that the application now closes must not wait for the quorum again
            self._end_waits(Front.give_up)
            raise

    def _end_waits(self, end: Callable[[Front], None]) -> None:
        if (front := self._wrapped._caller.front).waits:
            with ignoring(log, errno.ENOTCONN):  # the loop has closed
                self.portal._soon(lambda: end(front))

    def _finish_own_cleanups(self) -> None:
        """Wait for this volume's dropped files. Those of another volume on the loop may be waiting for the quorum."""
        if any(each.client == self._wrapped._caller.client for each in list(self.portal.cleanups)):
            self.portal.finish_cleanups()

    def close(self, is_exiting: bool = False, is_interrupted: bool = False) -> None:
        """Write the queued log records and all buffers, then close the volume. In a forked child, do nothing."""
        if self._is_closing or self.is_inherited:
            return
        refuse_deadlock(self._wrapped.graph)  # the volume stays open, so that another thread can close it
        self._is_closing = True
        with ExitStack() as steps:  # run in reverse order, each even if others fail
            steps.callback(log_queue.wait_for_delivery)
            if self._when_closed is not None:
                steps.callback(self._when_closed)
            steps.callback(self._report, self._wrapped._close, is_interrupted)
            steps.callback(self._finish_own_cleanups)
            try:
                self._end_waits(Front.close)
                self._finish_own_cleanups()
                for _ in range(log_queue.DEPTH_MAX):
                    log_queue.wait_for_delivery(LAST_RECORDS_SECONDS)
            finally:
                self.closed = True  # only now, or fsspec would open another volume for a handler
                writable = [file for file in self._wrapped._files if file._mode.writable]
                if writable and is_exiting:  # earlier, that would undo the application's `gc.freeze`
                    gc.unfreeze()  # the search for wrappers skips frozen objects
                for layer in layers_above(writable):
                    if not isinstance(layer, FileSync):  # it buffers nothing
                        steps.callback(layer.close)

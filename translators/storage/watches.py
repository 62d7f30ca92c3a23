"""The watches of one brick: which ranges of a file have changed since a healer's last poll (see `common.watches`).

A watch that is unknown reports everything, so dropping one is always safe. That is also all that other threads do: only
the thread that runs the brick's fops adds watches and ranges, and the table needs no lock.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Generic, NamedTuple, TypeVar

from volgraph.graph import Attributes, Call, Gfid, fail
from volgraph.graph._attrs import define, field
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.xdata import WATCH_KEY
from volgraph.translators.common.watches import END, NO_TOKEN, Ranges, tokens_in, with_changes

from .base import check_internal
from .drift import FileState

log = get_logger()

WATCHES_MAX = 256  # oldest are dropped first
RANGES_MAX = 32768
"""Shared equally by the watches of a brick. One that outgrows its share merges its nearest ranges."""

F = TypeVar("F")
_UNWATCHED = nullcontext()


class _Watch(NamedTuple):
    serial: int
    changes: Ranges


@define(eq=False)
class _WatchedFile:
    size: int
    mtime_ns: int
    """With `size`, as the last recorded change left it. Anything else reveals an out-of-band edit."""
    running: int = 0
    """The number of changes that have begun and not ended."""
    watches: dict[tuple[str, bytes], _Watch] = field(factory=dict)
    """By client and token."""

    def matches(self, state: FileState) -> bool:
        return (self.size, self.mtime_ns) == (state.st_size, state.st_mtime_ns)


class WatchTable(Generic[F]):
    """The brick brackets every change of a file's contents, size or mtime. `F` refers to a file, for `stat`."""

    def __init__(self, stat: Callable[[F], FileState]) -> None:
        self.files: dict[Gfid, _WatchedFile] = {}
        self._stat = stat
        self._serial = 0
        self._share = RANGES_MAX

    # --- polls -------------------------------------------------------------------------------------------------------

    def poll(self, call: Call, reply: Attributes) -> Attributes:
        """Add the answer to `WATCH_KEY`, if the call has it, to the reply of an fstat. Raises EPERM or EINVAL."""
        if not call.xdata or WATCH_KEY not in call.xdata:
            return reply
        check_internal(call, WATCH_KEY)
        (old, new), iatt = tokens_in(call.xdata), reply.iatt
        if not iatt.is_file:
            raise fail(errno.EINVAL, WATCH_KEY)
        watched = self.files.get(iatt.gfid)
        if watched is None or watched.running or not watched.matches(iatt.st):
            watched = self.files[iatt.gfid] = _WatchedFile(iatt.size, iatt.mtime_ns)
        is_reused = (call.client, new) in watched.watches
        ended = watched.watches.pop((call.client, old), None)
        if new != NO_TOKEN:
            self._serial += 1
            watched.watches[call.client, new] = _Watch(self._serial, Ranges.everything() if is_reused else Ranges())
        self._enforce_limits()
        return with_changes(reply, Ranges.everything() if ended is None or is_reused else ended.changes)

    def _enforce_limits(self) -> None:
        files = self.files.copy().values()
        watches = [(watch.serial, key, each) for each in files for key, watch in each.watches.copy().items()]
        if len(watches) > WATCHES_MAX:
            _, key, watched = min(watches)
            watched.watches.pop(key, None)
        self._share = RANGES_MAX // max(len(watches), 1)
        self._forget_unwatched()

    # --- changes -----------------------------------------------------------------------------------------------------

    def changing(self, gfid: Gfid, file: F, start: int, end: int = END) -> AbstractContextManager[None]:
        """Bracket a change during which no other fop runs. See `begin_change`."""
        return self._changing(gfid, file, start, end) if gfid in self.files else _UNWATCHED

    @contextmanager
    def _changing(self, gfid: Gfid, file: F, start: int, end: int) -> Iterator[None]:
        finish = self.begin_change(gfid, file, start, end)
        try:
            yield
        finally:
            finish()

    def begin_change(self, gfid: Gfid, file: F, start: int, end: int) -> Callable[[], None]:
        """Begin a change of a range. Call the result when it has ended, even with an error.

        Everything between the sizes before and after it counts too, which covers an append at any offset.
        """
        watched = self.files.get(gfid)
        before = None if watched is None else self._state_of(file)
        if watched is None or before is None or not (watched.running or watched.matches(before)):
            self.forget(gfid)
            return lambda: self.forget(gfid)  # a watch may begin while the change runs
        watched.running += 1

        def finish() -> None:
            watched.running -= 1
            if self.files.get(gfid) is not watched or (after := self._state_of(file)) is None:
                self.forget(gfid)
                return
            watched.size, watched.mtime_ns = after.st_size, after.st_mtime_ns
            smaller, larger = sorted((before.st_size, after.st_size))
            for _, changes in watched.watches.copy().values():
                changes.add(start, min(end, larger))
                changes.add(smaller, larger)
                if len(changes) > self._share:
                    changes.coarsen(self._share * 3 // 4)

        return finish

    def _state_of(self, file: F) -> FileState | None:
        try:
            return self._stat(file)
        except OSError as error:
            log_ignored(log, error)  # a watch never fails a writer
            return None

    # --- dropping watches, on any thread -----------------------------------------------------------------------------

    def forget(self, gfid: Gfid) -> None:
        """Drop the watches of a file that may have changed anywhere."""
        self.files.pop(gfid, None)

    def clear(self) -> None:
        self.files.clear()

    def disconnect(self, client: str) -> None:
        for watched in self.files.copy().values():
            for key in watched.watches.copy():
                if key[0] == client:
                    watched.watches.pop(key, None)
        self._forget_unwatched()

    def _forget_unwatched(self) -> None:
        for gfid, watched in self.files.copy().items():
            if not watched.watches:
                self.forget(gfid)

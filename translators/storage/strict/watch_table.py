"""The watches of one brick: which ranges or names have changed since a healer's last poll (see `watches`).

A watch that is unknown reports everything, so dropping one is always safe. That is also all that other threads do: only
the thread that runs the brick's fops adds watches and changes, and the table needs no lock.
"""

import errno
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import NamedTuple

from attrs import define, field

from volgraph.graph import Attributes, Call, Gfid, Loc, fail
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.xdata import NAMES_KEY, WATCH_KEY

from ..base import check_internal
from ..drift import FileState
from .terms import DIRTY_KEY
from .watches import END, NO_TOKEN, SINCE_CLEAN, Ranges, tokens_in, with_changes, with_names

log = get_logger()

WATCHES_MAX = 256  # oldest are dropped first
RANGES_MAX = 32768
"""Shared equally by the watches of a brick. One that outgrows its share merges its nearest ranges."""
NAME_WATCHES_MAX = 4096  # those of the oldest directory are dropped first
NAME_BYTES_MAX = 512 << 10
"""A watch of a directory is dropped when its names outgrow one reply."""
ALL_NAME_BYTES_MAX = 4 << 20
"""Beyond this, the largest watches of a brick are dropped."""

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


@define(eq=False)
class _NameWatch:
    names: set[bytes] = field(factory=set)
    size: int = 0


_OWN_WATCH = "", SINCE_CLEAN


class NameWatches:
    """The watches of directories. The brick reports each name before a fop adds, removes or replaces it."""

    def __init__(self) -> None:
        self.directories: dict[Gfid, dict[tuple[str, bytes], _NameWatch]] = {}
        """By client and token."""
        self._count = self._size = 0
        """Upper bounds for the number of all watches, and for their sizes."""

    def poll(self, call: Call, reply: Attributes) -> Attributes:
        check_internal(call, NAMES_KEY)
        (old, new), gfid = tokens_in(call.xdata or {}, NAMES_KEY), reply.iatt.gfid
        if not reply.iatt.is_dir or new == SINCE_CLEAN:
            raise fail(errno.EINVAL, NAMES_KEY)
        if old == SINCE_CLEAN:
            ended = self.directories.get(gfid, {}).get(_OWN_WATCH)
        else:
            ended = self._end(gfid, (call.client, old))
        is_reused = self._end(gfid, (call.client, new)) is not None
        if new != NO_TOKEN and not is_reused:
            self._begin(gfid, (call.client, new))
        return with_names(reply, None if ended is None else ended.names)

    def counted(self, gfid: Gfid, added: Mapping[str, bytes], result: Mapping[str, bytes], is_unverified: bool) -> None:
        """Rule 49: watch a directory for as long as it is dirty. Call after an xattrop has added to its counters."""
        if (flag := result.get(DIRTY_KEY)) is None:
            return
        if is_unverified or not any(flag):  # a power loss may have changed any name
            self._end(gfid, _OWN_WATCH)
        elif flag == added.get(DIRTY_KEY):
            self._begin(gfid, _OWN_WATCH)

    def changing(self, loc: Loc) -> None:
        if (watches := self.directories.get(loc.parent)) is None:
            return
        for key, watch in watches.copy().items():
            if loc.name not in watch.names:
                watch.names.add(loc.name)
                watch.size += len(loc.name) + 1
                self._size += len(loc.name) + 1
                if watch.size > NAME_BYTES_MAX:
                    self._end(loc.parent, key)
        if self._size > ALL_NAME_BYTES_MAX:
            self._shrink()

    def disconnect(self, client: str) -> None:
        for gfid, key, _ in self._all():
            if key[0] == client and key != _OWN_WATCH:
                self._end(gfid, key)

    def _begin(self, gfid: Gfid, key: tuple[str, bytes]) -> None:
        self.directories.setdefault(gfid, {})[key] = _NameWatch()
        self._count += 1
        if self._count > NAME_WATCHES_MAX:
            self._shrink()

    def _end(self, gfid: Gfid, key: tuple[str, bytes]) -> _NameWatch | None:
        watches = self.directories.get(gfid, {})
        if (watch := watches.pop(key, None)) is not None:
            self._count, self._size = self._count - 1, self._size - watch.size
        if not watches:
            self.directories.pop(gfid, None)
        return watch

    def _all(self) -> list[tuple[Gfid, tuple[str, bytes], _NameWatch]]:
        return [(gfid, *item) for gfid, watches in self.directories.copy().items() for item in watches.copy().items()]

    def _shrink(self) -> None:
        """Count again, and drop watches until a quarter of each limit is free."""
        watches = self._all()
        self._count, self._size = len(watches), sum(watch.size for *_, watch in watches)
        for gfid, key, _ in watches[: max(0, len(watches) - NAME_WATCHES_MAX * 3 // 4)]:
            self._end(gfid, key)
        for gfid, key, _ in sorted(watches, key=lambda each: -each[2].size):
            if self._size > ALL_NAME_BYTES_MAX * 3 // 4:
                self._end(gfid, key)


class WatchTable[F]:
    """The brick brackets every change of a file's contents, size or mtime. `F` refers to a file, for `stat`."""

    def __init__(self, stat: Callable[[F], FileState]) -> None:
        self.files: dict[Gfid, _WatchedFile] = {}
        self.names = NameWatches()
        self._stat = stat
        self._serial = 0
        self._share = RANGES_MAX

    # --- polls -------------------------------------------------------------------------------------------------------

    def poll(self, call: Call, reply: Attributes) -> Attributes:
        """Rule 36: add the answer to a poll, if the call is one, to the reply of an fstat. Raises EPERM or EINVAL."""
        if call.xdata and NAMES_KEY in call.xdata:
            return self.names.poll(call, reply)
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
        """Rule 36: begin a change of a range. Call the result when it has ended, even with an error.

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
        """Drop the watches of an object that may have changed anywhere."""
        self.files.pop(gfid, None)
        self.names.directories.pop(gfid, None)

    def clear(self) -> None:
        self.files.clear()
        self.names.directories.clear()

    def disconnect(self, client: str) -> None:
        self.names.disconnect(client)
        for watched in self.files.copy().values():
            for key in watched.watches.copy():
                if key[0] == client:
                    watched.watches.pop(key, None)
        self._forget_unwatched()

    def _forget_unwatched(self) -> None:
        for gfid, watched in self.files.copy().items():
            if not watched.watches:
                self.forget(gfid)

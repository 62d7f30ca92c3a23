"""Drift detection for both bricks: when a file is stamped, and what its stamp proves (see `graph.xdata`).

A stamp records the size and mtime that a change through a mirror left on a file. That statement stays true, so a stamp
that is lost, stale or never written can only withhold the answer `UNCHANGED`. Stamps are therefore never synced, and an
error in the table never fails a fop.

A stamp is written before the reply to its change, so a killed process has stamped every acknowledged write. A file that
already differs from its stamp is not stamped again, because that would hide the edit.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple, Protocol

from volgraph.graph import Call, Gfid
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.xdata import BYPASS_KEY, CHANGED, OUT_OF_BAND, UNCHANGED

from .changelog import AFR_PREFIX

log = get_logger()

WINDOW_NS = 100_000_000
"""How long the stamp of an open file also covers further writes, so that streaming writes cost no extra system call."""

DISCONNECTED_MAX = 1024  # oldest are dropped first


class FileState(Protocol):
    @property
    def st_size(self) -> int: ...

    @property
    def st_mtime_ns(self) -> int: ...


class Stamp(NamedTuple):
    size: int
    mtime_ns: int
    is_open: bool
    """The file was still being written: the stamp covers any size with an mtime up to `WINDOW_NS` later."""

    def covers(self, state: FileState) -> bool:
        if self.is_open:
            return 0 <= state.st_mtime_ns - self.mtime_ns <= WINDOW_NS
        return state.st_size == self.size and state.st_mtime_ns == self.mtime_ns


class MirrorClients:
    """The clients of a brick that are mirrors. Any other client's write leaves no blame, so it counts as an edit.

    A mirror identifies itself by using a `trusted.afr.*` key in a lookup or an xattrop, which it does on
    each new connection before it writes. A mirror in the brick's own graph makes its lookups as the client `""` and
    forwards writes under the names of its callers, so once `""` is a mirror, every client is one unless it is
    marked `OUT_OF_BAND`.
    """

    def __init__(self) -> None:
        self._connected: set[str] = set()
        self._disconnected: dict[str, None] = {}
        """Kept for a while, because a write may still be on its way to the brick when its connection closes."""

    def observe(self, call: Call, keys: Iterable[str]) -> None:
        """Register the caller if one of the attribute names that it uses belongs to afr."""
        client = call.client
        if client in self._connected or client in self._disconnected or client.startswith(OUT_OF_BAND):
            return
        if any(key.startswith(AFR_PREFIX) for key in keys):
            self._connected.add(client)

    def disconnect(self, client: str) -> None:
        if client and client in self._connected:
            self._disconnected[client] = None
            self._connected.remove(client)
            if len(self._disconnected) > DISCONNECTED_MAX:
                del self._disconnected[next(iter(self._disconnected))]

    def made(self, call: Call) -> bool:
        """Return whether a change comes from a mirror, and has bypassed none above it."""
        return call.client in self and not (call.xdata and BYPASS_KEY in call.xdata)

    def __contains__(self, client: str) -> bool:
        if client in self._connected or client in self._disconnected:
            return True
        return "" in self._connected and not client.startswith(OUT_OF_BAND)

    def __len__(self) -> int:
        return len(self._connected) + len(self._disconnected)


class Stamps[F, S: FileState](ABC):
    """The stamps of one brick. A subclass provides the table.

    `F` refers to a file and `S` is its state at one moment. `open_files` are the files whose stamps may stay open; the
    brick calls `seal` when it closes one. The methods run on the thread that runs the brick's fops.
    """

    def __init__(self, mirrors: MirrorClients, time_ns: Callable[[], int], open_files: Container[Gfid] = ()) -> None:
        self._mirrors, self._time_ns, self._open_files = mirrors, time_ns, open_files
        self._open_stamps: dict[Gfid, Stamp] = {}
        self._in_background: dict[Gfid, set[object]] = {}
        """Running changes, by file. They move the mtime before they are stamped, which is not an edit."""

    @abstractmethod
    def _stat(self, file: F) -> S: ...

    @abstractmethod
    def _load(self, gfid: Gfid, state: S) -> Stamp | None: ...

    @abstractmethod
    def _store(self, gfid: Gfid, state: S, stamp: Stamp) -> None: ...

    def drift(self, gfid: Gfid, state: S) -> bytes | None:
        """Return the reply to `DRIFT_KEY`, or None if the file has no readable stamp."""
        try:
            stamp = self._load(gfid, state)
        except OSError:
            return None
        return None if stamp is None else UNCHANGED if stamp.covers(state) else CHANGED

    def may_be_edited(self, gfid: Gfid, state: S) -> bool:
        """Return whether the file differs from its stamp, or the stamp is unreadable and may therefore show an edit."""
        try:
            stamp = self._load(gfid, state)
        except OSError as error:
            log_ignored(log, error)
            return True
        return stamp is not None and not stamp.covers(state)

    def begin_write(self, call: Call, gfid: Gfid, file: F) -> bool:
        """Prepare for a change of a file's contents. Return whether `end_write` must follow it.

        That holds after an error too, because a failed write may set the mtime. A healer's write is stamped even if the
        file has drifted: the healer has saved the edit, and is replacing it.
        """
        return self._is_from_mirror(call, gfid, file) and (call.internal or self._is_unedited(gfid, file))

    def end_write(self, gfid: Gfid, file: F) -> None:
        if not self._is_in_window(gfid):  # read the clock again: the write may have been slow
            self._restamp(gfid, file, may_stay_open=True)

    @contextmanager
    def writing(self, call: Call, gfid: Gfid, file: F, *, empties: bool = False) -> Iterator[None]:
        """Bracket a change of a file's contents. One that `empties` the file leaves nothing of an earlier edit."""
        is_stamped = self.begin_write(call, gfid, file)
        try:
            yield
            is_stamped = is_stamped or (empties and self._mirrors.made(call))
        finally:
            if is_stamped:
                self.end_write(gfid, file)

    @contextmanager
    def setting_mtime(self, call: Call, gfid: Gfid, file: F) -> Iterator[None]:
        """Bracket a setattr that may change a file's mtime."""
        is_stamped = self._is_from_mirror(call, gfid, file) and self._is_unedited(gfid, file)
        try:
            yield
        finally:
            if is_stamped:
                self._restamp(gfid, file)

    def writing_in_background(self, call: Call, gfid: Gfid, file: F) -> Callable[[], None]:
        """Begin a change that runs concurrently with other fops. Call the result when it has ended."""
        if not self.begin_write(call, gfid, file):
            return lambda: None
        running = self._in_background.setdefault(gfid, set())

        def finish() -> None:
            running.remove(finish)
            if self._in_background.get(gfid) is running:  # otherwise another client has edited the file meanwhile
                self.end_write(gfid, file)
                if not running:
                    del self._in_background[gfid]

        running.add(finish)
        return finish

    def accept(self, call: Call, gfid: Gfid, state: S) -> None:
        """Stamp a file that a mirror has just created, or has found equal on all replicas."""
        if self._mirrors.made(call) or (call.client in self._mirrors and not self.may_be_edited(gfid, state)):
            self.put(gfid, state, may_stay_open=True)

    def put(self, gfid: Gfid, state: S, *, may_stay_open: bool = False) -> None:
        """Stamp a file unconditionally.

        The window is timed by the brick's clock, so it opens only if the file system's clock agrees with that.
        """
        mtime_ns = state.st_mtime_ns
        is_open = may_stay_open and gfid in self._open_files and 0 <= self._time_ns() - mtime_ns < WINDOW_NS
        stamp = Stamp(state.st_size, mtime_ns, is_open)
        self._open_stamps.pop(gfid, None)
        try:
            self._store(gfid, state, stamp)
        except OSError:
            return
        if is_open:
            self._open_stamps[gfid] = stamp

    def is_open(self, gfid: Gfid) -> bool:
        """Return whether the file has an open stamp. Any thread may ask."""
        return gfid in self._open_stamps

    def seal(self, gfid: Gfid, file: F) -> None:
        """Replace the file's open stamp, if it has one, with an exact one."""
        if (stamp := self._open_stamps.pop(gfid, None)) is not None:
            with best_effort(log):
                if stamp.covers(state := self._stat(file)):
                    self.put(gfid, state)

    def _is_from_mirror(self, call: Call, gfid: Gfid, file: F) -> bool:
        """Classify a change. If it is not a mirror's, make sure that no open or pending stamp will cover it."""
        if self._mirrors.made(call):
            return True
        if self._open_stamps or self._in_background:
            self.seal(gfid, file)
            self._in_background.pop(gfid, None)
        return False

    def _is_in_window(self, gfid: Gfid) -> bool:
        stamp = self._open_stamps.get(gfid)
        return stamp is not None and 0 <= self._time_ns() - stamp.mtime_ns < WINDOW_NS

    def _is_unedited(self, gfid: Gfid, file: F) -> bool:
        """Whether no edit is known. That includes a file without a stamp, which gets its first one this way."""
        if self._is_in_window(gfid) or gfid in self._in_background:
            return True
        try:
            state = self._stat(file)
            stamp = self._load(gfid, state)
        except OSError:
            return False
        return stamp is None or stamp.covers(state)

    def _restamp(self, gfid: Gfid, file: F, may_stay_open: bool = False) -> None:
        try:
            state = self._stat(file)
        except OSError:
            return
        self.put(gfid, state, may_stay_open=may_stay_open)

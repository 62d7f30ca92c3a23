"""Drift detection for both bricks: when a file is stamped, and what its stamp proves (see `graph/drift.py`).

A stamp records the size and mtime that a change through a mirror left on a file. That statement stays true, so a stamp
that is lost, stale or never written can only withhold the answer `UNCHANGED`. Stamps are therefore never synced, and an
error in the table never fails a fop.

A stamp is written before the reply to its change, so a killed process has stamped every acknowledged write. A file that
already differs from its stamp is not stamped again, because that would hide the edit.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Generic, NamedTuple, Protocol, TypeVar

from volgraph.graph import Call, Gfid
from volgraph.graph.drift import CHANGED, UNCHANGED

from .heal_index import AFR_PREFIX

WINDOW_NS = 100_000_000
"""How long the stamp of an open file also covers further writes, so that streaming writes cost no extra system call."""

DISCONNECTED_MAX = 1024  # oldest are dropped first

OUT_OF_BAND = "out-of-band"
"""A `Call.client` that never counts as a mirror. Tests use it to edit a brick behind a running mirror."""


class FileState(Protocol):
    @property
    def st_size(self) -> int: ...

    @property
    def st_mtime_ns(self) -> int: ...


F = TypeVar("F")
S = TypeVar("S", bound=FileState)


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

    A mirror identifies itself by using a `trusted.afr.*` key in a lookup or an xattrop, which every release does on
    each new connection before it writes. A mirror in the brick's own graph makes its lookups as the client `""` and
    forwards writes under the names of its callers, so once `""` is a mirror, every client is one.
    """

    def __init__(self) -> None:
        self._connected: set[str] = set()
        self._disconnected: dict[str, None] = {}
        """Kept for a while, because a write may still be on its way to the brick when its connection closes."""

    def observe(self, call: Call, keys: Iterable[str]) -> None:
        """Register the caller if one of the attribute names that it uses belongs to afr."""
        client = call.client
        is_known = client in self._connected or client in self._disconnected or client == OUT_OF_BAND
        if not is_known and any(key.startswith(AFR_PREFIX) for key in keys):
            self._connected.add(client)

    def disconnect(self, client: str) -> None:
        if client and client in self._connected:
            self._disconnected[client] = None
            self._connected.remove(client)
            if len(self._disconnected) > DISCONNECTED_MAX:
                del self._disconnected[next(iter(self._disconnected))]

    def __contains__(self, client: str) -> bool:
        if "" in self._connected:
            return client != OUT_OF_BAND
        return client in self._connected or client in self._disconnected

    def __len__(self) -> int:
        return len(self._connected) + len(self._disconnected)


_NO_STAMP = nullcontext()


class Stamps(ABC, Generic[F, S]):
    """The stamps of one brick. A subclass provides the table.

    `F` refers to a file and `S` is its state at one moment. `open_files` are the files whose stamps may stay open; the
    brick calls `seal` when it closes one. All methods run on the thread that runs the brick's fops.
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
        """Return the answer to `DRIFT_KEY`, or None if the file has no readable stamp."""
        try:
            stamp = self._load(gfid, state)
        except OSError:
            return None
        return None if stamp is None else UNCHANGED if stamp.covers(state) else CHANGED

    def writing(self, call: Call, gfid: Gfid, file: F, *, empties: bool = False) -> AbstractContextManager[None]:
        """Bracket a change of a file's contents.

        A truncation to zero (`empties`) and a healer's write supersede an earlier edit, so they are stamped even if the
        file has drifted. The healer has saved the edit by then.
        """
        if call.client not in self._mirrors:
            return self._editing(gfid, file)
        if empties or call.pid < 0:
            return _Change(self._written, gfid, file, even_on_error=False)
        return _Change(self._written, gfid, file) if self._is_unedited(gfid, file) else _NO_STAMP

    def setting_mtime(self, call: Call, gfid: Gfid, file: F) -> AbstractContextManager[None]:
        """Bracket a setattr that may change a file's mtime."""
        if call.client not in self._mirrors:
            return self._editing(gfid, file)
        return _Change(self._restamp, gfid, file) if self._is_unedited(gfid, file) else _NO_STAMP

    def writing_in_background(self, call: Call, gfid: Gfid, file: F) -> Callable[[], None]:
        """Begin a change that runs concurrently with other fops. Call the result when it has ended."""
        if self.writing(call, gfid, file) is _NO_STAMP:
            return lambda: None
        running = self._in_background.setdefault(gfid, set())

        def finish() -> None:
            running.remove(finish)
            if self._in_background.get(gfid) is running:  # otherwise another client has edited the file meanwhile
                self._written(gfid, file)
                if not running:
                    del self._in_background[gfid]

        running.add(finish)
        return finish

    def accept(self, call: Call, gfid: Gfid, state: S) -> None:
        """Stamp a file that a mirror has just created, or has found equal on all replicas."""
        if call.client in self._mirrors:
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

    def seal(self, gfid: Gfid, file: F) -> None:
        """Replace the file's open stamp, if it has one, with an exact one."""
        if (stamp := self._open_stamps.pop(gfid, None)) is not None:
            with suppress(OSError):
                if stamp.covers(state := self._stat(file)):
                    self.put(gfid, state)

    def _editing(self, gfid: Gfid, file: F) -> AbstractContextManager[None]:
        """Make sure that no stamp covers a change that does not come from a mirror."""
        if self._open_stamps or self._in_background:
            self.seal(gfid, file)
            self._in_background.pop(gfid, None)
        return _NO_STAMP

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

    def _written(self, gfid: Gfid, file: F) -> None:
        if not self._is_in_window(gfid):  # read the clock again: the write may have been slow
            self._restamp(gfid, file, may_stay_open=True)

    def _restamp(self, gfid: Gfid, file: F, may_stay_open: bool = False) -> None:
        try:
            state = self._stat(file)
        except OSError:
            return
        self.put(gfid, state, may_stay_open=may_stay_open)


class _Change(Generic[F]):
    """Stamps a file on exit. By default it does so after an error too, because a failed write may set the mtime."""

    __slots__ = ("_even_on_error", "_file", "_gfid", "_stamp")

    def __init__(self, stamp: Callable[[Gfid, F], None], gfid: Gfid, file: F, even_on_error: bool = True) -> None:
        self._stamp, self._gfid, self._file, self._even_on_error = stamp, gfid, file, even_on_error

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None or self._even_on_error:
            self._stamp(self._gfid, self._file)

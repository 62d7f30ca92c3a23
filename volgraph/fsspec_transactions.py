"""`with fs.transaction:` all that a thread writes and removes in one volume counts at the end of the block, or not at
all."""

from __future__ import annotations

import errno
import os
import signal
import sys
import threading
from collections.abc import Hashable, Iterator
from contextlib import contextmanager, suppress
from stat import S_ISDIR
from types import FrameType, TracebackType
from typing import Any

from fsspec.transaction import Transaction

from .fsspec_files import Held, hidden_beside
from .fsspec_volumes import SharedVolume
from .volume_sync import VolumeSync

_open: dict[tuple[int, int, Hashable], WholeTransaction] = {}
"""The transactions that have begun, by process, thread and volume."""


def transaction_of(thread: int, volume: Hashable) -> WholeTransaction | None:
    """A URL with other options gives a thread another filesystem of the same volume. It takes part, too."""
    return _open.get((os.getpid(), thread, volume))


def any_is_open() -> bool:
    return bool(_open)


class Removed:
    """What a transaction has removed. It lies hidden beside its place until `commit`."""

    def __init__(self, shared: SharedVolume, volume: VolumeSync, path: str) -> None:
        self._volume, self.path, self.temp = volume, path, hidden_beside(path, ".removed")
        self._leave = shared.in_use_by(self)

    def commit(self) -> None:
        with suppress(FileNotFoundError):  # it has gone with its folder
            is_dir = S_ISDIR(self._volume.lstat(self.temp).st_mode)
            (self._volume.rmtree if is_dir else self._volume.unlink)(self.temp)
        self._leave()

    def discard(self) -> None:
        self._put_back(self.temp, self.path)
        self._leave()

    def _put_back(self, old: str, new: str) -> None:
        """A folder may have been made anew meanwhile. If anything else has the name, the old object stays hidden."""
        before, now = self._found(old), self._found(new)
        if before is not None and now is None:
            self._volume.rename(old, new)
        elif before is not None and now is not None and S_ISDIR(before.st_mode) and S_ISDIR(now.st_mode):
            for name in self._volume.listdir(old):
                self._put_back(os.path.join(old, name), os.path.join(new, name))
            with suppress(OSError):
                self._volume.rmdir(old)

    def _found(self, path: str) -> os.stat_result | None:
        try:
            return self._volume.lstat(path)
        except (FileNotFoundError, NotADirectoryError):
            return None


class WholeTransaction(Transaction):  # type: ignore[misc]  # fsspec has no types
    """A function that is called in the block may begin a transaction, too. That one is a part of this one.

    Ctrl-C may keep a transaction from ending. Then the next one takes back what it has left.
    """

    def __init__(self, fs: Any, **options: Any) -> None:
        super().__init__(fs, **options)
        self.hidden: set[str] = set()
        """Where all lies that was removed."""
        self._blocks: list[tuple[FrameType, int]] = []
        """For each block that has begun: its function, and how many `files` there were before it."""
        self._key: tuple[int, int, Hashable] | None = None

    def __enter__(self) -> WholeTransaction:
        caller = sys._getframe(1)
        if not (self._blocks and self._blocks[-1][0] in _callers_of(caller)):
            self.start()
        self._blocks.append((caller, len(self.files)))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._blocks:
            raise RuntimeError("another `with fs.transaction` of this function has ended this one: write only one")
        _, before = self._blocks.pop()
        if not self._blocks:
            self.complete(commit=kind is None)
        elif kind is not None:
            self._take_back(before)

    def start(self) -> None:
        self._blocks.clear()
        self._take_back(0)
        _open.pop(self._key or (0, 0, None), None)
        self._key = os.getpid(), threading.get_ident(), self.fs._which_volume()
        _open[self._key] = self
        self.fs._intrans = True

    def complete(self, commit: bool = True) -> None:
        try:
            with _ctrl_c_put_off(sys._getframe()):
                try:
                    if commit:
                        self._commit()
                finally:
                    self._take_back(0)
        finally:
            _open.pop(self._key or (0, 0, None), None)
            self.fs._intrans, self.fs._transaction = False, None

    def _commit(self) -> None:
        """What was removed goes last: after an error it is put back."""
        written = [each for each in self.files if not isinstance(each, Removed)]
        paths = list(dict.fromkeys(each.path for each in written))
        for each in written:
            try:
                each.commit()
            except BaseException as error:
                if done := paths.index(each.path):
                    error.add_note(f"{done:,} of {len(paths):,} files are new already, up to {paths[done - 1]}")
                raise
        removed = [each for each in self.files if isinstance(each, Removed)]
        self.files.clear()
        for each in reversed(removed):
            each.commit()

    def _take_back(self, kept: int) -> None:
        """All but the first `kept` files, the last one first."""
        while len(self.files) > kept:
            with suppress(OSError, ValueError):
                self.files[-1].discard()
            self.files.pop()

    def removes(self, removed: Removed) -> None:
        """Called before it is hidden, as Ctrl-C may come at any moment."""
        self.files.append(removed)
        self.hidden.add(removed.temp)

    def has_removed(self, path: str) -> None:
        """What was written there before counts no more."""
        for each in self.files:
            if isinstance(each, Held) and _is_within(each.path, path):
                each.is_whole = False

    def refuse_to_use(self, path: str) -> None:
        """EOPNOTSUPP if something at or below this path changes at the end: a copy or a move would take the old
        state."""
        for each in self.files:
            waits = each.is_whole if isinstance(each, Held) else each.path != path and isinstance(each, Removed)
            if waits and _is_within(each.path, path):
                later = "Is changed at the end of the transaction: move or copy it after that"
                raise OSError(errno.EOPNOTSUPP, later, each.path)


def _is_within(path: str, top: str) -> bool:
    return path == top or path.startswith(top.rstrip("/") + "/")


def _callers_of(frame: FrameType) -> Iterator[FrameType]:
    while frame.f_back is not None:
        frame = frame.f_back
        yield frame


@contextmanager
def _ctrl_c_put_off(within: FrameType) -> Iterator[None]:
    """The first Ctrl-C waits for the end of the block: else half a data set would be old. A second one does not.

    That one may keep the handler from being put back. So it puts off nothing once the function `within` has ended.
    """
    usual = signal.getsignal(signal.SIGINT)
    if threading.current_thread() is not threading.main_thread() or not callable(usual):
        yield
        return
    pressed: list[FrameType | None] = []

    def later(number: int, frame: FrameType | None) -> None:
        if pressed or frame is None or within not in (frame, *_callers_of(frame)):
            pressed.clear()
            usual(number, frame)
        else:
            pressed.append(frame)

    try:
        signal.signal(signal.SIGINT, later)
        yield
    finally:
        signal.signal(signal.SIGINT, usual)
        if pressed:
            usual(signal.SIGINT, pressed[0])

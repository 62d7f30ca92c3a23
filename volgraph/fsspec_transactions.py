"""`with fs.transaction:` all that a block writes and removes in one volume counts at its end, or not at all.

A context variable says which blocks a call is in. So it reaches the tasks that a block starts, and the threads in which
zarr and dask work for it, but no other thread or task, whichever filesystem that uses.
"""

from __future__ import annotations

import errno
import logging
import sys
import threading
import time
from collections import deque
from collections.abc import Hashable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import Enum, auto
from types import FrameType, TracebackType
from typing import Any

from fsspec.transaction import Transaction

from .fsspec_files import Held, close_whole
from .fsspec_interrupts import ctrl_c_put_off
from .fsspec_owners import Owner, stack_of
from .fsspec_pending import Pending
from .fsspec_pyarrow import waiting_for_this_thread
from .fsspec_removed import Moved, Removed
from .fsspec_rollback import Change, needless, put_off, take_back

log = logging.getLogger("volgraph")

TOO_LATE = (
    "Is changed for a transaction that has ended: wait for this work inside the block, or start it outside of the block"
)
FOR_WHOM = (
    "pyarrow writes through one PyFileSystem for several threads, and not all are in the same transaction: give it"
    " filesystem=fs, with the fs of fsspec"
)
LOOK_SECONDS = 0.001

around: ContextVar[tuple[WholeTransaction, ...]] = ContextVar("around", default=())
"""The blocks that this code runs in, or was started in; the innermost last."""
_open: dict[WholeTransaction, None] = {}
"""All that have begun and not ended, in their order."""


def blocks_here() -> tuple[WholeTransaction, ...]:
    """As `around`, also in a thread of pyarrow. EBUSY: it cannot be told for whom that works."""
    if (blocks := around.get()) or not _open:
        return blocks
    found = {
        tuple(each for each in list(_open) if each.owner.runs_in(thread, frame))
        for thread, frame in waiting_for_this_thread().items()
    }
    if len(found) > 1:
        raise OSError(errno.EBUSY, FOR_WHOM)
    return found.pop() if found else ()


def transaction_of(fs: Any) -> WholeTransaction | None:
    """The one that a call takes part in, whichever filesystem of the volume has begun it. None in a forked process:
    only its parent ends the transaction, so the child's files would stay hidden."""
    blocks = [each for each in blocks_here() if each.state is not State.IDLE and each.owner.is_in_this_process]
    volume = fs._which_volume() if blocks else None
    return _last([each for each in blocks if each.volume == volume])


def started_by_hand(fs: Any) -> WholeTransaction | None:
    """The last one that `start` has begun on this filesystem, in whichever thread."""
    return _last([each for each in list(_open) if each.fs is fs and each.function is None])


def _last(blocks: list[WholeTransaction]) -> WholeTransaction | None:
    return blocks[-1] if blocks else None


class State(Enum):
    IDLE = auto()
    OPEN = auto()
    STOPPED = auto()
    """It is ending, or has failed. Work that it has started may change nothing: after Ctrl-C, zarr would write the rest
    of the new array over the old one."""


class WholeTransaction(Transaction):  # type: ignore[misc]  # fsspec has no types
    """Each `with` begins one. Inside another one it is a part of that, and hands over its changes at its end.

    Ctrl-C may keep a transaction from ending. Then the next one takes back what it has left.
    """

    files: deque[Change]
    owner: Owner
    volume: Hashable

    def __init__(self, fs: Any, **options: Any) -> None:
        super().__init__(fs, **options)
        self.state = State.IDLE
        self.pending = Pending()
        self.function: FrameType | None = None
        """Where its `with` stands."""
        self._outer: WholeTransaction | None = None
        self._entered: list[WholeTransaction] = []
        """Those that a `with` on this object has begun. Threads and tasks get the same one from `fs.transaction`."""
        self._under_way: set[object] = set()
        self._handing_over = threading.Lock()

    # --- begin -----------------------------------------------------------------------------------------------------

    def __enter__(self) -> WholeTransaction:
        block = type(self)(self.fs)
        block._begin(sys._getframe(1))
        self._entered.append(block)
        return block

    def start(self) -> None:
        if self.fs._transaction is self:
            self.fs._transaction = None
        self._begin(None)

    def _begin(self, function: FrameType | None) -> None:
        while (outer := transaction_of(self.fs)) is not None and outer._is_abandoned(function):
            with suppress(OSError):  # it is logged
                outer._end(commit=False)
            outer.state = State.IDLE
        self._outer, self.pending = outer, Pending() if outer is None else outer.pending
        self.owner, self.volume, self.function = Owner(), self.fs._which_volume(), function
        around.set((*(each for each in around.get() if each.state is not State.IDLE), self))
        self.state, _open[self] = State.OPEN, None

    def _is_abandoned(self, function: FrameType | None) -> bool:
        """Does its owner begin another one, and not in a function that the block has called?"""
        if not (self.owner.runs_here() or (self.owner.has_ended and self.state is State.OPEN)):
            return False
        return function is None or self.function not in stack_of(function.f_back)

    # --- changes ---------------------------------------------------------------------------------------------------

    def refuse_if_stopped(self, path: str) -> None:
        if self.state is not State.OPEN:
            raise OSError(errno.ECANCELED, TOO_LATE, path)

    def add(self, change: Change) -> None:
        """Called before anything is made or hidden, as Ctrl-C may come at any moment."""
        self.files.append(change)
        self.pending.add(change)

    @contextmanager
    def making(self, change: Change) -> Iterator[None]:
        """For coroutines on the loop of the volume: the transaction does not end in the middle of a change."""
        self._under_way.add(change)
        try:
            self.refuse_if_stopped(change.path)
            self.add(change)
            yield
        finally:
            self._under_way.discard(change)

    # --- end -------------------------------------------------------------------------------------------------------

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        function = sys._getframe(1)
        blocks = list(reversed(self._entered))
        block = max(blocks, key=lambda each: (each.function is function, each.owner.runs_here()), default=None)
        for each in blocks:
            is_left_over = each.state is not State.OPEN and (each.owner.runs_here() or each.owner.has_ended)
            if each is block or is_left_over:
                with suppress(ValueError):  # another thread was faster
                    self._entered.remove(each)
        if block is None or block.state is not State.OPEN:
            raise RuntimeError("another `with fs.transaction` of this function has ended this one: write only one")
        block._end(kind is None, error)

    def complete(self, commit: bool = True) -> None:
        if self.state is State.IDLE:  # it has only files that were opened with `autocommit=False`
            self.owner = Owner()
        self._end(commit)

    def _end(self, commit: bool, cause: BaseException | None = None) -> None:
        """`cause`: the error that ends the block. It gets a note about what stays hidden."""
        if not self.owner.is_in_this_process:
            return
        # An owner that is not here still has the block around it, and must be able to go on.
        after = State.STOPPED if self.state is State.OPEN and self.owner.runs_here() else State.IDLE
        others, failed = tuple(each for each in around.get() if each is not self), None
        try:
            with ctrl_c_put_off(sys._getframe()):
                try:
                    self._stop()
                    if commit:
                        if not self._handed_over():
                            self._commit()
                        after = State.IDLE
                finally:
                    failed = take_back(self.files)
        except BaseException as error:
            cause = error
            raise
        finally:
            self.state, self.function = after, None
            around.set(others)
            _open.pop(self, None)
            if self.files:
                self._tell(cause or failed)
        if failed is not None and cause is None:
            raise failed

    def _stop(self) -> None:
        with self._handing_over:
            self.state = State.STOPPED
        while self._under_way:
            time.sleep(LOOK_SECONDS)

    def _handed_over(self) -> bool:
        """False: there is no block around this one, or none any more. ECANCELED: that has failed meanwhile."""
        outer = self._outer
        while outer is not None and outer.state is State.IDLE:
            outer = outer._outer
        if outer is None or not self.files:
            return False
        with outer._handing_over:
            outer.refuse_if_stopped(self.files[0].path)
            outer.files.extend(self.files)
            self.files.clear()
        return True

    def _commit(self) -> None:
        """What was removed goes last: after an error it is put back."""
        written = [each for each in self.files if not isinstance(each, Removed)]
        close_whole(each for each in written if isinstance(each, Held) and each.is_whole)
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
        for move in [each for each in removed if isinstance(each, Moved)]:
            move.commit()
        removed = [each for each in removed if not isinstance(each, Moved)]
        try:
            while removed:
                removed[-1].commit()
                removed.pop()
        except BaseException as error:
            back = [f"  {each.path} is not removed" for each in removed if not each.is_hidden]
            hidden = [each for each in removed if each.is_hidden]
            error.add_note("\n".join(["The transaction counts in full, but:", *back, *needless(hidden)]))
            raise

    def _tell(self, error: BaseException | None) -> None:
        """Also in the log: the program may catch the error."""
        told = put_off(self.files)
        self.files.clear()
        log.warning("%s", told)
        if error is not None:
            error.add_note(told)

"""`with fs.transaction:` applies a block's writes and removals in one volume at its end, or rolls them back.

A context variable records which blocks a call is in. So a transaction covers the tasks that its block starts, and the
threads that zarr and dask run for it, but no other thread or task, whichever file system that uses.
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
"""The blocks that this code runs in or was started from, innermost last."""
_open: dict[WholeTransaction, None] = {}
"""All open transactions, oldest first."""


def blocks_here() -> tuple[WholeTransaction, ...]:
    """Return `around`, or its equivalent in a pyarrow thread. Raise EBUSY if that thread's caller is ambiguous."""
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
    """Return the current transaction on this volume, whichever of its file systems began it.

    A forked child gets None: only the parent ends the transaction, so the child's files would stay hidden.
    """
    blocks = [each for each in blocks_here() if each.state is not State.IDLE and each.owner.is_in_this_process]
    volume = fs._which_volume() if blocks else None
    return _last([each for each in blocks if each.volume == volume])


def started_by_hand(fs: Any) -> WholeTransaction | None:
    """Return the latest transaction begun with `start` on this file system, in any thread."""
    return _last([each for each in list(_open) if each.fs is fs and each.function is None])


def _last(blocks: list[WholeTransaction]) -> WholeTransaction | None:
    return blocks[-1] if blocks else None


class State(Enum):
    IDLE = auto()
    OPEN = auto()
    STOPPED = auto()
    """The transaction is ending or has failed, and work that it started may change nothing more.

    Otherwise, after Ctrl-C, zarr would write the rest of the new array over the old one.
    """


class WholeTransaction(Transaction):  # type: ignore[misc]  # fsspec has no types
    """A transaction. Each `with` begins a new one; a nested one hands its changes to the outer one at its end.

    If Ctrl-C prevents a transaction from ending, the next one rolls back what it left.
    """

    files: deque[Change]
    owner: Owner
    volume: Hashable

    def __init__(self, fs: Any, **options: Any) -> None:
        super().__init__(fs, **options)
        self.state = State.IDLE
        self.pending = Pending()
        self.function: FrameType | None = None
        """The frame that contains the `with` statement."""
        self._outer: WholeTransaction | None = None
        self._entered: list[WholeTransaction] = []
        """The blocks entered through this object, which threads and tasks share via `fs.transaction`."""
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
        """Return whether this block was left without ending: its owner is beginning another outside it."""
        if not (self.owner.runs_here() or (self.owner.has_ended and self.state is State.OPEN)):
            return False
        return function is None or self.function not in stack_of(function.f_back)

    # --- changes ---------------------------------------------------------------------------------------------------

    def refuse_if_stopped(self, path: str) -> None:
        if self.state is not State.OPEN:
            raise OSError(errno.ECANCELED, TOO_LATE, path)

    def add(self, change: Change) -> None:
        """Record a change. Call this before creating or hiding anything, as Ctrl-C can arrive at any moment."""
        self.files.append(change)
        self.pending.add(change)

    @contextmanager
    def making(self, change: Change) -> Iterator[None]:
        """Record a change and keep the transaction from ending during it. Use on the volume's event loop."""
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
                with suppress(ValueError):  # another thread got there first
                    self._entered.remove(each)
        if block is None or block.state is not State.OPEN:
            raise RuntimeError("another `with fs.transaction` of this function has ended this one: write only one")
        block._end(kind is None, error)

    def complete(self, commit: bool = True) -> None:
        if self.state is State.IDLE:  # it only has files opened with `autocommit=False`
            self.owner = Owner()
        self._end(commit)

    def _end(self, commit: bool, cause: BaseException | None = None) -> None:
        """Commit or roll back. `cause` is the exception ending the block, which gets a note about leftovers."""
        if not self.owner.is_in_this_process:
            return
        # If another thread ends it, the owner still has the block in its context and must be able to continue.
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
        """Pass the changes to the enclosing block. Return False if there is none, or nothing to pass.

        Raise ECANCELED if the enclosing block has failed.
        """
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
        """Commit the writes first and the removals last, so that an error can still restore what was removed."""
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
        """Defer the remaining rollback and report it. It is also logged, since the error may be caught."""
        told = put_off(self.files)
        self.files.clear()
        log.warning("%s", told)
        if error is not None:
            error.add_note(told)

"""`with fs.transaction:` applies a block's writes and removals in one volume at its end, or rolls them back.

A context variable records which blocks a call is in. So a transaction covers the tasks that its block starts, and the
threads that zarr and dask run for it, but no other thread or task, whichever file system that uses.
"""

import errno
import os
import posixpath
import sys
import threading
import time
from collections import deque
from collections.abc import Hashable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import Enum, auto
from functools import partial
from pathlib import PurePosixPath
from stat import S_ISDIR
from types import FrameType, TracebackType
from typing import Any

from fsspec.transaction import Transaction

from volgraph.graph import host
from volgraph.graph.errors import ReplicasDiffer
from volgraph.graph.logs import best_effort, get_logger, warn_lines

from ..sync.volume import VolumeSync
from ..vfs.dirs import ALL_STAGED
from .files import PendingWrite, close_all_layers
from .volumes import SharedVolume
from .workarounds import TransactionOwner, deferred_signals, stack_of, waiting_for_this_thread

# --- undo records for removals and moves ------------------------------------------------------------------------------
# A removed entry is hidden in its directory until the transaction ends.


def hidden_sibling(volume: VolumeSync, path: str) -> str:
    """Return a path for a removed entry. It may be the only copy, so it has no staged name, which would expire."""
    directory, name = posixpath.split(path)
    # A character takes up to 4 of the 255 bytes. Keep the suffix, since a unify may choose the disk by it.
    short = name if len(name) <= 50 else name[:38] + name[-12:]
    return posixpath.join(directory, f".{short}.{volume.graph.seams.random.getrandbits(48):012x}.removed")


class Removed:
    """A removed file, or a removed directory with its contents."""

    def __init__(self, shared: SharedVolume, volume: VolumeSync, path: str, is_directory: bool) -> None:
        self.shared, self.volume, self.path, self.is_directory = shared, volume, path, is_directory
        self.temp = hidden_sibling(volume, path)
        self.leave = shared.in_use_by(self)
        self.is_hidden = True
        self.written: list[PendingWrite] = []
        """The transaction's earlier writes there. They apply again if only the removal is rolled back."""
        self.displaced: dict[str, str] = {}
        """What cannot be restored because its name is taken, as a map from current to original path."""

    def commit(self) -> None:
        """Delete the hidden entry.

        Raise EIO if a file is in conflict. The entry then gets its name back if that is free, because the operator must
        see it to resolve it.
        """
        try:
            is_dir = S_ISDIR(self.volume.lstat(self.temp).st_mode)
            (self.volume.rmtree if is_dir else self.volume.unlink)(self.temp)
        except FileNotFoundError:
            pass  # removed along with its parent
        except ReplicasDiffer:
            if self._found(self.path) is None:
                self.volume.rename(self.temp, self.path)
                self.is_hidden = False
                self.leave()
            raise
        self.leave()

    def discard(self) -> None:
        """Restore the entry. Raise EEXIST if anything is `displaced`."""
        while self.written:
            self.written.pop().is_whole = True
        self.displaced.clear()
        self._put_back(self.temp, self.path)
        self.is_hidden = False
        self.leave()
        for path in self.displaced.values():
            raise FileExistsError(errno.EEXIST, host.strerror(errno.EEXIST), path)

    def _put_back(self, old: str, new: str) -> None:
        """Move `old` back to `new`, merging if a directory has been created there since."""
        before, now = self._found(old), self._found(new)
        if before is None:
            return
        if now is None:
            self.volume.rename(old, new)
        elif os.path.samestat(before, now):  # it was saved as a hard link, and never replaced
            self.volume.unlink(old)
        elif S_ISDIR(before.st_mode) and S_ISDIR(now.st_mode):
            _, entries = self.volume._wait(self.volume._wrapped._scan_whole, old, None, ALL_STAGED)
            for name in [host.fsdecode(raw) for raw, _ in entries]:
                self._put_back(posixpath.join(old, name), posixpath.join(new, name))
            with best_effort(log):
                self.volume.rmdir(old)
        else:
            self.displaced[old] = new

    def _found(self, path: str) -> os.stat_result | None:
        try:
            return self.volume.lstat(path)
        except FileNotFoundError, NotADirectoryError:
            return None


class Moved(Removed):
    """A rename. Like a removal it is undone by renaming `temp`, here the destination, back to `path`."""

    def __init__(self, shared: SharedVolume, volume: VolumeSync, old: str, new: str, source: os.stat_result) -> None:
        super().__init__(shared, volume, old, S_ISDIR(source.st_mode))
        self.temp, self._source = new, source

    def commit(self) -> None:
        self.leave()

    def _put_back(self, old: str, new: str) -> None:
        """Leave the destination alone unless it is the moved object: the rename may have failed, or another client may
        have replaced it since."""
        found = self._found(old)
        if old != self.temp or (found is not None and os.path.samestat(found, self._source)):
            super()._put_back(old, new)


# --- uncommitted changes of a transaction and its nested blocks, by path ----------------------------------------------


class Pending:
    def __init__(self) -> None:
        self._written: dict[str, list[PendingWrite]] = {}
        self._removed: list[Removed] = []
        self._removed_temps: set[str] = set()
        self._written_temps: dict[str, PendingWrite] = {}
        self._unlisted: set[PendingWrite] = set()
        """The writes that a listing has omitted."""
        self.staged_names: set[bytes] = set()

    def add(self, change: PendingWrite | Removed) -> None:
        if isinstance(change, PendingWrite):
            change.seems_free = not self._unlisted.isdisjoint(self._at(change.path))
            self._written.setdefault(change.path, []).append(change)
            self._written_temps[change.temp] = change
            self.staged_names.add(host.fsencode(posixpath.basename(change.temp)))
        elif not isinstance(change, Moved):
            self._removed.append(change)
            self._removed_temps.add(change.temp)

    def has_removed(self, removed: Removed) -> None:
        """Cancel the earlier writes at or below a removed path."""
        removed.written = self.within(removed.path) if removed.is_directory else self._at(removed.path)
        if (held := self._written_temps.get(removed.path)) is not None and held.is_whole:  # removed by its hidden name
            removed.written.append(held)
        for each in removed.written:
            each.is_whole = False

    def refuse_to_use(self, path: str) -> None:
        """Raise EOPNOTSUPP if anything at or below `path` changes on commit. A copy or move would miss that."""
        removed = [each for each in self._removed if each.is_hidden and _is_below(each.path, path)]
        for waiting in [each.path for each in self.within(path)] + [each.path for each in removed]:
            later = "Changed when the transaction commits: move or copy it afterwards"
            raise OSError(errno.EOPNOTSUPP, later, waiting)

    def was_listed(self, entry: str) -> None:
        """Record that a listing has met this entry, and so omits the write if it is a staged file."""
        if (held := self._written_temps.get(entry)) is not None:
            self._unlisted.add(held)

    def is_removed(self, temp: str) -> bool:
        return temp in self._removed_temps

    def is_written(self, temp: str) -> bool:
        return temp in self._written_temps

    def newest(self, path: str) -> str:
        """Return the path that holds a file's pending contents. Raise EOPNOTSUPP if an append is pending."""
        for held in self._at(path)[-1:]:
            if "a" in held.mode:
                raise OSError(errno.EOPNOTSUPP, "Appended to when the transaction commits: read it afterwards", path)
            return held.temp
        return path

    def listed_as(self, entry: str) -> str | None:
        """Return the path that an entry will have after the commit, or None if it will be gone."""
        held = self._written_temps.get(entry)
        path = entry if held is None else held.path
        whole = [each.temp for each in self._at(path) if "a" not in each.mode]
        return path if entry == (whole[-1] if whole else path) else None

    def _at(self, path: str) -> list[PendingWrite]:
        return [each for each in self._written.get(path, ()) if each.is_whole]

    def within(self, top: str) -> list[PendingWrite]:
        """Return the writes to `top` or below it that the commit would apply."""
        return [each for path in list(self._written) if path == top or _is_below(path, top) for each in self._at(path)]


def _is_below(path: str, top: str) -> bool:
    return path.startswith(posixpath.join(top, ""))


# --- rollback ---------------------------------------------------------------------------------------------------------
# Whatever cannot be undone is reported with a recovery command and retried later.

type Change = PendingWrite | Removed

log = get_logger()

LEFTOVERS_SHOWN = 10
"""How many leftover hidden files a message lists. Files that need restoring are always listed."""
WILL_RETRY = (
    "This process retries the rollback with each call on the volume. If it exits first, move away"
    " anything that has taken one of these paths, then run the commands in this order."
)
ROLLED_BACK = "The transaction has now been rolled back. The commands shown earlier are not needed."


def roll_back(changes: deque[Change]) -> OSError | None:
    """Undo changes, newest first. Those that fail stay in `changes`; return the first error, or None."""
    failed: OSError | None = None
    left: deque[Change] = deque()
    hidden = set[str]()
    try:
        while changes:
            each = changes[-1]
            try:
                if hidden and any(_is_inside(path, hidden) for path in _paths(each)):  # it would falsely succeed
                    left.appendleft(each)
                else:
                    each.discard()
            except OSError as error:
                failed = failed or error
                left.appendleft(each)
                if isinstance(each, Removed) and not each.displaced:
                    hidden.update(_paths(each))
            changes.pop()
    finally:
        changes.extend(left)
    return failed


def _paths(change: Change) -> tuple[str, ...]:
    return (change.path, change.temp) if isinstance(change, Moved) else (change.path,)


def _is_inside(path: str, tops: set[str]) -> bool:
    return path in tops or any(str(above) in tops for above in PurePosixPath(path).parents)


def defer_rollback(changes: Iterable[Change]) -> list[str]:
    """Schedule changes to be undone by the next call on their volume. Return the lines of a message."""
    left = [each for each in changes if isinstance(each, PendingWrite | Removed)]
    again = [each for each in left if not _is_displaced(each) and not each.volume.closed]
    for each in left:
        each.leave()  # recovering from the outage may need a spec edit
    for shared in {each.shared for each in again}:
        own = deque(each for each in again if each.shared is shared)
        restores_nothing = all(isinstance(each, PendingWrite) for each in own)
        shared.before_each_call(partial(_retry_rollback, own), may_wait=restores_nothing)
    return [*_rollback_lines(left), WILL_RETRY] if again else _rollback_lines(left)


def _retry_rollback(changes: deque[Change]) -> bool:
    """Retry a rollback. Return False if the volume is still unreachable."""
    failed = roll_back(changes)
    if failed is not None and failed.errno == errno.ENOTCONN and not any(each.volume.closed for each in changes):
        return False
    warn_lines(log, _rollback_lines(list(changes)) if changes else [ROLLED_BACK])
    return True


def _is_displaced(change: Change) -> bool:
    return isinstance(change, Removed) and bool(change.displaced)


def _rollback_lines(changes: list[Change]) -> list[str]:
    written = [each for each in reversed(changes) if isinstance(each, PendingWrite)]
    removed = [line for each in reversed(changes) if isinstance(each, Removed) for line in _restore_hints(each)]
    return ["The transaction could not be rolled back completely:", *leftover_lines(written), *removed]


def leftover_lines(changes: list[PendingWrite] | list[Removed]) -> Iterator[str]:
    """Yield message lines about leftover hidden files that only waste space."""
    for each in changes[:LEFTOVERS_SHOWN]:
        command = each.shared.words.command("rm", "-rf" if isinstance(each, Removed) else "-f", path=each.temp)
        yield f"  a hidden copy of {each.path} is not needed: {command}"
    if len(changes) > LEFTOVERS_SHOWN:
        yield f"  nor are {len(changes) - LEFTOVERS_SHOWN:,} more, each next to its file"


def _restore_hints(removed: Removed) -> Iterator[str]:
    def moving(old: str, new: str) -> str:
        words = removed.shared.words
        return words.command("mv", f"{words.name}:{old}", path=new)

    mark, state = os.urandom(3).hex(), "moved" if isinstance(removed, Moved) else "hidden"
    for old, path in removed.displaced.items():
        yield (
            f"  the old {path} stays {state}, because its path is taken; to restore it:"
            f" {moving(old, f'{path}.old-{mark}')}"
        )
    if not removed.displaced:
        path = removed.path
        if removed.is_directory:  # `mv` would move the old one into it
            yield f"  if the directory {path} was created again, move it away: {moving(path, f'{path}.new-{mark}')}"
        yield f"  {path} stays {state}; to restore it: {moving(removed.temp, path)}"


# --- transactions -----------------------------------------------------------------------------------------------------

TOO_LATE = "The transaction of this change has ended: wait for the work inside the block, or start it outside"
FOR_WHOM = (
    "pyarrow shares one PyFileSystem between threads that are not all in the same transaction: pass"
    " filesystem=fs, where fs is the fsspec filesystem"
)
LOOK_SECONDS = 0.001

around: ContextVar[tuple[VolumeTransaction, ...]] = ContextVar("around", default=())
"""The blocks that this code runs in or was started from, innermost last."""
_open: dict[VolumeTransaction, None] = {}
"""All open transactions, oldest first."""


def current_blocks() -> tuple[VolumeTransaction, ...]:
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


def transaction_of(fs: Any) -> VolumeTransaction | None:
    """Return the current transaction on this volume, whichever of its file systems began it.

    A forked child gets None: only the parent ends the transaction, so the child's files would stay hidden.
    """
    blocks = [each for each in current_blocks() if each.state is not State.IDLE and each.owner.is_in_this_process]
    volume = fs._which_volume() if blocks else None
    return _last([each for each in blocks if each.volume == volume])


def manual_transaction(fs: Any) -> VolumeTransaction | None:
    """Return the latest transaction begun with `start` on this file system, in any thread."""
    return _last([each for each in list(_open) if each.fs is fs and each.function is None])


def _last(blocks: list[VolumeTransaction]) -> VolumeTransaction | None:
    return blocks[-1] if blocks else None


class State(Enum):
    IDLE = auto()
    OPEN = auto()
    STOPPED = auto()
    """The transaction is ending or has failed, and work that it started may change nothing more.

    Otherwise, after Ctrl-C, zarr would write the rest of the new array over the old one.
    """


class VolumeTransaction(Transaction):  # type: ignore[misc]  # fsspec has no types
    """A transaction. Each `with` begins a new one; a nested one hands its changes to the outer one at its end.

    If Ctrl-C prevents a transaction from ending, the next one rolls back what it left.
    """

    files: deque[Change]
    owner: TransactionOwner
    volume: Hashable

    def __init__(self, fs: Any, **options: Any) -> None:
        super().__init__(fs, **options)
        self.state = State.IDLE
        self.pending = Pending()
        self.function: FrameType | None = None
        """The frame that contains the `with` statement."""
        self._outer: VolumeTransaction | None = None
        self._entered: list[VolumeTransaction] = []
        """The blocks entered through this object, which threads and tasks share via `fs.transaction`."""
        self._under_way: set[object] = set()
        self._handing_over = threading.Lock()

    # --- begin -----------------------------------------------------------------------------------------------------

    def __enter__(self) -> VolumeTransaction:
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
            with best_effort(log):  # it is logged
                outer._end(commit=False)
            outer.state = State.IDLE
        self._outer, self.pending = outer, Pending() if outer is None else outer.pending
        self.owner, self.volume, self.function = TransactionOwner(), self.fs._which_volume(), function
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
            raise RuntimeError(
                "a nested `with fs.transaction` in this function has ended this transaction: use only one"
            )
        block._end(kind is None, error)

    def complete(self, commit: bool = True) -> None:
        if self.state is State.IDLE:  # it only has files opened with `autocommit=False`
            self.owner = TransactionOwner()
        self._end(commit)

    def _end(self, commit: bool, cause: BaseException | None = None) -> None:
        """Commit or roll back. `cause` is the exception ending the block, which gets a note about leftovers."""
        if not self.owner.is_in_this_process:
            return
        # If another thread ends it, the owner still has the block in its context and must be able to continue.
        after = State.STOPPED if self.state is State.OPEN and self.owner.runs_here() else State.IDLE
        others, failed = tuple(each for each in around.get() if each is not self), None
        try:
            with deferred_signals(sys._getframe()):
                try:
                    self._stop()
                    if commit:
                        if not self._handed_over():
                            self._commit()
                        after = State.IDLE
                finally:
                    failed = roll_back(self.files)
        except BaseException as error:
            cause = error
            raise
        finally:
            self.state, self.function = after, None
            around.set(others)
            _open.pop(self, None)
            if self.files:
                self._defer_rollback(cause or failed)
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
        self._commit_writes()
        self._commit_removals()

    def _commit_writes(self) -> None:
        written = [each for each in self.files if not isinstance(each, Removed)]
        close_all_layers(each for each in written if isinstance(each, PendingWrite) and each.is_whole)
        paths = list(dict.fromkeys(each.path for each in written))
        for each in written:
            try:
                each.commit()
            except BaseException as error:
                if done := paths.index(each.path):
                    error.add_note(f"{done:,} of {len(paths):,} files are already committed, up to {paths[done - 1]}")
                raise

    def _commit_removals(self) -> None:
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
            error.add_note("\n".join(["The transaction is committed, but:", *back, *leftover_lines(hidden)]))
            raise

    def _defer_rollback(self, error: BaseException | None) -> None:
        """Defer the remaining rollback and report it. It is also logged, since the error may be caught."""
        lines = defer_rollback(self.files)
        self.files.clear()
        warn_lines(log, lines)
        if error is not None:
            error.add_note("\n".join(lines))

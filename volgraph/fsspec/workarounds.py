"""Workarounds for what fsspec, zarr, dask and pyarrow do not pass on to a file system.

Some of the application's arguments, and the thread or task on whose behalf a call runs, can only be read from stack
frames. This module also defers termination signals while a transaction ends.
"""

import asyncio
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from inspect import CO_COROUTINE
from types import CodeType, FrameType, ModuleType
from typing import Any

from fsspec.core import get_fs_token_paths, open_files
from fsspec.implementations import dirfs
from fsspec.implementations.chained import ChainedFileSystem

from volgraph.graph import host
from volgraph.graph.runtime.futures import running_loop

from .urls import flag

# --- the thread or task that began a transaction ----------------------------------------------------------------------


def stack_of(frame: FrameType | None) -> list[FrameType]:
    """Return a frame and all its callers, innermost first.

    This is not a generator, because Ctrl-C is lost if it arrives while Python closes an unfinished one.
    """
    stack = []
    while frame is not None:
        stack.append(frame)
        frame = frame.f_back
    return stack


class TransactionOwner:
    """The thread or task that created this object.

    A task is identified by its outermost coroutine, which works for asyncio and trio and is visible to other threads.
    """

    def __init__(self) -> None:
        self._process, self._thread = host.process_key(), threading.get_ident()
        coroutines = [frame for frame in stack_of(sys._getframe(1)) if frame.f_code.co_flags & CO_COROUTINE]
        self._coroutine = coroutines[-1] if coroutines else None
        self._task = None if running_loop() is None else asyncio.current_task()

    @property
    def is_in_this_process(self) -> bool:
        return self._process == host.process_key()

    @property
    def has_ended(self) -> bool:
        return self._task is not None and self._task.done()

    def runs_in(self, thread: int, frame: FrameType) -> bool:
        """Return whether a frame of the given thread belongs to this owner."""
        is_its_thread = self.is_in_this_process and thread == self._thread
        return is_its_thread and (self._coroutine is None or self._coroutine in stack_of(frame))

    def runs_here(self) -> bool:
        return self.runs_in(threading.get_ident(), sys._getframe(1))


# --- arguments given to fsspec and dask -------------------------------------------------------------------------------

CALLERS = 3
"""The number of stack frames searched. Calls further up concern another file."""


def first_of_list() -> tuple[object, dict[str, Any]]:
    """Return the first URL of the list being opened, or None if there is no list, and the storage options.

    fsspec opens all URLs of a list with the first one's file system, and asks only the class for their paths. So a path
    in another volume would be mistaken for one in the first.
    """
    arguments = _arguments(get_fs_token_paths)
    urls = arguments.get("urlpath")
    return next(iter(urls)) if isinstance(urls, list | tuple | set) else None, arguments.get("storage_options") or {}


def makes_parents() -> bool:
    """Return False if the application passed `auto_mkdir=False` to fsspec's open function.

    fsspec then creates no directories itself, but does not pass the option on to the file system, which would.
    """
    value = _arguments(open_files).get("auto_mkdir", True)
    makes = flag("auto_mkdir", value)
    if value and not makes:
        raise TypeError(f"fsspec treats any string as true: auto_mkdir must be True or False, not {value!r}")
    return makes


KEY_VALUE_STORES = frozenset(("fsspec.mapping", "zarr.storage._fsspec"))
"""The modules that make paths from keys, and pass them unescaped to methods that expand patterns."""


def is_called_by_store() -> bool:
    """Return whether a mapper or a zarr store makes the current call, directly or through fsspec's wrappers.

    A subclass of the mapper would not do: `fsspec.get_mapper` and unpickling always create the base class.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module in KEY_VALUE_STORES:
            return True
        if not module.startswith(("fsspec.", "volgraph.fsspec.")):
            break
        frame = frame.f_back
    return False


def is_emptied_by_pyarrow() -> bool:
    """Return whether pyarrow lists a directory only to remove its entries."""
    caller = sys._getframe(2)
    return (caller.f_globals.get("__name__"), caller.f_code.co_name) == ("pyarrow.fs", "_delete_dir_contents")


def read_by_dask_write() -> Iterator[tuple[object, list[str]]]:
    """Yield the file system and paths of each Parquet source of a dask `to_parquet` call in progress.

    With `overwrite=True` dask removes the destination before it reads its sources. Its own check for that compares the
    source's URL with the destination's path, so it only works for local files.
    """
    parquet = sys.modules.get("dask.dataframe.dask_expr.io.parquet")
    if parquet is None:
        return
    for frame in stack_of(sys._getframe(1)):
        if frame.f_globals is vars(parquet) and frame.f_code.co_name == "to_parquet":
            # Not `find_operations`: it skips the reads that `optimize` has fused.
            todo, seen = [frame.f_locals["df"].expr], set[int]()
            while todo:
                expr = todo.pop()
                if isinstance(expr, parquet.Expr) and id(expr) not in seen:
                    seen.add(id(expr))
                    todo += [each for op in expr.operands for each in (op if isinstance(op, list) else [op])]
                    if isinstance(expr, parquet.ReadParquetFSSpec):
                        options = expr.storage_options
                        fs, paths, *_ = expr.engine.extract_filesystem(expr.path, expr.filesystem, {}, {}, options)
                        yield getattr(fs, "fs", fs), paths  # the filesystem behind a cache


def _arguments(function: Callable[..., Any]) -> Mapping[str, Any]:
    """Return the local variables of a call to `function` just above this module on the stack, if any."""
    code: CodeType = function.__code__
    frame = sys._getframe(2)
    for _ in range(CALLERS):
        if frame.f_back is None:
            break
        frame = frame.f_back
        if frame.f_code is code:
            return frame.f_locals
    return {}


# --- the root of a mapper or of `dir::` -------------------------------------------------------------------------------


def guard_roots(kind: type) -> None:
    """Make fsspec refuse a key such as `../x` on file systems of this class, as it does on its local one.

    It assumes that `..` is an ordinary name on all others, and has no hook to say otherwise. Those keep their answer.
    """
    usual = getattr(dirfs, "_resolves_dotdot", None)
    if usual is None:  # it is private, so a later fsspec may lack it
        return

    def resolves_dotdot(fs: Any) -> bool:
        lowest = fs
        while isinstance(lowest, ChainedFileSystem) and hasattr(lowest, "fs"):
            lowest = lowest.fs
        return isinstance(lowest, kind) or usual(fs)

    dirfs._resolves_dotdot = resolves_dotdot


# --- pyarrow: worker threads ------------------------------------------------------------------------------------------
# pyarrow writes a dataset from native threads, which have no context variables. The only link to the thread that waits
# for them is the handler object that pyarrow wraps around the file system.

WRITERS = {("pyarrow.dataset", "write_dataset"), ("pyarrow.fs", "copy_files")}
"""The functions that write through these threads."""


def waiting_for_this_thread() -> dict[int, FrameType]:
    """Return, by thread, the `WRITERS` calls that this thread may be serving. Only pyarrow's threads have any."""
    module = sys.modules.get("pyarrow.fs")
    outermost = stack_of(sys._getframe(1))[-1]
    if module is None or outermost.f_globals is not vars(module):
        return {}
    handler = outermost.f_locals.get("self")
    return {
        thread: frame
        for thread, innermost in sys._current_frames().items()
        for frame in stack_of(innermost)
        if (frame.f_globals.get("__name__"), frame.f_code.co_name) in WRITERS
        and any(_wraps(module, value, handler) for value in list(frame.f_locals.values()))
    }


def _wraps(module: ModuleType, value: object, handler: object) -> bool:
    if isinstance(value, module.SubTreeFileSystem):
        return _wraps(module, value.base_fs, handler)
    return isinstance(value, module.PyFileSystem) and value.handler is handler


# --- deferred signals -------------------------------------------------------------------------------------------------

ENDING = host.signals("INT", "TERM", "HUP")


@contextmanager
def deferred_signals(within: FrameType) -> Iterator[None]:
    """Defer the first Ctrl-C to the end of the block, so that a data set is not left half updated.

    A second one is delivered immediately. The same applies to SIGTERM and SIGHUP if the application handles them.

    A second signal may prevent the handlers from being restored, so they defer nothing once the frame `within` has
    returned.
    """
    usual = {int(number): handler for number in ENDING if callable(handler := signal.getsignal(number))}
    if threading.current_thread() is not threading.main_thread() or not usual:
        yield
        return
    pressed: list[tuple[int, FrameType | None]] = []

    def later(number: int, frame: FrameType | None) -> None:
        if pressed or within not in stack_of(frame):
            pressed[:] = [each for each in pressed if each[0] != number]
            usual[number](number, frame)
        else:
            pressed.append((number, frame))

    try:
        for number in usual:
            signal.signal(number, later)
        yield
    finally:
        for number, handler in usual.items():
            signal.signal(number, handler)
        for number, frame in pressed:
            usual[number](number, frame)

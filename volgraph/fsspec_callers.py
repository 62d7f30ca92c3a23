"""Arguments that fsspec and dask receive from the application, but do not pass on to the filesystem.

They can only be read from the caller's stack frame.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from types import CodeType
from typing import Any

from fsspec.core import get_fs_token_paths, open_files

from .fsspec_options import flag
from .fsspec_owners import stack_of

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
    told = _arguments(open_files).get("auto_mkdir", True)
    makes = flag("auto_mkdir", told)
    if told and not makes:
        raise TypeError(f"fsspec takes any text for a yes: write 'auto_mkdir': False, not {told!r}")
    return makes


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


def _arguments(function: Callable[..., Any]) -> dict[str, Any]:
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

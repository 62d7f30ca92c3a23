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
"""How far up the call is looked for. Calls further up are about another file."""


def first_of_list() -> tuple[object, dict[str, Any]]:
    """The first URL of a list that is being opened, and the storage options; None: no list is.

    fsspec opens all URLs of a list with the filesystem of the first, and asks only the class for their paths. So a path
    of another volume would be taken for one of the first URL's volume.
    """
    arguments = _arguments(get_fs_token_paths)
    urls = arguments.get("urlpath")
    return next(iter(urls)) if isinstance(urls, list | tuple | set) else None, arguments.get("storage_options") or {}


def makes_parents() -> bool:
    """False: the program has said `auto_mkdir=False` to the function of fsspec that opens a file. It makes no folders
    then, but does not tell the filesystem, which would make them."""
    told = _arguments(open_files).get("auto_mkdir", True)
    makes = flag("auto_mkdir", told)
    if told and not makes:
        raise TypeError(f"fsspec takes any text for a yes: write 'auto_mkdir': False, not {told!r}")
    return makes


def read_by_dask_write() -> Iterator[tuple[object, list[str]]]:
    """The filesystem and paths of each Parquet source of the `to_parquet` call in progress, if dask is making one.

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
    """Of a call that is under way, and led here from outside this module."""
    code: CodeType = function.__code__
    frame = sys._getframe(2)
    for _ in range(CALLERS):
        if frame.f_back is None:
            break
        frame = frame.f_back
        if frame.f_code is code:
            return frame.f_locals
    return {}

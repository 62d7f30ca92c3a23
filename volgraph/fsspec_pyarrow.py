"""pyarrow support: attributing its worker threads to a caller, and consistent listings.

pyarrow writes a dataset from native threads, which have no context variables. The only link to the thread that waits
for them is the handler object that pyarrow wraps around the file system.
"""

from __future__ import annotations

import errno
import sys
from collections.abc import Callable
from functools import wraps
from types import FrameType, ModuleType
from typing import Any

from .errors import TRIES_MAX
from .fsspec_owners import stack_of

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


def of_one_folder_for_pyarrow(find: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `find` so that pyarrow gets either ENOENT or the full listing of one and the same directory.

    fsspec's `find` treats a missing directory as empty. If another client moved it during the listing, pyarrow would
    read a table with some or all rows missing.
    """

    @wraps(find)
    def found(fs: Any, path: str, *args: Any, **kwargs: Any) -> Any:
        if sys._getframe(1).f_globals.get("__name__") != "pyarrow.fs":
            return find(fs, path, *args, **kwargs)
        for _ in range(TRIES_MAX):
            before, listing = fs.info(path)["ino"], find(fs, path, *args, **kwargs)
            if fs.info(path)["ino"] == before:
                return listing
        raise OSError(errno.ESTALE, "Is replaced again and again while it is listed: read it later", path)

    return found

"""For whom a thread of pyarrow works.

pyarrow writes a dataset in threads of its own, which Python has not started, and which have no context variables. Only
the object that pyarrow has wrapped around the filesystem leads to the thread that waits for them.
"""

from __future__ import annotations

import sys
from types import FrameType, ModuleType

from .fsspec_owners import stack_of

WRITERS = {("pyarrow.dataset", "write_dataset"), ("pyarrow.fs", "copy_files")}
"""The functions that let these threads write."""


def waiting_for_this_thread() -> dict[int, FrameType]:
    """The calls of `WRITERS` that this thread may be working for, by their threads. Empty, unless it is of pyarrow."""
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

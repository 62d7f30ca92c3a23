"""Pausing the garbage collector for short commands.

The collector scans new objects repeatedly during imports, and twice at exit. That takes a tenth of a short command's
time and frees almost nothing.
"""

from __future__ import annotations

import atexit
import gc
import sys

SHORT_SECONDS = 1.0
"""A command that runs longer than this gets the collector back."""


def pause() -> None:
    if sys.implementation.name != "cpython":  # other implementations collect differently
        return
    gc.disable()
    atexit.register(gc.freeze)  # frozen objects are not scanned


def resume() -> None:
    """Enable the collector again, exempting all existing objects. Do nothing if it is not paused."""
    if not gc.isenabled():
        gc.freeze()
        gc.enable()

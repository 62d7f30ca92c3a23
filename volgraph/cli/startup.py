"""Process setup for the command line: the garbage collector and the standard streams.

Keep the imports light: this module is also loaded for `--help`.

The collector is paused for short commands. It would scan new objects repeatedly during imports, and twice at exit. That
takes a tenth of a short command's time and frees almost nothing.
"""

from __future__ import annotations

import atexit
import codecs
import gc
import io
import os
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


def open_streams() -> None:
    """Ensure that stdin, stdout and stderr are open, and that any file name can be printed.

    If one were closed, the next file or socket would get its descriptor and receive our messages. A name that the
    stream cannot encode is printed as its bytes.
    """
    for number, name, mode in ((0, "stdin", "r"), (1, "stdout", "w"), (2, "stderr", "w")):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free descriptor, which is this one
            setattr(sys, name, os.fdopen(number, mode, closefd=False))
    codecs.register_error("as-bytes", _as_bytes)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="as-bytes")


def _as_bytes(error: UnicodeError) -> tuple[bytes, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    text = error.object[error.start : error.end]
    try:
        return os.fsencode(text), error.end
    except UnicodeEncodeError:
        return text.encode("ascii", "backslashreplace"), error.end

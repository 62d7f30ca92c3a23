"""Setup of the standard streams. Keep the imports light: this module is also loaded for `--help`."""

from __future__ import annotations

import codecs
import io
import os
import sys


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

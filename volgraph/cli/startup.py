"""Process setup for the command line: the garbage collector and the standard streams.

Keep the imports light: this module is also loaded for `--help`.

The collector is paused for short commands. It would scan new objects repeatedly during imports, and twice at exit. That
takes a tenth of a short command's time and frees almost nothing.
"""

import atexit
import codecs
import errno
import gc
import io
import os
import sys
from typing import Any
lazy import ctypes

IS_WINDOWS = os.sep == "\\"
"""As in `graph.host`, whose package takes too long to import for `--help`."""
VIRTUAL_TERMINAL = 4
"""The console mode in which Windows interprets ANSI escapes."""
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
    if IS_WINDOWS:
        _adapt_windows_streams()
    codecs.register_error("as-bytes", _as_bytes)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="as-bytes")


class _Redirected(io.FileIO):
    """Output on Windows that is not a console. There NUL claims to be a terminal, and a closed pipe gives EINVAL."""

    def isatty(self) -> bool:
        return False

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno == errno.EINVAL:
                raise BrokenPipeError(errno.EPIPE, "Broken pipe") from None
            raise


def _adapt_windows_streams() -> None:
    """Write UTF-8 with LF to pipes and files, since a code page can hold neither all names nor a spec."""
    for name, handle in (("stdout", -11), ("stderr", -12)):
        stream = getattr(sys, name)
        if stream is None or stream is not getattr(sys, f"__{name}__") or (stream.isatty() and _enable_ansi(handle)):
            continue
        stream.flush()
        buffer = io.BufferedWriter(_Redirected(stream.fileno(), "w", closefd=False))
        encoding = stream.encoding if os.environ.get("PYTHONIOENCODING") else "utf-8"
        by_line = stream.line_buffering or stream.write_through
        setattr(sys, name, io.TextIOWrapper(buffer, encoding, newline="\n", line_buffering=by_line))


def _enable_ansi(standard_handle: int) -> bool:
    """Let a console interpret escape sequences. Return False if the stream is not a console."""
    kernel, mode = ctypes.WinDLL("kernel32"), ctypes.c_ulong()  # type: ignore[attr-defined]
    handle = ctypes.c_void_p(kernel.GetStdHandle(standard_handle))
    if not kernel.GetConsoleMode(handle, ctypes.byref(mode)):
        return False
    if not kernel.SetConsoleMode(handle, mode.value | VIRTUAL_TERMINAL):
        os.environ["TERM"] = "dumb"
    return True


def _as_bytes(error: UnicodeError) -> tuple[bytes, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    text = error.object[error.start : error.end]
    try:
        return text.encode(sys.getfilesystemencoding(), "surrogateescape"), error.end
    except UnicodeEncodeError:
        return text.encode("ascii", "backslashreplace"), error.end

"""Which line of the program that is tried made a call, or met an error. Lines of libraries would tell its author
little."""

from __future__ import annotations

import os
import sysconfig
from collections.abc import Iterable
from traceback import extract_tb, walk_tb
from types import FrameType

_LIBRARY = sysconfig.get_path("stdlib")
_PACKAGES = sysconfig.get_path("purelib")
_INSTALLED = {"site-packages", "dist-packages"}


def is_of_the_program(frame: FrameType) -> bool:
    """It is neither in Python's library nor in volgraph."""
    file = frame.f_code.co_filename
    if file.startswith("<") or str(frame.f_globals.get("__name__")).partition(".")[0] == "volgraph":
        return False
    return not file.startswith(_LIBRARY) or file.startswith(_PACKAGES)


def innermost(frames: Iterable[FrameType]) -> FrameType | None:
    """The frame to name, of frames from the innermost on: the first that is in no installed library, such as pandas. A
    program that is itself installed, with its tests, has none, and is named by its own first one."""
    installed = None
    for frame in frames:
        if is_of_the_program(frame):
            if not _INSTALLED.intersection(frame.f_code.co_filename.split(os.sep)):
                return frame
            installed = installed or frame
    return installed


def line_of(frame: FrameType) -> str:
    """As in `journal.py:12`."""
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def told_error(error: BaseException) -> str:
    """The error with the line of the program that met it, as a plain `assert` has no message."""
    met = [frame for frame, _ in walk_tb(error.__traceback__) if not frame.f_locals.get("__tracebackhide__")]
    own = innermost(reversed(met))
    lines = extract_tb(error.__traceback__)
    at = next(line for line in reversed(lines) if own is None or line.filename == own.f_code.co_filename)
    text = "".join(c if c.isprintable() or c == "\n" else repr(c)[1:-1] for c in _message(error) or at.line or "")
    return f"{type(error).__name__}: {text} ({os.path.basename(at.filename)}:{at.lineno})"


def _message(error: BaseException) -> str:
    """Without the values that pytest puts below the message of an `assert`: the message says what they mean."""
    message = str(error)
    return message.partition("\nassert ")[0] if isinstance(error, AssertionError) else message

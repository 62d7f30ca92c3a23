"""Helpers that the searches share: error attribution, `Broken` and factory validation."""

from __future__ import annotations

import os
import sysconfig
from collections.abc import Callable, Iterable
from traceback import extract_tb, walk_tb
from types import FrameType
from typing import TypeVar

from volgraph.graph import Translator

# --- attributing a call or an error to a line of the program under test -----------------------------------------------
# Library frames are skipped, because they would mean little to the program's author.

_LIBRARY = sysconfig.get_path("stdlib")
_PACKAGES = sysconfig.get_path("purelib")
_INSTALLED = {"site-packages", "dist-packages"}


def is_of_the_program(frame: FrameType) -> bool:
    """Return whether the frame is outside both the standard library and volgraph."""
    file = frame.f_code.co_filename
    if file.startswith("<") or str(frame.f_globals.get("__name__")).partition(".")[0] == "volgraph":
        return False
    return not file.startswith(_LIBRARY) or file.startswith(_PACKAGES)


def innermost(frames: Iterable[FrameType]) -> FrameType | None:
    """Return the frame to report, given frames ordered from innermost to outermost.

    This is the first program frame that is not in an installed package such as pandas. A program that is itself
    installed, along with its tests, has no such frame, so its first frame in an installed package is used.
    """
    installed = None
    for frame in frames:
        if is_of_the_program(frame):
            if not _INSTALLED.intersection(frame.f_code.co_filename.split(os.sep)):
                return frame
            installed = installed or frame
    return installed


def line_of(frame: FrameType) -> str:
    """Return the frame's location in the form `journal.py:12`."""
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def told_error(error: BaseException) -> str:
    """Format the error with the program line where it occurred.

    If the error has no message, as with a plain `assert`, the source of that line is shown instead.
    """
    met = [frame for frame, _ in walk_tb(error.__traceback__) if not frame.f_locals.get("__tracebackhide__")]
    own = innermost(reversed(met))
    lines = extract_tb(error.__traceback__)
    at = next(line for line in reversed(lines) if own is None or line.filename == own.f_code.co_filename)
    text = "".join(c if c.isprintable() or c == "\n" else repr(c)[1:-1] for c in _message(error) or at.line or "")
    return f"{type(error).__name__}: {text} ({os.path.basename(at.filename)}:{at.lineno})"


def _message(error: BaseException) -> str:
    """Return the error's message without the values that pytest appends to an `assert`; the message explains them."""
    message = str(error)
    return message.partition("\nassert ")[0] if isinstance(error, AssertionError) else message


# --- violations and translator factories ------------------------------------------------------------------------------


class Broken(AssertionError):
    """A guarantee was violated. `story` describes the failure, and `replay` is the text that reproduces it."""

    __module__ = "volgraph.testing"  # the public import path, which failure reports show

    def __init__(self, story: str, replay: str, call: str) -> None:
        """`call` is Python source that reproduces the failure."""
        super().__init__(f"{story}\nreplay: {call}")
        self.story = story
        self.replay = replay


Below = TypeVar("Below")


def made_by(factory: Callable[[Below], Translator], below: Below) -> Translator:
    """Return `factory(below)`, or raise `TypeError` if that is not a translator.

    Without this check, the eventual failure would not point to the factory.
    """
    __tracebackhide__ = True
    top = factory(below)
    if isinstance(top, Translator):
        return top
    kind = type(top).__name__
    if hasattr(top, "put"):
        raise TypeError(f"{kind} is no translator: a class with put() and get() is given by its name, store={kind}")
    raise TypeError(f"the factory must return a translator, not {top!r}: lambda disk: Meter('meter', [disk])")

"""Logging: the `volgraph.*` loggers, and the log of suppressed errors.

| level | contents |
|---|---|
| WARNING | what needs the operator's attention |
| INFO | each change of a replica's state, and each decision that overwrites or removes a copy, with its reason |
| DEBUG | the other heals, and suppressed errors |

Pass file names and a peer's text as arguments, which the loggers escape. Never log file contents, xattr values or
secrets.
"""

import logging
import sys
from collections.abc import Iterable
from types import FrameType

from .runtime.log_queue import defer_first


def get_logger(area: str = "") -> logging.Logger:
    """Return the logger `volgraph.AREA`, or `volgraph` itself. It escapes the arguments of its messages."""
    log = logging.getLogger(f"volgraph.{area}" if area else "volgraph")
    log.addFilter(_escape_arguments)  # on each logger, because filters are not inherited
    defer_first(log)
    return log


def _escape_arguments(record: logging.LogRecord) -> bool:
    try:
        message = record.getMessage()
    except TypeError, ValueError:
        return True  # the handler reports a bad format, which must not fail the caller
    if not message.isprintable() and isinstance(record.args, tuple):
        record.args = tuple(each if str(each).isprintable() else visible(str(each)) for each in record.args)
    return True


def warn_lines(log: logging.Logger, lines: Iterable[str], *, exc_info: bool = False) -> None:
    """Log several lines, such as a problem and its hints, as one warning."""
    arguments = tuple(lines)
    log.warning("\n".join("%s" for _ in arguments), *arguments, exc_info=exc_info, stacklevel=2)


def visible(text: str) -> str:
    """Escape unprintable characters, so that a file name can neither control the terminal nor split a log line."""
    return "".join(char if char.isprintable() else _escape(char) for char in text)


def _escape(char: str) -> str:
    if "\udc80" <= char <= "\udcff":  # an undecodable byte (surrogateescape)
        return f"\\x{ord(char) - 0xDC00:02x}"
    return char.encode("unicode_escape").decode()


class ignoring:
    """Suppress an `OSError` with one of these errnos, and log it at DEBUG."""

    __slots__ = ("_errnos", "_log")

    def __init__(self, log: logging.Logger, *errnos: int) -> None:
        self._log = log
        self._errnos = errnos

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if not isinstance(error, OSError) or error.errno not in self._errnos:
            return False
        _log_ignored(self._log, error, sys._getframe(1))
        return True


class best_effort:
    """Suppress any `OSError`, and log it at DEBUG.

    This is for cleanup and optional work. Nothing may be decided or reported from the outcome of the block.
    """

    __slots__ = ("_log",)

    def __init__(self, log: logging.Logger) -> None:
        self._log = log

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if not isinstance(error, OSError):
            return False
        _log_ignored(self._log, error, sys._getframe(1))
        return True


def log_ignored(log: logging.Logger, error: BaseException) -> None:
    """Log at DEBUG that the calling function continues despite `error`."""
    _log_ignored(log, error, sys._getframe(1))


def _log_ignored(log: logging.Logger, error: BaseException, caller: FrameType) -> None:
    if log.isEnabledFor(logging.DEBUG):
        module = caller.f_globals.get("__name__", "").rpartition(".")[2]
        log.debug("%s.%s ignores an error: %s", module, caller.f_code.co_qualname, str(error), stacklevel=3)

"""Events: records of the `volgraph` logger that carry structured fields in `record.facts`.

| event | facts |
|---|---|
| lost | mirror, copy, reason |
| back | mirror, copy |
| kept-out | mirror, copy, reason, command |
| down | volume, reason |
| up | volume |
| healed | mirror, copies, count, paths |
| removed | mirror, copy, count |
| conflict | mirror, path, reason, command; for those beyond the first 20 of a heal: mirror, count, command |
| versions | mirror, count, command |
| strays | mirror, count, paths, command |
| failing | mirror, path, reason |
| verified | mirror, healed, conflicts |
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager

log = logging.getLogger("volgraph")


def tell(level: int, text: str, event: str, **facts: str) -> None:
    """Log one event."""
    log.log(level, "%s", text, extra={"facts": {"event": event, **facts}})


def facts_of(record: logging.LogRecord) -> Mapping[str, str] | None:
    """Return the fields of an event, or None for any other record."""
    facts: Mapping[str, str] | None = getattr(record, "facts", None)
    return facts


def visible(text: str) -> str:
    """Escape unprintable characters, so that a file name can neither control the terminal nor split a log line."""
    return "".join(char if char.isprintable() else _escape(char) for char in text)


def _escape(char: str) -> str:
    if "\udc80" <= char <= "\udcff":  # an undecodable byte (surrogateescape)
        return f"\\x{ord(char) - 0xDC00:02x}"
    return char.encode("unicode_escape").decode()


class _Dated(logging.Formatter):
    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(message)s")

    def formatMessage(self, record: logging.LogRecord) -> str:
        record.message = visible(record.message)
        return super().formatMessage(record)


class _Once(logging.Filter):
    """Passes events and warnings, except a brick's warning that repeats the reason in the preceding event."""

    _reason = ""

    def filter(self, record: logging.LogRecord) -> bool:
        if (facts := facts_of(record)) is not None:
            self._reason = facts.get("reason", "")
            return True
        repeats = bool(self._reason) and record.getMessage().endswith(f": {self._reason}")
        return record.levelno >= logging.WARNING and not repeats


@contextmanager
def heard_by(handler: logging.Handler, logger: logging.Logger = log) -> Iterator[None]:
    """Send all events to a handler, whatever the configured log level."""
    level = log.level
    if not log.isEnabledFor(logging.INFO):
        log.setLevel(logging.INFO)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        log.setLevel(level)


def logging_to_stderr() -> AbstractContextManager[None]:
    """Log events and warnings to stderr, with timestamps."""
    handler = logging.StreamHandler()
    handler.setFormatter(_Dated())
    handler.addFilter(_Once())
    return heard_by(handler, logging.getLogger())

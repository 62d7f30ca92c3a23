"""Escaped log messages, and the log of suppressed errors."""

import errno
import logging

import pytest

from volgraph.graph import host
from volgraph.graph.logs import best_effort, get_logger, ignoring, log_ignored, warn_lines

log = get_logger("example")


@pytest.mark.parametrize(
    ("name", "logged"),
    [(b"a\nINFO b", r"a\nINFO b"), (b"\x1b[2J%s", r"\x1b[2J%s"), (b"\xff", r"\xff"), ("é 日".encode(), "é 日")],
)
def test_logger_escapes_unprintable_characters_for_every_handler(caplog, name, logged):
    log.warning("removing %s", host.fsdecode(name))
    assert caplog.record_tuples == [("volgraph.example", logging.WARNING, f"removing {logged}")]


def test_ignored_error_is_logged_with_its_function(caplog):
    caplog.set_level(logging.DEBUG, "volgraph")
    error = OSError(errno.EIO, "bad sector")

    def probe():
        with best_effort(log):
            raise error
        log_ignored(log, error)

    probe()
    assert [(record.levelno, record.funcName) for record in caplog.records] == [(logging.DEBUG, "probe")] * 2
    assert all("probe" in message and "bad sector" in message for message in caplog.messages)


@pytest.mark.parametrize("error", [OSError(errno.EIO, "bad sector"), ValueError()])
def test_ignoring_propagates_errors_that_it_was_not_given(error):
    with pytest.raises(type(error)), ignoring(log, errno.ENOENT):
        raise error


def test_hints_keep_their_own_lines_in_a_warning(caplog):
    warn_lines(log, ["/a\nb is 100% full", "hint: free some space"])
    assert caplog.messages[0].splitlines() == [r"/a\nb is 100% full", "hint: free some space"]

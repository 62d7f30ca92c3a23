"""Daemonizing: like mount(8), the command returns once the mount is ready."""

from __future__ import annotations

import logging
import logging.handlers
import os
import sys
from collections.abc import Callable

SYSLOG = "/dev/log"


def in_background(work: Callable[[Callable[[], None]], int]) -> int:
    """Run `work` in a child process. Return 0 once it calls `ready`, or its exit status if it exits first.

    The child prints its errors until it is ready, and logs to syslog afterwards. Call this before starting an event
    loop.
    """
    receiving, sending = os.pipe()
    child = os.fork()
    if child:
        os.close(sending)
        with open(receiving, "rb") as news:
            if news.read():
                return 0
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    os.close(receiving)
    os.setsid()

    def ready() -> None:
        _leave_terminal()
        os.write(sending, b"ready")
        os.close(sending)

    return work(ready)


def _leave_terminal() -> None:
    """Detach the standard streams, or a process that reads the command's output would block until the mount ends."""
    sys.stdout.flush()
    sys.stderr.flush()
    nothing = os.open(os.devnull, os.O_RDWR)
    for stream in (0, 1, 2):
        os.dup2(nothing, stream)
    os.close(nothing)
    if os.path.exists(SYSLOG):
        handler = logging.handlers.SysLogHandler(SYSLOG)
        handler.setFormatter(logging.Formatter("volgraph mount[%(process)d]: %(message)s"))
        logging.basicConfig(handlers=[handler], force=True)

"""Running a command's coroutine until it returns or a signal stops it."""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Awaitable, Callable
from typing import Any

import anyio

from ..loop_thread import loop_options
from . import collector


class EndedBySignal(Exception):
    """A signal stopped the command. The argument is the signal number."""


class WithoutTraceback(logging.Formatter):
    """Omits tracebacks, so that a command without a log prints one line per error."""

    def formatException(self, ei: object) -> str:
        return ""


def run(work: Callable[..., Awaitable[Any]], *args: object) -> Any:
    """Run a command's coroutine on asyncio, with uvloop if it is installed.

    SIGTERM and SIGHUP cancel the coroutine, so volumes are still closed and temporary files removed.
    """
    if logging.lastResort is not None:
        logging.lastResort.setFormatter(WithoutTraceback())
    return anyio.run(_until_signal, work, *args, backend="asyncio", backend_options=loop_options())


async def _until_signal(work: Callable[..., Awaitable[Any]], *args: object) -> Any:
    scope, received = anyio.CancelScope(), list[int]()

    def end(number: int) -> None:
        received.append(number)
        scope.cancel()

    loop = asyncio.get_running_loop()
    loop.call_later(collector.SHORT_SECONDS, collector.resume)
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:  # keep SIGHUP ignored under nohup
            loop.add_signal_handler(number, end, number)
    with scope:
        return await work(*args)
    raise EndedBySignal(received[0])

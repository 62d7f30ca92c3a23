"""Runs the operator's command for each event, for example to send mail or show a desktop notification.

The event's fields are passed as environment variables, so a file name never appears on a command line where a shell
could execute it.
"""

from __future__ import annotations

import logging
import os
import time
from collections import deque
from collections.abc import Sequence

import anyio

from volgraph.graph import ReplyFuture

from .events import facts_of, visible

log = logging.getLogger("volgraph")

WAITING_MAX = 1000
"""The queue length. On overflow the oldest events are dropped."""
COMMAND_SECONDS = 60.0
"""A command is killed after this time, because it blocks the next event."""
LAST_SECONDS = 10.0
"""The time allowed for the remaining commands when the volume is closed."""


class OnEvent(logging.Handler):
    """A log handler that queues events. `run` executes the command for one event at a time."""

    def __init__(self, command: Sequence[str], spec: str) -> None:
        super().__init__()
        self._command = command
        self._spec = spec
        self._waiting: deque[dict[str, str]] = deque(maxlen=WAITING_MAX)
        self._news: ReplyFuture[None] = ReplyFuture()
        self._done: ReplyFuture[None] = ReplyFuture()
        """Resolved when the queue has drained."""

    def emit(self, record: logging.LogRecord) -> None:
        facts = facts_of(record)
        if facts is not None and self._command:
            when = time.strftime("%Y-%m-%dT%H:%M:%S%z", time.localtime(record.created))
            told = {**facts, "text": visible(record.getMessage()), "time": when, "spec": self._spec}
            self._waiting.append({f"VOLGRAPH_{name.upper()}": value.replace("\0", "") for name, value in told.items()})
            self._news.resolve(None)

    async def run(self) -> None:
        while True:
            await self._news
            while self._waiting:
                await self._run_for(self._waiting.popleft())
            self._news, done = ReplyFuture(), self._done
            done.resolve(None)
            self._done = ReplyFuture()

    async def rest(self) -> None:
        """Wait for the queued commands, before the volume is closed."""
        with anyio.move_on_after(LAST_SECONDS, shield=True):
            if self._news.settled:
                await self._done

    async def _run_for(self, facts: dict[str, str]) -> None:
        try:
            with anyio.fail_after(COMMAND_SECONDS):
                done = await anyio.run_process(
                    self._command, env={**os.environ, **facts}, stdout=None, stderr=None, check=False
                )
            trouble = f"ended with status {done.returncode}" if done.returncode else ""
        except TimeoutError:
            trouble = f"was killed after {COMMAND_SECONDS:g} s"
        except OSError as error:
            trouble = str(error)
        if trouble:
            log.warning("the command for events, %s, %s", self._command[0], trouble)

"""Warnings about long waits for a lock that another client holds.

A suspended client keeps its connection, and therefore its locks, because its kernel keeps the connection alive. The
server must not revoke the locks, since the client may resume its change at any time. The protocol does not reveal who
holds a lock.

Application (fcntl) locks are not watched, because an application may hold them for as long as it likes.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Sequence
from typing import Any

from volgraph.graph import Translator
from volgraph.graph.lazy_attrs import define, field

from .calls import Pending

log = logging.getLogger("volgraph")

LONG_SECONDS = 3.0
AGAIN_SECONDS = 60.0
"""Minimum interval between warnings."""
ADVICE = (
    "if a program that uses the volume is stopped (Ctrl-Z, a debugger), here or on another machine, let it go on (fg,"
    " kill -CONT) or end it; one that blocks its event loop after a change needs the option eager-entry-lock off"
)
IN_A_CLUSTER = "; or GlusterFS is moving the file: gluster volume status VOLUME tasks"


@define(eq=False)
class LongWaits:
    """Watches the blocking lock requests of one client."""

    client: Translator
    server: str
    in_cluster: bool = False
    _waiting: dict[Pending, tuple[float, str]] = field(init=False, factory=dict)
    """Requests that no warning has covered yet, oldest first, each with its start time and what it waits for."""
    _watching: bool = field(init=False, default=False)
    _told_at: float = field(init=False, default=-math.inf)

    def follow(self, fop: str, args: Sequence[Any], request: Pending) -> None:
        """Watch a request. Call this for every blocking lock request."""
        if fop == "lk":
            return
        self._waiting[request] = request.sent_at, _subject(fop, args)
        request.when_settled(lambda: self._forget(request))
        if not self._watching:
            self._watching = True
            self.client.tasks.start_daemon(self._watch())

    def _forget(self, request: Pending) -> None:
        self._waiting.pop(request, None)

    async def _watch(self) -> None:
        clock = self.client.seams.clock
        while self._waiting:
            request, (since, subject) = next(iter(self._waiting.items()))
            await clock.sleep(max(0.0, max(since + LONG_SECONDS, self._told_at + AGAIN_SECONDS) - clock.monotonic()))
            if request in self._waiting:
                self._told_at = clock.monotonic()
                self._waiting.clear()
                where = f"{self.client.name} ({self.server})"
                advice = ADVICE + (IN_A_CLUSTER if self.in_cluster else "")
                log.warning("waiting for another program, which has locked %s on %s: %s", subject, where, advice)
        self._watching = False


def _subject(fop: str, args: Sequence[Any]) -> str:
    """Describe the locked object for a warning. `args` starts with the domain, the object and any entry name."""
    if fop in ("entrylk", "fentrylk"):
        return f"the name {os.fsdecode(args[2])!r}" if args[2] else "a directory"
    return "a file or directory"

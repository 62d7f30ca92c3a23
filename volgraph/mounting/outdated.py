"""Invalidation of the kernel's cached attributes, data and directory entries after changes by other clients."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from queue import SimpleQueue

import anyio.to_thread

from volgraph.graph import NULL_GFID, Gfid, ObjectsChanged
from volgraph.graph.hearing import hear_changes, hear_no_more

from . import kernel
from .device import Device
from .nodes import Place

log = logging.getLogger("volgraph.mount")

ANYTHING = (NULL_GFID, b"/")
"""Sentinel for "all objects". No real entry can have this name."""
PAUSE_SECONDS = 0.01
"""Pause after a scan of all entries, to let the event loop run."""
AGAIN_SECONDS = 0.05
"""Delay before resending a notification that arrived too early.

The kernel knows an object only once the process that looked it up has been scheduled again.
"""
DROP_SECONDS = 0.2
"""How long a request waits for an entry to be dropped.

The wait is bounded because the calling process may itself hold that directory's lock.
"""
TOLD_SECONDS = 5.0
"""How long a lock grant waits for pending invalidations, which a process that hangs in a directory can block."""


class Outdated:
    """Sends invalidations to the kernel from a separate thread.

    An invalidation can block on a process that holds the directory's lock, while that process waits for a reply from
    the event loop.
    """

    def __init__(self, device: Device) -> None:
        self._device = device
        self._session = device.session
        self._loop = asyncio.get_running_loop()
        self._queue: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self._queued: set[tuple[Gfid, bytes]] = set()
        self._given = self._done = 0
        """The number of jobs submitted to the thread, and the number completed."""
        self._thread = threading.Thread(target=self._work, name="volgraph mount", daemon=True)
        self._thread.start()
        self._session.outdated = self
        hear_changes(self._session.top, self._heard, self._session.callers.client)

    async def stop(self) -> None:
        """Stop the thread. Call this while the event loop still serves requests, or the thread may block forever."""
        hear_no_more(self._session.top, self._heard)
        self._session.outdated = None
        self._queue.put(None)
        await anyio.to_thread.run_sync(self._thread.join)

    async def all_told(self, seconds: float = TOLD_SECONDS) -> None:
        """Wait at most `seconds` until the kernel has received the invalidations queued so far."""
        if self._done < self._given:
            reached = asyncio.Event()
            self._give(partial(self._loop.call_soon_threadsafe, reached.set))
            with anyio.move_on_after(seconds):
                await reached.wait()

    async def drop_name(self, place: Place) -> None:
        """Make the kernel drop an entry that no longer exists, with everything cached below it."""
        self._give(partial(self._send, kernel.outdated_name(*place, flags=0)))
        await self.all_told(DROP_SECONDS)

    def _heard(self, event: ObjectsChanged) -> None:
        if not self._device.ready.settled:
            return  # nothing is cached yet, and Linux rejects notifications before the INIT reply
        self._session.overtaken |= self._session.describing
        for each in event.objects or (ANYTHING,):
            if (node := self._session.nodes.known(each[0])) is not None:
                node.ask_again()
            self._tell_soon(each)

    def _tell_soon(self, changed: tuple[Gfid, bytes], is_last_try: bool = False) -> None:
        if changed not in self._queued:
            self._queued.add(changed)
            self._give(partial(self._tell, changed, is_last_try))

    def _give(self, job: Callable[[], object]) -> None:
        self._given += 1
        self._queue.put(job)

    # --- in the thread -----------------------------------------------------------------------------------------------

    def _work(self) -> None:
        while (job := self._queue.get()) is not None:
            job()
            self._done += 1

    def _tell(self, changed: tuple[Gfid, bytes], is_last_try: bool) -> None:
        self._queued.discard(changed)  # before sending, so that any later change is queued again
        known = [self._send(message) for message in self._messages(*changed)]
        if changed != ANYTHING and known[:1] == [False] and not is_last_try:
            self._loop.call_soon_threadsafe(self._loop.call_later, AGAIN_SECONDS, self._tell_soon, changed, True)

    def _send(self, message: bytes) -> bool:
        """Send a notification. Return False if the kernel does not currently know the object or entry."""
        try:
            os.write(self._device.file, message)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENODEV, errno.ENOTCONN):  # the last two mean unmounted
                seconds = f"{self._session.cache:g} s, as --cache says"
                log.warning("programs may see old names or contents for %s: %s", seconds, error)
            return error.errno != errno.ENOENT
        return True

    def _messages(self, gfid: Gfid, name: bytes) -> Iterator[bytes]:
        nodes = self._session.nodes
        if (gfid, name) == ANYTHING:
            for number in nodes.numbers:
                yield kernel.outdated(number)
            for number, each in nodes.names:
                yield kernel.outdated_name(number, each)
            time.sleep(PAUSE_SECONDS)
        elif (node := nodes.known(gfid)) is not None:
            yield kernel.outdated(node.number)
            if name:
                yield kernel.outdated_name(node.number, name)
                return
            for place in node.places:  # GlusterFS reports a rename only as a change to the object
                yield kernel.outdated_name(*place)
            if node.is_directory:
                for number, each in nodes.names:
                    if number == node.number:
                        yield kernel.outdated_name(number, each)
                time.sleep(PAUSE_SECONDS)

"""What other clients change, the kernel forgets: the attributes, contents and names that it has cached of it."""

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
"""Stands for all objects. No change of a name looks like this."""
PAUSE_SECONDS = 0.01
"""After a search through all names, so that the event loop gets its turn."""
AGAIN_SECONDS = 0.05
"""The kernel knows an object only when the program that has asked for it has run again. News that came too early is
told again after this time."""
DROP_SECONDS = 0.2
"""How long a request waits until a name is dropped. Not for ever: its own program may have locked that directory."""
TOLD_SECONDS = 5.0
"""How long a lock is held back until the kernel has all news. A program that hangs in a directory holds them up."""


class Outdated:
    """A thread tells the kernel. There the telling may wait for a program that has just locked the same directory, and
    that program for an answer of the event loop."""

    def __init__(self, device: Device) -> None:
        self._device = device
        self._session = device.session
        self._loop = asyncio.get_running_loop()
        self._queue: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self._queued: set[tuple[Gfid, bytes]] = set()
        self._given = self._done = 0
        """How many jobs the thread was given, and has done."""
        self._thread = threading.Thread(target=self._work, name="volgraph mount", daemon=True)
        self._thread.start()
        self._session.outdated = self
        hear_changes(self._session.top, self._heard, self._session.callers.client)

    async def stop(self) -> None:
        """While the event loop still answers the kernel: otherwise the thread might wait for ever."""
        hear_no_more(self._session.top, self._heard)
        self._session.outdated = None
        self._queue.put(None)
        await anyio.to_thread.run_sync(self._thread.join)

    async def all_told(self, seconds: float = TOLD_SECONDS) -> None:
        """Wait until the kernel has the news that has come so far."""
        if self._done < self._given:
            reached = asyncio.Event()
            self._give(partial(self._loop.call_soon_threadsafe, reached.set))
            with anyio.move_on_after(seconds):
                await reached.wait()

    async def drop_name(self, place: Place) -> None:
        """Make the kernel drop a name that is gone, with all that it has cached below."""
        self._give(partial(self._send, kernel.outdated_name(*place, flags=0)))
        await self.all_told(DROP_SECONDS)

    def _heard(self, event: ObjectsChanged) -> None:
        if not self._device.ready.settled:
            return  # the kernel knows nothing yet, and Linux refuses news before its greeting is answered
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
        self._queued.discard(changed)  # before the kernel is told: a change from now on is told again
        known = [self._send(message) for message in self._messages(*changed)]
        if changed != ANYTHING and known[:1] == [False] and not is_last_try:
            self._loop.call_soon_threadsafe(self._loop.call_later, AGAIN_SECONDS, self._tell_soon, changed, True)

    def _send(self, message: bytes) -> bool:
        """False if the kernel does not know the object or the name: not yet, or not any more."""
        try:
            os.write(self._device.file, message)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENODEV, errno.ENOTCONN):  # the last two: it was unmounted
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
            for place in node.places:  # GlusterFS tells a rename of the object alone
                yield kernel.outdated_name(*place)
            if node.is_directory:
                for number, each in nodes.names:
                    if number == node.number:
                        yield kernel.outdated_name(number, each)
                time.sleep(PAUSE_SECONDS)

"""Change notifications from a server to a client that has subscribed with `handshake.TELL_CHANGES`."""

from __future__ import annotations

from collections.abc import Callable

from volgraph.graph import Gfid, ObjectsChanged, Translator
from volgraph.graph.hearing import hear_changes, hear_no_more
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.network import Connection
from volgraph.graph.seams import Seams
from volgraph.graph.tasks import Tasks

PAUSE_SECONDS = 0.01
"""Interval over which notifications are batched. The first change is sent immediately.

Batching keeps the cost to other clients low when one client writes a large file in small pieces.
"""
OBJECTS_MAX = 4096
"""If more objects than this are pending, the client is notified that anything may have changed."""
UNSENT_BYTES_MAX = 1 << 20


@define(eq=False)
class ToldChanges:
    """The pending notifications for one client. `send` takes the changed objects; an empty list means all objects."""

    volume: Translator
    client: str
    connection: Connection
    seams: Seams
    tasks: Tasks
    send: Callable[[list[tuple[Gfid, bytes]]], None]
    _waiting: dict[tuple[Gfid, bytes], None] = field(init=False, factory=dict)
    _any: bool = field(init=False, default=False)
    _telling: bool = field(init=False, default=False)
    _ended: bool = field(init=False, default=False)

    def __attrs_post_init__(self) -> None:
        hear_changes(self.volume, self._heard, self.client)

    def end(self) -> None:
        self._ended = True
        hear_no_more(self.volume, self._heard)

    def _heard(self, event: ObjectsChanged) -> None:
        self._waiting.update(dict.fromkeys(event.objects))
        if not event.objects or len(self._waiting) > OBJECTS_MAX:
            self._any = True
        if not self._telling:
            self._telling = True
            self.tasks.start_daemon(self._tell())

    def tell_now(self) -> None:
        """Send the pending notifications now.

        This is also called before an fcntl lock is granted, so that the new holder does not read data that it cached
        before the previous holder wrote.
        """
        if self._waiting or self._any:
            objects = [] if self._any else list(self._waiting)
            self._waiting.clear()
            self._any = False
            self.send(objects)

    async def _tell(self) -> None:
        while (self._waiting or self._any) and not self._ended:
            if self.connection.unsent < UNSENT_BYTES_MAX:
                self.tell_now()
            await self.seams.clock.sleep(PAUSE_SECONDS)
        self._telling = False

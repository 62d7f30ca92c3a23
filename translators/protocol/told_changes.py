"""A server tells a client what others have changed, if the client has asked for it (`handshake.TELL_CHANGES`)."""

from __future__ import annotations

from collections.abc import Callable

from volgraph.graph import Gfid, ObjectsChanged, Translator
from volgraph.graph.hearing import hear_changes, hear_no_more
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.network import Connection
from volgraph.graph.seams import Seams
from volgraph.graph.tasks import Tasks

PAUSE_SECONDS = 0.01
"""What is changed meanwhile is told together: a client that writes a long file in small pieces costs the others little.
The first change is told at once."""
OBJECTS_MAX = 4096
"""If more objects wait to be told, the client is told that any may have changed."""
UNSENT_BYTES_MAX = 1 << 20


@define(eq=False)
class ToldChanges:
    """What one client is still to be told. `send` sends objects; none at all stands for any object."""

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
        """Also before a program is granted a lock: it must not read what was there before the last holder wrote."""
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

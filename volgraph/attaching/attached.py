"""A client node that stands for the whole graph of another process on this machine."""

from __future__ import annotations

import errno
import json
import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import attrs

from volgraph.graph import Event, Graph, ParentUp, State, fail
from volgraph.graph.disk import Disk
from volgraph.graph.graph import exported_volume
from volgraph.translators.protocol.calls import Calls
from volgraph.translators.protocol.client import Client
from volgraph.translators.protocol.wire.xdr import Reader

from ..overlaps import bricks_of
from ..shell_words import spec_words
from .asking import STALE, Progress, ask, connect_to_door
from .description import Description, described, difference
from .door import waits_for_server
from .owners_process import why_silent

log = logging.getLogger("volgraph")

LOOK_AGAIN_SECONDS = 0.2
SILENT_SECONDS = 3.0
"""A client that has waited this long for a reply logs the likely cause."""
ANSWER_SECONDS_MAX = 1800.0
"""The timeout of a call. It is long because a slow disk may need many minutes for one fsync."""


@attrs.define(eq=False, repr=False)
class Attached(Client):
    """A `protocol/client` connected to the owner's control socket.

    There is no ping timeout. The owner is alive as long as the connection is, and no other process can acquire its
    bricks, however long it is silent.
    """

    bricks: dict[str, str] = attrs.field(init=False, factory=dict)
    """Brick directories by name. The control sockets are found through them."""
    description: Description = attrs.field(init=False, default=())
    whole: str = attrs.field(init=False, default="")
    """The name of the owner's top volume. This process may have opened only a subvolume, such as one replica."""
    copies: Mapping[str, Any] = attrs.field(init=False, factory=dict)
    """The replica states, as the owner last reported them."""
    _stale: Any = attrs.field(init=False, default=None)
    """The stale replicas, as the last owner reported them. The next owner gets them before any fop."""

    @classmethod
    def of(cls, graph: Graph, pid: str) -> Attached:
        """Create a client for the volume owned by process `pid`, to be used instead of `graph`."""
        top = exported_volume(graph.top)
        node = cls(
            "owner",
            remote_host=f"pid-{pid}",
            remote_subvolume=top.name,
            ping_timeout=0,
            frame_timeout=ANSWER_SECONDS_MAX,
            reconnect_interval=LOOK_AGAIN_SECONDS,
        )
        node.bricks, node.description = bricks_of(graph), described(top)
        return node

    @property
    def connection(self) -> Calls | None:
        """The connection that carries fops, or None."""
        return self._ready

    @property
    def has_owner(self) -> bool:
        """Whether this client is attached to an owner. The owner's volume may still be down."""
        return self._attached is not None

    @property
    def is_down_at_owner(self) -> bool:
        return self.has_owner and self._remote_state is State.DOWN

    async def ask(
        self, question: str, arguments: Mapping[str, Any] | None = None, progress: Progress | None = None
    ) -> Any:
        return await ask(self.seams, list(self.bricks.values()), question, arguments, progress)

    @property
    def pid(self) -> int:
        """The owner's pid, or 0 if there is no owner or it is in another container."""
        process = None if self._ready is None or self._ready.connection is None else self._ready.connection.process
        return 0 if process is None else process.pid

    @property
    def way_back(self) -> str:
        pid = self.remote_host.removeprefix("pid-")
        if self.has_owner:  # the owner responds, but its volume is down
            from volgraph.translators.storage.posix.missing import way_back_of

            away = [each for each in self.bricks.values() if not waits_for_server(each) and not os.path.isdir(each)]
            assert isinstance(self.graph, Graph)
            status = spec_words(self.graph).command("status")
            back = f"pid {pid} opens its disks again: try again in a few seconds, or see what this says: {status}"
            return "; ".join(dict.fromkeys(way_back_of(Disk(), each) for each in away)) or back
        return f"pid {pid} has the disks: {why_silent(int(pid) if pid.isdecimal() else 0)}"

    def notify(self, event: Event) -> None:
        if isinstance(event, ParentUp) and not self._attempts:
            self.tasks.start_daemon(self._say_why_silent())
        super().notify(event)

    def called_back(self, procedure: int, reader: Reader) -> None:
        if procedure != STALE:
            super().called_back(procedure, reader)
            return
        with suppress(ValueError, RecursionError):
            self._stale = json.loads(bytes(reader.rest()))

    async def _say_why_silent(self) -> None:
        """Log why the owner does not respond, once per owner and reason.

        A user who suspended the owner, with Ctrl-Z for example, may not know that other processes are waiting for it.
        """
        told = set[tuple[int, str]]()
        while True:
            await self.seams.clock.sleep(SILENT_SECONDS)
            if self._ready is None or self._ready.silent_seconds < SILENT_SECONDS:
                continue
            pid, why = self.pid, why_silent(self.pid)
            if (pid, why) not in told:
                told.add((pid, why))
                log.warning("%s waits for pid %d, which has the disks: %s", self.remote_subvolume, pid, why)

    async def _reach_server(self) -> Calls:
        """Connect to the current owner. Raise EBUSY if its volume differs, since each owner reads its own spec."""
        there = await self.ask("volume")
        if what := difference(self.description, there):
            raise fail(errno.EBUSY, f"the disks are in use with another spec: {what}")
        self.whole = there[-1]["name"]
        if self._stale:
            await self.ask("inherit_stale", self._stale)
        calls = self._new_calls()
        try:
            await connect_to_door(self.seams, list(self.bricks.values()), calls)
        except BaseException:
            calls.end("not attached")
            raise
        return calls

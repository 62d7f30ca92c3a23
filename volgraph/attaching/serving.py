"""The server behind the control sockets: `protocol/server` for fops, plus control requests."""

from __future__ import annotations

import errno
import json
import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar

import anyio
import attrs

from volgraph.graph import Event, Graph, Translator, children_first, fail
from volgraph.graph.errors import errno_of
from volgraph.graph.graph import exported_volume
from volgraph.graph.network import Connection
from volgraph.graph.types import Buffer
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.features.read_only import ReadOnly
from volgraph.translators.protocol.server import Server
from volgraph.translators.protocol.session import Session
from volgraph.translators.protocol.wire import dicts
from volgraph.translators.protocol.wire.rpc import CallHeader
from volgraph.translators.protocol.wire.xdr import Reader
from volgraph.translators.storage.posix import Posix

from ..volume import Volume
from .answers import QUESTIONS, stale_replicas
from .asking import ASK, PART, PART_BYTES, PROGRAM, PROGRESS, STALE

log = logging.getLogger("volgraph")


class DoorSession(Session):
    """One connection to a control socket. It either attaches as a client or sends control requests."""

    _server: DoorServer
    _answering = False
    _scope: anyio.CancelScope | None = None
    """The scope of the running request. It must be created in a task: anyio cannot detect asyncio in a callback."""

    _stale_reported: object = None

    def _attach(self, xid: int, options: dict[str, bytes]) -> None:
        super()._attach(xid, options)
        if self.serving is not None:
            self.serving.send = self._send_reply
            self._report_stale()

    def _send_reply(self, parts: Sequence[Buffer]) -> None:
        """A client learns that a replica is stale no later than it learns the result of the change that it missed."""
        self._report_stale()
        self.connection.send(parts)

    def _report_stale(self) -> None:
        if self.serving is not None and (stale := stale_replicas(self._server.mirrors)) != self._stale_reported:
            self._stale_reported = stale
            self._call_back(STALE, json.dumps(stale).encode())

    def stop(self) -> None:
        self._report_stale()
        super().stop()

    def answer_other(self, header: CallHeader, reader: Reader) -> None:
        if (header.program, header.procedure) != (PROGRAM, ASK) or self._answering:
            super().answer_other(header, reader)
            return
        self._answering = True
        self._server.tasks.start_daemon(self._answer_question(header.xid, bytes(reader.rest())))

    async def _answer_question(self, xid: int, asked: bytes) -> None:
        if self.ended:
            return
        with anyio.CancelScope() as self._scope, self._server.volume() as volume:
            try:
                request = json.loads(asked)
                work = QUESTIONS[request["question"]]
                self._server.look_at_disks()
                answer: Any = {"answer": await work(volume, request["arguments"], self._progress)}
            except OSError as error:
                answer = {"error": [errno_of(error), error.strerror or str(error), _subject(error)]}
            except (ValueError, KeyError, TypeError) as error:
                log.info("%s asked what this program does not understand: %r", self.connection.peer, error)
                answer = {"error": [errno.EPROTO, "the owner does not understand the question", None]}
            except Exception:
                log.exception("%s asked, and got no answer", self.connection.peer)
                answer = {"error": [errno.EIO, "a bug in the program that has the disks: its log tells more", None]}
            text = json.dumps(answer).encode()
            last = len(text) // PART_BYTES * PART_BYTES
            for start in range(0, last, PART_BYTES):
                self._call_back(PART, text[start : start + PART_BYTES])
            self._reply(xid, text[last:])
        self._answering, self._scope = False, None

    def _progress(self, step: Any) -> None:
        self._call_back(PROGRESS, json.dumps(step).encode())

    def use_other_door(self) -> None:
        """Disconnect, because the disk with this socket is being ejected.

        A client with a control request in flight gets its reply first, and then disconnects by itself.
        """
        if not self._answering:
            self.stop()

    def check_time_limits(self) -> None:
        self._report_stale()  # to an idle client
        if not self._answering:
            super().check_time_limits()

    def end(self, reason: str, in_order: bool = False) -> None:
        if self._scope is not None:
            self._scope.cancel()
        super().end(reason, in_order)


def _subject(error: OSError) -> str | None:
    return None if error.filename is None else str(error.filename)


@attrs.define(eq=False, repr=False)
class DoorServer(Server):
    """A server placed above the top of a graph that is already running."""

    session_type: ClassVar[type[Session]] = DoorSession
    listens: ClassVar[bool] = False

    mirrors: Sequence[Afr] = attrs.field(init=False, default=())

    @classmethod
    def above(cls, graph: Graph) -> DoorServer:
        server = cls("door", [exported_volume(graph.top)])
        server.mirrors = list(graph.find(Afr))
        graph.put_above(server)
        server.process_uuid = graph.seams.new_gfid().text
        server.start_daemons()
        return server

    @contextmanager
    def volume(self) -> Iterator[Volume]:
        graph = self.graph
        assert isinstance(graph, Graph)
        volume = Volume(graph)
        try:
            yield volume
        finally:
            volume.close()

    def look_at_disks(self) -> None:
        """Check immediately whether any brick directory was removed or replaced.

        Otherwise the owner would report the old directory as healthy, write to it and fill it until its next health
        check.
        """
        for node in children_first(self.child):
            if isinstance(node, Posix):
                node.look_at_place()

    def come_in(self, connection: Connection) -> DoorSession:
        session = self._accept(connection)
        assert isinstance(session, DoorSession)
        return session

    def notify(self, event: Event) -> None:
        if event.rises:
            super().notify(event)

    def admitted(self, connection: Connection, options: Mapping[str, bytes]) -> Translator:
        """Return the subvolume to serve. The socket's permissions have already limited access to this user and root.

        A node below the top is served read-only. Reading one replica is useful for a file in conflict, but a write that
        bypassed the mirror would make the replicas diverge.
        """
        if not connection.peer.startswith("unix:"):
            raise fail(errno.EACCES, "only programs of this machine may come in here")
        self.look_at_disks()
        name = dicts.old_text(options, "remote-subvolume")
        if name == self.child.name:
            return self.child
        part = next((node for node in children_first(self.child) if node.name == name), None)
        if part is None:
            raise fail(errno.ENOENT, f"no volume {name!r:.200} here")
        readable = ReadOnly(part.name, [part])
        readable.state = part.state
        return readable

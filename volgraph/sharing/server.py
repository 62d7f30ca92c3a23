"""The server behind the control sockets: `protocol/server` for fops, plus control requests."""

from __future__ import annotations

import errno
import json
import logging
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ClassVar

import anyio
import attrs

from volgraph.graph import Event, Graph, State, Translator, children_first, fail
from volgraph.graph.admin import Handover, LocalDisk, find_all
from volgraph.graph.errors import errno_of
from volgraph.graph.graph import exported_volume
from volgraph.graph.net.base import Connection
from volgraph.graph.status import one_line
from volgraph.graph.status.diagnosis import absences, needs_decision, quarantines
from volgraph.graph.status.probe import query
from volgraph.graph.status.tree import node_as_json, problem_as_json
from volgraph.graph.types import Buffer
from volgraph.translators.features.read_only import ReadOnly
from volgraph.translators.protocol.server.server import Server
from volgraph.translators.protocol.server.session import Session
from volgraph.translators.protocol.wire import codecs
from volgraph.translators.protocol.wire.rpc import CallHeader
from volgraph.translators.protocol.wire.xdr import Reader

from ..admin import accept, balance, children_of_mirrors, drain, eject, forget, look_over, undo_drain
from ..vfs.client import what_is_down
from ..volume import Volume
from .fingerprint import described
from .rpc import ASK, PART, PART_BYTES, PROGRAM, PROGRESS, STALE, Progress, moved_as_json, report_as_json

if TYPE_CHECKING:
    from volgraph.graph.admin import MigrationReport

# --- control request handlers -----------------------------------------------------------------------------------------
# `OwnerProxy` sends these requests. Each handler returns a JSON value.

PROGRESS_SECONDS = 0.5


async def _volume(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    return described(exported_volume(volume.graph.top))


async def _status(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    """Return the status of the subvolume that the client opened. For the whole volume, include servers above it."""
    top = volume.graph.top
    part = arguments["volume"]
    return node_as_json(await query(top if part == exported_volume(top).name else volume.graph.node(part)))


async def _pending(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    return report_as_json(await volume.pending(arguments["path"]))


async def _heal(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    return report_as_json(await volume.heal(**arguments, progress=lambda step: progress(report_as_json(step))))


async def _accept(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    anyway = arguments.get("anyway", True)  # older clients omit it
    return report_as_json(await accept(volume.graph, arguments["name"], arguments["join"], anyway))


async def _forget(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    left = await forget(volume.graph, arguments["name"], arguments["anyway"])
    incomplete = {copy: [os.fsdecode(path) for path in paths] for copy, paths in left.incomplete.items()}
    return {"empty": left.empty, "incomplete": incomplete}


async def _eject(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    return await eject(volume.graph, arguments["name"], arguments["undo"])


async def _look_over(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    found = await look_over(volume.graph, **arguments)
    return [[each.kind, os.fsdecode(each.path), list(each.children), each.note] for each in found]


async def _drain(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    return moved_as_json(await drain(volume.graph, arguments["name"], _rate_limited(volume, progress)))


async def _undo_drain(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    await undo_drain(volume.graph, arguments["name"])


async def _balance(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    knows_copies = "fewer_copies" in arguments  # older clients omit it and cannot parse a count of copies
    moved = await balance(volume.graph, _rate_limited(volume, progress), arguments.get("fewer_copies", False))
    return moved_as_json(moved, with_copies=knows_copies)


def _rate_limited(volume: Volume, progress: Progress) -> Callable[[MigrationReport], None]:
    """Return a callback that forwards progress at most every `PROGRESS_SECONDS`, not for every chunk copied."""
    next_at = 0.0

    def step(moved: MigrationReport) -> None:
        nonlocal next_at
        now = volume.graph.seams.clock.monotonic()
        if now >= next_at:
            next_at = now + PROGRESS_SECONDS
            progress(moved_as_json(moved, with_left=False))

    return step


async def _copies(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    names = children_of_mirrors(volume.graph)
    away = [node.name for node in volume.graph.nodes if node.name in names and node.state is State.DOWN]
    quarantined = [problem for node in volume.graph.nodes for problem in quarantines(node).values()]
    kept_out = {each.node: one_line(each.message, each.remedies) for each in quarantined}  # only older clients read it
    return {"kept_out": kept_out, "names": names, "away": away}


async def _missing(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    problems = await absences(volume.graph.nodes)
    if arguments.get("problems"):
        return list(map(problem_as_json, problems))
    return [one_line(each.message, each.remedies) for each in problems]  # for an older client


async def _down(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    return what_is_down(volume.graph)


async def _advice(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    problems = await needs_decision(volume.graph.nodes)
    if arguments.get("problems"):
        return list(map(problem_as_json, problems))
    return {each.node: one_line(each.message, each.remedies) for each in problems}  # for an older client


def stale_replicas(mirrors: Mapping[Translator, Handover]) -> dict[str, Mapping[str, Sequence[str]]]:
    """Map each mirror and stale replica to the replicas that have the changes it missed.

    Only those replicas journal that fact. If they are offline when the next owner starts, only the clients of this
    owner can pass it on.
    """
    return {node.name: stale for node, mirror in mirrors.items() if (stale := mirror.stale_replicas())}


async def _inherit_stale(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    """Take over `stale_replicas` of the previous owner."""
    for node, mirror in find_all(volume.graph.nodes, Handover).items():
        mirror.inherit_stale_replicas(arguments.get(node.name, {}))


async def _release_bricks(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    """Release the bricks to a long-running process, if this one was only started as a successor."""
    from ..daemon.daemon import make_way

    make_way(volume.graph)


CONTROL_HANDLERS: Mapping[str, Callable[[Volume, Mapping[str, Any], Progress], Awaitable[Any]]] = {
    "volume": _volume,
    "status": _status,
    "pending": _pending,
    "heal": _heal,
    "accept": _accept,
    "forget": _forget,
    "eject": _eject,
    "look_over": _look_over,
    "drain": _drain,
    "undo_drain": _undo_drain,
    "balance": _balance,
    "copies": _copies,
    "missing": _missing,
    "down": _down,
    "advice": _advice,
    "inherit_stale": _inherit_stale,
    "make_way": _release_bricks,
}


# --- the server -------------------------------------------------------------------------------------------------------

log = logging.getLogger("volgraph")


class ControlSession(Session):
    """One connection to a control socket. It either attaches as a client or sends control requests."""

    _server: ControlServer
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
        self._server.tasks.start_daemon(self._handle_control_request(header.xid, bytes(reader.rest())))

    async def _handle_control_request(self, xid: int, asked: bytes) -> None:
        if self.ended:
            return
        with anyio.CancelScope() as self._scope, self._server.volume() as volume:
            try:
                request = json.loads(asked)
                work = CONTROL_HANDLERS[request["question"]]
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

    def use_other_socket(self) -> None:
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
class ControlServer(Server):
    """A server placed above the top of a graph that is already running."""

    session_type: ClassVar[type[Session]] = ControlSession
    listens: ClassVar[bool] = False

    mirrors: Mapping[Translator, Handover] = attrs.field(init=False, factory=dict)

    @classmethod
    def above(cls, graph: Graph) -> ControlServer:
        server = cls("door", [exported_volume(graph.top)])
        server.mirrors = find_all(graph.nodes, Handover)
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
        for disk in find_all(children_first(self.child), LocalDisk).values():
            disk.check_location()

    def accept_client(self, connection: Connection) -> ControlSession:
        session = self._accept(connection)
        assert isinstance(session, ControlSession)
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
        name = codecs.old_text(options, "remote-subvolume")
        if name == self.child.name:
            return self.child
        part = next((node for node in children_first(self.child) if node.name == name), None)
        if part is None:
            raise fail(errno.ENOENT, f"no volume {name!r:.200} here")
        readable = ReadOnly(part.name, [part])
        readable.state = part.state
        return readable

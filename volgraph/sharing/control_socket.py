"""The control sockets on which the owner of a volume listens, one beside each brick.

A process without clients pays only for the sockets: the server code is imported when the first client connects. Each
brick creates and removes its socket file where it makes its other system calls, because its disk may hang.
"""

import errno
import os
import socket
from contextlib import ExitStack, suppress
from functools import partial

import anyio
from attrs import define

from volgraph.graph import Graph, State
from volgraph.graph.admin import STATE_DIRECTORY, Handover, LocalDisk, find_all
from volgraph.graph.host import IS_LINUX, process_key
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.net.asyncio import Sockets
from volgraph.graph.net.base import Connection, Listener, Receiver
from volgraph.graph.net.unix import listen_at
from volgraph.graph.runtime.local_files import runtime_dir

from .address import SOCKET_NAME, fallback_socket_path, socket_of
from .plugins import settings_of
lazy from .server import ControlServer, ControlSession

log = get_logger()

type Sessions = list[ControlSession]  # an alias is not evaluated with the class, so the import stays lazy

HEAL_SECONDS = 5.0
"""How long clients wait for crash recovery after an owner was killed. Longer heals continue while they are served."""


@define(eq=False)
class ControlSocket:
    """The control socket of one brick."""

    path: str
    listener: Listener
    inode: int
    sessions: Sessions
    """The sessions that connected through this socket."""
    brick: LocalDisk | None = None
    """The brick, if its disk holds the file or may do so."""
    is_on_failed_disk: bool = False
    """If so, the file is left for the next owner to remove, because an unlink may hang."""

    def close(self) -> None:
        self.listener.close()
        with best_effort(log):
            if self.brick is None:
                self._unlink()
            elif not self.is_on_failed_disk:
                self.brick.run_on_disk(self._unlink)

    def _unlink(self) -> None:
        if _inode(self.path) == self.inode:  # another disk may be mounted there now
            os.unlink(self.path)


class ControlSockets:
    """The control sockets of one graph."""

    def __init__(self, graph: Graph) -> None:
        self._graph = graph
        self._control_sockets: dict[str, ControlSocket] = {}
        """By brick directory, which a reload keeps while it replaces the node."""
        self._server: ControlServer | None = None
        self._process = process_key()

    async def keep_listening(self, after: float) -> None:
        """Keep the control sockets open. Runs as a daemon task of the graph.

        Listening starts after `after` seconds, once the top node is known to be up or down. If it is down, clients are
        given the reason. A brick that comes online later gets its socket then.
        """
        if after:
            await self._graph.seams.clock.sleep(after)
        try:
            while self._graph.top.state is State.UNKNOWN:
                await self._graph.next_change()
            with anyio.move_on_after(HEAL_SECONDS):
                await self._finish_interrupted()
            while True:
                async with self._graph.stable():
                    states = self._brick_states()
                    self._close_unused()
                    await self._open_missing()
                if states == self._brick_states():
                    await self._graph.next_change()
        finally:
            self._close()

    def _brick_states(self) -> list[tuple[State, bool]]:
        return [(node.state, brick.holds_disk) for node, brick in find_all(self._graph.nodes, LocalDisk).items()]

    async def _finish_interrupted(self) -> None:
        """Heal the changes that were in progress when the previous owner was killed.

        Otherwise a client could read old data, and later new data, with no write in between.
        """
        if not any(disk.was_interrupted for disk in find_all(self._graph.nodes, LocalDisk).values()):
            return
        for mirror in find_all(self._graph.nodes, Handover).values():
            with best_effort(log):  # the healer retries while clients are served
                await mirror.recover()

    async def _open_missing(self) -> None:
        for node, brick in find_all(self._graph.nodes, LocalDisk).items():
            if brick.directory in self._control_sockets or node.state is not State.UP:
                continue
            try:
                self._control_sockets[brick.directory] = await self._open_socket(brick)
            except OSError as error:
                log.info("%s: other processes cannot attach through %s: %s", node.name, brick.directory, error)

    def _close_unused(self) -> None:
        """Close the socket of each brick that was ejected or has left the spec, provided another socket remains.

        A socket prevents unmounting, as does every connection through it. After an eject, the clients reconnect through
        another brick. After a reload they stay, because they would lose their locks.
        """
        bricks = {}
        for node, brick in find_all(self._graph.nodes, LocalDisk).items():
            bricks[brick.directory] = brick
            if (control := self._control_sockets.get(brick.directory)) and not brick.may_hang:
                control.brick, control.is_on_failed_disk = brick, node.state is State.DOWN and brick.holds_disk
        left = [each for each in self._control_sockets if each not in bricks or not bricks[each].holds_disk]
        if len(left) < len(self._control_sockets) or not bricks:
            for directory in left:
                control = self._control_sockets.pop(directory)
                control.close()
                if directory in bricks:
                    for session in control.sessions:
                        session.use_other_socket()

    async def _open_socket(self, brick: LocalDisk) -> ControlSocket:
        if not brick.may_hang:
            try:
                return await self._beside(brick)
            except OSError as error:
                if error.errno == errno.ENOTCONN:  # it gets its socket when it is up again
                    raise
                log.info("%s: cannot create a socket on its disk: %s", brick.directory, error)
        return await self._elsewhere(brick.directory)

    async def _elsewhere(self, directory: str) -> ControlSocket:
        runtime_dir()
        path = fallback_socket_path(directory, os.geteuid())
        with suppress(FileNotFoundError):
            os.unlink(path)
        sessions: Sessions = []
        with anyio.CancelScope(shield=True):
            listener = await self._graph.seams.network.listen(path, 0, partial(self._on_connect, sessions))
        return ControlSocket(path, listener, _inode(path), sessions)

    async def _beside(self, brick: LocalDisk) -> ControlSocket:
        """Listen inside the brick. We hold its lock, so a socket left by an earlier owner can be removed."""
        path, inode = os.path.join(brick.directory, STATE_DIRECTORY, SOCKET_NAME), 0
        sessions: Sessions = []
        network, accept = self._graph.seams.network, partial(self._on_connect, sessions)

        def remove_old() -> None:
            with suppress(FileNotFoundError):
                os.unlink(path)

        def bind(unbound: socket.socket) -> None:
            nonlocal inode
            remove_old()
            with socket_of(brick.directory) as short:
                listen_at(unbound, short)
            inode = _hand_to_owner(path)

        if isinstance(network, Sockets):
            with ExitStack() as undo:
                made = undo.enter_context(socket.socket(socket.AF_UNIX))
                await brick.run_on_disk(partial(bind, made))
                with anyio.CancelScope(shield=True):  # a cancellation would leak the listener
                    listener = await network.accept_on(made, accept)
                undo.pop_all()
        else:
            await brick.run_on_disk(remove_old)
            with socket_of(brick.directory) as short, anyio.CancelScope(shield=True):
                listener = await network.listen(short, 0, accept)
            inode = _hand_to_owner(path)
        return ControlSocket(path, listener, inode, sessions, brick)

    def _on_connect(self, sessions: Sessions, connection: Connection) -> Receiver:
        if self._server is None:
            self._server = ControlServer.above(self._graph)
        session = self._server.accept_client(connection)
        sessions[:] = [*(each for each in sessions if not each.ended), session]
        return session

    def _close(self) -> None:
        """Stop accepting clients, and finish the calls in flight."""
        if process_key() != self._process:  # a forked child must not close its parent's sockets
            return
        while self._control_sockets:
            self._control_sockets.popitem()[1].close()
        if self._server is not None:
            self._server.stop_serving()


def prepare_sharing(graph: Graph) -> None:
    """Prepare a graph for sharing. Call it before the start: it records the settings that clients compare with."""
    graph.options.control_socket = True
    for node in graph.nodes:
        settings_of(node)


def start_listener(graph: Graph, after: float = 0) -> None:
    if IS_LINUX:
        graph.tasks.start_daemon(ControlSockets(graph).keep_listening(after))


def _hand_to_owner(path: str) -> int:
    """Let the brick's user connect to a socket that root has created. Return its inode number."""
    with best_effort(log):
        if os.geteuid() == 0 and (parent := os.stat(os.path.dirname(path))).st_uid:
            os.chown(path, parent.st_uid, parent.st_gid)
    return _inode(path)


def _inode(path: str) -> int:
    """Return the inode number, or 0 if the path does not exist. A simulated socket has no file."""
    try:
        return os.lstat(path).st_ino
    except OSError:
        return 0

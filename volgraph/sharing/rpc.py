"""Control sockets: the owner's listeners, the RPC client, and the JSON encoding of reports.

The owner listens beside each brick, for other processes on this machine. A process without clients pays only for the
sockets: the server code is imported when the first client connects.

Each control request uses its own connection and carries JSON, not fops. The owner sends any number of callbacks, then
the reply. The client may close the connection at any time, which cancels the request.
"""

from __future__ import annotations

import errno
import hashlib
import json
import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

import anyio
import attrs

from volgraph.graph import Gfid, Graph, ProtocolError, Seams, State, fail
from volgraph.graph._attrs import define
from volgraph.graph.net.base import Connection, Listener, Peer, Receiver
from volgraph.graph.runtime.syscalls import Disk, folder_of, runtime_dir
from volgraph.translators.cluster.afr.report import Conflict, HealItem, HealReport, NameChange, NamedPath, Version
from volgraph.translators.cluster.unify.maintenance.migrate import Left, Moved
from volgraph.translators.protocol.client.connection import Calls
from volgraph.translators.protocol.client.handshake import reason_of
from volgraph.translators.protocol.wire.xdr import Reader
from volgraph.translators.storage.posix import Posix
from volgraph.translators.storage.posix.disk.lockfile import FOLDER, SOCKET_NAME
from volgraph.translators.storage.posix.disk.paths import may_hang

if TYPE_CHECKING:
    from .server import ControlServer, ControlSession

log = logging.getLogger("volgraph")

HEAL_SECONDS = 5.0
"""How long clients wait for crash recovery after an owner was killed. Longer heals continue while they are served."""


@contextmanager
def socket_of(directory: str) -> Iterator[str]:
    """Yield the path of a brick's control socket. It goes through /proc, as socket paths are limited to 107 bytes."""
    folder = os.open(os.path.join(directory, FOLDER), os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        yield f"/proc/self/fd/{folder}/{os.fsdecode(SOCKET_NAME)}"
    finally:
        os.close(folder)


def on_network_filesystem(directory: str) -> bool:
    """Return whether a brick is on a file system that may hang, such as NFS.

    Serving the control socket must never access such a brick: the owner would hang, and its clients with it.
    """
    return may_hang(Disk(), directory)


def fallback_socket_path(directory: str, uid: int) -> str:
    """Return the socket path, in a per-user directory, for a brick that may hang or has no sockets (exFAT)."""
    place = os.path.abspath(directory) if on_network_filesystem(directory) else os.path.realpath(directory)
    return f"{folder_of(uid)}/{hashlib.sha256(os.fsencode(place)).hexdigest()[:32]}.sock"


@define(eq=False)
class ControlSocket:
    """The control socket of one brick."""

    path: str
    listener: Listener
    inode: int
    guests: list[ControlSession]
    """The sessions that connected through this socket."""

    def close(self) -> None:
        self.listener.close()
        with suppress(OSError):
            if _inode(self.path) == self.inode:  # otherwise another disk is mounted there now
                os.unlink(self.path)


class Door:
    """The control sockets of one graph."""

    def __init__(self, graph: Graph) -> None:
        self._graph = graph
        self._control_sockets: dict[Posix, ControlSocket] = {}
        self._server: ControlServer | None = None
        self._process = os.getpid()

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
                self._close_ejected()
                await self._open_missing()
                await self._graph.next_change()
        finally:
            self._close()

    async def _finish_interrupted(self) -> None:
        """Heal the changes that were in progress when the previous owner was killed.

        Otherwise a client could read old data, and later new data, with no write in between.
        """
        bricks = [brick for brick in self._graph.find(Posix) if brick.state is State.UP]
        if all(brick.brick.owner.ended_cleanly for brick in bricks):
            return
        from volgraph.translators.cluster.afr import Afr

        for afr in self._graph.find(Afr):
            if afr.self_heal_daemon:
                with suppress(OSError):  # the healer retries while clients are served
                    await afr.crawler.finish_interrupted()

    async def _open_missing(self) -> None:
        for brick in self._graph.find(Posix):
            if brick in self._control_sockets or brick.state is not State.UP:
                continue
            try:
                self._control_sockets[brick] = await self._open_socket(brick)
            except OSError as error:
                log.info("%s: other programs cannot come in through %s: %s", brick.name, brick.directory, error)

    def _close_ejected(self) -> None:
        """Close the socket of each ejected brick, provided another socket remains.

        A socket prevents unmounting, as does every connection through it. The clients reconnect through another brick.
        """
        left = [brick for brick in self._control_sockets if not brick.holds_disk]
        if len(left) < len(self._control_sockets):
            for brick in left:
                entrance = self._control_sockets.pop(brick)
                entrance.close()
                for guest in entrance.guests:
                    guest.use_other_socket()

    async def _open_socket(self, brick: Posix) -> ControlSocket:
        if not brick.works_apart:
            try:
                return await self._beside(brick.directory)
            except OSError as error:
                log.info("%s: its disk takes no socket: %s", brick.name, error)
        return await self._elsewhere(brick.directory)

    async def _elsewhere(self, directory: str) -> ControlSocket:
        runtime_dir()
        path = fallback_socket_path(directory, os.geteuid())
        with suppress(FileNotFoundError):
            os.unlink(path)
        guests: list[ControlSession] = []
        with anyio.CancelScope(shield=True):
            listener = await self._graph.seams.network.listen(path, 0, partial(self._on_connect, guests))
        return ControlSocket(path, listener, _inode(path), guests)

    async def _beside(self, directory: str) -> ControlSocket:
        """Listen inside the brick. We hold its lock, so a socket left by an earlier owner can be removed."""
        path = os.path.join(directory, FOLDER, os.fsdecode(SOCKET_NAME))
        with suppress(FileNotFoundError):
            os.unlink(path)
        folder = os.stat(os.path.dirname(path))
        guests: list[ControlSession] = []
        with socket_of(directory) as short, anyio.CancelScope(shield=True):  # cancelling `listen` would leak a socket
            listener = await self._graph.seams.network.listen(short, 0, partial(self._on_connect, guests))
        if os.geteuid() == 0 and folder.st_uid:  # let the brick's user connect too
            with suppress(OSError):
                os.chown(path, folder.st_uid, folder.st_gid)
        return ControlSocket(path, listener, _inode(path), guests)

    def _on_connect(self, guests: list[ControlSession], connection: Connection) -> Receiver:
        if self._server is None:
            from .server import ControlServer

            self._server = ControlServer.above(self._graph)
        guest = self._server.accept_client(connection)
        guests[:] = [*(each for each in guests if not each.ended), guest]
        return guest

    def _close(self) -> None:
        """Stop accepting clients, and finish the calls in flight."""
        if os.getpid() != self._process:  # a forked child must not close its parent's sockets
            return
        while self._control_sockets:
            self._control_sockets.popitem()[1].close()
        if self._server is not None:
            self._server.stop_serving()


def _inode(path: str) -> int:
    """Return the inode number, or 0 if the path does not exist. A simulated socket has no file."""
    try:
        return os.lstat(path).st_ino
    except OSError:
        return 0


# --- the RPC client ---------------------------------------------------------------------------------------------------

T = TypeVar("T")

PROGRAM, VERSION, ASK = 0x766F6C67, 1, 1
"""The RPC program that only the control socket serves, its version, and its only procedure."""
PROGRESS, PART = 1001, 1002
"""Callbacks: a progress report, and the next chunk of a reply that is too long for one message."""
STALE = 1003
"""Callback to an attached client: the stale replicas, as JSON (see `server.stale_replicas`)."""
PART_BYTES = 1 << 20

CONNECT_SECONDS = 5.0

Progress: TypeAlias = Callable[[Any], object]

NOT_LISTENING = frozenset((errno.ENOENT, errno.ECONNREFUSED, errno.ECONNRESET, errno.ENOTDIR))
"""Errors that mean the owner is not listening yet, or has exited."""


async def connect_to_owner(seams: Seams, directories: Sequence[str], calls: Calls) -> None:
    """Connect to the first control socket that accepts.

    Raise EACCES if the listener belongs to an untrusted user, and ECONNREFUSED if no socket accepts.
    """
    for directory in directories:
        for door in _socket_paths(directory):
            try:
                with door as path:
                    calls.connection = await seams.network.connect(path, 0, calls)
            except OSError as error:
                if error.errno not in NOT_LISTENING:
                    raise
                continue
            _check_owner(directory, calls.connection.process)
            return
    raise fail(errno.ECONNREFUSED, "no program shares these disks")


def _socket_paths(directory: str) -> Iterator[AbstractContextManager[str]]:
    """Yield a context manager for each path at which the brick's owner may be listening."""
    users = {os.geteuid()}
    if not on_network_filesystem(directory):
        yield socket_of(directory)
        if os.geteuid() == 0:  # only root can enter another user's directory
            users.add(_user_of(directory))
    for user in sorted(users):
        yield nullcontext(fallback_socket_path(directory, user))


def _user_of(directory: str) -> int:
    try:
        return os.stat(os.path.join(directory, FOLDER)).st_uid
    except OSError:
        return 0


def _check_owner(directory: str, process: Peer | None) -> None:
    """Raise EACCES unless the peer runs as root, this user or the brick's user. Others could serve forged files."""
    trusted = {0, os.geteuid()} | (set() if on_network_filesystem(directory) else {_user_of(directory)})
    if process is None or process.uid not in trusted:
        raise fail(errno.EACCES, f"brick {directory}: a process of another user answers for it")


async def ask(
    seams: Seams,
    directories: Sequence[str],
    question: str,
    arguments: Mapping[str, Any] | None = None,
    progress: Progress | None = None,
) -> Any:
    """Send a request to the owner and return its reply as a JSON value.

    An `OSError` in the owner is raised again here. Raise ENOTCONN if the owner exits during the request, EPROTO if the
    reply is malformed, and ETIMEDOUT if connecting times out.
    """
    asker = _CallbackReceiver(progress)
    calls = Calls(asker, seams.clock.monotonic, 0, 0)
    asker.calls = calls
    try:
        with anyio.fail_after(CONNECT_SECONDS):
            await connect_to_owner(seams, directories, calls)
        request = json.dumps({"question": question, "arguments": arguments or {}}).encode()
        last = await calls.ask(PROGRAM, VERSION, ASK, request, lambda reader: bytes(reader.rest()))
        answer = json.loads(b"".join([*asker.parts, last]))
        if "error" in answer:
            code, text, subject = answer["error"]
            raise OSError(int(code), str(text), *([] if subject is None else [str(subject)]))
        return answer["answer"]
    except (ProtocolError, ValueError, TypeError, KeyError, RecursionError) as error:
        raise fail(errno.EPROTO, f"the program that has the disks does not speak as this one: {error}") from None
    except TimeoutError as error:
        raise fail(errno.ETIMEDOUT, f"the program that has the disks: {reason_of(error)}") from None
    except OSError:
        if asker.failed is not None:
            raise asker.failed from None
        raise
    finally:
        calls.end("the question is answered")


def read(value_of: Callable[[Any], T], told: Any) -> T:
    """Decode a reply with `value_of`. Raise EPROTO if it is malformed."""
    try:
        return value_of(told)
    except (ValueError, TypeError, KeyError, AttributeError, IndexError) as error:
        raise fail(errno.EPROTO, f"the answer of the program that has the disks: {error!r:.200}") from None


class _CallbackReceiver:
    """Receives the callbacks of one request."""

    name = "the program that has the disks"

    def __init__(self, progress: Progress | None) -> None:
        self.parts: list[bytes] = []
        self.failed: Exception | None = None
        """The exception raised by `progress`. It aborts the request, as it would within one process."""
        self._progress = progress
        self.calls: Calls | None = None

    def connection_ended(self, calls: Calls, reason: str) -> None:
        pass

    def called_back(self, procedure: int, reader: Reader) -> None:
        if procedure == PART:
            self.parts.append(bytes(reader.rest()))
        elif procedure == PROGRESS and self._progress is not None and self.failed is None:
            try:
                self._progress(json.loads(bytes(reader.rest())))
            except Exception as error:
                self.failed = error
                assert self.calls is not None
                self.calls.end("broken off")


# --- JSON encoding of heal and migration reports ----------------------------------------------------------------------


def report_as_json(report: HealReport) -> Any:
    parts = (report.healed, report.pending, report.split_brain, report.failed)
    return [[_item_as_json(item) for item in items] for items in parts]


def _item_as_json(item: HealItem) -> Any:
    path = None if item.path is None else os.fsdecode(item.path)
    conflicts = [
        [each.reason, os.fsdecode(each.name), [attrs.astuple(version) for version in each.versions]]
        for each in item.conflicts
    ]
    names = [[[each.copy, os.fsdecode(each.path)] for each in part] for part in (item.removed, item.came_back)]
    return [item.gfid.hex(), item.blamed, item.sources, item.reason, path, conflicts, *names]


def report_from_json(told: Any) -> HealReport:
    """Decode a heal report. Raise EPROTO if it is malformed."""
    return read(_report, told)


def _report(told: Any) -> HealReport:
    healed, pending, split_brain, failed = ([_item_from_json(item) for item in items] for items in told)
    return HealReport(healed, pending, split_brain, failed)


def _item_from_json(told: Any) -> HealItem:
    gfid, blamed, sources, reason, path, conflicts, *names = told  # older versions send no name changes
    removed, came_back = (
        tuple(NameChange(str(copy), os.fsencode(name)) for copy, name in part) for part in names or ((), ())
    )
    return HealItem(
        Gfid(bytes.fromhex(gfid)),
        tuple(map(str, blamed)),
        tuple(map(str, sources)),
        str(reason),
        None if path is None else NamedPath(os.fsencode(path)),
        tuple(
            Conflict(str(why), tuple(Version(*version) for version in versions), os.fsencode(name))
            for why, name, versions in conflicts
        ),
        removed,
        came_back,
    )


def moved_as_json(moved: Moved, with_left: bool = True, with_copies: bool = False) -> Any:
    left = [[os.fsdecode(each.path), each.why] for each in moved.left] if with_left else []
    numbers = [moved.files, moved.bytes, moved.total, moved.total_bytes]
    return [*numbers, *([moved.more_copies] if with_copies else []), left]


def moved_from_json(told: Any) -> Moved:
    """Decode a migration report. Raise EPROTO if it is malformed."""
    return read(_moved, told)


def _moved(told: Any) -> Moved:
    *numbers, left = told
    files, size, total, total_size, *copies = map(int, numbers)
    stay = [Left(os.fsencode(path), str(why)) for path, why in left]
    return Moved(files, size, total, total_size, stay, sum(copies[:1]))

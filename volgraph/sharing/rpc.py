"""Control requests to the owner of a volume: the RPC client, and the JSON encoding of reports.

Each control request uses its own connection and carries JSON, not fops. The owner sends any number of callbacks, then
the reply. The client may close the connection at any time, which cancels the request.
"""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

import anyio
import attrs

from volgraph.graph import Gfid, ProtocolError, Seams, fail
from volgraph.graph.admin import STATE_DIRECTORY, MigrationReport, Unmoved
from volgraph.graph.net.base import Peer
from volgraph.translators.cluster.afr.report import Conflict, HealItem, HealReport, NameChange, NamedPath, Version
from volgraph.translators.protocol.client.connection import Calls
from volgraph.translators.protocol.client.handshake import reason_of
from volgraph.translators.protocol.wire.xdr import Reader

from .control_socket import (
    fallback_socket_path,
    on_network_filesystem,
    socket_of,
)

if TYPE_CHECKING:
    pass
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
        return os.stat(os.path.join(directory, STATE_DIRECTORY)).st_uid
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


def moved_as_json(moved: MigrationReport, with_left: bool = True, with_copies: bool = False) -> Any:
    left = [[os.fsdecode(each.path), each.why] for each in moved.left] if with_left else []
    numbers = [moved.files, moved.bytes, moved.total, moved.total_bytes]
    return [*numbers, *([moved.more_copies] if with_copies else []), left]


def moved_from_json(told: Any) -> MigrationReport:
    """Decode a migration report. Raise EPROTO if it is malformed."""
    return read(_moved, told)


def _moved(told: Any) -> MigrationReport:
    *numbers, left = told
    files, size, total, total_size, *copies = map(int, numbers)
    stay = [Unmoved(os.fsencode(path), str(why)) for path, why in left]
    return MigrationReport(files, size, total, total_size, stay, sum(copies[:1]))

"""A question to the program that owns the disks, over a connection of its own: text and JSON, no file operations.

The owner answers a question with any number of callbacks, and then with the reply. The program that asks may
close the connection at any time: that ends the work on the answer.
"""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, TypeAlias, TypeVar

import anyio

from volgraph.graph import ProtocolError, Seams, fail
from volgraph.graph.peers import Peer
from volgraph.translators.protocol.attach import reason_of
from volgraph.translators.protocol.calls import Calls
from volgraph.translators.protocol.wire.xdr import Reader
from volgraph.translators.storage.posix.owner import FOLDER

from .door import path_elsewhere, socket_of, waits_for_server

T = TypeVar("T")

PROGRAM, VERSION, ASK = 0x766F6C67, 1, 1
"""The program that only a door speaks, and its only procedure."""
PROGRESS, PART = 1001, 1002
"""Callbacks: a step of the work, and the next part of an answer that is too long for one message."""
STALE = 1003
"""Callback to an attached client: the stale replicas, as JSON (see `answers.stale_replicas`)."""
PART_BYTES = 1 << 20

CONNECT_SECONDS = 5.0

Progress: TypeAlias = Callable[[Any], object]

NO_DOOR = frozenset((errno.ENOENT, errno.ECONNREFUSED, errno.ECONNRESET, errno.ENOTDIR))
"""Errors that say that the owner of a disk has not opened its door yet, or is gone."""


async def connect_to_door(seams: Seams, directories: Sequence[str], calls: Calls) -> None:
    """Connect to the first door that answers. EACCES: the process there belongs to another user.
    ECONNREFUSED: no door answers."""
    for directory in directories:
        for door in _doors_of(directory):
            try:
                with door as path:
                    calls.connection = await seams.network.connect(path, 0, calls)
            except OSError as error:
                if error.errno not in NO_DOOR:
                    raise
                continue
            _check_owner(directory, calls.connection.process)
            return
    raise fail(errno.ECONNREFUSED, "no program shares these disks")


def _doors_of(directory: str) -> Iterator[AbstractContextManager[str]]:
    """The paths at which the owner of a brick may have its door."""
    users = {os.geteuid()}
    if not waits_for_server(directory):
        yield socket_of(directory)
        if os.geteuid() == 0:  # only root can enter the folder of another user
            users.add(_user_of(directory))
    for user in sorted(users):
        yield nullcontext(path_elsewhere(directory, user))


def _user_of(directory: str) -> int:
    try:
        return os.stat(os.path.join(directory, FOLDER)).st_uid
    except OSError:
        return 0


def _check_owner(directory: str, process: Peer | None) -> None:
    """Only root, this user, and the user to whom the brick belongs may answer: another one could show false files."""
    trusted = {0, os.geteuid()} | (set() if waits_for_server(directory) else {_user_of(directory)})
    if process is None or process.uid not in trusted:
        raise fail(errno.EACCES, f"brick {directory}: a process of another user answers for it")


async def ask(
    seams: Seams,
    directories: Sequence[str],
    question: str,
    arguments: Mapping[str, Any] | None = None,
    progress: Progress | None = None,
) -> Any:
    """The owner's answer, as a JSON value. OSError: the owner's own error; ENOTCONN: it has ended meanwhile."""
    asker = _Asker(progress)
    calls = Calls(asker, seams.clock.monotonic, 0, 0)
    asker.calls = calls
    try:
        with anyio.fail_after(CONNECT_SECONDS):
            await connect_to_door(seams, directories, calls)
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
    """What the owner has told, as a value of this program. EPROTO: it cannot be read."""
    try:
        return value_of(told)
    except (ValueError, TypeError, KeyError, AttributeError, IndexError) as error:
        raise fail(errno.EPROTO, f"the answer of the program that has the disks: {error!r:.200}") from None


class _Asker:
    """The owner of the connection."""

    name = "the program that has the disks"

    def __init__(self, progress: Progress | None) -> None:
        self.parts: list[bytes] = []
        self.failed: Exception | None = None
        """What `progress` has raised. It ends the work, as it would in one process."""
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

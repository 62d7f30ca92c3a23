"""The status of a mount: whether it is being served, and the health of its volume.

A liveness socket shows that a mount is being served, since querying the mount itself could block forever. The health is
an xattr of the mount point. The mount process reports it because that process has the volume open and knows the state
of its replicas.
"""

import asyncio
import errno
import json
import os
import secrets
import socket
import zlib
from collections.abc import Sequence
from contextlib import suppress

import anyio

from volgraph.graph import Graph, fail
from volgraph.graph.admin import LocalDisk, find_all
from volgraph.graph.errors import errno_of
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.processes import is_stopped
from volgraph.graph.status import Remedy, SpecWords
from volgraph.graph.status.text import with_remedies

from ..admin import admin_of
from ..admin.health import Health, judge
from .mountpoint import MountPoint, is_disconnected, mounted_at, query_xattr, real_path

log = get_logger("mount")

# --- liveness sockets -------------------------------------------------------------------------------------------------


def liveness_socket(point: MountPoint) -> socket.socket:
    """Return a bound abstract socket that other processes can look for.

    It exists while this process serves the mount and finishes its pending work afterwards.
    """
    sign = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    sign.bind(f"\0{_liveness_prefix(point)}{os.getpid()}-{secrets.token_hex(8)}")
    return sign


def liveness_sockets(point: MountPoint) -> set[bytes]:
    """Return the names of a mount's liveness sockets.

    Linux reuses a mount's device number immediately, while the old server may still be finishing, so each server has a
    unique name.
    """
    return _abstract_sockets(_liveness_prefix(point).encode())


def _abstract_sockets(prefix: bytes) -> set[bytes]:
    with open("/proc/net/unix", "rb") as table:
        return {name for line in table if (name := line.split()[-1]).startswith(b"@" + prefix)}


def servers(point: MountPoint, among: set[bytes] | None = None) -> list[int]:
    """Return the pids of the processes that serve a mount or are still finishing.

    `among` limits the result to sockets seen before the unmount, because another mount may have reused the device
    number.
    """
    begin = b"@" + _liveness_prefix(point).encode()
    signs = liveness_sockets(point) if among is None else liveness_sockets(point) & among
    return sorted({int(name.removeprefix(begin).split(b"-")[0]) for name in signs})


def is_dead(point: MountPoint) -> bool:
    """Return whether the mount's server was killed. The directory is accessed only if there is no liveness socket."""
    return not liveness_sockets(point) and is_disconnected(point.directory)


def _liveness_prefix(point: MountPoint) -> str:
    return f"volgraph-mount-{point.device}-"


# --- the outcome of the last sync -------------------------------------------------------------------------------------
# The kernel does not wait for a mount's process, so that sends the outcome from its liveness socket to each listener.

OUTCOME_BYTES_MAX = 4096


def outcome_listener(sign: bytes) -> socket.socket:
    """Return a socket that receives only from the liveness socket of this name. Raise ECONNREFUSED if that is gone."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        listener.connect(b"\0" + sign[1:])  # first, so that no other process can send to it
        listener.bind(b"\0outcome-" + sign[1:] + b"-" + secrets.token_hex(4).encode())
    except OSError:
        listener.close()
        raise
    return listener


def send_outcome(sign: socket.socket, error: OSError | None) -> None:
    """Report to each waiting `volgraph unmount` whether the mount's changes are on disk."""
    outcome = None if error is None else [errno_of(error), (error.strerror or "")[:500]]
    for name in _abstract_sockets(b"outcome-" + sign.getsockname()[1:]):
        with best_effort(log):  # the listener may have exited
            sign.sendto(json.dumps(outcome).encode(), socket.MSG_DONTWAIT, b"\0" + name[1:])


def received_failure(listeners: Sequence[socket.socket]) -> tuple[int, str] | None:
    """Return the errno and the reason if a mount that has ended has not synced its changes."""
    outcomes = []
    for listener in listeners:
        with suppress(BlockingIOError):  # an earlier mount with this device number has sent its outcome before
            outcomes.append(json.loads(listener.recv(OUTCOME_BYTES_MAX)))
    if listeners and not outcomes:
        return errno.EIO, "changes may not be on disk: the mount process has exited without syncing them"
    return next(((code, reason) for code, reason in filter(None, outcomes)), None)


# --- the health xattr -------------------------------------------------------------------------------------------------

KEY = "volgraph.health"
BYTES_MAX = 65536
"""The largest xattr value that Linux supports."""
REPLY_SECONDS = 15.0
"""Timeout for the query. The mount process itself gives up on a hung node after 5 seconds."""


async def packed_health(graph: Graph, spec: SpecWords, size: int) -> bytes:
    """Return the health as compressed JSON.

    Raise ERANGE immediately if the caller's buffer could not hold the largest reply. The caller then retries.
    """
    if size < BYTES_MAX:
        raise fail(errno.ERANGE)
    async with graph.stable():
        for disk in find_all(graph.nodes, LocalDisk).values():
            disk.check_location()  # so that a disk that was just removed is not reported as healthy
        return zlib.compress(json.dumps(judge(await admin_of(graph).status(), spec).as_json()).encode())


async def ask(directory: str) -> Health:
    """Return the health of the volume mounted at `directory`. Raise ETIMEDOUT, ENOTCONN or EACCES."""
    try:
        with anyio.fail_after(REPLY_SECONDS):
            packed: bytes = await asyncio.wrap_future(query_xattr(directory, KEY))
        return Health.from_json(json.loads(zlib.decompress(packed)))
    except TimeoutError:
        error = OSError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT), directory)
    except OSError as failed:
        error = failed
    raise _explained(error, directory)


def _explained(error: OSError, directory: str) -> OSError:
    """Return the error of a health query with its likely cause and the remedies."""
    point = mounted_at(real_path(directory))
    running = servers(point) if point is not None else []
    unmount = ("volgraph", "unmount", directory)
    status = Remedy("to see why", ("volgraph", "status", point.source if point is not None else "SPEC"))
    remedies: tuple[Remedy, ...] = ()
    if error.errno == errno.EACCES:
        fact = "only the user who mounted it can query it"
    elif error.errno == errno.ETIMEDOUT and running and not any(map(is_stopped, running)):
        fact, remedies = "the mount process is busy, or waits for a replica that hangs", (status,)
    elif error.errno == errno.ETIMEDOUT:
        resume = Remedy("if it is suspended", ("kill", "-CONT", *(map(str, running) if running else ["PID"])))
        fact, remedies = "the mount process does not reply", (resume,)
    elif error.errno in (errno.ENOTCONN, errno.ESTALE, errno.EIO) and running:
        # The kernel first requests the directory's attributes, which can fail in these ways.
        remount = Remedy("if that finds no fault, the mount has an old spec; before mounting it again", unmount)
        fact, remedies = "its volume is down", (status, remount)
    elif error.errno == errno.ENOTCONN:
        fact, remedies = "the mount process was killed", (Remedy("mount it again; or, to remove it", unmount),)
    else:
        return error
    return with_remedies(OSError(error.errno, fact, directory), remedies)

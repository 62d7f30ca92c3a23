"""The status of a mount: whether it is being served, and the health of its volume.

A liveness socket shows that a mount is being served, since querying the mount itself could block forever. The health is
an xattr of the mount point. The mount process reports it because that process has the volume open and knows the state
of its replicas.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import secrets
import socket
import threading
import zlib
from concurrent.futures import Future

import anyio

from volgraph.graph import Graph, fail
from volgraph.graph.admin import LocalDisk, find_all

from ..admin.health import Health, health_of
from ..text import SpecWords
from ..vfs.bricks import is_stopped
from .mountpoint import MountPoint, mounted_at, real_path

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
    begin = b"@" + _liveness_prefix(point).encode()
    with open("/proc/net/unix", "rb") as table:
        return {name for line in table if (name := line.split()[-1]).startswith(begin)}


def servers(point: MountPoint, among: set[bytes] | None = None) -> list[int]:
    """Return the pids of the processes that serve a mount or are still finishing.

    `among` limits the result to sockets seen before the unmount, because another mount may have reused the device
    number.
    """
    begin = b"@" + _liveness_prefix(point).encode()
    signs = liveness_sockets(point) if among is None else liveness_sockets(point) & among
    return sorted({int(name.removeprefix(begin).split(b"-")[0]) for name in signs})


def is_dead(point: MountPoint) -> bool:
    """Return whether the mount's server was killed.

    The directory is accessed only if there is no liveness socket, in which case the call returns immediately.
    """
    if liveness_sockets(point):
        return False
    try:
        os.lstat(point.directory)
    except OSError as error:
        return error.errno == errno.ENOTCONN
    return False


def _liveness_prefix(point: MountPoint) -> str:
    return f"volgraph-mount-{point.device}-"


# --- the health xattr -------------------------------------------------------------------------------------------------

KEY = "volgraph.health"
BYTES_MAX = 65536
"""The largest xattr value that Linux supports."""
ANSWER_SECONDS = 15.0
"""Timeout for the query. The mount process itself gives up on a hung node after 5 seconds."""


async def told(graph: Graph, spec: SpecWords, size: int) -> bytes:
    """Return the health as compressed JSON.

    Raise ERANGE immediately if the caller's buffer could not hold the largest reply. The caller then retries.
    """
    if size < BYTES_MAX:
        raise fail(errno.ERANGE)
    for disk in find_all(graph.nodes, LocalDisk).values():
        disk.check_location()  # so that a disk that was just removed is not reported as healthy
    return zlib.compress(json.dumps((await health_of(graph, spec.name, spec.options)).as_json()).encode())


async def ask(directory: str) -> Health:
    """Return the health of the volume mounted at `directory`. Raise ETIMEDOUT, ENOTCONN or EACCES.

    If the mount process is suspended, only SIGKILL interrupts a call that waits for it. The call therefore runs in a
    daemon thread, which does not prevent this process from exiting.
    """
    answer: Future[bytes] = Future()

    def wait() -> None:
        try:
            answer.set_result(os.getxattr(directory, KEY))
        except OSError as error:
            answer.set_exception(error)

    threading.Thread(target=wait, daemon=True).start()
    try:
        with anyio.fail_after(ANSWER_SECONDS):
            packed: bytes = await asyncio.wrap_future(answer)
        return Health.from_json(json.loads(zlib.decompress(packed)))
    except TimeoutError:
        error = OSError(errno.ETIMEDOUT, "its program does not answer", directory)
    except OSError as failed:
        error = failed
    error.strerror = _advice(directory).get(error.errno or 0, error.strerror)
    raise error


def _advice(directory: str) -> dict[int, str]:
    point = mounted_at(real_path(directory))
    running = servers(point) if point is not None else []
    pids = " ".join(map(str, running)) or "PID"
    advice = {
        errno.ETIMEDOUT: f"its program does not answer: if it was stopped, `kill -CONT {pids}` lets it go on",
        errno.ENOTCONN: f"its program was killed: type `volgraph unmount {directory}`, and mount again",
        errno.EACCES: "another user has mounted it, and only that user may ask",
    }
    # the kernel first requests the directory's attributes, which can fail in these ways
    if point is not None and running:
        status = SpecWords(point.source).command("status")
        if not any(map(is_stopped, running)):
            advice[errno.ETIMEDOUT] = f"its program is busy, or waits for a copy that hangs: `{status}` tells which"
        again = f"If that finds no fault, the mount has an old spec: `volgraph unmount {directory}`, and mount again"
        down = f"its volume cannot be used: `{status}` tells why. {again}"
        advice |= dict.fromkeys((errno.ENOTCONN, errno.ESTALE, errno.EIO), down)
    return advice

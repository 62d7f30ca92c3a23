"""Mounting a volume: `async with mounted(graph, "/mnt")`. This requires an asyncio event loop.

The mounting process must not access the directory from its event loop's thread, or it would deadlock.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
import subprocess
from collections.abc import AsyncIterator, Awaitable, Collection, Sequence
from contextlib import asynccontextmanager, suppress

import anyio
import anyio.to_thread

from volgraph.graph import Graph
from volgraph.graph.forked_sockets import about_to_close, keep_from_children
from volgraph.graph.lazy_attrs import frozen

from ..shell_words import SpecWords
from . import CACHE_SECONDS
from .device import Device
from .mount_calls import mount, unmount
from .mount_points import TYPE, MountPoint, mounted_at
from .outdated import Outdated
from .session import Session
from .signs_of_life import sign_of_life
from .usable_directory import usable

log = logging.getLogger("volgraph.mount")

FOR_EVER = 1e9
"""Upper bound on the cache timeout, in seconds. The kernel takes it as a 64-bit number."""

CLOSING_SECONDS = 5.0
"""How long applications may keep using their open files after the mount point is detached."""


@frozen
class Mount:
    point: MountPoint
    unmounted: Awaitable[None]
    """Completes when the directory is unmounted externally."""
    sign: socket.socket
    """The liveness socket. `volgraph unmount` waits until it and all its duplicates are closed."""


@asynccontextmanager
async def mounted(
    graph: Graph,
    directory: str,
    *,
    source: str = "volgraph",
    options: Sequence[str] = (),
    cache: float = CACHE_SECONDS,
    read_only: bool = False,
    allow_other: bool = False,
    flags: Collection[str] = (),
) -> AsyncIterator[Mount]:
    """Mount an open graph. The directory is usable once the context is entered.

    `source` is the spec's name, as `df` shows it, and `options` are the command-line options for reading that spec,
    such as `--set`. `cache` is the number of seconds for which the kernel may cache directory entries and attributes.
    `allow_other` admits all users, each with their own permissions. `flags` are keys of `mount_calls.FLAGS`, such as
    `noexec`.
    """
    if not cache >= 0:  # also rejects NaN
        raise OSError(errno.EINVAL, f"cache={cache} is no number of seconds: write 0 or more")
    place = usable(graph, directory)
    all_flags = frozenset((*flags, "ro") if read_only else flags)
    session = Session(graph, min(cache, FOR_EVER), SpecWords(source, options), all_flags)
    file = mount(place, source, all_flags, allow_other=allow_other)
    keep_from_children(file)  # if a child inherited it, the kernel would wait for replies after this process exits
    _start_programs_by_fork()
    try:
        point = mounted_at(place) or MountPoint("", place, TYPE, source)
        device = Device(session, file)
        device.start()
        with sign_of_life(point) as sign:
            outdated = Outdated(device)
            try:
                await device.ready
                yield Mount(point, device.ended, sign)
            finally:
                with anyio.CancelScope(shield=True):
                    await _taken_away(device, point)
                    await outdated.stop()
                    await device.stop()
    finally:
        about_to_close(file)
        os.close(file)
        session.end()


def _start_programs_by_fork() -> None:
    """Make `subprocess` use fork.

    A child that starts in the mounted directory needs a reply from this process. With vfork or posix_spawn, this
    process would wait for that child without letting any of its threads run, and deadlock.
    """
    subprocess._USE_VFORK = False  # type: ignore[misc]
    subprocess._USE_POSIX_SPAWN = False  # type: ignore[misc]


async def _taken_away(device: Device, point: MountPoint) -> None:
    """Unmount, unless that has already been done externally.

    The call runs in a thread, because the kernel may still send requests that the event loop must answer.
    """
    if mounted_at(point.directory) != point:
        return
    with suppress(OSError):
        await anyio.to_thread.run_sync(lambda: unmount(point.directory, detach=True))
    with anyio.move_on_after(CLOSING_SECONDS) as limit, suppress(Exception):
        await device.ended
    if limit.cancelled_caught:
        log.warning("%s: programs had files open: they were cut off", point.directory)

"""A volume as a directory: `async with mounted(graph, "/mnt")`. The event loop must be asyncio's.

The program that mounts must not use the directory itself in the thread of its event loop: it would wait for itself.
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
"""So many seconds stand for any longer time of a cache: the kernel is told a number of 64 bits."""

CLOSING_SECONDS = 5.0
"""How long programs may go on with the files that they have open, after the directory was taken away."""


@frozen
class Mount:
    point: MountPoint
    unmounted: Awaitable[None]
    """Ends when a person has unmounted the directory."""
    sign: socket.socket
    """`volgraph unmount` waits until this is closed, and every copy of it."""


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
    """Mount a graph that is open. The directory answers when this is entered.

    `source` is the spec, as `df` shows it. `options`: how a command line reads it, such as `--set`. `cache`: for how
    many seconds the kernel may use names and attributes without asking again. `allow_other`: all users may use it, each
    with their own rights. `flags`: keys of `mount_calls.FLAGS`, such as `noexec`.
    """
    if not cache >= 0:  # also "nan"
        raise OSError(errno.EINVAL, f"cache={cache} is no number of seconds: write 0 or more")
    place = usable(graph, directory)
    all_flags = frozenset((*flags, "ro") if read_only else flags)
    session = Session(graph, min(cache, FOR_EVER), SpecWords(source, options), all_flags)
    file = mount(place, source, all_flags, allow_other=allow_other)
    keep_from_children(file)  # the kernel would go on waiting for a child's answers after the end of this process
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
    """A program that begins in the mounted directory waits for an answer of this process. By vfork and posix_spawn this
    process would wait for that program, and let none of its threads run meanwhile."""
    subprocess._USE_VFORK = False  # type: ignore[misc]
    subprocess._USE_POSIX_SPAWN = False  # type: ignore[misc]


async def _taken_away(device: Device, point: MountPoint) -> None:
    """Unmount, unless a person has done it. In a thread, as the kernel may have requests left, which are answered
    meanwhile."""
    if mounted_at(point.directory) != point:
        return
    with suppress(OSError):
        await anyio.to_thread.run_sync(lambda: unmount(point.directory, detach=True))
    with anyio.move_on_after(CLOSING_SECONDS) as limit, suppress(Exception):
        await device.ended
    if limit.cancelled_caught:
        log.warning("%s: programs had files open: they were cut off", point.directory)

"""Liveness sockets, which show that a mount is being served. Querying the mount itself could block forever."""

from __future__ import annotations

import errno
import os
import secrets
import socket

from .mount_points import MountPoint


def sign_of_life(point: MountPoint) -> socket.socket:
    """Return a bound abstract socket that other processes can look for.

    It exists while this process serves the mount and finishes its pending work afterwards.
    """
    sign = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    sign.bind(f"\0{_begin_of_signs(point)}{os.getpid()}-{secrets.token_hex(8)}")
    return sign


def signs_of_life(point: MountPoint) -> set[bytes]:
    """Return the names of a mount's liveness sockets.

    Linux reuses a mount's device number immediately, while the old server may still be finishing, so each server has a
    unique name.
    """
    begin = b"@" + _begin_of_signs(point).encode()
    with open("/proc/net/unix", "rb") as table:
        return {name for line in table if (name := line.split()[-1]).startswith(begin)}


def servers(point: MountPoint, among: set[bytes] | None = None) -> list[int]:
    """Return the pids of the processes that serve a mount or are still finishing.

    `among` limits the result to sockets seen before the unmount, because another mount may have reused the device
    number.
    """
    begin = b"@" + _begin_of_signs(point).encode()
    signs = signs_of_life(point) if among is None else signs_of_life(point) & among
    return sorted({int(name.removeprefix(begin).split(b"-")[0]) for name in signs})


def is_dead(point: MountPoint) -> bool:
    """Return whether the mount's server was killed.

    The directory is accessed only if there is no liveness socket, in which case the call returns immediately.
    """
    if signs_of_life(point):
        return False
    try:
        os.lstat(point.directory)
    except OSError as error:
        return error.errno == errno.ENOTCONN
    return False


def _begin_of_signs(point: MountPoint) -> str:
    return f"volgraph-mount-{point.device}-"

"""How other programs learn that a mount is served. One that asked the mount itself might wait for ever."""

from __future__ import annotations

import errno
import os
import secrets
import socket

from .mount_points import MountPoint


def sign_of_life(point: MountPoint) -> socket.socket:
    """A socket with a name that other programs can look for, as long as this process serves the mount, and settles what
    is left to do after that."""
    sign = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    sign.bind(f"\0{_begin_of_signs(point)}{os.getpid()}-{secrets.token_hex(8)}")
    return sign


def signs_of_life(point: MountPoint) -> set[bytes]:
    """The names of these sockets. Linux gives the number of a mount to the next one at once, while the old server may
    still settle: so each server has a name of its own."""
    begin = b"@" + _begin_of_signs(point).encode()
    with open("/proc/net/unix", "rb") as table:
        return {name for line in table if (name := line.split()[-1]).startswith(begin)}


def servers(point: MountPoint, among: set[bytes] | None = None) -> list[int]:
    """The processes that serve a mount, or still settle. `among`: the signs from before it was unmounted, as another
    mount may have its number by now."""
    begin = b"@" + _begin_of_signs(point).encode()
    signs = signs_of_life(point) if among is None else signs_of_life(point) & among
    return sorted({int(name.removeprefix(begin).split(b"-")[0]) for name in signs})


def is_dead(point: MountPoint) -> bool:
    """Was its server killed? The directory is asked only if there is no sign of one: then it answers at once."""
    if signs_of_life(point):
        return False
    try:
        os.lstat(point.directory)
    except OSError as error:
        return error.errno == errno.ENOTCONN
    return False


def _begin_of_signs(point: MountPoint) -> str:
    return f"volgraph-mount-{point.device}-"

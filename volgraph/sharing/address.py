"""Where the owner of a brick listens: inside the brick if possible, otherwise in a directory of its user."""

import hashlib
import os
from collections.abc import Iterator
from contextlib import contextmanager

from volgraph.graph.admin import STATE_DIRECTORY
from volgraph.graph.runtime.local_files import runtime_dir_of
from volgraph.graph.runtime.mounts import may_hang
from volgraph.graph.runtime.syscalls import Disk

SOCKET_NAME = "volgraph.sock"


@contextmanager
def socket_of(directory: str) -> Iterator[str]:
    """Yield the path of a brick's control socket. It goes through /proc, as socket paths are limited to 107 bytes."""
    state_fd = os.open(os.path.join(directory, STATE_DIRECTORY), os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        yield f"/proc/self/fd/{state_fd}/{SOCKET_NAME}"
    finally:
        os.close(state_fd)


def on_network_filesystem(directory: str) -> bool:
    """Return whether a brick is on a file system that may hang, such as NFS.

    Serving the control socket must never access such a brick: the owner would hang, and its clients with it.
    """
    return may_hang(Disk(), directory)


def fallback_socket_path(directory: str, uid: int) -> str:
    """Return the socket path, in a per-user directory, for a brick that may hang or has no sockets (exFAT)."""
    place = os.path.abspath(directory) if on_network_filesystem(directory) else os.path.realpath(directory)
    return f"{runtime_dir_of(uid)}/{hashlib.sha256(os.fsencode(place)).hexdigest()[:32]}.sock"

"""unmount: unmount a volume."""

from __future__ import annotations

import argparse
import errno
import os
import sys
import time
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from .common import add_command

if TYPE_CHECKING:
    from ..fuse.mountpoint import MountPoint

SETTLING_SECONDS = 60.0
"""How long to wait for the mount's process to exit. It first finishes the operations in flight."""
SILENT_SECONDS = 2.0
"""After this time the command prints what it is waiting for."""
USERS_SHOWN = 5


def register(commands: Any) -> None:
    parser = add_command(
        commands, "unmount", "It returns when all changes are on the disks. It also clears what a killed mount left."
    )
    parser.add_argument("directory", metavar="DIR", help="the directory that `volgraph mount` was given")
    parser.add_argument("--force", action="store_true", help="also if programs use it: they lose their open files")
    parser.set_defaults(run=unmount)


def unmount(args: argparse.Namespace) -> int:
    from ..fuse import mountpoint
    from ..fuse.mountpoint import TYPE, mount_points, mounted_at, real_path, users_of
    from ..fuse.status import is_dead, liveness_sockets

    place = real_path(args.directory)
    point = mounted_at(place)
    if point is None:
        raise OSError(errno.EINVAL, "nothing is mounted here", args.directory)
    if point.type != TYPE:
        raise OSError(errno.EINVAL, f"this is a mount of type {point.type}: type `umount`", args.directory)
    if f"{os.getcwd()}/".startswith(f"{place}/"):
        os.chdir("/")  # otherwise this process would keep the mount busy
    dead, servers = is_dead(point), liveness_sockets(point)
    try:
        mountpoint.unmount(place, detach=dead or args.force, abort=dead or args.force)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        inside = (f"the mount at {each.directory}" for each in mount_points() if each.directory.startswith(f"{place}/"))
        users = ", ".join(islice(chain(inside, users_of(place)), USERS_SHOWN)) or "programs of other users"
        hint = f"in use by {users}: end that first, or add --force"
        raise OSError(errno.EBUSY, hint, args.directory) from None
    _wait_for_end(point, servers, args.directory)
    return 0


def _wait_for_end(point: MountPoint, servers: set[bytes], directory: str) -> None:
    """Wait for the mount's process to exit, so that the next user finds the bricks unlocked and no change half done."""
    from ..fuse.status import servers as still_serving
    from ..vfs.bricks import is_stopped

    if _have_ended(point, servers, SILENT_SECONDS):
        return
    pids = still_serving(point, servers)
    listed = " ".join(map(str, pids))
    why = f"It was stopped, and `kill -CONT {listed}` lets it go on" if any(map(is_stopped, pids)) else "It is at work"
    print(f"volgraph: unmounted; waiting until its program (pid {listed}) has ended. {why}", file=sys.stderr)
    if not _have_ended(point, servers, SETTLING_SECONDS):
        hint = f"unmounted, but its program (pid {listed}) has not ended. If it was stopped: kill -CONT {listed}"
        raise OSError(errno.ETIMEDOUT, hint, directory)


def _have_ended(point: MountPoint, servers: set[bytes], within: float) -> bool:
    from ..fuse.status import liveness_sockets

    until = time.monotonic() + within
    while servers & liveness_sockets(point):
        if time.monotonic() > until:
            return False
        time.sleep(0.02)
    return True

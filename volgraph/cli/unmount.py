"""unmount: unmount a volume."""

import argparse
import errno
import os
import time
from contextlib import ExitStack, suppress
from itertools import chain, islice
from typing import Any

from volgraph.graph.status import Remedy
from volgraph.graph.status.text import with_remedies
lazy from volgraph.graph.runtime.processes import is_stopped

from ..fuse import mountpoint, require_fuse
from .common import add_command, report
lazy from ..fuse.mountpoint import TYPE, MountPoint, bind_mounts, mounted_at, mounts_inside, real_path, users_of
lazy from ..fuse.status import is_dead, liveness_sockets, outcome_listener, received_failure
lazy from ..fuse.status import servers as still_serving

SETTLING_SECONDS = 60.0
"""How long to wait for the mount's process to exit. It first finishes the operations in flight."""
SILENT_SECONDS = 2.0
"""After this time the command prints what it is waiting for."""
USERS_SHOWN = 5


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "unmount",
        "The command returns when all changes are synced, or fails if they may be lost. It also clears a dead mount.",
    )
    parser.add_argument("directory", metavar="DIR", help="the mount point")
    parser.add_argument("--force", action="store_true", help="unmount even if in use; processes lose their open files")
    parser.set_defaults(run=unmount)


def unmount(args: argparse.Namespace) -> int:
    require_fuse()
    place = real_path(args.directory)
    point = mounted_at(place)
    if point is None:
        raise OSError(errno.EINVAL, "nothing is mounted here", args.directory)
    if point.type != TYPE:
        foreign = OSError(errno.EINVAL, f"not a volgraph mount: its type is {point.type}", args.directory)
        raise with_remedies(foreign, [Remedy("", ("umount", args.directory))])
    if f"{os.getcwd()}/".startswith(f"{place}/"):
        os.chdir("/")  # otherwise this process would keep the mount busy
    dead, servers = is_dead(point), liveness_sockets(point)
    with ExitStack() as stack:
        listeners = []
        for sign in servers:
            with suppress(ConnectionRefusedError):  # that of an earlier mount with this device number has exited
                listeners.append(stack.enter_context(outcome_listener(sign)))
        _detach(place, args.directory, dead or args.force)
        mountpoint.remove_dead(place, point.source)  # the one that a restart has covered
        _wait_for_end(point, servers, args.directory)
        if failure := received_failure(listeners):
            raise OSError(failure[0], f"unmounted, but {failure[1]}", args.directory)
    return 0


def _detach(place: str, directory: str, is_forced: bool) -> None:
    try:
        mountpoint.unmount(place, detach=is_forced, abort=is_forced)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        inside = (f"the mount at {each.directory}" for each in mounts_inside(place))
        users = ", ".join(islice(chain(inside, users_of(place)), USERS_SHOWN)) or "processes of other users"
        busy = OSError(errno.EBUSY, f"in use by {users}", directory)
        raise with_remedies(busy, [Remedy("stop using it first, or add --force")]) from None


def _wait_for_end(point: MountPoint, servers: set[bytes], directory: str) -> None:
    """Wait for the mount's process to exit, so that the next user finds the bricks unlocked and no change half done."""
    if _have_ended(point, servers, SILENT_SECONDS):
        return
    process, cause, remedies = _why_running(point, servers)
    report(f"unmounted; waiting for {process} to exit{cause}", remedies)
    if not _have_ended(point, servers, SETTLING_SECONDS):
        process, cause, remedies = _why_running(point, servers)
        error = OSError(errno.ETIMEDOUT, f"unmounted, but {process} has not exited{cause}", directory)
        raise with_remedies(error, remedies)


def _why_running(point: MountPoint, servers: set[bytes]) -> tuple[str, str, list[Remedy]]:
    """Return the name of the mount's process, a clause on the mounts that keep it running, and the remedies."""
    pids, places, remedies = still_serving(point, servers), [], []
    if liveness_sockets(point) <= servers:  # otherwise a new mount has reused the device number
        for pid, directory in islice(bind_mounts(point), USERS_SHOWN):
            if pid == "self":
                places.append(directory)
                remedies.append(Remedy("", ("volgraph", "unmount", directory)))
            else:
                places.append(f"{directory} in the mount namespace of pid {pid}")
                remedies.append(Remedy("stop that container or service; or, as root", ("umount", "-N", pid, directory)))
    if any(map(is_stopped, pids)):
        remedies.append(Remedy("if the process is suspended", ("kill", "-CONT", *map(str, pids))))
    cause = f": the volume is still mounted at {', '.join(places)}" if places else ""
    return f"the mount process (pid {' '.join(map(str, pids))})", cause, remedies


def _have_ended(point: MountPoint, servers: set[bytes], within: float) -> bool:
    until = time.monotonic() + within
    while servers & liveness_sockets(point):
        if time.monotonic() > until:
            return False
        time.sleep(0.02)
    return True

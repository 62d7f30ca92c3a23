"""Remedies for a missing brick directory, whose usual cause is a disk that is not mounted.

On a removable disk a brick is a subdirectory, such as `photos` in `/mnt/b/photos`. If the operator mounts the disk at
that path instead of `/mnt/b`, the subdirectory appears nested inside it, and a mirror would treat its files as new. The
advice must therefore name the right mount point.
"""

from __future__ import annotations

import errno
import os
import pwd
import re
import shlex
from contextlib import suppress

from volgraph.graph.disk import Disk
from volgraph.graph.lazy_attrs import frozen
from volgraph.graph.peers import name_of_user
from volgraph.graph.translator import ELSEWHERE
from volgraph.graph.whole_listing import NO_FILES

from .mounts import types_by_mount_point
from .unmounted import missing_by_fstab

EMPTY_DISK = "is empty: mount the right one, or accept this one if it is new"
"""The hint that a new disk may be mounted where the brick was. Accepting the replica creates the brick directory."""

_OF_DESKTOP = re.compile(r"((?:/run)?/media/([^/]+)/[^/]+)(?:/|$)")
"""Matches the mount points that a desktop environment creates and removes automatically."""


@frozen
class Gap:
    """The missing part of a path."""

    path: str
    """The full path, with symlinks resolved."""
    above: str
    """The nearest existing ancestor."""
    is_disk: bool
    """Whether a file system other than the root is mounted at `above`."""
    is_empty: bool
    """Whether `above` is empty, ignoring the names in `NO_FILES`."""

    @classmethod
    def at(cls, disk: Disk, directory: str) -> Gap | None:
        """Examine a path. Return None if the directory exists or the path cannot be examined."""
        path = above = os.path.realpath(directory)
        while True:
            try:
                fd = disk.open(above, os.O_RDONLY | os.O_DIRECTORY)
                break
            except FileNotFoundError:
                above = os.path.dirname(above)
            except OSError:
                return None
        try:
            is_empty = NO_FILES.issuperset(map(os.fsencode, disk.listdir(fd)))
        except OSError:
            return None
        finally:
            disk.close(fd)
        is_disk = above != "/" and os.fsencode(above) in types_by_mount_point(disk.mounts())
        return None if above == path else cls(path, above, is_disk, is_empty)

    @property
    def has_empty_disk(self) -> bool:
        return self.is_disk and self.is_empty

    @property
    def is_one_name(self) -> bool:
        return os.path.dirname(self.path) == self.above


def way_back_of(disk: Disk, directory: str, may_be_made: bool = False) -> str:
    """Return the remedy for a missing directory.

    `may_be_made` means that the brick may be new, and the operator may simply not have created its directory yet.
    """
    gap = Gap.at(disk, directory)
    if gap is None or may_be_made:
        return f"mount the disk at {directory}{', or mkdir it' if may_be_made else ''}"
    if gap.has_empty_disk:
        return f"the disk at {gap.above} {EMPTY_DISK}"
    if point := missing_by_fstab(disk, gap.path):
        return _mount_at(point, gap.path)
    if point := _of_desktop(gap.path):
        return f"{_mount_at(point, gap.path)}; {ELSEWHERE}"
    if gap.is_empty:
        return _mount_at(gap.above, gap.path)
    if not gap.is_one_name:
        return f"mount the disk so that this path is there; {ELSEWHERE}"
    return f"mount the disk at {directory}{f', or mkdir it if {gap.above} is its new disk' if gap.is_disk else ''}"


def _mount_at(point: str, path: str) -> str:
    folder = os.path.relpath(path, point)
    return f"mount the disk {'' if folder == '.' else f'that holds the folder {folder} '}at {point}"


def _of_desktop(path: str) -> str:
    """Return the mount point of `path` if a desktop environment manages it, or ""."""
    found = _OF_DESKTOP.match(path)
    if found is not None:
        with suppress(KeyError):
            return found[1] if path.startswith("/run/") or pwd.getpwnam(found[2]) else ""
    return ""


def make_on_empty_disk(disk: Disk, directory: str) -> None:
    """Create the brick directory if an empty disk is mounted above it.

    Nothing is created in the mount point of an unmounted disk, because the files would go to the system disk. Raises
    EACCES with the command to run as root.
    """
    gap = Gap.at(disk, directory)
    if gap is None or not gap.has_empty_disk:
        return
    here = gap.above
    try:
        for name in os.path.relpath(gap.path, here).split("/"):
            here = os.path.join(here, name)
            disk.mkdir(here)
    except PermissionError:
        make = f"install -d -o {shlex.quote(name_of_user(os.geteuid()))} {shlex.quote(directory)}"
        raise OSError(errno.EACCES, f"only root can make this folder (as root: {make})", directory) from None

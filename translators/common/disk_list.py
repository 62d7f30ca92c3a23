"""The disk ids and the disk list of a pool. `volgraph init` reads them too, to recognize a directory that is in use."""

import errno
import json
from collections.abc import Collection

from attrs import frozen

from volgraph.graph import Xdata, fail

from .cluster import NAMESPACE_ID, Label

# Each key ends with the name of the pool.
DISK_ID_PREFIX = "trusted.volgraph.disk."
DISK_LIST_PREFIX = "trusted.volgraph.disks."


@frozen
class Disk:
    """One entry of the disk list. `id` is in hexadecimal, or "" if the disk has not been seen yet."""

    id: str
    name: str
    draining: bool = False
    """The disk gets no new files, and its files are to be migrated to the other disks."""
    emptied: bool = False
    """The drain has finished: nothing is lost if the disk never returns."""


def encoded(disks: Collection[Disk]) -> bytes:
    lines = [
        {"id": disk.id, "name": disk.name, **{mark: True for mark in ("draining", "emptied") if getattr(disk, mark)}}
        for disk in disks
    ]
    return json.dumps(lines).encode()


def decoded(raw: object) -> list[Disk] | None:
    """Parse the disk list, or return None if there is none.

    Raise EIO if it is invalid: the namespace is corrupt, or a later version of volgraph wrote the list.
    """
    if not raw:
        return None
    try:
        lines = json.loads(bytes(raw))  # type: ignore[call-overload]
        return [
            Disk(str(each["id"]), str(each["name"]), each.get("draining") is True, each.get("emptied") is True)
            for each in lines
        ]
    except TypeError, ValueError, KeyError, AttributeError:
        raise fail(errno.EIO, "the disk list in the namespace is corrupt") from None


def pool_labels(xattrs: Xdata) -> dict[str, Label]:
    """Return the label of each pool that has used a root, by the pool's name. Drained disks are not listed."""
    labels = {}
    for key, value in xattrs.items():
        if key.startswith(DISK_ID_PREFIX) and value:
            labels[key.removeprefix(DISK_ID_PREFIX)] = Label(bytes(value).hex().encode(), is_pool=True)
        elif key.startswith(DISK_LIST_PREFIX) and (disks := decoded(value)):
            names = {disk.id.encode(): disk.name for disk in disks if disk.id and not disk.emptied}
            drained = tuple(disk.id.encode() for disk in disks if disk.id and disk.emptied)
            label = Label(NAMESPACE_ID, tuple(names), tuple(names.values()), is_pool=True, retired=drained)
            labels[key.removeprefix(DISK_LIST_PREFIX)] = label
    return labels

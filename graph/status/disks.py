"""Requests to all disks below a node. They bypass the clusters, and a server passes them on to its own disks."""

import errno
import re
from collections.abc import Iterable

from ..admin import LocalDisk
from ..graph import children_first
from ..helpers import INTERNAL_PID
from ..host import fsencode
from ..logs import best_effort, get_logger, ignoring
from ..replies import Xattrs
from ..translator import State, Translator, implementation_of
from ..types import ROOT_LOC, Call
from ..xdata import LOCATIONS_KEY, PATHINFO_KEY, TAKEN_IN_KEY

log = get_logger()

PATHINFO_BYTES_MAX = 1 << 14


def _disks_below(node: Translator) -> Iterable[Translator]:
    leaves = (each for each in children_first(node) if not each.below and each.state is State.UP)
    return (each for each in leaves if each.remote or implementation_of(each, LocalDisk) is not None)


async def _get(disk: Translator, key: str) -> bytes:
    with ignoring(log, errno.ENODATA, errno.EOPNOTSUPP):
        return bytes((await disk.getxattr(Call(pid=INTERNAL_PID), ROOT_LOC, key)).values.get(key, b""))
    return b""


async def mark_taken_in(node: Translator) -> Xattrs:
    """Send `TAKEN_IN_KEY`. A brick that misses it only protects its new files for some minutes longer."""
    for disk in _disks_below(node):
        with best_effort(log):
            await _get(disk, TAKEN_IN_KEY)
    return Xattrs({TAKEN_IN_KEY: b"1"})


async def locations_below(node: Translator) -> Xattrs:
    """Return `LOCATIONS_KEY` for the disks that reply."""
    found = []
    for disk in _disks_below(node):
        with best_effort(log):
            found.append((disk.remote and await _get(disk, LOCATIONS_KEY)) or await _get(disk, PATHINFO_KEY))
    return Xattrs({LOCATIONS_KEY: b"\0".join(found)})


async def directories_on(host: str, node: Translator) -> list[bytes]:
    """Return the directories of the bricks below a node that are on this host."""
    pattern = re.compile(rb"<POSIX\((/.*?)\):%b:" % re.escape(fsencode(host)), re.DOTALL)
    locations = (await locations_below(node)).values[LOCATIONS_KEY].split(b"\0")
    return [match[1] for each in locations if (match := pattern.match(each[:PATHINFO_BYTES_MAX]))]

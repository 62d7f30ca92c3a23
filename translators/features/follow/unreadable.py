"""Decides whether a restore may replace a file that the volume cannot read.

| why it cannot be read | replaced |
|---|---|
| unknown, because a disk is offline | never: that disk may have a later version |
| a pool has lost it | always |
| its replicas are in conflict | with `overwrite`, after every version has become a conflict copy |
| it has several versions in a pool, or behind a server | never: they cannot be saved from here |
| it is damaged | with `overwrite` |
"""

import errno
from contextlib import suppress

import anyio

from volgraph.graph import Call, Fd, Iatt, Loc, Translator, children_first, host
from volgraph.graph.admin import Checkable, Healable, find_all, mirrors_in
from volgraph.graph.errors import DAMAGED, ReplicasDiffer
from volgraph.graph.healing import HealRequest, Resolution
from volgraph.graph.logs import get_logger
from volgraph.graph.status import Code
from volgraph.graph.status.probe import query, status_of
from volgraph.graph.status.tree import NodeStatus, nodes_of, with_served
from volgraph.translators.common.cluster import conflict_copy_names

from .helpers import look_up

log = get_logger("follow")

UNREADABLE = frozenset((errno.EIO, errno.ENOTCONN, *DAMAGED))
UNRESOLVED = "the volume may have several versions; resolve that with heal first"


class Exists(Exception):
    """The volume has another object at a path."""


async def find_readable(volume: Translator, place: Loc) -> Iatt | None:
    """Look an entry up, and raise the error of a read. A pool also shows the attributes of a lost or offline file."""
    iatt = await look_up(volume, Call(), place.parent, place.name)
    if iatt is not None and iatt.is_file:
        with suppress(PermissionError):
            await volume.readv(Call(), Fd(iatt.gfid), 1, 0)
    return iatt


class UnreadableFiles:
    def __init__(self, volume: Translator, overwrite: bool) -> None:
        self._volume, self._nodes, self._overwrite = volume, children_first(volume), overwrite
        self._findings: dict[bytes, str] | None = None
        self._lock = anyio.Lock()

    async def reason_to_replace(self, path: bytes, error: OSError) -> str:
        """Return why the file at an absolute path may be replaced. Otherwise raise `Exists` or EIO."""
        is_remote = any(node.remote for node in self._nodes)
        tree = await query(self._volume) if is_remote else status_of(self._volume, {}, {})
        if (missing := _missing_disk(tree)) or error.errno == errno.ENOTCONN:
            raise OSError(errno.EIO, f"it cannot be read while {missing or 'a disk'} is unavailable")
        if isinstance(error, ReplicasDiffer):
            reason = "its replicas are in conflict"
        elif (finding := await self._finding(path)) == "lost":
            return "its pool has lost it"
        elif finding == "double" or _has_served_conflicts(tree):
            raise OSError(errno.EIO, UNRESOLVED)
        else:
            reason = "the volume cannot read it"
        if not self._overwrite:
            raise Exists(reason)
        return reason

    async def _finding(self, path: bytes) -> str:
        """Return what the pools report for a path. They are checked once."""
        async with self._lock:
            if self._findings is None:
                pools = find_all(self._nodes, Checkable).values()
                found = [each for pool in pools for each in await pool.check(change=False)]
                self._findings = {each.path: kind for kind in ("lost", "double") for each in found if each.kind == kind}
        return self._findings.get(path, "")

    async def save_versions(self, path: bytes, place: Loc) -> None:
        """Free a name that is in conflict. A heal saves all versions but one, and that one is renamed likewise."""
        async with self._lock:
            for mirror, healable in mirrors_in(self._nodes).items():
                for replica in mirror.children:
                    await self._resolve(mirror, healable, place, Resolution(source=replica.name))
                    with suppress(ReplicasDiffer):
                        if await find_readable(self._volume, place) is not None:
                            await save_as_conflict_copy(self._volume, path, place, replica.name)
                        return
        raise OSError(errno.EIO, UNRESOLVED)

    async def _resolve(self, mirror: Translator, healable: Healable, place: Loc, choice: Resolution) -> None:
        try:
            iatt = await look_up(mirror, Call(), place.parent, place.name)
        except ReplicasDiffer:  # the replicas have different objects under this name
            await healable.heal(HealRequest(scope={place.parent: place.name}, resolve=choice, conflicts=[place.parent]))
            for cluster in find_all(self._nodes, Healable).values():
                await cluster.resolved(mirror, place)
        else:
            if iatt is not None:
                await healable.heal(HealRequest(scope={iatt.gfid: b""}, resolve=choice, conflicts=[iatt.gfid]))


async def save_as_conflict_copy(volume: Translator, path: bytes, place: Loc, origin: str) -> None:
    """Rename the object at a place. `origin`, such as a replica, becomes part of its name."""
    for name in conflict_copy_names(place.name, origin, volume.seams.clock.time_ns()):
        if await look_up(volume, Call(), place.parent, name) is None:
            break
    else:
        raise OSError(errno.EEXIST, "this name has too many conflict copies from today", host.fsdecode(path))
    await volume.rename(Call(), place, Loc(parent=place.parent, name=name))
    log.warning("%r: a version that the restore replaces is saved as %r", host.fsdecode(path), host.fsdecode(name))


def _missing_disk(node: NodeStatus) -> str:
    """Name a part of the volume that may have files and is not known to be in use, or return ""."""
    if node.has(Code.FORGOTTEN):
        return ""
    is_silent_server = node.server and node.behind is None and node.is_unchecked
    if not node.is_active or is_silent_server:
        return node.name
    if node.has(Code.LEFT_OUT):
        return f"a member of {node.name}"
    below = filter(None, (*node.children, node.behind))
    return next(filter(None, map(_missing_disk, below)), "")


def _has_served_conflicts(tree: NodeStatus) -> bool:
    """A conflict behind a server arrives as a plain EIO, like damage."""
    served = (each for node in nodes_of(tree) if node.behind for each in with_served(node.behind))
    return any(each.conflicts or each.has("duplicate-files") for each in served)

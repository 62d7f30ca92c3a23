"""Releasing one replica's disk, so that it can be removed while clients use the others."""

from __future__ import annotations

import errno
import os
from typing import TYPE_CHECKING

from volgraph.graph import Graph, Translator, children_first, fail

from ..attaching import owner_of
from .conflicts import over_names
from .decisions import children_of_mirrors, children_of_unifies, unknown

if TYPE_CHECKING:
    from volgraph.translators import Posix
    from volgraph.translators.cluster.afr import Afr


async def eject(graph: Graph, name: str, undo: bool = False) -> list[str]:
    """Finish the operations in flight on a replica and release its disk. Return the mount points to unmount.

    The replica comes back when the disk has been removed and mounted again, or with `undo`.

    Raise EINVAL if no cluster has this child or its disk is behind a server, and EBUSY if no complete replica, or too
    few replicas, would remain.
    """
    from volgraph.translators import Posix
    from volgraph.translators.cluster.afr import Afr

    if (owner := owner_of(graph)) is not None:
        return await owner.eject(name, undo)
    above = [afr for afr in graph.find(Afr) if any(child.name == name for child in afr.children)]
    if not above and name not in children_of_unifies(graph):
        of_mirrors, of_unifies = children_of_mirrors(graph), children_of_unifies(graph)
        cluster = "cluster/unify" if of_unifies and not of_mirrors else "cluster/afr"
        raise unknown("child", name, {*of_mirrors, *of_unifies}, cluster)
    copy = graph.node(name)
    leaves = [leaf for leaf in children_first(copy) if not leaf.below]
    bricks = [leaf for leaf in leaves if isinstance(leaf, Posix)]
    if len(bricks) < len(leaves):
        raise fail(errno.EINVAL, f"{name} has no disk on this machine: to take it out, end the server there")
    if undo:
        for brick in bricks:
            await brick.take_back()
        return []
    for afr in above:
        await _require_whole_copy(afr, copy)
    points = [_mounted_at(brick) for brick in bricks]
    for afr in above:
        await afr.transactions.close_all()
    for brick in bricks:
        await brick.eject()
    return sorted({point for point in points if point != "/"})


async def _require_whole_copy(afr: Afr, leaving: Translator) -> None:
    """Raise EBUSY if, without this replica, the mirror would be down or would lack data."""
    from volgraph.translators.cluster.afr.healing.healing import lacking
    from volgraph.translators.cluster.afr.healing.waiting import is_conflict, marked_copies

    copies = afr.copies
    if copies.index[leaving] not in copies.up:  # already inactive
        return
    others = copies.up - {copies.index[leaving]}
    if not others or not copies.quorum.met(others):
        raise fail(errno.EBUSY, f"{afr.name} needs {leaving.name}: too few other copies are up (volgraph status)")
    whole = others - copies.unfilled - afr.suspects.children - copies.keys.arbiters
    marked, has_conflict = sorted(await afr.crawler.candidates(False)), False
    async for _, found in marked_copies(afr, marked):
        whole -= lacking(found)
        has_conflict = has_conflict or is_conflict(afr, found)
    if any(others.isdisjoint(range(number)) for number in afr.wanted_copies.numbers):
        more = "option replicate can ask for more copies of them, and volgraph heal makes these"
        raise fail(errno.EBUSY, f"only {leaving.name} has the bytes of some files: {more}")
    if any(whole.isdisjoint(range(number)) for number in afr.wanted_copies.numbers):
        if has_conflict or await over_names(afr, marked):
            decide = "first decide it: volgraph heal --info lists the commands"
            raise fail(errno.EBUSY, f"{leaving.name} has a version of a file that is in conflict: {decide}")
        names = " and ".join(copies.name_of(child) for child in sorted(others))
        raise fail(errno.EBUSY, f"only {leaving.name} has everything: first let volgraph heal complete {names}")


def _mounted_at(brick: Posix) -> str:
    """Return the disk's mount point from the mount table, without accessing a disk that may hang."""
    from volgraph.graph.disk import Disk
    from volgraph.translators.storage.posix.mounts import types_by_mount_point

    points = types_by_mount_point(Disk().mounts())
    path = os.path.abspath(brick.directory) if brick.works_apart else os.path.realpath(brick.directory)
    while path != "/" and os.fsencode(path) not in points:
        path = os.path.dirname(path)
    return path

"""Maintenance of a `cluster/unify` (a pool): recovery from a mirror, consistency checks and file migration.

A check finds the entries on which the pool's namespace and its children disagree.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from volgraph.graph import Gfid, Graph, Iatt, Loc, State, children_first

from ..errors import StrPath
from ..sharing import owner_of
from ..vfs.resolver import as_bytes, components
from .report import mirrors_up

if TYPE_CHECKING:
    from volgraph.graph.admin import Finding
    from volgraph.translators.cluster.afr import Afr, HealItem
    from volgraph.translators.cluster.unify import Unify

# --- recovery of a pool that is one replica of a mirror ---------------------------------------------------------------
# When the pool loses a disk, another replica may still have the files. But their entries stay in the pool's namespace
# and prevent the mirror from copying them back. So an entry is removed if another replica has the file, and a full
# comparison then restores it like a file that was deleted out of band.


async def drop_recoverable_entries(graph: Graph, look: bool) -> list[Unify]:
    """Remove the entries of lost files that another replica has. With `look`, also check pools with no known loss.

    Return the pools that may now lack files. They stay flagged until `look_over` has checked them.
    """
    lacking = list["Unify"]()
    for afr, pool, others in _mirrored_pools(graph):
        if look or pool.members.may_have_lost:
            with suppress(OSError):  # an offline disk may have the files
                await pool.discard_lost(partial(_spares, afr, others))
            if pool.members.may_have_lost:
                lacking.append(pool)
    return lacking


async def drop_old_blame(graph: Graph, name: str) -> None:
    """Clear the blame on a pool's old disk before it is accepted.

    That blame is outdated, and a heal that trusted it would overwrite current versions. Without it, files that differ
    become conflicts.
    """
    from volgraph.translators.cluster.afr.membership.reconfigure import clear_disk_blame
    from volgraph.translators.cluster.unify.problems import Cause

    for afr, pool, _ in _mirrored_pools(graph):
        if name in pool.members.kept_out and pool.members.kept_out[name].cause in (Cause.REPLACED, Cause.ROLLED_BACK):
            await clear_disk_blame(afr.copies, pool.members.by_name[name])


def has_mirrored_pools(graph: Graph) -> bool:
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.unify import Unify

    return any(isinstance(node, Unify) for afr in graph.find(Afr) for node in children_first(afr))


def _mirrored_pools(graph: Graph) -> Iterator[tuple[Afr, Unify, list[int]]]:
    """Yield each pool below a mirror, with the mirror and the indexes of its other active replicas."""
    from volgraph.translators.cluster.unify import Unify

    for afr in mirrors_up(graph):
        up = sorted(afr.copies.up)
        for copy in up:
            for node in children_first(afr.children[copy]):
                if isinstance(node, Unify) and node.state is State.UP:
                    yield afr, node, [other for other in up if other != copy]


async def _spares(afr: Afr, copies: Sequence[int], gfid: Gfid, loc: Loc) -> dict[str, Iatt]:
    found = dict[str, Iatt]()
    for copy in copies:
        with suppress(OSError):
            if (iatt := (await afr.children[copy].lookup(afr.copies.own_call(), loc)).iatt).gfid == gfid:
                found[afr.copies.keys.pending[copy]] = iatt
    return found


# --- consistency checks -----------------------------------------------------------------------------------------------


async def unknown_to_unify(graph: Graph, mirror: str, healed: Iterable[HealItem]) -> list[HealItem]:
    """Return the healed objects that the unify above a mirror does not know. They were put on a disk out of band."""
    from volgraph.translators.cluster.unify import Unify

    found = []
    for unify in graph.find(Unify):
        if any(node.name == mirror for child in unify.children for node in children_first(child)):
            found += [item for item in healed if not await unify.has_entered(item.gfid)]
    return found


async def look_over(
    graph: Graph,
    path: StrPath = "/",
    adopt: bool = False,
    keep: str = "",
    change: bool = True,
    discard: bool = False,
) -> list[Finding]:
    """Check every unify at or below a path, and return the findings. Nothing is repaired unless `change` is set.

    - `adopt`: add the files that only a child has to the namespace. Raise ENOTCONN if a child is offline.
    - `keep`: the child whose version wins for a file that is on several. Raise EINVAL if there is no such child.
    - `discard`: remove the entries of lost files. Raise ENOTCONN if a disk that may have them is offline.

    `adopt` and `keep` raise EINVAL if the graph has no unify.
    """
    from volgraph.translators.cluster.unify import Unify

    if (owner := owner_of(graph)) is not None:
        return await owner.look_over(path, adopt, keep, change, discard)
    unifies = graph.find(Unify)
    if (adopt or keep) and not unifies:
        raise OSError(errno.EINVAL, "there is nothing to adopt or keep: the volume has no cluster/unify")
    names = [child.name for unify in unifies for child in unify.children]
    if keep and keep not in names:
        raise OSError(errno.EINVAL, f"no cluster/unify has a child '{keep}': write one of {', '.join(sorted(names))}")
    for unify in unifies if discard else ():  # check all before any removes an entry
        await unify.require_every_disk()
    if discard and await drop_recoverable_entries(graph, look=True):
        for afr in mirrors_up(graph):
            await afr.heal(full=True)
    below = b"/" + b"/".join(components(as_bytes(path)))
    return [
        finding
        for unify in unifies
        if unify.state is State.UP or adopt or discard
        for finding in await unify.look_over(adopt, below, keep, change, discard)
    ]


# --- migration between children ---------------------------------------------------------------------------------------

if TYPE_CHECKING:
    from volgraph.graph.admin import MigrationReport
    from volgraph.translators import Unify

    Progress = Callable[[MigrationReport], object]


async def drain(graph: Graph, name: str, progress: Progress = lambda moved: None) -> MigrationReport:
    """Move all files off a child, and stop placing new files on it.

    Raise EINVAL if no unify has this child, and EBUSY if a migration is already running.
    """
    if (owner := owner_of(graph)) is not None:
        return await owner.drain(name, progress)
    return await _with_child(graph, name).drain(name, progress)


async def undo_drain(graph: Graph, name: str) -> None:
    """Resume placing new files on a child."""
    if (owner := owner_of(graph)) is not None:
        await owner.undo_drain(name)
    else:
        await _with_child(graph, name).undo_drain(name)


async def balance(graph: Graph, progress: Progress = lambda moved: None, fewer_copies: bool = False) -> MigrationReport:
    """Move files from fuller to emptier children in every unify. Raise EINVAL if there is no unify.

    With `fewer_copies`, files may also move to children that keep fewer replicas.
    """
    from volgraph.graph.admin import MigrationReport

    if (owner := owner_of(graph)) is not None:
        return await owner.balance(progress, fewer_copies)
    moved = MigrationReport()
    for unify in _unifies(graph):
        if unify.state is State.UP:
            moved = await unify.balance(progress, moved, fewer_copies)
    return moved


def _unifies(graph: Graph) -> list[Unify]:
    from volgraph.translators import Unify

    found = graph.find(Unify)
    if not found:
        text = "the volume has no cluster/unify. If its server has one, run the command there, with the server's spec"
        raise OSError(errno.EINVAL, text)
    return found


def _with_child(graph: Graph, name: str) -> Unify:
    unifies = _unifies(graph)
    names = sorted(child.name for unify in unifies for child in unify.children)
    for unify in unifies:
        if any(child.name == name for child in unify.children):
            return unify
    raise OSError(errno.EINVAL, f"no cluster/unify has a child '{name}': write one of {', '.join(names)}")

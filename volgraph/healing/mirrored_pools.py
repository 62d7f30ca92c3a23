"""Recovery for a `cluster/unify` (a pool) that is one replica of a mirror.

When the pool loses a disk, another replica may still have the files. But their entries stay in the pool's namespace and
prevent the mirror from copying them back. So an entry is removed if another replica has the file, and a full comparison
then restores it like a file that was deleted out of band.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from volgraph.graph import Gfid, Graph, Iatt, Loc, State, children_first

from .reports import mirrors_up

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.unify import Unify


async def make_way_for_copies(graph: Graph, look: bool) -> list[Unify]:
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
    from volgraph.translators.cluster.afr.children.old_blame import take_back_blame
    from volgraph.translators.cluster.unify.known_disks import ANOTHER_DISK, OLDER_DISK

    for afr, pool, _ in _mirrored_pools(graph):
        if pool.members.kept_out.get(name) in (ANOTHER_DISK, OLDER_DISK):
            await take_back_blame(afr.copies, pool.members.by_name[name])


def mirrors_pools(graph: Graph) -> bool:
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

"""A cluster/unify that is one copy of a mirror. What it has lost with a disk, another copy may still have.

The name of a lost file stays in the namespace, and the mirror cannot copy anything there. So the name is removed if
another copy has the file. A comparison of all files then makes it again, like one that was deleted by hand.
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
    """Remove the names of lost files that another copy has. `look`: also in a pool that knows of no loss. Returns the
    pools that may lack files now. They keep saying so until they are looked over."""
    lacking = list["Unify"]()
    for afr, pool, others in _mirrored_pools(graph):
        if look or pool.members.may_have_lost:
            with suppress(OSError):  # a disk is away, which may have the files
                await pool.discard_lost(partial(_spares, afr, others))
            if pool.members.may_have_lost:
                lacking.append(pool)
    return lacking


async def drop_old_blame(graph: Graph, name: str) -> None:
    """Before an old disk of such a pool is accepted. What its files say of the other copies was true long ago: a heal
    that believed it would overwrite the present versions. Without it, files that differ are conflicts."""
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
    """Each pool below a mirror, with the other copies that take part."""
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

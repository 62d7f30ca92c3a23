"""A cluster/unify that is one copy of a mirror. What it has lost with a disk, another copy may still have.

The name of a lost file stays in the namespace, and the mirror cannot copy anything there. So the name is removed if
another copy has the file. A comparison of all files then makes it again, like one that was deleted by hand.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import anyio.lowlevel

from volgraph.graph import ROOT_GFID, Gfid, Graph, Loc, State, Translator, XattropKind, children_first
from volgraph.graph.whole_listing import entries_of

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
                await pool.discard_lost(partial(_any_has, afr, others))
            if pool.members.may_have_lost:
                lacking.append(pool)
    return lacking


async def drop_old_blame(graph: Graph, name: str) -> None:
    """Before an old disk of such a pool is accepted. What its files say of the other copies was true long ago: a heal
    that believed it would overwrite the present versions. Without it, files that differ are conflicts."""
    from volgraph.translators.cluster.afr.changelog import Record, taken_back
    from volgraph.translators.cluster.unify.known_disks import ANOTHER_DISK, OLDER_DISK

    for afr, pool, _ in _mirrored_pools(graph):
        if pool.members.kept_out.get(name) not in (ANOTHER_DISK, OLDER_DISK):
            continue
        disk, keys, directories = pool.members.by_name[name], afr.copies.keys, [ROOT_GFID]
        call = afr.copies.own_call()
        while directories:
            await anyio.lowlevel.checkpoint()  # else other tasks would not run while a brick answers at once
            for entry in await entries_of(disk, call.with_xdata(dict(keys.asked)), directories.pop(), True):
                if entry.iatt is not None and entry.iatt.is_dir:
                    directories.append(entry.iatt.gfid)
                elif entry.iatt is not None:
                    counted = zip(keys.pending, Record.read(keys, entry.xdata).pending, strict=False)
                    if values := {key: taken_back(counters) for key, counters in counted if any(counters)}:
                        await disk.xattrop(call, Loc(entry.iatt.gfid), XattropKind.ADD_ARRAY, values)


def mirrors_pools(graph: Graph) -> bool:
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.unify import Unify

    return any(isinstance(node, Unify) for afr in graph.find(Afr) for node in children_first(afr))


def _mirrored_pools(graph: Graph) -> Iterator[tuple[Afr, Unify, list[Translator]]]:
    """Each pool below a mirror, with the other copies that take part."""
    from volgraph.translators.cluster.unify import Unify

    for afr in mirrors_up(graph):
        copies = [afr.children[number] for number in sorted(afr.copies.up)]
        for copy in copies:
            for node in children_first(copy):
                if isinstance(node, Unify) and node.state is State.UP:
                    yield afr, node, [other for other in copies if other is not copy]


async def _any_has(afr: Afr, copies: Sequence[Translator], gfid: Gfid, loc: Loc) -> bool:
    for copy in copies:
        with suppress(OSError):
            if (await copy.lookup(afr.copies.own_call(), loc)).iatt.gfid == gfid:
                return True
    return False

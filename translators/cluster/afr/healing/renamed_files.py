"""Files that a person has renamed on a disk while it was away, and that the volume has written since.

They are two files now: `mv x x.old` is how many people make a backup. But both have one gfid, and no mark tells of the
rename. So before an old version on a local disk is overwritten, the heal looks whether it still has the name that the
file has on a good copy. If not, the directory is healed first, which gives one of the two a gfid of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress

from volgraph.graph import ROOT_GFID, Gfid, Loc, Translator, children_first
from volgraph.graph.missed import LACKED

from ..changelog import Kind
from ..on_record import missed_at, missed_nothing_at
from ..reads.indices import MISSED, index_of
from ..reads.inspecting import copies_of, look
from ..reads.listing import ASIDE
from .healing import AfterOthers, Healing
from .whereabouts import stands


async def name_it_lacks(healing: Healing, source: int, sinks: Collection[int]) -> Loc | None:
    """The name of the file on the source, if a sink has its old bytes at another one. None also if the name is not
    found soon (see `Whereabouts.find_soon`)."""
    old = [healing.child(sink) for sink in sorted(sinks) if healing.copies[sink].iatt.size]
    local = list(filter(_is_local, old))
    if not local or healing.copies[source].iatt.nlink > 1 or healing.gfid in healing.run.renamed:
        return None
    with suppress(OSError):
        place = await healing.run.whereabouts.find_soon(healing.child(source), healing.call, healing.gfid)
        for child in local:
            if place is not None and not await stands(child, healing.call, place, healing.gfid):
                return place
    return None


async def require_same_name(
    healing: Healing, source: int, sinks: Collection[int], found: Callable[[Gfid], None]
) -> None:
    """AfterOthers, once in a heal: a sink has the file at another name. A part of the file is no version to keep: it is
    completed first, and the directory follows."""
    if (place := await name_it_lacks(healing, source, sinks)) is not None:
        healing.run.renamed.add(healing.gfid)
        for directory in await _way_that_differs(healing, source, sinks, place.parent):
            healing.look_into(directory)
            found(directory)
        if any(map(healing.has_version, sinks)):
            healing.progress = True
            raise AfterOthers("a copy has it at another name: its directory must be healed first")


async def _way_that_differs(healing: Healing, source: int, sinks: Collection[int], directory: Gfid) -> list[Gfid]:
    """The directories down to this one, from the lowest that the sinks have at its place. A person may have taken the
    others away, and no mark leads to them."""
    way, call = [directory], healing.call
    while way[0] != ROOT_GFID:
        place = await healing.run.whereabouts.find_soon(healing.child(source), call, way[0])
        if place is None or all([await stands(healing.child(sink), call, place, way[0]) for sink in sorted(sinks)]):
            break
        way.insert(0, place.parent)
    return way


async def has_name_from_a_person(healing: Healing, child: int, gfid: Gfid) -> bool:
    """For a file that the volume has moved while the child was away: has a person renamed it there, too? Then its name
    there is on no record, and nothing would remove it: both names would be one file for ever. False in any doubt."""
    afr, node, call = healing.afr, healing.child(child), healing.call
    if healing.away or afr.suspects.children or afr.afrs_below:
        return False
    if not _is_local(node) and not await was_used_alone(healing, child):
        return False
    place = await healing.run.whereabouts.find_soon(node, call, gfid)
    if place is None or place.name.startswith(ASIDE) or not await stands(node, call, place, gfid):
        return False
    others = [other for other in healing.members if other != child]
    if any([await stands(healing.child(other), call, place, gfid) for other in others]):
        return False
    copies = copies_of(afr.copies.keys, await look(afr, call, Loc(place.parent)))
    if len(copies) < len(healing.members) or any(any(copy.record.dirty) for copy in copies.values()):
        return False
    if any(copy.record.pending[child][Kind.ENTRY] for copy in copies.values()):
        return bool(await missed_nothing_at(afr, call, place.parent, place.name, [child]))
    return (await missed_at(afr, call, place.parent, place.name)).get(child, LACKED) == LACKED


async def was_used_alone(healing: Healing, child: int) -> bool:
    """Has a program changed anything on this copy that another one lacks? That is rare, and worth a search."""
    afr, known = healing.afr, healing.run.used_alone
    if afr.copies.quorum.overlaps or not afr.has_only_our_bricks:
        return False
    if child not in known:
        known[child] = bool(await index_of(healing.child(child), healing.call, [MISSED]))
    return known[child]


def _is_local(child: Translator) -> bool:
    return not any(node.remote for node in children_first(child))

"""Detection of files that were renamed out of band on an offline replica, and since written through the volume.

They are two files now: `mv x x.old` is a common way to make a backup. But both have the same gfid, and no counter shows
the rename. So before overwriting an old version on a local disk, the heal checks that it still has the name that the
file has on a source. If not, the directory is healed first, which gives one of the two a new gfid.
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
    """Return the file's location on the source if a sink has its old contents under another name, or else None.

    The result is also None if the name is not found quickly (see `Whereabouts.find_soon`).
    """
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
    """Raise AfterOthers, once per heal, if a sink has the file under another name.

    A partial copy is not a version worth keeping. It is completed first, and the directory is healed afterwards.
    """
    if (place := await name_it_lacks(healing, source, sinks)) is not None:
        healing.run.renamed.add(healing.gfid)
        for directory in await _way_that_differs(healing, source, sinks, place.parent):
            healing.look_into(directory)
            found(directory)
        if any(map(healing.has_version, sinks)):
            healing.progress = True
            raise AfterOthers("a copy has it at another name: its directory must be healed first")


async def _way_that_differs(healing: Healing, source: int, sinks: Collection[int], directory: Gfid) -> list[Gfid]:
    """Return the directories down to `directory`, from the deepest that all sinks have at the same location.

    The others may have been moved away out of band, and no counter leads to them.
    """
    way, call = [directory], healing.call
    while way[0] != ROOT_GFID:
        place = await healing.run.whereabouts.find_soon(healing.child(source), call, way[0])
        if place is None or all([await stands(healing.child(sink), call, place, way[0]) for sink in sorted(sinks)]):
            break
        way.insert(0, place.parent)
    return way


async def has_name_from_a_person(healing: Healing, child: int, gfid: Gfid) -> bool:
    """Return whether a file that the volume moved while the child was offline was also renamed there out of band.

    Its name there is then in no journal, so nothing would remove it, and both names would stay one file forever. Return
    False in case of doubt.
    """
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
    """Return whether this replica has changes that another lacks. That is rare, and justifies a tree search."""
    afr, known = healing.afr, healing.run.used_alone
    if afr.copies.quorum.overlaps or not afr.has_only_our_bricks:
        return False
    if child not in known:
        known[child] = bool(await index_of(healing.child(child), healing.call, [MISSED]))
    return known[child]


def _is_local(child: Translator) -> bool:
    return not any(node.remote for node in children_first(child))

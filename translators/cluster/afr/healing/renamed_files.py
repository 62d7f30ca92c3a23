"""Files that a person has renamed on a disk while it was away, and that the volume has written since.

They are two files now: `mv x x.old` is how many people make a backup. But both have one gfid, and no mark tells of the
rename. So before an old version on a local disk is overwritten, the heal looks whether it still has the name that the
file has on a good copy. If not, the directory is healed first, which gives one of the two a gfid of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress

from volgraph.graph import Gfid, Loc, children_first

from .healing import AfterOthers, Healing
from .whereabouts import stands


async def name_it_lacks(healing: Healing, source: int, sinks: Collection[int]) -> Loc | None:
    """The name of the file on the source, if a sink has its old version at another one. None also if the name is not
    found soon (see `Whereabouts.find_soon`)."""
    old = [healing.child(sink) for sink in sorted(sinks) if healing.has_version(sink)]
    local = [child for child in old if not any(node.remote for node in children_first(child))]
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
    """AfterOthers, once in a heal: a sink has the file at another name."""
    if (place := await name_it_lacks(healing, source, sinks)) is not None:
        healing.run.renamed.add(healing.gfid)
        healing.look_into(place.parent)
        found(place.parent)
        healing.progress = True
        raise AfterOthers("a copy has it at another name: its directory must be healed first")

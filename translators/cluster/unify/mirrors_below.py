"""Safety checks for a member that is a mirror.

A mirror replies like a single disk, even while a replica is missing or its replicas differ. So an irreversible step,
such as removing the old copy of a migrated file, queries the mirror first.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from volgraph.graph import Gfid, State, Translator, children_first

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr


def mirrors_in(member: Translator) -> list[Afr]:
    """Return the mirrors within a member that are up, lowest first."""
    if not member.below:
        return []
    from volgraph.translators.cluster.afr import Afr  # lazy import: many volumes have no afr

    return [node for node in children_first(member) if isinstance(node, Afr) and node.state is State.UP]


def why_maybe_old(member: Translator) -> str:
    """Return why a member may be stale, with the next step.

    The result is "" unless a mirror in the member is missing a replica that may have accepted changes on its own.
    """
    for mirror in mirrors_in(member):
        copies = mirror.copies
        wanted = {number for number in range(len(mirror.children)) if not mirror.known.is_unlisted(number)}
        missing = sorted((wanted | copies.left_out) - copies.up)
        if missing and not copies.quorum.overlaps:
            name = copies.name_of(missing[0])
            ways = f"bring it back; only if it is lost for good: heal --forget {name}"
            return f"{mirror.name} works without {name}, which may have newer files ({ways})"
    return ""


async def have_copies_in_conflict(member: Translator, gfid: Gfid) -> bool:
    """Return whether a file's replicas conflict, comparing all bytes. A read might return the corrupted replica."""
    for mirror in mirrors_in(member):
        if (await mirror.heal(gfid, full=True)).split_brain:
            return True
    return False

"""A child of a unify may be a mirror. It answers like a single disk, also while a copy is missing or its copies differ.
So a step that cannot be taken back, such as the removal of a file that has moved, asks the mirror itself first."""

from __future__ import annotations

from typing import TYPE_CHECKING

from volgraph.graph import Gfid, State, Translator, children_first

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr


def mirrors_in(member: Translator) -> list[Afr]:
    """The mirrors in a member that are up, the lowest first."""
    if not member.below:
        return []
    from volgraph.translators.cluster.afr import Afr  # here: many volumes have none

    return [node for node in children_first(member) if isinstance(node, Afr) and node.state is State.UP]


def why_maybe_old(member: Translator) -> str:
    """Why a member may show an old state, and what helps. "" unless a mirror in it lacks a copy that may have taken
    changes without the others."""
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
    """Compare all bytes of a file's copies. A read shows one of them, and that may be the one that has rotted."""
    for mirror in mirrors_in(member):
        if (await mirror.heal(gfid, full=True)).split_brain:
            return True
    return False

"""Operator hints for conditions that afr does not heal automatically.

- All online replicas are empty and one is offline. It may have all the files, and nobody would look for them there.
- The replicas have different entries without any pending counter. This happens when directories that were already in
  use are mirrored, or when a process was killed while accepting a replica.
- The configured replica counts have changed.
"""

from __future__ import annotations

import errno
from collections.abc import Collection

from volgraph.graph import ROOT_GFID, ROOT_LOC, Loc, Translator, fan_out
from volgraph.graph.whole_listing import NO_FILES, entries_of

from ..changelog import Record
from ..healing.number_of_copies import NumberOfCopies
from ..reads.listing import GLUSTERFS_OWN
from ..replica_set import ReplicaSet

LOOKS_AGAIN = 2
"""How many more times two replicas are listed before their entries count as different."""


async def has_files(afr: ReplicaSet, child: int) -> bool:
    return bool(await _names(afr, child))


async def _names(afr: ReplicaSet, child: int) -> set[bytes]:
    """Return the user's entries in a replica's root, without those of GlusterFS's healers or in `NO_FILES`."""
    entries = await entries_of(afr.children[child], afr.copies.own_call(), ROOT_GFID)
    return {entry.name for entry in entries if not entry.name.startswith(GLUSTERFS_OWN)} - NO_FILES


async def _unmarked_names(afr: ReplicaSet, child: int) -> set[bytes] | None:
    """Return the entries in a replica's root, or None if the root has changelog counters set."""
    call, node = afr.copies.own_call(), afr.children[child]
    found = await node.lookup(call.with_xdata(dict(afr.copies.keys.asked)), ROOT_LOC)
    if Record.read(afr.copies.keys, found.xdata).marked:
        return None
    return await _names(afr, child)


async def _drop_mount_points(afr: ReplicaSet, names: dict[str, set[bytes]]) -> None:
    """Remove mount points from each replica's names, up to the first real difference. No heal would copy them."""
    common = set.intersection(*names.values()) if names else set()
    for replica, there in names.items():
        child = afr.children[afr.copies.names.index(replica)]
        for name in sorted(there - common):
            (found,) = await fan_out(
                [child], Translator.lookup, afr.copies.own_call(), Loc(parent=ROOT_GFID, name=name)
            )
            if found.errno != errno.EXDEV:
                break
            there.remove(name)


async def _go_on_differing(afr: ReplicaSet, one: str, other: str, differing: set[bytes]) -> bool:
    """Return whether one of these names differs in every listing. Clients may change entries between listings."""
    children = [afr.copies.names.index(name) for name in (one, other)]
    for _ in range(LOOKS_AGAIN):
        differing &= await _names(afr, children[0]) ^ await _names(afr, children[1])
    return bool(differing)


async def were_never_filled(afr: ReplicaSet, children: Collection[int]) -> bool:
    """Return whether these replicas are empty with no sign that they were emptied through the volume.

    Always false for a GlusterFS volume, which legitimately starts with empty bricks.
    """
    return not afr.pending_names and not any([await _unmarked_names(afr, child) != set() for child in children])


MAY_HAVE_ALL = "may have the files"


def only_empty_ones(here: Collection[str], away: Collection[str]) -> str:
    """Return the warning for replicas that are offline (`away`) while all online ones are empty."""
    return f"{' and '.join(here)} {'is' if len(here) == 1 else 'are'} empty, and {' or '.join(away)} {MAY_HAVE_ALL}"


async def advice(afr: ReplicaSet) -> str:
    """Return a hint with the command that completes the replicas or applies the current replica counts.

    Return "" if there is nothing to do, or if counters on a root show that a heal is due anyway. A child's `OSError`
    propagates.
    """
    if unfilled := afr.filling.advice:
        return unfilled
    names = dict[str, set[bytes]]()
    for child in sorted(afr.copies.up):  # sequentially, so that a cancelled caller leaves no calls in flight
        found = await _unmarked_names(afr, child)
        if found is None:
            return ""
        names[afr.copies.name_of(child)] = found
    await _drop_mount_points(afr, names)
    full = next((name for name in names if names[name]), "")
    if not full and not afr.pending_names and (away := [name for name in afr.copies.names if name not in names]):
        return only_empty_ones(names, away)
    if empty := [name for name in names if full and not names[name]]:
        return "; ".join(f"{name} is empty and {full} is not: heal --accept {name} fills it" for name in empty)
    for name, has in names.items():
        if full and has != names[full] and await _go_on_differing(afr, name, full, has ^ names[full]):
            return f"{name} and {full} have different names: heal --verify gives each what it lacks"
    if full and not await NumberOfCopies(afr).is_settled():
        return "files may have other numbers of copies than are wanted now: heal copies and removes what differs"
    return ""

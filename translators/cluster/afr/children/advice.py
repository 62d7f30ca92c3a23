"""Advice for what an afr does not heal by itself.

- The copies that are here are empty, and one is away. It may have all files, and nobody would look for them there.
- The copies have different names, and no mark says why. That is so when directories that were in use before are
  mirrored, and after a program was killed while it accepted a copy.
- Another number of copies is wanted than before.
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
"""How often two copies are listed again before their names count as different."""


async def has_files(afr: ReplicaSet, child: int) -> bool:
    return bool(await _names(afr, child))


async def _names(afr: ReplicaSet, child: int) -> set[bytes]:
    """What people have put at the top of a copy. GlusterFS's healers make a directory there for themselves."""
    entries = await entries_of(afr.children[child], afr.copies.own_call(), ROOT_GFID)
    return {entry.name for entry in entries if not entry.name.startswith(GLUSTERFS_OWN)} - NO_FILES


async def _unmarked_names(afr: ReplicaSet, child: int) -> set[bytes] | None:
    """The names at the top of a copy. None: a mark there says that some were changed while another copy was away."""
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
    """Do two copies differ in one of these names at every look? Programs may change names between two listings."""
    children = [afr.copies.names.index(name) for name in (one, other)]
    for _ in range(LOOKS_AGAIN):
        differing &= await _names(afr, children[0]) ^ await _names(afr, children[1])
    return bool(differing)


async def were_never_filled(afr: ReplicaSet, children: Collection[int]) -> bool:
    """Are these copies empty, though nobody has emptied them through the volume? Those of a GlusterFS volume may be: it
    begins with empty ones."""
    return not afr.pending_names and not any([await _unmarked_names(afr, child) != set() for child in children])


MAY_HAVE_ALL = "may have the files"


def only_empty_ones(here: Collection[str], away: Collection[str]) -> str:
    """What a person has to know if copies are `away` and none of the others has a file."""
    return f"{' and '.join(here)} {'is' if len(here) == 1 else 'are'} empty, and {' or '.join(away)} {MAY_HAVE_ALL}"


async def advice(afr: ReplicaSet) -> str:
    """The command that gives each copy what it lacks, or each file the number of copies that is wanted now. "" if there
    is nothing to do, or if a mark on a root says that a heal is due anyway. Raises the OSError of a child that
    fails."""
    if unfilled := afr.filling.advice:
        return unfilled
    names = dict[str, set[bytes]]()
    for child in sorted(afr.copies.up):  # one after the other: a caller that gives up leaves no work under way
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

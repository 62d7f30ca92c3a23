"""Operator hints for a mirror whose disks do not belong together.

Only the operator knows which disk is right, so this reports the facts and the command that keeps all files. There are
two cases:

- The mirror was used while its disks were unmounted, so the empty mount points became a new mirror. Once one disk is
  mounted, it has all the files and the other mount point has almost none. The disk with more files is right.
- An old disk was reinserted, and its successors no longer list it among the replaced disks. It has files in common with
  them. File counts mean nothing here, since deletions leave the current disk with fewer. The disk with the higher
  generations is right.
"""

from __future__ import annotations

from contextlib import suppress

from volgraph.graph import ROOT_GFID, Loc

from ..reads.listing import inside
from ..replica_set import ReplicaSet
from .foreign import COUNTED_MAX, count_files, files
from .identities import SAME_COPY, STRANGERS
from .known_children import KnownChildren
from .older_disks import last_use


async def which_to_keep(afr: ReplicaSet, known: KnownChildren) -> str:
    """Return a hint with each replica's file count and how to keep all files, or "" if they belong together."""
    reasons = known.reasons.values()
    if not any(why.startswith((*STRANGERS, SAME_COPY)) for why in reasons):
        return ""
    name_of, children = afr.copies.name_of, sorted(known.identities)
    counts = {child: await count_files(afr, child) or 0 for child in children}
    words = " and ".join(f"{name_of(child)} has {files(counts[child])}" for child in children)
    used = {child: (await last_use(afr, child)).time_ns for child in children}
    latest = max(children, key=lambda child: used[child])
    if SAME_COPY in reasons:
        return f"{words}; {name_of(latest)} was used last: take the older disk away"
    if afr.copies.up:  # these keep serving, and files unique to another disk are merged in
        strangers = [name for name, why in known.reasons.items() if why.startswith(STRANGERS)]
        fills = [_filling(name, " and ".join(map(name_of, sorted(afr.copies.up)))) for name in strangers]
        return f"{words}: {'; '.join(fills)}"
    if len(children) != 2:
        return f"{words}: mount the missing disks"
    other, right = sorted(children, key=lambda child: (counts[child], -child))
    if counts[other] and await _have_a_common_past(afr, other, right):
        # A new disk inherits the generations of the one it replaces, so its own are higher.
        passed = {child: sum(known.milestones.notes.get(child, ())) for child in children}
        other, right = sorted((other, right), key=lambda child: (passed[child], used[child]))
        words += f"; {name_of(right)} has the later state"
    return f"{words}: {_filling(name_of(other), name_of(right))}"


def _filling(name: str, source: str) -> str:
    return f"if its disk is not mounted, mount it; else heal --accept {name} --join fills {name} from {source}"


async def _have_a_common_past(afr: ReplicaSet, small: int, large: int) -> bool:
    """Return whether any object on the smaller disk also exists on the larger one, by gfid.

    Mirrors that were created separately share no gfid, except that of the features/shard directory.
    """
    from volgraph.translators.features.shard.blocks import DIRECTORY as BLOCKS

    directories, asked, call = [ROOT_GFID], 0, afr.copies.own_call()
    while directories and asked < COUNTED_MAX:
        for iatt in await inside(afr.children[small], call, directories.pop()):
            if iatt.gfid == BLOCKS:
                continue
            asked += 1
            with suppress(OSError):  # not found
                await afr.children[large].lookup(call, Loc(iatt.gfid))
                return True
            if iatt.is_dir:
                directories.append(iatt.gfid)
    return False

"""Objects that the disk of a copy finds damaged.

A file system refuses every call about such an object, also to remove or replace it, until a person repairs it with
fsck. Nobody knows what that leaves: the object as it was, an older state, a part of it, or nothing. So a damaged copy
is neither a version nor a deletion:

- No other copy changes because of it, and nothing is taken away at its name.
- The others blame it, for the object and for the name. So the heal after the repair looks at both, and copies them. If
  it holds something else by then than the others did, that is kept beside. A copy that may be the newest one is blamed
  only for the name (see `reads.damaged_copies`).
- It keeps no other object from being healed. What is left of the disk may serve alone (see `missing_by_damage`).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from volgraph.graph.missed import LACKED, Missed, Stood, copy_tag

from ..changelog import Kind
from ..on_record import forget
from ..reads.damaged_copies import may_be_newer
from ..reads.listing import inside
from ..verdict import contents_of
from .healing import Healing


async def note_damage(healing: Healing) -> None:
    """Have the good copies blame the damaged ones for all that the object holds, if they do not yet. What is in a
    damaged directory cannot be copied there either."""
    afr = healing.afr
    newer = await may_be_newer(afr, healing.gfid, healing.damaged - healing.found.keys(), healing.found)
    for witness, copy in sorted(healing.found.items()):
        values, missed = dict[str, bytes](), list[Missed]()
        for child in sorted(healing.damaged - {witness, *newer}):
            cannot_list = child in healing.run.unreadable.get(healing.gfid, ())  # its attributes are well
            all_kinds = (Kind.ENTRY,) if cannot_list else contents_of(copy.iatt)
            kinds = [kind for kind in all_kinds if not copy.record.pending[child][kind]]
            values |= afr.copies.keys.owed([child], kinds) if kinds else {}
            if Kind.DATA in kinds:
                missed.append(Missed(b"", copy_tag(afr.copies.keys.pending[child]), Stood.of(copy.iatt)))
        if values:
            await healing.add(witness, healing.loc, values, missed)
            afr.copies.ask_again(healing.gfid)
        if copy.iatt.is_dir and witness not in healing.damaged:
            for iatt in await inside(healing.child(witness), healing.call, healing.gfid):
                known = healing.run.out_of_reach.setdefault(iatt.gfid, set())
                healing.progress = healing.progress or not healing.damaged <= known
                known |= healing.damaged


async def blame_for_names(healing: Healing, damaged: Mapping[bytes, Collection[int]]) -> bool:
    """Put on record which names of a directory are damaged, and where. All other names are equal by now, so the earlier
    marks may be taken back afterwards. False: just this is on record already."""
    keys, on_record = healing.afr.copies.keys, await healing.on_record()
    wanted = {child: {name for name in damaged if child in damaged[name]} for child in healing.found}
    known = {child: {name for name, copies in on_record.items() if child in copies} for child in healing.found}
    if wanted == known and not any(
        any(copy.record.dirty) or any(copy.record.pending[child]) != bool(wanted[child])
        for witness, copy in healing.found.items()
        for child in healing.found.keys() - {witness}
    ):
        return False
    for child, names in sorted(wanted.items()):
        witnesses = sorted(healing.found.keys() - {child}) if names else []
        await forget(healing.afr, healing.call, healing.gfid, [child], witnesses)
        # What stood there before the copy missed a change tells the next heal whether it is still the same.
        stood = {name: on_record.get(name, {}).get(child, LACKED) for name in sorted(names)}
        told = [Missed(name, copy_tag(keys.pending[child]), each) for name, each in stood.items()]
        for witness in witnesses:
            await healing.add(witness, healing.loc, keys.owed([child], [Kind.ENTRY]), told)
    return True

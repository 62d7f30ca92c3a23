"""Handling of objects that a replica's file system reports as damaged.

The file system refuses every call on such an object, even removal or replacement, until the operator runs fsck. The
result of that is unpredictable: the intact object, an older state, a part of it, or nothing. So a damaged copy counts
neither as a version nor as a deletion:

- No other copy changes because of it, and nothing is removed at its name.
- The other replicas blame it for both the object and its directory entry, so the heal after the repair checks and
  copies both. If it then holds something other than what the others had, that is saved as a conflict copy. A copy that
  may be the newest is blamed only for the entry (see `may_be_newer`).
- It does not keep other objects from being healed, and the rest of the disk may serve alone (see `lacks_only_damaged`).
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
    """Make the good copies blame the damaged ones for every kind of change, unless they already do.

    The objects in a damaged directory are noted as out of reach, since they cannot be copied there either.
    """
    afr = healing.afr
    newer = await may_be_newer(afr, healing.gfid, healing.damaged - healing.found.keys(), healing.found)
    for witness, copy in sorted(healing.found.items()):
        values, missed = dict[str, bytes](), list[Missed]()
        for child in sorted(healing.damaged - {witness, *newer}):
            cannot_list = child in healing.run.unreadable.get(healing.gfid, ())  # its attributes are intact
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
    """Journal which entries of a directory are damaged, and on which replicas.

    All other entries are in sync by now, so the earlier counters may be cleared afterwards. Return False if exactly
    this is journaled already.
    """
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
        # Keep the pre-images, from which the next heal can tell whether the entries are unchanged.
        stood = {name: on_record.get(name, {}).get(child, LACKED) for name in sorted(names)}
        told = [Missed(name, copy_tag(keys.pending[child]), each) for name, each in stood.items()]
        for witness in witnesses:
            await healing.add(witness, healing.loc, keys.owed([child], [Kind.ENTRY]), told)
    return True

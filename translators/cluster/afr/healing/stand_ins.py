"""Agreement on the per-file arbiters: the replicas that are meant to hold none of a file's data.

Every copy must record the same set. They may disagree if a replica was offline when the set changed, or if a process
died while changing it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from volgraph.graph import Gfid, Loc, Translator
from volgraph.graph.missed import NOTHING, Missed, copy_tag

from ..changelog import STANDS_IN, STANDS_IN_COUNT, Kind, packed
from ..reads.inspecting import copies_of
from ..verdict import stand_ins, unblamed
from .healing import Healing


async def agree_on_stand_ins(healing: Healing) -> None:
    """Make all copies agree on the arbiters. Call this under the file's lock, before its data is healed.

    The sources decide; if there are none, the arbiters that have missed nothing do. If those disagree about a replica,
    a change was interrupted, and that replica is to hold the data.
    """
    if not any(copy.record.stand_ins for copy in healing.found.values()):
        return
    telling = healing.directed(Kind.DATA).sources or healing.stand_ins & unblamed(healing.found, (Kind.DATA,))
    said = [healing.found[child].record.stand_ins for child in telling]
    if said:
        await say_who_stands_in(healing, frozenset.intersection(*said))


async def say_who_stands_in(healing: Healing, right: frozenset[int]) -> None:
    """Record on all copies that exactly the replicas in `right` are arbiters.

    A former arbiter is blamed for the data, so that the heal copies it. Anything written there out of band in the
    meantime is saved as a conflict copy. An offline replica learns of the change when it is healed.
    """
    keys, changed = healing.afr.copies.keys, False
    for witness, copy in sorted(healing.found.items()):
        said = copy.record.stand_ins
        values = {keys.pending[child]: packed(Kind.DATA, 1 - STANDS_IN_COUNT) for child in said - right}
        values |= {keys.pending[child]: STANDS_IN for child in right - said}
        if values:
            away = {*healing.away, *healing.afr.copies.left_out}
            unaware = [child for child in sorted(away) if not any(copy.record.pending[child])]
            values |= {key: value for key, value in keys.owed(unaware, [Kind.DATA]).items() if key not in values}
            missed = [Missed(b"", copy_tag(keys.pending[child]), NOTHING) for child in said - right]
            await healing.add(witness, healing.loc, values, missed)
            changed = True
    if changed:
        await healing.inspect()
        healing.require_all()  # a client may have removed the file meanwhile
        healing.afr.copies.ask_again(healing.gfid)


async def said_of_stand_ins(healing: Healing, gfid: Gfid, holders: Collection[int]) -> Mapping[str, bytes]:
    """Return the xattrs that give a new copy of a file the arbiters on which all `holders` agree.

    Without them, a client would write data to every replica until the file is healed, and it would stay there.
    `healing` is that of the parent directory.
    """
    keys = healing.afr.copies.keys
    if healing.afr.wanted_copies.everywhere:
        return {}
    outcomes = await healing.on_each(holders, Translator.lookup, healing.call.with_xdata(dict(keys.asked)), Loc(gfid))
    said = [copy.record.stand_ins for copy in copies_of(keys, outcomes).values()]
    return keys.standing_in(frozenset.intersection(*said) - keys.arbiters) if said else {}


async def nobody_has_bytes(healing: Healing, gfid: Gfid) -> bool:
    """Return whether only arbiters have this file, which means that its creation or removal failed midway.

    Return False if the data may be on a disk that is offline or was replaced. `healing` is that of the parent
    directory.
    """
    copies = healing.afr.copies
    if healing.away or copies.left_out or copies.unfilled or healing.afr.suspects.children:
        return False
    asking = healing.call.with_xdata(dict(copies.keys.asked))
    having = copies_of(copies.keys, await healing.on_each(healing.members, Translator.lookup, asking, Loc(gfid)))
    return having.keys() <= stand_ins(having)

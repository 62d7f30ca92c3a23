"""Which copies of a file are to hold no bytes: all copies must say the same.

They may differ because a copy was away when this was changed, or because a program died while it changed it.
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
    """Called before the bytes of a file are healed, while its lock is held. What the good copies say is right; if there
    are none, what stand-ins say that have missed nothing. If they differ, a change was cut off: then the copy is to
    hold the bytes."""
    if not any(copy.record.stand_ins for copy in healing.found.values()):
        return
    telling = healing.directed(Kind.DATA).sources or healing.stand_ins & unblamed(healing.found, (Kind.DATA,))
    said = [healing.found[child].record.stand_ins for child in telling]
    if said:
        await say_who_stands_in(healing, frozenset.intersection(*said))


async def say_who_stands_in(healing: Healing, right: frozenset[int]) -> None:
    """Let all copies say that exactly these are to hold no bytes. One that held none, and is to have them now, is
    blamed for them: then the heal copies them. If a person has put bytes there meanwhile, these are kept beside. A copy
    that is away hears of it when it is healed."""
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
        healing.require_all()  # a program may have removed the file since
        healing.afr.copies.ask_again(healing.gfid)


async def said_of_stand_ins(healing: Healing, gfid: Gfid, holders: Collection[int]) -> Mapping[str, bytes]:
    """The xattrs by which a new copy of a file says what all `holders` say. Without them, a client would write the
    bytes to each copy until the file is healed, and they would stay there. `healing` is of its directory."""
    keys = healing.afr.copies.keys
    if healing.afr.wanted_copies.everywhere:
        return {}
    outcomes = await healing.on_each(holders, Translator.lookup, healing.call.with_xdata(dict(keys.asked)), Loc(gfid))
    said = [copy.record.stand_ins for copy in copies_of(keys, outcomes).values()]
    return keys.standing_in(frozenset.intersection(*said) - keys.arbiters) if said else {}


async def nobody_has_bytes(healing: Healing, gfid: Gfid) -> bool:
    """Is this a file that only copies have which are to hold none of its bytes? Then a program has failed to make it,
    or to remove it. `healing` is of its directory. False also if the bytes may be on a disk that is away, or was
    replaced."""
    copies = healing.afr.copies
    if healing.away or copies.left_out or copies.unfilled or healing.afr.suspects.children:
        return False
    asking = healing.call.with_xdata(dict(copies.keys.asked))
    having = copies_of(copies.keys, await healing.on_each(healing.members, Translator.lookup, asking, Loc(gfid)))
    return having.keys() <= stand_ins(having)

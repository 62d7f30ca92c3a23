"""Journaling of entries that only some replicas of a directory have, so that the next heal creates them on the rest."""

from __future__ import annotations

import errno
from collections.abc import Mapping
from contextlib import suppress

from volgraph.graph import Gfid, Loc, XattropKind
from volgraph.graph.errors import DAMAGED
from volgraph.graph.missed import LACKED, MISSED_KEY, Missed, copy_tag, pack

from ..changelog import Kind
from ..locks.child_locks import EntryLock
from ..locks.held import held
from ..replica_set import ReplicaSet
from .inspecting import copies_of, look

LACKING = frozenset((errno.ENOENT, *DAMAGED))
"""The errors of a replica that needs to receive the entry. If it is damaged there, the heal reports that."""


async def owe_names(afr: ReplicaSet, gfid: Gfid, found: Mapping[int, bytes]) -> None:
    """Blame the replicas that lack these entries, so that the next heal checks the directory.

    `found` maps some children to one name that they have and others lack.

    The directory is locked first and the names are looked up again, because an entry that is being created exists on
    only some replicas. If a client died during that, its dirty flag triggers the heal. Blame would then spoil the vote:
    a different replica would win in each directory of a move.
    """
    call, held_by = afr.copies.own_call(), sorted(afr.copies.up)
    with suppress(OSError), afr.transactions.released((gfid,)):
        async with held(afr, held_by, call, EntryLock(Loc(gfid), None), afr.name, wait=True):
            copies = copies_of(afr.copies.keys, await look(afr, call, Loc(gfid)))
            for holder, name in found.items():
                if holder in copies and copies[holder].record.dirty[Kind.ENTRY]:
                    continue
                outcomes = await look(afr, call, Loc(parent=gfid, name=name))
                lacking = [child for child, outcome in outcomes.items() if outcome.errno in LACKING]
                told = copies[holder].record.pending if holder in copies else ()
                lacking = [child for child in lacking if not (told and told[child][Kind.ENTRY])]
                there = holder in outcomes and outcomes[holder].errno in (0, errno.ENODATA)
                if lacking and there:
                    values = afr.copies.keys.owed(lacking, [Kind.ENTRY])
                    missed = pack(Missed(name, copy_tag(afr.copies.keys.pending[child]), LACKED) for child in lacking)
                    # Without this journal entry, all entries of the blamed replica would count as outdated.
                    saying = call.with_xdata({MISSED_KEY: missed})
                    await afr.children[holder].xattrop(saying, Loc(gfid), XattropKind.ADD_ARRAY, values)
                    afr.copies.ask_again(gfid)
    afr.healer.wake()

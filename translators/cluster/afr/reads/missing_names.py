"""Names that only some copies of a directory have are put on record, so that the next heal makes them on the others."""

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
"""The errors of a copy that has to get the name. If the disk finds it damaged, the heal says so."""


async def owe_names(afr: ReplicaSet, gfid: Gfid, found: Mapping[int, bytes]) -> None:
    """Blame the copies that lack these names, so that the next heal looks at the directory. `found` gives for some
    children one name that others lack.

    The directory is locked first, and the names are looked up again: while a name is being made, some copies have it
    and others do not yet. If a client has died in that, its marks bring the heal. Blame would spoil the vote: in each
    directory of a move another copy would be right.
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
                    # Without this record, all names on the blamed copy would count as outdated.
                    saying = call.with_xdata({MISSED_KEY: missed})
                    await afr.children[holder].xattrop(saying, Loc(gfid), XattropKind.ADD_ARRAY, values)
                    afr.copies.ask_again(gfid)
    afr.healer.wake()

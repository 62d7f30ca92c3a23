"""Reconciliation of a removed replica that the operator accepts again.

It may have changes that no other replica saw, and the others have continued without it, so no changelog shows which
version is newer.

Its own counters still show what the others had missed before its removal. If such an object now differs, all replicas
are made to blame each other, and the operator resolves the split-brain. Where its counters blame nobody, it has no
unique changes and is resynced like any other replica.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import anyio.lowlevel

from volgraph.graph import ROOT_GFID, Gfid, Iatt, Loc, XattropKind

from ..changelog import Kind, Record
from ..healing.comparing import compare_bytes
from ..healing.report import difference
from ..on_record import forget, owe_contents
from ..reads.inspecting import ABSENT
from ..reads.listing import inside
from ..replica_set import ReplicaSet
from ..verdict import Copy, contents_of


async def leave_to_a_person(afr: ReplicaSet, child: int, others: Collection[int]) -> None:
    """Flag every object of which the child may have a newer version, before it is admitted.

    Its own counters are kept, so a rerun after a crash finds the same objects.
    """
    node, directories, seen = afr.children[child], [ROOT_GFID], {ROOT_GFID}
    await _leave_open(afr, child, others, ROOT_GFID)
    while directories:
        for iatt in await inside(node, afr.copies.own_call(), directories.pop()):
            if iatt.gfid in seen:
                continue
            seen.add(iatt.gfid)
            await anyio.lowlevel.checkpoint()  # yield to other tasks even if all bricks reply immediately
            await _leave_open(afr, child, others, iatt.gfid)
            if iatt.is_dir:
                directories.append(iatt.gfid)


async def _leave_open(afr: ReplicaSet, child: int, others: Collection[int], gfid: Gfid) -> None:
    own = await _copy(afr, child, gfid)
    if own is None:
        return
    kinds = [
        kind
        for kind in contents_of(own.iatt)
        if own.record.dirty[kind] or any(own.record.pending[other][kind] for other in others)
    ]
    if not kinds:
        return
    found = {other: await _copy(afr, other, gfid) for other in sorted(others)}
    iatts = {child: own.iatt} | {other: copy.iatt for other, copy in found.items() if copy is not None}
    if len(iatts) < 2:
        return
    if Kind.ENTRY in kinds:
        await _leave_names_open(afr, child, iatts, gfid)
    if contents := [kind for kind in kinds if await _differ(afr, kind, iatts)]:
        for each in iatts:
            await owe_contents(afr, afr.copies.own_call(), gfid, each, iatts, contents)


async def _copy(afr: ReplicaSet, child: int, gfid: Gfid) -> Copy | None:
    """Return a child's copy of an object with its changelog, or None if it has none."""
    keys = afr.copies.keys
    try:
        found = await afr.children[child].lookup(afr.copies.own_call().with_xdata(keys.asked), Loc(gfid))
    except OSError as error:
        if error.errno in ABSENT:
            return None
        raise
    return Copy(found.iatt, Record.read(keys, found.xdata))


async def _differ(afr: ReplicaSet, kind: Kind, iatts: Mapping[int, Iatt]) -> bool:
    """Return whether the copies differ in data, or for metadata in owner or mode."""
    if kind is Kind.DATA:
        return not (await compare_bytes(afr, afr.copies.own_call(), iatts)).alike
    (one, first), *rest = iatts.items()
    return kind is Kind.METADATA and any(difference(str(one), first, str(two), second) for two, second in rest)


async def _leave_names_open(afr: ReplicaSet, child: int, copies: Collection[int], gfid: Gfid) -> None:
    """Make the replicas blame each other for a directory, so that a heal merges its entries.

    The child's journal for the directory is deleted, since it would remove or replace entries that the others have used
    since.
    """
    call, members = afr.copies.own_call(), sorted(copies)
    for each in members:
        blamed: Sequence[int] = [other for other in members if other != each]
        values = afr.copies.keys.owed(blamed, [Kind.ENTRY])
        await afr.children[each].xattrop(call, Loc(gfid), XattropKind.ADD_ARRAY, values)
    await forget(afr, call, gfid, [other for other in members if other != child], [child])

"""Telling the mark that a dead client has left on an object from that of a client at work: the latter has a lock."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from volgraph.graph import Gfid, Loc

from ..changelog import Kind
from ..locks.child_locks import EntryLock, InodeLock, Lock
from ..locks.held import held
from ..replica_set import ReplicaSet
from ..verdict import Copy, contents_of
from .inspecting import copies_of, look


async def is_abandoned(afr: ReplicaSet, gfid: Gfid, kind: Kind = Kind.ENTRY) -> bool:
    """Does the object bear the mark of such a change, which no client is making? This waits for no lock."""
    call, loc = afr.copies.own_call(), Loc(gfid)
    with suppress(OSError):
        async with held(afr, sorted(afr.copies.up), call, _lock_for(kind, loc), afr.name, wait=False):
            copies = copies_of(afr.copies.keys, await look(afr, call, loc))
            return any(copy.record.dirty[kind] for copy in copies.values())
    return False


async def has_abandoned_change(afr: ReplicaSet, gfid: Gfid, copies: Collection[Copy]) -> bool:
    """The same for any of the changes whose marks these copies of it have shown."""
    kinds = {kind for copy in copies for kind in contents_of(copy.iatt) if copy.record.dirty[kind]}
    return any([await is_abandoned(afr, gfid, kind) for kind in sorted(kinds)])


def _lock_for(kind: Kind, loc: Loc) -> Lock:
    if kind is Kind.ENTRY:
        return EntryLock(loc, None)
    return InodeLock.for_data(loc) if kind is Kind.DATA else InodeLock.for_metadata(loc)


def may_differ_on_absent_server(afr: ReplicaSet, directory: Gfid) -> bool:
    """At the last look the directory bore a mark, and a server that is away was not blamed for it."""
    if not afr.servers or len(afr.copies.up) == len(afr.children):
        return False
    state = afr.copies.inodes.known(directory)
    return state is not None and not state.in_doubt <= afr.copies.up

"""Detection of dirty flags left by dead clients. A live client holds a lock while its flag is set."""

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
    """Return whether the object is dirty for this kind of change although no client is making one.

    This does not block on the lock.
    """
    call, loc = afr.copies.own_call(), Loc(gfid)
    with suppress(OSError):
        async with held(afr, sorted(afr.copies.up), call, _lock_for(kind, loc), afr.name, wait=False):
            copies = copies_of(afr.copies.keys, await look(afr, call, loc))
            return any(copy.record.dirty[kind] for copy in copies.values())
    return False


async def has_abandoned_change(afr: ReplicaSet, gfid: Gfid, copies: Collection[Copy]) -> bool:
    """Return whether `is_abandoned` holds for any kind of change for which these copies were dirty."""
    kinds = {kind for copy in copies for kind in contents_of(copy.iatt) if copy.record.dirty[kind]}
    return any([await is_abandoned(afr, gfid, kind) for kind in sorted(kinds)])


def _lock_for(kind: Kind, loc: Loc) -> Lock:
    if kind is Kind.ENTRY:
        return EntryLock(loc, None)
    return InodeLock.for_data(loc) if kind is Kind.DATA else InodeLock.for_metadata(loc)


def may_differ_on_absent_server(afr: ReplicaSet, directory: Gfid) -> bool:
    """Return whether the directory was dirty when last inspected, and a server now offline was not blamed for it."""
    if not afr.servers or len(afr.copies.up) == len(afr.children):
        return False
    state = afr.copies.inodes.known(directory)
    return state is not None and not state.in_doubt <= afr.copies.up

"""Telling the mark that a dead client has left on a directory from that of a client at work: the latter has a lock."""

from __future__ import annotations

from contextlib import suppress

from volgraph.graph import Gfid, Loc

from ..locks.child_locks import EntryLock
from ..locks.held import held
from ..replica_set import ReplicaSet
from ..verdict import taking_part
from .inspecting import copies_of, look


async def is_abandoned(afr: ReplicaSet, directory: Gfid) -> bool:
    """Does the directory bear the mark of a change that no client is making? This waits for no lock."""
    call, loc = afr.copies.own_call(), Loc(directory)
    with suppress(OSError):
        async with held(afr, sorted(afr.copies.up), call, EntryLock(loc, None), afr.name, wait=False):
            return bool(taking_part(copies_of(afr.copies.keys, await look(afr, call, loc))))
    return False


def may_differ_on_absent_server(afr: ReplicaSet, directory: Gfid) -> bool:
    """At the last look the directory bore a mark, and a server that is away was not blamed for it."""
    if not afr.servers or len(afr.copies.up) == len(afr.children):
        return False
    state = afr.copies.inodes.known(directory)
    return state is not None and not state.in_doubt <= afr.copies.up

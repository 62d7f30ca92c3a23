"""Detection of two children that reach one brick, as after a mistyped port. One disk would count as two replicas."""

from __future__ import annotations

import errno
from contextlib import suppress

from volgraph.graph import ROOT_LOC

from ..locks.child_locks import InodeLock
from ..locks.held import held
from ..replica_set import ReplicaSet


async def same_brick(afr: ReplicaSet, child: int) -> str:
    """Return the name of another child that reaches the same brick, or "".

    A lock held through one such child is refused through the other. This test writes nothing, and distinguishes a disk
    from its clone.
    """
    lock, domain = InodeLock.for_metadata(ROOT_LOC), f"{afr.name}:{afr.seams.new_gfid().text}"
    with suppress(OSError):  # a child that cannot lock cannot be tested
        async with held(afr, [child], afr.copies.own_call(), lock, domain, wait=False):
            for other, node in enumerate(afr.children):
                try:
                    if other != child:
                        async with held(afr, [other], afr.copies.own_call(), lock, domain, wait=False):
                            pass
                except OSError as error:
                    if error.errno == errno.EAGAIN:
                        return node.name
    return ""

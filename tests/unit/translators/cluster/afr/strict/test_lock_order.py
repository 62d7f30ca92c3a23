"""A client that waits for a lock holds none that comes later in the common order."""

import errno

import anyio
import pytest

from volgraph.graph import ROOT_LOC, Call, Flock, Graph, LockCommand, LockType, NewAttributes
from volgraph.translators import Afr, Memory
from volgraph.translators.cluster.afr.strict.holds import DOMAIN
from volgraph.translators.storage.memory import Fault, Faults, MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def test_replica_with_failed_pre_op_is_unlocked_before_waiting():
    faults, other = Faults({}), Call(client="other", lk_owner=b"other")
    a, b, c = Memory("a"), Memory("b"), Memory("c", store=MemoryStore(faults=faults))
    mirror = Afr("mirror", [a, b, c], strict_writes=True, self_heal_daemon=False)

    async def chmod():
        await mirror.setattr(Call(), ROOT_LOC, NewAttributes(mode=0o700))

    async with Graph(mirror), anyio.create_task_group() as tasks:
        await anyio.sleep(5)
        await a.inodelk(other, DOMAIN, ROOT_LOC, LockCommand.SET, Flock())
        faults.plan = {faults.calls + 1: Fault(errno.EIO)}
        tasks.start_soon(chmod)
        await anyio.sleep(1)
        locks = a.locks.waiting, b.locks.held, c.locks.held
        await a.inodelk(other, DOMAIN, ROOT_LOC, LockCommand.SET, Flock(LockType.UNLOCK))

    assert locks == (1, 0, 0)

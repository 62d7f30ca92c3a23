"""Every brick reports its locks to the leases of a server, also while it is offline."""

import pytest

from tests.support.storage.buckets import BucketBrick
from tests.support.storage.disk_faults import wait_for_state
from volgraph.graph import ROOT_LOC, Call, Flock, Graph, LockCommand, LockType, State
from volgraph.translators import Posix
from volgraph.translators.protocol.server.lease import lock_status
from volgraph.translators.storage.locks import LockStatus

pytestmark = pytest.mark.anyio


async def contend(brick):
    await wait_for_state(brick, State.UP)
    for client in ("holder", "waiter"):
        brick.inodelk(Call(lk_owner=b"1", client=client), "domain", ROOT_LOC, LockCommand.WAIT, Flock(LockType.WRITE))


async def test_offline_posix_brick_reports_no_locks(tmp_path):
    brick = Posix("brick", directory=tmp_path)
    async with Graph(brick):
        await contend(brick)
        assert brick.has_locks("holder")
        brick.go_down("the disk failed")
        assert not brick.has_locks("holder")
        assert await lock_status(brick, "holder") == LockStatus.NONE


async def test_path_store_reports_contended_lock():
    brick = BucketBrick("brick")
    async with Graph(brick):
        await contend(brick)
        assert await lock_status(brick, "holder") == LockStatus.INTERNAL_WANTED

"""No request of a mirror with strict-writes runs after its lock is gone."""

import errno

import anyio
import pytest

from tests.proofs.power_loss.failing_disk import HangingDisk
from tests.support.protocol.simulated import ServedBrick, run_with_server
from tests.support.protocol.wired import wired
from tests.support.storage.bricks import fails
from tests.support.storage.crashes import RecordingDisk
from tests.support.storage.disk_faults import seams_with, wait_for_state, wait_until_hung
from tests.support.storage.parking import INTERNAL, STRICT, A, at, make, record, stamp
from volgraph.graph import Call, Fd, Flock, Gfid, Graph, Loc, LockCommand, LockType, State
from volgraph.graph.xdata import CONTENT_KEY
from volgraph.translators import Posix

OTHER = Call(client="other", lk_owner=b"other").with_xdata(STRICT.xdata)


def lock(node, call=STRICT, command=LockCommand.SET, type=LockType.WRITE):
    return node.inodelk(call, "domain", Loc(A), command, Flock(type))


RELEASES = {
    "unlock": lambda top, session: lock(top, type=LockType.UNLOCK),
    "disconnect": lambda top, session: session.end("the link broke"),
    "lease": lambda top, session: session.expire(10),
}


@pytest.mark.anyio
@pytest.mark.parametrize("io_mode", ["inline", "worker"])
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.expires_leases
async def test_lock_outlasts_synced_xattrop(tmp_path, io_mode, release):
    disk, brick = HangingDisk(tmp_path), Posix("brick", directory=tmp_path, io_mode=io_mode)
    async with Graph(top := wired(brick), seams_with(disk)):
        await wait_for_state(top, State.UP)
        await make(brick, "file", A, at(b"a"))
        await lock(top)
        with disk.hanging("fsync", "syncfs"):
            stamp(top, A)
            await wait_until_hung(disk)
            RELEASES[release](top, *top.server._sessions)
            if release == "unlock":  # a round trip shows that the server has received it
                await top.inodelk(STRICT, "domain", Loc(Gfid(b"x" * 16)), LockCommand.SET, Flock())
            with fails(errno.EAGAIN):
                await lock(brick, OTHER)
        await lock(brick, OTHER, LockCommand.WAIT)
        assert await record(brick, A) == b"stamped"


@pytest.mark.anyio
async def test_xattrop_is_dropped_if_brick_goes_down_during_its_sync(tmp_path):
    disk, brick = HangingDisk(tmp_path), Posix("brick", directory=tmp_path, health_check_interval=0.02)
    async with Graph(brick, seams_with(disk)):
        await make(brick, "symlink", A, at(b"a"))
        with disk.hanging("syncfs"):
            running = stamp(brick, A)
            await wait_until_hung(disk)
            brick.go_down("the disk has failed")
        with fails(errno.ENOTCONN):
            await running
        await wait_for_state(brick, State.UP)
        assert await record(brick, A) == b"born"


@pytest.mark.anyio
async def test_concurrent_xattrops_share_syncs(tmp_path):
    disk, brick = RecordingDisk(), Posix("brick", directory=tmp_path, health_check_interval=0)
    async with Graph(brick, seams_with(disk)):
        gfids = [Gfid(bytes([number]) * 16) for number in range(1, 101)]
        for gfid in gfids:
            await make(brick, "file", gfid, at(gfid.hex().encode()), Call())
        disk.calls.clear()
        for reply in [stamp(brick, gfid) for gfid in gfids]:
            await reply
        assert 2 <= len(disk.calls) < len(gfids) / 2


def test_request_in_transit_is_dropped_when_served_brick_restarts():
    async def test(world: ServedBrick) -> None:
        await make(world.brick, "file", A, at(b"a"))
        async with world.connected() as (_, client):
            await lock(client)
            late = stamp(client, A)
            world.brick.crash()
            world.brick.restart()
            with fails(errno.ENOTCONN):
                await late
            await wait_for_state(client, State.UP)
            assert await record(client, A) == b"born"

    run_with_server(test, "asyncio")


def test_compound_request_waits_for_lock_beyond_frame_timeout():
    async def test(world: ServedBrick) -> None:
        await lock(world.brick, OTHER)
        async with world.connected(frame_timeout=5) as (_, client):
            call = Call(lk_owner=b"waiter").with_xdata(STRICT.xdata)
            waiting = client.chain([("inodelk", (call, "domain", Loc(A), LockCommand.WAIT, Flock()))])
            await anyio.sleep(20)
            await lock(world.brick, OTHER, type=LockType.UNLOCK)
            assert [outcome.ok for outcome in await waiting] == [True]

    run_with_server(test, "asyncio")


def test_oversized_lookup_in_compound_request_fails_alone():
    async def test(world: ServedBrick) -> None:
        await make(world.brick, "file", A, at(b"a"))
        await world.brick.ftruncate(INTERNAL, Fd(A), 1 << 17)
        async with world.connected() as (_, client):
            calls = Call(), Call().with_xdata({CONTENT_KEY: 1 << 20})
            small, large = await client.chain([("lookup", (call, Loc(A))) for call in calls])
            assert (small.reply.iatt.gfid, large.errno) == (A, errno.EMSGSIZE)

    run_with_server(test, "asyncio")

"""Locking an object that one replica lacks.

Another client has just removed it or is still creating it, or the replica missed its creation.
"""

import anyio
import pytest

from tests.proofs.mutants.clients import MirrorClient, mirror_clients
from volgraph.graph import NULL_GFID, ROOT_GFID, Gfid, Loc, NewAttributes
from volgraph.testing.runtime.loop import BACKENDS, run

both_backends = pytest.mark.parametrize("backend", BACKENDS)


async def make_directory(client: MirrorClient, parent: Gfid, name: bytes, gfid: int) -> Gfid:
    made = Gfid(gfid.to_bytes(16, "big"))
    await client.afr.mkdir(client.call.with_xdata({"gfid-req": made}), Loc(parent=parent, name=name), 0o755, 0)
    return made


@both_backends
@pytest.mark.parametrize("copies", [2, 3])
def test_rename_succeeds_over_concurrently_removed_directory(backend: str, copies: int) -> None:
    """The second client waits for a lock on the target directory.

    After the rmdir only the first replica grants it, so the client looks up the name again. Locks are taken in gfid
    order.
    """

    async def main() -> None:
        async with mirror_clients(copies=copies, clients=2, eager_entry_lock="off") as (one, two):
            directory = await make_directory(one, ROOT_GFID, b"folder", 1 << 100)
            moved = await make_directory(one, ROOT_GFID, b"new", 2 << 100)
            gone = await make_directory(one, directory, b"gone", 2)
            old, new = one.at(b"new"), Loc(parent=directory, name=b"gone")
            for connection in one.connections:
                connection.before["rmdir"] = 1.0
            async with anyio.create_task_group() as group:
                group.start_soon(one.afr.rmdir, one.call, Loc(gone, directory, b"gone"), 0)
                await anyio.sleep(0.5)
                await two.afr.rename(two.call, old, new)
            assert (await two.afr.lookup(two.call, new)).iatt.gfid == moved
            assert two.locks == 0
            assert not two.marked
            assert two.alike

    run(main, 1, backend)


@both_backends
@pytest.mark.parametrize("gfid", [2, 2 << 100], ids=["locked before its parent", "locked after it"])
def test_rmdir_during_slow_mkdir_removes_directory_from_both_replicas(backend: str, gfid: int) -> None:
    """The second client finds the directory on the first replica before the other replica has it."""

    async def main() -> None:
        async with mirror_clients(copies=2, clients=2, eager_entry_lock="off") as (one, two):
            directory = await make_directory(one, ROOT_GFID, b"folder", 1 << 100)
            one.connections[1].before["mkdir"] = 1.0
            async with anyio.create_task_group() as group:
                group.start_soon(make_directory, one, directory, b"new", gfid)
                await anyio.sleep(0.5)
                new = Loc(parent=directory, name=b"new")
                found = (await two.afr.lookup(two.call, new)).iatt.gfid
                await two.afr.rmdir(two.call, Loc(found, directory, b"new"), 0)
            assert not two.marked
            assert two.alike
            assert two.locks == 0

    run(main, 1, backend)


@both_backends
@pytest.mark.parametrize("known", [True, False], ids=["blamed", "not known yet"])
def test_file_missing_on_one_replica_can_be_modified_on_others(backend: str, known: bool) -> None:
    async def main() -> None:
        async with mirror_clients(copies=2, quorum_type="none") as (one,):
            if known:
                one.connections[1].go_down()
            fd = await one.make(b"f", b"old")
            if known:
                one.connections[1].come_up()
            else:  # out of band, so no changelog records it
                await one.bricks[1].unlink(one.call, one.at(b"f"))
                one.afr.release(fd)
            await one.afr.setattr(one.call, Loc(fd.gfid), NewAttributes(mode=0o600))
            await one.afr.truncate(one.call, Loc(fd.gfid), 1)
            await one.afr.rest()
            assert one.on_disk(0, b"f") == b"o"
            data, metadata, _ = one.marks(fd.gfid)[0]["trusted.afr.b1"]
            assert data
            assert metadata
            assert one.locks == 0
            if known:
                await one.afr.heal()
                assert one.alike

    run(main, 1, backend)


@both_backends
def test_mkdir_succeeds_in_directory_missing_on_one_replica(backend: str) -> None:
    async def main() -> None:
        async with mirror_clients(copies=2, quorum_type="none", eager_entry_lock="off") as (one,):
            one.connections[1].go_down()
            directory = await make_directory(one, ROOT_GFID, b"folder", 7)
            one.connections[1].come_up()
            await make_directory(one, directory, b"inside", 8)
            assert (await one.afr.lookup(one.call, Loc(parent=directory, name=b"inside"))).iatt.gfid != NULL_GFID
            assert one.locks == 0
            await one.afr.heal()
            assert one.alike
            assert not one.marked

    run(main, 1, backend)

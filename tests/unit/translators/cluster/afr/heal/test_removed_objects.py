"""One copy lacks what is to be locked: another client has removed it everywhere, or is just making it, or the copy has
missed that it was made."""

import anyio
import pytest

from tests.proofs.mutants.stage import Person, stage
from volgraph.graph import NULL_GFID, ROOT_GFID, Gfid, Loc, NewAttributes
from volgraph.testing.runtime.loop import BACKENDS, run

both_backends = pytest.mark.parametrize("backend", BACKENDS)


async def make_folder(person: Person, parent: Gfid, name: bytes, gfid: int) -> Gfid:
    made = Gfid(gfid.to_bytes(16, "big"))
    await person.afr.mkdir(person.call.with_xdata({"gfid-req": made}), Loc(parent=parent, name=name), 0o755, 0)
    return made


@both_backends
@pytest.mark.parametrize("copies", [2, 3])
def test_a_folder_that_is_removed_is_not_in_the_way_of_another_one(backend: str, copies: int) -> None:
    """The second client waits for a lock on the folder. Of the first copy it gets one when the folder is gone, of the
    others none. So it looks again what stands at the name. Locks are taken in the order of the gfids."""

    async def main() -> None:
        async with stage(copies=copies, clients=2, eager_entry_lock="off") as (one, two):
            folder = await make_folder(one, ROOT_GFID, b"folder", 1 << 100)
            moved = await make_folder(one, ROOT_GFID, b"new", 2 << 100)
            gone = await make_folder(one, folder, b"gone", 2)
            old, new = one.at(b"new"), Loc(parent=folder, name=b"gone")
            for connection in one.connections:
                connection.before["rmdir"] = 1.0
            async with anyio.create_task_group() as group:
                group.start_soon(one.afr.rmdir, one.call, Loc(gone, folder, b"gone"), 0)
                await anyio.sleep(0.5)
                await two.afr.rename(two.call, old, new)
            assert (await two.afr.lookup(two.call, new)).iatt.gfid == moved
            assert two.locks == 0
            assert not two.marked
            assert two.alike

    run(main, 1, backend)


@both_backends
@pytest.mark.parametrize("gfid", [2, 2 << 100], ids=["locked before its parent", "locked after it"])
def test_a_folder_that_reaches_one_copy_later_is_removed_from_both(backend: str, gfid: int) -> None:
    """The second client finds the folder on the first copy, while the other one does not have it yet."""

    async def main() -> None:
        async with stage(copies=2, clients=2, eager_entry_lock="off") as (one, two):
            folder = await make_folder(one, ROOT_GFID, b"folder", 1 << 100)
            one.connections[1].before["mkdir"] = 1.0
            async with anyio.create_task_group() as group:
                group.start_soon(make_folder, one, folder, b"new", gfid)
                await anyio.sleep(0.5)
                new = Loc(parent=folder, name=b"new")
                found = (await two.afr.lookup(two.call, new)).iatt.gfid
                await two.afr.rmdir(two.call, Loc(found, folder, b"new"), 0)
            assert not two.marked
            assert two.alike
            assert two.locks == 0

    run(main, 1, backend)


@both_backends
@pytest.mark.parametrize("known", [True, False], ids=["blamed", "not known yet"])
def test_a_copy_that_lacks_a_file_does_not_keep_the_others_from_changing_it(backend: str, known: bool) -> None:
    async def main() -> None:
        async with stage(copies=2, quorum_type="none") as (one,):
            if known:
                one.connections[1].go_down()
            fd = await one.make(b"f", b"old")
            if known:
                one.connections[1].come_up()
            else:  # behind the afr's back: nobody has a mark of it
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
def test_a_folder_that_one_copy_lacks_takes_new_files_on_the_others(backend: str) -> None:
    async def main() -> None:
        async with stage(copies=2, quorum_type="none", eager_entry_lock="off") as (one,):
            one.connections[1].go_down()
            folder = await make_folder(one, ROOT_GFID, b"folder", 7)
            one.connections[1].come_up()
            await make_folder(one, folder, b"inside", 8)
            assert (await one.afr.lookup(one.call, Loc(parent=folder, name=b"inside"))).iatt.gfid != NULL_GFID
            assert one.locks == 0
            await one.afr.heal()
            assert one.alike
            assert not one.marked

    run(main, 1, backend)

"""The record of conflicts loses no entry, since each keeps a scrub from outvoting what may be the last good copy."""

import errno
import os

import anyio
import pytest

from tests.support.cluster.strict_healing import new_stores, strict_volume
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Flock, Gfid, Loc, LockCommand
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.mirror.superblock import UNDECIDED_MAX, History, Root
from volgraph.translators.cluster.afr.strict import conflict_record
from volgraph.translators.cluster.afr.strict.conflict_record import may_count_votes, read_record, record_tie
from volgraph.translators.cluster.afr.strict.heal_run import HealRun

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

ONE, TWO, *OTHERS = (Gfid(bytes([number]) * 16) for number in range(1, UNDECIDED_MAX + 3))


@pytest.fixture
def three_slots(monkeypatch):
    monkeypatch.setattr(conflict_record, "UNDECIDED_MAX", 4)


async def tie(s, name):
    """Leave a file as the heal of a tie does: only b is good, and c is a clone of a."""
    await write_in_place(s.vol, f"/{name}", b"good")
    await s.afr.rest()
    gfid = (await s.bricks["a"].lookup(Call(), Loc(parent=ROOT_GFID, name=name.encode()))).iatt.gfid
    for replica in "ac":
        await s.bricks[replica].writev(Call(), Fd(gfid, os.O_RDWR), b"rot!", 0)
    await record_tie(s.afr, gfid)
    return gfid


async def test_entries_of_different_majorities_are_merged():
    async with strict_volume() as s:
        for offline, gfid in ("a", ONE), ("c", TWO):
            await s.cut(offline)
            await record_tie(s.afr, gfid)
        await s.cut("b")
        assert [await may_count_votes(s.afr, each) for each in (ONE, TWO, OTHERS[0])] == [False, False, True]


@pytest.mark.parametrize("fop", ["setxattr", "fsyncdir"])
async def test_entry_must_be_synced_on_a_majority(fop):
    async with strict_volume() as s:
        s.refuse("a", fop, errno.ENOSPC)
        await record_tie(s.afr, ONE)
        s.refuse("b", fop, errno.ENOSPC)
        for _ in range(2):
            with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOSPC):
                await record_tie(s.afr, TWO)


async def test_minority_of_lists_allows_no_count():
    async with strict_volume() as s:
        s.refuse("a", "lookup")
        s.refuse("b", "lookup")
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EIO):
            await may_count_votes(s.afr, ONE)


async def test_concurrent_updates_keep_every_entry(monkeypatch):
    store = Root.store

    async def slow_store(root, **fields):
        await anyio.sleep(0.3)
        await store(root, **fields)

    async with strict_volume() as s:
        monkeypatch.setattr(Root, "store", slow_store)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(conflict_record.record_heal, s.afr, True)
            for gfid in OTHERS[:12]:
                tasks.start_soon(record_tie, s.afr, gfid)
        assert [set(each.undecided) for each in (await read_record(s.afr)).histories.values()] == [{*OTHERS[:12]}] * 3


async def test_lock_of_a_silent_client_blocks_neither_scrub_nor_tie():
    async with strict_volume() as s:
        await s.bricks["a"].inodelk(
            Call(lk_owner=b"x"), conflict_record.LOCK_DOMAIN, ROOT_LOC, LockCommand.SET, Flock()
        )
        with anyio.fail_after(0.5):
            assert (await s.vol.heal(verify=True)).clean
        await record_tie(s.afr, ONE)
        assert not await may_count_votes(s.afr, ONE)


@pytest.mark.parametrize("earlier", [0, 4])
async def test_scrub_keeps_tie_that_is_recorded_behind_it(earlier, three_slots, monkeypatch):
    scrub, late = HealRun.scrub, []

    async def scrub_then_tie(run, gfids):
        await scrub(run, gfids)
        late.append(await tie(s, "late"))

    async with strict_volume() as s:
        await s.vol.write_bytes("/late", b"good")
        for number in range(earlier):
            await tie(s, f"f{number}")
        if earlier:
            await s.vol.unlink("/f3")  # the unlisted one
        monkeypatch.setattr(HealRun, "scrub", scrub_then_tie)
        assert (await s.vol.heal(verify=True)).split_brain
        assert not await may_count_votes(s.afr, *late)


async def test_heal_without_the_dissenting_replica_keeps_the_entry():
    async with strict_volume() as s:
        gfid = await tie(s, "f")
        await s.cut("b")
        assert (await s.vol.heal(verify=True)).split_brain
        assert not await may_count_votes(s.afr, gfid)


async def test_new_disk_gets_the_record():
    stores = new_stores()
    async with strict_volume(stores) as s:
        await s.cut("c")
        await record_tie(s.afr, ONE)
    for name in "ab":
        stores |= new_stores(name)
        async with strict_volume(stores, self_heal_daemon=True) as s:
            await s.afr.accept(name)
            await anyio.sleep(60)
            assert not s.afr.replicas.resyncing
            assert not await may_count_votes(s.afr, ONE)


async def test_unlisted_ties_are_reported_and_never_outvoted(three_slots):
    async with strict_volume() as s:
        for name in "uvwxyz":
            await tie(s, name)
        for name in "uvwz":
            assert (await s.vol.heal(f"/{name}", resolve="source=b", discard=True)).healed
        assert (await s.vol.health()).verdict == "conflicts"
        for _ in range(2):
            assert sorted(item.path for item in (await s.vol.heal(verify=True)).split_brain) == ["/x", "/y"]
        assert await may_count_votes(s.afr, ONE)
        assert (await s.vol.heal(resolve="source=b", discard=True)).clean
        assert {s.tree("a")[f"/{name}"] for name in "uvwxyz"} == {b"good"}
        await s.assert_converged()


async def test_list_that_a_release_has_filled_with_removed_files_lasts_until_a_scrub():
    async with strict_volume() as s:
        for root in s.afr.replicas.online_roots():
            await root.store(history=History(1, 1, tuple(OTHERS)))
        await s.vol.heal()
        assert not await may_count_votes(s.afr, ONE)
        await s.vol.heal(verify=True)
        assert not (await read_record(s.afr)).entries

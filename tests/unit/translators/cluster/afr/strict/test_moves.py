"""A series of moves between directories, which leaves its intents in place (rules 69 to 71)."""

from contextlib import suppress
from unittest import mock

import anyio
import pytest

from tests.support.cluster.strict_healing import new_stores, strict_volume
from tests.support.simulation.silence import briefly, servers
from volgraph.testing import OK, REQUEST_LOST
from volgraph.translators.storage.strict.parking import RECORD_KEY
from volgraph.translators.storage.strict.terms import Record

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

FILES = 4


async def populate(vol, directories="de"):
    for directory in directories:
        await vol.mkdir(f"/{directory}")
        for number in range(FILES):
            await vol.write_bytes(f"/{directory}/{directory}{number}", b"data")


def intents(brick):
    records = {path: Record.unpack(inode.xattrs.get(RECORD_KEY)) for path, inode in brick.store.walk()}
    return {path for path, record in records.items() if record.intent}


def record_fops(links):
    sent = []

    def record(moment):
        sent.append(moment.fop)
        return OK

    for link in links:
        link.watch(record)
    return sent


async def from_one_directory(vol, number):
    await vol.rename(f"/d/d{number}", f"/m/d{number}")


async def from_two_directories(vol, number):
    directory = "de"[number % 2]
    await vol.rename(f"/{directory}/{directory}{number}", f"/m/{directory}{number}")


async def read_after_each(vol, number):
    await from_one_directory(vol, number)
    assert await vol.read_bytes(f"/m/d{number}") == b"data"
    assert not await vol.exists(f"/d/d{number}")


async def create_before_each(vol, number):
    await vol.symlink("target", f"/d/new{number}")
    await vol.rename(f"/d/new{number}", f"/m/new{number}")


@pytest.mark.slow
@pytest.mark.parametrize("replicas", ["ab", "abc"])
@pytest.mark.parametrize(
    ("move", "syncs"),
    [(from_one_directory, 2), (read_after_each, 2), (from_two_directories, 3), (create_before_each, 4)],
)
async def test_move_in_a_series_takes_no_lock_and_few_syncs(move, syncs, replicas):
    async with strict_volume(new_stores(replicas)) as s:
        await populate(s.vol, "dem")
        for number in range(2):
            await move(s.vol, number)
        sent, store = record_fops(s.links.values()), s.bricks["a"].store
        with mock.patch.object(store, "sync_names", wraps=store.sync_names) as sync:
            for number in range(2, FILES):
                await move(s.vol, number)

        assert sync.call_count == syncs * (FILES - 2)
        assert "inodelk" not in sent


async def test_idle_holds_clear_their_intents():
    async with strict_volume() as s:
        await populate(s.vol)
        await s.vol.rename("/d/d0", "/e/d0")
        assert intents(s.bricks["a"]) == {"/d", "/e"}
        await anyio.sleep(3)

        assert [intents(brick) for brick in s.bricks.values()] == [set()] * 3
        assert not await s.afr.healer.marked()


@pytest.mark.parametrize("offline", ["", "a"])
async def test_acknowledged_moves_survive_a_power_loss_before_the_release(offline):
    async with strict_volume() as s:
        await populate(s.vol)
        for number in range(2):
            await s.vol.rename(f"/d/d{number}", f"/e/d{number}")
        for brick in s.bricks.values():
            brick.crash("synced")
            brick.restart()
        await s.cut(offline)

        assert sorted(await s.vol.listdir("/d")) == ["d2", "d3"]
        assert {"d0", "d1"} <= set(await s.vol.listdir("/e"))


async def test_new_directory_recovers_with_the_intent_of_a_destroyed_one():
    async with strict_volume() as s:
        await populate(s.vol)
        for number in range(FILES):
            await s.vol.rename(f"/d/d{number}", f"/e/d{number}")
        await s.vol.rmdir("/d")
        await s.afr.protocol.sweeper.sweep()
        for link in s.links.values():
            link.watch(lambda moment: REQUEST_LOST if moment.fop == "xattrop" else OK)
        await s.afr.rest()
        for link in s.links.values():
            link.watch(None)
        assert intents(s.bricks["a"]) == {"/e"}

        await s.vol.unlink("/e/d0")
        assert len(await s.vol.listdir("/e")) == 2 * FILES - 1
        await s.vol.heal()
        await s.assert_converged()


@pytest.mark.slow
async def test_client_that_falls_silent_after_a_move_delays_no_reader():
    async with servers() as cluster:
        mover, reader = await cluster.clients("xy")
        await populate(mover)
        await anyio.sleep(3)
        await mover.rename("/d/d0", "/e/d0")
        for name in "abc":
            cluster.network.partition("x", name)

        assert [await briefly(reader.exists(path)) for path in ("/d/d0", "/e/d0")] == [False, True]
        assert ["d0" in await briefly(reader.listdir(path)) for path in ("/d", "/e")] == [False, True]
        await cluster.converge()


@pytest.mark.slow
@pytest.mark.parametrize("replicas", ["ab", "abc"])
async def test_two_workers_claim_each_job_once(replicas):
    async def work(volume, worker):
        for number in range(FILES):
            with suppress(FileNotFoundError):
                await volume.rename(f"/d/d{number}", f"/e/{worker}{number}")
                claimed.append(f"{worker}{number}")

    claimed = []
    async with servers(replicas) as cluster:
        volumes = await cluster.clients("xy")
        await populate(volumes[0], "d")
        await volumes[0].mkdir("/e")
        async with anyio.create_task_group() as group:
            for volume, worker in zip(volumes, "xy", strict=True):
                group.start_soon(work, volume, worker)

        assert sorted(int(name[1:]) for name in claimed) == [*range(FILES)]
        assert sorted(await volumes[1].listdir("/e")) == sorted(claimed)

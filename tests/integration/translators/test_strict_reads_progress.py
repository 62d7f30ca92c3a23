"""With strict-writes, reads wait for no heal, survive the loss of a replica, and work on removed objects."""

import errno
import itertools
import os
from contextlib import asynccontextmanager, suppress
from functools import partial
from unittest import mock

import anyio
import pytest

from tests.proofs.mutants.strict import returning, wrapping
from tests.support.cases import nightly
from tests.support.cluster.shared_mirror import shared_mirror
from tests.support.cluster.strict_healing import strict_volume
from volgraph.graph import ROOT_GFID, Call, Fd, Loc
from volgraph.testing import OK, REQUEST_LOST
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.strict import copying, reads, rules
from volgraph.translators.cluster.afr.strict.copying import Copier
from volgraph.translators.cluster.afr.strict.holds import Hold

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def gfid_of(top, name):
    return (await top.lookup(Call(), Loc(parent=ROOT_GFID, name=name))).iatt.gfid


@asynccontextmanager
async def opened(top, name):
    iatt = (await top.lookup(Call(), Loc(parent=ROOT_GFID, name=name))).iatt
    fd, loc = Fd(iatt.gfid, is_dir=iatt.is_dir), Loc(iatt.gfid)
    await (top.opendir(Call(), loc, fd) if iatt.is_dir else top.open(Call(), loc, os.O_RDONLY, fd))
    try:
        yield fd
    finally:
        top.release(fd)


async def leave_c_stale(s):
    await s.vol.mkdir("/d")
    await s.vol.write_bytes("/d/f", b"old")
    await s.cut("c")
    await write_in_place(s.vol, "/d/f", b"newer")
    await s.vol.link("/d/f", "/d/link")
    await s.vol.write_bytes("/d/new", b"new")
    await s.cut("")


async def read_everything(vol):
    stat = await vol.stat("/d/f")
    assert (stat.st_size, stat.st_nlink) == (5, 2)
    async with vol.open("/d/f", "r") as file:
        assert await file.read() == b"newer"
    assert sorted(await vol.listdir("/d")) == ["f", "link", "new"]
    assert await vol.listdir("/") == ["d"]


# --- beside a heal ----------------------------------------------------------------------------------------------------


async def test_both_clients_read_while_a_scrub_pauses_after_each_comparison_and_record():
    async with shared_mirror(strict_writes=True) as shared:
        await leave_c_stale(shared.clients[0])
        waits = []

        async def pause():
            if not any(waits):
                with anyio.move_on_after(10) as scope:
                    for client in shared.clients:
                        await read_everything(client.vol)
                waits.append(scope.cancelled_caught)

        async def store_in_turn(real, hold, records, *args):
            for replica, record in records.items():
                await real(hold, {replica: record}, *args)
                await pause()

        async def compare(real, *args):
            await pause()
            return await real(*args)

        with wrapping(Hold, "store", store_in_turn)(), wrapping(Copier, "_compare", compare)():
            assert (await shared.clients[0].vol.heal(verify=True)).clean
        assert set(waits) == {False}


async def test_read_that_has_queued_behind_a_writer_does_not_wait_for_the_scrub_between_them():
    async def slowly(seconds, real, *args):
        await anyio.sleep(seconds)
        return await real(*args)

    async with shared_mirror(clients=3, strict_writes=True) as shared:
        writer, healer, reader = shared.clients
        await writer.vol.write_bytes("/f", b"old")
        await anyio.sleep(5)
        gfid = await gfid_of(healer.top, b"f")
        async with writer.vol.open("/f", "r+") as file, anyio.create_task_group() as group:
            await file.write(b"new")
            with wrapping(Hold, "release", partial(slowly, 1))(), wrapping(Copier, "_compare", partial(slowly, 20))():
                group.start_soon(healer.top.protocol.recovery.heal, gfid, True)
                await anyio.sleep(0.5)
                start = anyio.current_time()
                data = await reader.vol.read_bytes("/f")
                waited = anyio.current_time() - start
        assert data == b"new"
        assert waited < 2


async def test_write_survives_a_heal_that_has_failed_to_stamp_the_current_copies():
    async def stamp_only_c(real, hold, step, *args):
        if step.action is not rules.Action.STAMP:
            return await real(hold, step, *args)
        await real(hold, step._replace(replicas=step.replicas & {2}), *args)
        raise OSError(errno.ECANCELED, "the healer is killed")

    async with strict_volume() as s:
        await s.vol.write_bytes("/f", b"old")
        await s.cut("c")
        await write_in_place(s.vol, "/f", b"old")
        await s.cut("")
        with wrapping(Hold, "run_step", stamp_only_c)(), suppress(OSError):
            await s.afr.protocol.recovery.heal(await gfid_of(s.afr, b"f"))
        await s.cut("c")
        await write_in_place(s.vol, "/f", b"new")
        await s.cut("")

        assert await s.vol.read_bytes("/f") == b"new"


@pytest.mark.parametrize("stride", [1, 3], ids=["dense", "sparse"])
async def test_heal_and_scrub_overlap_the_round_trips_of_a_file(stride):
    blocks, block_bytes, round_trip = 128, 4096, 0.02
    async with shared_mirror(clients=1, strict_writes=True) as shared:
        (client,) = shared.clients
        await client.vol.write_bytes("/f", b"")
        await client.cut("c")
        async with client.vol.open("/f", "r+") as file:
            for block in range(blocks):
                await file.pwrite(bytes([block + 1]) * block_bytes, block * stride * block_bytes)
        await client.cut("")
        gfid = await gfid_of(client.top, b"f")
        for name in "abc":
            shared.network.set_latency("client-0", name, round_trip / 2)
        for verify in False, True:
            start = anyio.current_time()
            with mock.patch.object(copying, "BLOCK_BYTES", block_bytes):
                await client.top.protocol.recovery.heal(gfid, verify)
            assert anyio.current_time() - start < blocks * round_trip * 0.6
        assert len(shared.versions("/f")) == 1


# --- after a power loss -----------------------------------------------------------------------------------------------


async def write_and_lose_power(s, victims, unsynced=b""):
    async with s.vol.open("/f", "w") as file:
        await file.write(b"data")
        await s.vol.setxattr("/f", "user.a", b"1")
        await file.fsync()
        await s.vol.fsync("/")
        await file.write(unsynced)
    await s.afr.rest()
    for name in victims:
        s.bricks[name].crash("synced")
    for name in victims:
        s.bricks[name].restart()
    await anyio.sleep(5)


async def test_attributes_after_a_power_loss_need_no_file_data():
    async with strict_volume() as s:
        await write_and_lose_power(s, "abc")
        for link in s.links.values():
            link.watch(lambda _: OK)

        assert (await s.vol.stat("/f")).st_size == 4
        assert (await s.afr.stat(Call(), Loc(await gfid_of(s.afr, b"f")))).iatt.size == 4
        assert await s.vol.getxattr("/f", "user.a") == b"1"
        page = await s.afr.readdirp(Call(), Fd(ROOT_GFID, is_dir=True), 4096, 0)
        assert [entry.iatt.size for entry in page.entries if entry.name == b"f"] == [4]
        assert {moment.fop for link in s.links.values() for moment in link.moments}.isdisjoint({"rchecksum", "readv"})


async def test_strict_stat_is_not_contradicted_by_a_holder_that_has_kept_its_power():
    async with strict_volume() as s:
        await write_and_lose_power(s, "ab", unsynced=b"more")
        await s.cut("c")
        size = (await s.vol.stat("/f")).st_size
        await s.cut("")

        assert len(await s.vol.read_bytes("/f")) == size


async def test_stat_recovers_copies_that_disagree():
    async with strict_volume() as s:
        await s.vol.write_bytes("/f", b"data")
        fd = Fd(await gfid_of(s.afr, b"f"), os.O_RDWR)
        await s.bricks["a"].ftruncate(Call(), fd, 1)
        await s.afr.protocol.recovery.run({fd.gfid: None}, mock.AsyncMock(side_effect=lambda t: t[fd.gfid].abandon()))

        assert (await s.vol.stat("/f")).st_size == len(await s.vol.read_bytes("/f"))


# --- removed objects --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("remover", [0, 1], ids=["same client", "other client"])
async def test_open_objects_answer_fstat_after_their_removal_and_the_sweep(remover):
    async with shared_mirror(strict_writes=True) as shared:
        client, vol = shared.clients[0], shared.clients[remover].vol
        for name in "123":
            await vol.mkdir(f"/d{name}")
            await vol.write_bytes(f"/f{name}", b"data")
        top = client.top
        async with (
            opened(top, b"d1") as d1,
            opened(top, b"d2") as d2,
            opened(top, b"f1") as f1,
            opened(top, b"f2") as f2,
        ):
            await vol.rmdir("/d1")
            await vol.unlink("/f1")
            await vol.rename("/d3", "/d2")
            await vol.rename("/f3", "/f2")
            for step in (
                partial(anyio.sleep, 0),
                partial(anyio.sleep, 30),
                partial(client.cut, "a"),
                partial(client.cut, ""),
                partial(client.cut, "b"),
            ):
                await step()
                iatts = [(await top.fstat(Call(), fd)).iatt for fd in (d1, d2, f1, f2)]
                assert [each.is_dir or each.size for each in iatts] == [True, True, 4, 4]
                assert {each.nlink for each in iatts} == {0}


async def test_removed_objects_answer_fstat_after_all_connections_were_lost_in_turn():
    async with shared_mirror(clients=1, strict_writes=True) as shared:
        (client,) = shared.clients
        await client.vol.mkdir("/d")
        file = await client.vol.open("/f", "w+")
        async with opened(client.top, b"d") as directory:
            await client.vol.rmdir("/d")
            await client.vol.unlink("/f")
            await file.write(b"data")
            for name in "abc":
                await anyio.sleep(30)
                shared.network.cut("client-0", name)
            await anyio.sleep(30)

            stat = await file.stat()
            assert (stat.st_size, stat.st_nlink) == (4, 0)
            assert (await client.top.fstat(Call(), directory)).iatt.nlink == 0
            with pytest.raises(OSError, match=f"Errno {errno.ESTALE}"):
                await file.pread(4, 0)
        with suppress(OSError):
            await file.close()


# --- while a replica comes or goes ------------------------------------------------------------------------------------


@pytest.mark.parametrize("event", [nightly("a leaves"), "c returns"])
async def test_reads_and_a_sweep_survive_a_membership_change_at_any_request(event):
    def interrupt(s, countdown, moment):
        if next(countdown):
            return OK
        s.links["a"].go_down() if event == "a leaves" else s.links["c"].come_up()
        return REQUEST_LOST if event == "a leaves" else OK

    for ordinal in itertools.count():
        async with strict_volume() as s:
            await write_in_place(s.vol, "/removed", b"")
            await leave_c_stale(s)
            await s.vol.unlink("/removed")
            await s.cut("c" if event == "c returns" else "")
            s.links["a"].watch(partial(interrupt, s, countdown := itertools.count(-ordinal)))

            async with s.vol.open("/d/new", "r") as file:
                assert await file.read() == b"new"
            await read_everything(s.vol)
            await s.afr.protocol.sweeper.sweep()
            s.links["a"].watch(None)
            if next(countdown) <= 0:
                break


# --- planted bugs -----------------------------------------------------------------------------------------------------


def witnesses_without_offline_holders(real, copies, replicas):
    with mock.patch.object(rules, "lacks_holder", return_value=False):
        return real(copies, replicas)


reads_beside_scrub = test_both_clients_read_while_a_scrub_pauses_after_each_comparison_and_record

PLANTED = {
    "a heal flags the current copies": (
        wrapping(Hold, "set_dirty", lambda real, hold, _: real(hold, hold.live)),
        reads_beside_scrub,
    ),
    "a directory is unreadable between two stamps": (
        wrapping(
            rules,
            "readable",
            lambda real, copies, replicas, is_dir: (
                real(copies, replicas, is_dir) if not is_dir or len(rules.current(copies)) > 1 else frozenset()
            ),
        ),
        reads_beside_scrub,
    ),
    "blocks are handled in turn": (
        partial(mock.patch.object, copying, "BLOCKS_IN_FLIGHT", 1),
        partial(test_heal_and_scrub_overlap_the_round_trips_of_a_file, 1),
    ),
    "a link count waits for the heal": (returning(reads.Reader, "_current_link_count"), reads_beside_scrub),
    "a stale copy is stamped together with the current ones": (
        wrapping(rules, "plan_term", lambda real, copies, sinks, _: real(copies, sinks)),
        test_write_survives_a_heal_that_has_failed_to_stamp_the_current_copies,
    ),
    "a read keeps waiting for the lock": (
        partial(mock.patch.object, reads, "RECHECK_SECONDS", 100),
        test_read_that_has_queued_behind_a_writer_does_not_wait_for_the_scrub_between_them,
    ),
    "attributes wait for the data": (
        returning(rules, "attribute_witnesses", ()),
        test_attributes_after_a_power_loss_need_no_file_data,
    ),
    "a strict stat disregards an offline holder": (
        wrapping(rules, "attribute_witnesses", witnesses_without_offline_holders),
        test_strict_stat_is_not_contradicted_by_a_holder_that_has_kept_its_power,
    ),
    "witnesses need not agree": (returning(reads.Reader, "_digest"), test_stat_recovers_copies_that_disagree),
    "a removed object has no attributes": (
        partial(mock.patch.object, reads.Reader, "stat_removed", side_effect=OSError(errno.ESTALE, "removed")),
        partial(test_open_objects_answer_fstat_after_their_removal_and_the_sweep, 0),
    ),
}


@pytest.mark.parametrize("bug", PLANTED)
async def test_planted_bug_is_found(bug):
    plant, check = PLANTED[bug]
    with plant(), pytest.raises((AssertionError, OSError)):
        await check()

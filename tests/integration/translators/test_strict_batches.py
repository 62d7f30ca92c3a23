"""A strict mirror heals many small files in batches, and leaves every other case to the ordinary heal."""

import errno
import logging
import os
import shutil
from collections import Counter
from contextlib import suppress

import anyio
import pytest

import volgraph
from tests.proofs.mutants.strict import wrapping
from tests.support.cases import nightly
from tests.support.cluster.batches import STARTS, healed_in, recording_batches, sweep_interruptions
from tests.support.cluster.mode_specs import local_spec
from tests.support.cluster.strict_healing import new_stores, strict_volume
from tests.support.simulation.silence import briefly, servers
from volgraph.graph.runtime import syscalls
from volgraph.graph.xdata import HostOwned
from volgraph.testing import OK, short
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.strict import batches
from volgraph.translators.cluster.afr.strict.batches import BATCH_SECONDS, FILES_MIN, Batch
from volgraph.translators.storage import base
from volgraph.translators.storage.memory import MemoryStore
from volgraph.translators.storage.strict.parking import Request

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

FILES = 2 * FILES_MIN


@pytest.fixture
def ended():
    with recording_batches() as ended:
        yield ended


async def write_files(vol, text=b"old", count=FILES, size=1):
    await vol.makedirs("/d", exist_ok=True)
    for number in range(count):
        await write_in_place(vol, f"/d/{number}", b"%b %d;" % (text, number) * size)


async def with_new_disk(names="abc", **files):
    """Return stores of which the last is empty."""
    async with strict_volume(stores := new_stores(names)) as s:
        await write_files(s.vol, **files)
    return stores | {names[-1]: MemoryStore()}


def file_on(brick, path):
    return dict(brick.store.walk())[path]


def attributes(brick):
    times = {path: inode.st.st_mtime_ns for path, inode in brick.store.walk() if inode.is_file}
    return times, {path: (each.mode, each.uid, each.gid, each.xattrs) for path, each in brick.image().items()}


# --- what batches heal ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("names", "size"), [("abc", 0), ("abc", 1), ("abc", 10_000), ("abcde", 1)])
async def test_new_disk_is_filled_in_batches(names, size, ended):
    async with strict_volume(await with_new_disk(names, size=size)) as s:
        report = await s.vol.heal(accept=names[-1])
        assert healed_in(ended) >= FILES - FILES_MIN + 1
        assert {item.blamed for item in report.healed} == {(names[-1],)}
        assert {str(item.path) for item in report.healed} >= {f"/d/{number}" for number in range(FILES)}
        await s.assert_converged()


async def test_backlog_of_changed_files_gets_data_and_attributes_and_is_logged(ended, caplog):
    async with strict_volume() as s:
        await write_files(s.vol, size=3)
        await s.vol.setxattr("/d/0", "user.gone", b"x")
        await s.cut("c")
        await write_files(s.vol, b"newer", size=2)
        await s.vol.removexattr("/d/0", "user.gone")
        await s.vol.setxattr("/d/1", "user.new", b"x")
        await s.vol.chown("/d/2", 12, 34)
        await s.vol.chmod("/d/2", 0o4711)
        await s.cut("")
        with caplog.at_level(logging.INFO, "volgraph"):
            await s.vol.heal()
        assert healed_in(ended) == FILES
        assert attributes(s.bricks["c"]) == attributes(s.bricks["a"])
        await s.assert_converged()
    for number in range(FILES):
        assert f"overwriting /d/{number} on c from a: c missed changes" in caplog.text


async def test_background_heal_takes_batches_on_servers_while_a_fifth_is_offline(ended):
    async with servers("abcde") as cluster:
        vol = await cluster.client()
        for name in "de":
            cluster.disconnect(name)
        await anyio.sleep(1)
        await write_files(vol)
        cluster.network.accept_again("d")
        await anyio.sleep(40)
        assert healed_in(ended) == FILES
        assert cluster.bricks["d"].image()["/d/7"].content == b"old 7;"
        assert {item.blamed for item in (await vol.pending()).pending} == {("e",)}
        cluster.network.accept_again("e")
        await cluster.converge()


@pytest.mark.parametrize("victims", ["c", "abc"])
async def test_equal_unverified_copies_are_stamped_without_a_write(victims, ended):
    async with strict_volume(stores := new_stores()) as s:
        await write_files(s.vol)
        for name in victims:
            stores[name].sync_all()
            s.bricks[name].crash("synced")
    async with strict_volume(stores) as s:
        s.refuse("c", "writev")
        assert (await s.vol.heal()).clean
        assert healed_in(ended) == FILES
        await s.assert_converged()


async def test_source_is_a_replica_that_knows_the_owners(ended):
    def with_owners_of_host(real, batch):
        s.afr.replicas.host_owned[0] = HostOwned.OWNER
        return real(batch)

    async with strict_volume(await with_new_disk()) as s:
        with wrapping(Batch, "run", with_owners_of_host)():
            await s.vol.heal(accept="c")
    assert {healed.source for batch in ended for healed in batch.healed.values()} == {1}


async def test_data_is_read_through_a_layer_that_may_change_it(ended):
    async with strict_volume(await with_new_disk()) as s:
        s.links["a"].watch(lambda _: OK)
        await s.vol.heal(accept="c")
        assert sum(moment.fop == "readv" for moment in s.links["a"].moments) == healed_in(ended) == FILES


async def test_file_that_is_large_or_disputed_or_edited_is_left_to_the_ordinary_heal(ended):
    async with strict_volume(stores := new_stores()) as s:
        await write_files(s.vol)
        await s.vol.write_bytes("/d/0", b"x" * (batches.FILE_BYTES_MAX + 1))
        file_on(s.bricks["a"], "/d/1").contents.write(0, b"rot")
        edited = file_on(s.bricks["a"], "/d/2")
        edited.touch(edited.st.st_mtime_ns + 10**10)
        special = {file_on(s.bricks["a"], f"/d/{number}").gfid for number in range(3)}
    async with strict_volume(stores | {"c": MemoryStore()}) as s:
        report = await s.vol.heal(accept="c")
        assert healed_in(ended) == FILES - 3
        assert special.isdisjoint(gfid for batch in ended for gfid in batch.healed)
        assert [str(item.path) for item in report.split_brain] == ["/d/1"]
        assert s.tree("b")["/d/1"] == b"old 1;"


@pytest.mark.parametrize("size", [1, 12_000])
@pytest.mark.parametrize("metadata", ["auto", "sidecar"])
async def test_refill_shares_its_syncs(size, metadata, tmp_path, monkeypatch):
    files, syncs = 240 if size == 1 else 160, Counter()

    def count(module, name):
        real = getattr(module, name)
        monkeypatch.setattr(module, name, lambda *args: syncs.update([name]) or real(*args))

    async with volgraph.open(spec := local_spec(tmp_path, True, metadata=metadata)) as vol:
        await write_files(vol, count=files, size=size)
    shutil.rmtree(tmp_path / "c")
    (tmp_path / "c").mkdir()
    for call in (os, "fsync"), (os, "fdatasync"), (syscalls, "syncfs"):
        count(*call)
    async with volgraph.open(spec) as vol:
        await vol.heal(accept="c")
        assert syncs.total() < 1.8 * files, syncs
        assert (await vol.health()).verdict == "healthy"
        assert not (await vol.heal(verify=True)).healed
    first, *others = ({path.name: path.read_bytes() for path in (tmp_path / name / "d").iterdir()} for name in "abc")
    assert (len(first), others) == (files, [first, first])


# --- surprises --------------------------------------------------------------------------------------------------------


async def test_brick_without_the_sync_is_asked_once(ended, monkeypatch):
    monkeypatch.setattr(base, "_ALL_REQUESTS", Request.SYNC_ALL - 1)
    asked = []
    async with strict_volume(await with_new_disk(count=4 * FILES)) as s:
        with wrapping(Batch, "sync", lambda real, *args: asked.append(args) or real(*args))():
            assert (await s.vol.heal(accept="c")).clean
        assert (len(asked), ended) == (1, [])
        await s.assert_converged()


async def test_short_write_costs_only_its_own_file(ended):
    async with strict_volume(await with_new_disk()) as s:
        fates = iter([OK, short()])
        s.links["c"].watch(lambda moment: next(fates, OK) if moment.fop == "writev" else OK)
        assert (await s.vol.heal(accept="c")).clean
        assert healed_in(ended) == FILES - 1
        await s.assert_converged()


@pytest.mark.parametrize("is_reported", [True, False])
async def test_batch_stamps_no_copy_whose_sync_has_failed_and_later_ones_continue(is_reported, ended):
    """Another sync of the file system may take the error."""

    async def fail_first_writeback(real, batch, copies):
        await real(batch, copies)
        if not ended:
            store.writeback_error = errno.EIO
            while not is_reported and len(store.failed_syncs.files) < len(copies):
                with suppress(OSError):
                    store.sync_all()
            store.writeback_error *= is_reported

    async def cure(real, batch, gfids):
        store.writeback_error *= bool(batch._files.keys() - gfids)
        await real(batch, gfids)

    async with strict_volume(stores := await with_new_disk(count=6 * FILES)) as s:
        store = stores["c"]
        with wrapping(Batch, "_change_copies", fail_first_writeback)(), wrapping(Batch, "_unlock", cure)():
            assert (await s.vol.heal(accept="c")).clean
        assert not ended[0].healed
        assert healed_in(ended) >= 4 * FILES
        store.drop_caches()
        await s.assert_converged()


async def test_sink_that_cannot_be_read_is_not_reported_as_healed(ended):
    async with strict_volume() as s:
        await write_files(s.vol)
        await s.cut("c")
        await write_files(s.vol, b"longer")
        await s.cut("")
        s.refuse("c", "rchecksum")
        assert len((await s.vol.heal()).failed) == FILES
        assert ended
        assert not healed_in(ended)


async def test_full_disk_is_reported_for_each_file_and_gets_few_batches(ended):
    async with strict_volume(await with_new_disk(count=8 * FILES)) as s:
        s.refuse("c", "writev", errno.ENOSPC)
        report = await s.vol.heal(accept="c")
        assert [item.errors for item in report.failed] == [(("c", errno.ENOSPC),)] * 8 * FILES
        assert len(ended) < 16
        assert await s.vol.read_bytes("/d/3") == b"old 3;"
        s.links["c"].watch(None)
        assert (await s.vol.heal()).clean
        await s.assert_converged()


async def stale_servers(cluster, count=FILES):
    """Return two clients, after c has missed the creation of some files."""
    healer, writer = await cluster.clients("xy", self_heal_daemon=False)
    cluster.disconnect("c")
    await anyio.sleep(1)
    await write_files(writer, count=count)
    cluster.network.accept_again("c")
    await anyio.sleep(10)
    return healer, writer


async def test_batch_does_not_wait_for_a_lock(ended):
    async def write_first(real, batch):
        await file.write(b"+")
        await briefly(real(batch), BATCH_SECONDS)

    async with servers() as cluster:
        healer, writer = await stale_servers(cluster)
        async with writer.open("/d/0", "ab") as file:
            with wrapping(Batch, "run", write_first)():
                await healer.heal()
        assert healed_in(ended) == FILES - 1
        await cluster.converge()
        assert cluster.bricks["c"].image()["/d/0"].content == b"old 0;+"


@pytest.mark.parametrize("silent", "ac")
async def test_fenced_replica_ends_a_batch_and_is_unlocked_later(silent, ended):
    async def silence(real, batch, copies):
        if not ended:
            cluster.network.freeze(silent, 2)
        await real(batch, copies)

    async with servers() as cluster:
        healer, _ = await stale_servers(cluster)
        with wrapping(Batch, "_change_copies", silence)(), suppress(OSError):
            await healer.heal()
        assert not ended[0].healed
        await anyio.sleep(3)
        assert not any(brick.locks.held for brick in cluster.bricks.values())
        await cluster.converge()


async def test_batch_ends_and_unlocks_after_its_heal_is_cancelled(ended):
    async def cancel(real, batch, copies):
        scope.cancel()
        await real(batch, copies)

    async with servers() as cluster:
        healer, _ = await stale_servers(cluster, 3 * FILES)
        with wrapping(Batch, "_change_copies", cancel)(), anyio.CancelScope() as scope:
            await healer.heal()
        await anyio.sleep(5)
        assert [len(batch.healed) for batch in ended] == [FILES]
        assert not any(brick.locks.held for brick in cluster.bricks.values())


@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize("sweep", [{"victims": ["ac", "abc"], "stride": 3}, nightly({}, id="all")])
async def test_interrupted_batch_and_power_loss_give_no_wrong_read(start, sweep):
    counts = await sweep_interruptions(start, **sweep)
    assert counts["runs"] > 20
    assert counts.keys() <= {"runs", "right", *["no quorum"] * (start == "new disk")}, counts


# --- time -------------------------------------------------------------------------------------------------------------


async def test_batches_are_sized_by_their_duration(ended):
    async def slowly(real, batch, copies):
        await anyio.sleep(len(copies) * next(seconds_per_file, BATCH_SECONDS / 40))
        await real(batch, copies)

    seconds_per_file = iter([0, 0, BATCH_SECONDS / 80])
    async with strict_volume(await with_new_disk(count=400)) as s:
        with wrapping(Batch, "_change_copies", slowly)():
            await s.vol.heal(accept="c")
        assert [len(batch.healed) for batch in ended[:5]] == pytest.approx([32, 64, 128, 80, 40], abs=1)


async def test_batch_postpones_the_files_beyond_its_bytes(ended):
    async with strict_volume(await with_new_disk(size=20_000)) as s:
        await s.vol.heal(accept="c")
        assert ended[0].postponed
        assert ended[0].bytes <= batches.FILE_BYTES_MAX < ended[1].bytes
        await s.assert_converged()


@pytest.mark.parametrize(("files_per_second", "is_batched"), [(FILES_MIN, True), (FILES_MIN - 1, False)])
async def test_throttled_heal_keeps_its_rate_with_batches_of_one_second(files_per_second, is_batched, ended):
    async with strict_volume(await with_new_disk(count=4 * FILES_MIN)) as s:
        start = anyio.current_time()
        await s.vol.heal(accept="c", rate=files_per_second * 4096)
        assert anyio.current_time() - start >= 3
        assert [len(batch.healed) for batch in ended] == [FILES_MIN] * 4 * is_batched

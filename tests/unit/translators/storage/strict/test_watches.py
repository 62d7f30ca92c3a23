"""Both bricks report the changed ranges of a watched file, or everything, and only through layers that keep offsets."""

import errno
import stat

import pytest

from tests.proofs.power_loss.failing_disk import HangingDisk
from tests.support.kit.replica_wrappers import Header
from tests.support.protocol.wired import wired
from tests.support.storage.bricks import fails
from tests.support.storage.disk_faults import SelectiveDisk, seams_with
from tests.support.storage.watches import (
    CHANGES,
    EVERYTHING,
    HEALER,
    NAME,
    SIZE,
    WRITER,
    Framed,
    Watch,
    brick_of,
    watching,
)
from tests.support.waiting import until
from volgraph.graph import FOPS, ROOT_GFID, Call, FopKind, Loc, NewAttributes, Translator, features_of
from volgraph.graph.features import InlineFile
from volgraph.graph.xdata import BATCH_FSYNC_KEY, WATCH_KEY
from volgraph.testing.sweeps.injection import FaultInjector
from volgraph.translators import Cipher, DelayGen, ErrorGen, IoStats, Memory, ReadOnly, Shard, Trace
from volgraph.translators.base.exchange import Exchange, Gate
from volgraph.translators.features.utime import Utime
from volgraph.translators.storage.strict import watch_table
from volgraph.translators.storage.strict.watches import NO_TOKEN

pytestmark = pytest.mark.anyio

LONG = 2 << 20
on_posix = pytest.mark.parametrize("brick", ["inline", "worker"], indirect=True)


@pytest.fixture(params=["memory", *(pytest.param(each, marks=pytest.mark.linux) for each in ("inline", "worker"))])
def brick(request, tmp_path):
    return brick_of(request.param, tmp_path)


def watched_files(brick):
    return (brick.store if isinstance(brick, Memory) else brick.brick).watches.files


# --- changes ----------------------------------------------------------------------------------------------------------


def test_every_data_fop_is_tested():
    assert {name for name, kind in FOPS.items() if kind is FopKind.DATA} - CHANGES.keys() == {"fsync"}


@pytest.mark.parametrize("change", CHANGES)
async def test_change_reports_its_range_once(brick, change):
    expected = dict.fromkeys(("truncate", "ftruncate", "setattr", "fsetattr"), (20, SIZE))
    expected |= {"append": (SIZE, SIZE + 4), "open": (0, SIZE), "create": (0, SIZE)}
    async with watching(brick) as watch:
        await CHANGES[change](brick, watch.fd, 20, b"data")
        assert await watch.poll() == [expected.get(change, (20, 24))]
        assert await watch.poll() == []


async def test_resize_reports_all_between_the_sizes(brick):
    async with watching(brick) as watch:
        await brick.ftruncate(WRITER, watch.fd, 10)
        await brick.ftruncate(WRITER, watch.fd, SIZE)
        assert await watch.poll() == [(10, SIZE)]
        await watch.write(500)
        assert await watch.poll() == [(SIZE, 501)]


async def test_attributes_and_syncs_report_nothing(brick):
    async with watching(brick) as watch:
        await brick.setattr(WRITER, Loc(watch.fd.gfid), NewAttributes(mode=0o600, mtime_ns=5))
        await brick.fsetxattr(WRITER, watch.fd, {"trusted.key": b"value"})
        await brick.fsync(WRITER, watch.fd)
        assert await watch.poll() == []


@pytest.mark.linux
@on_posix
@pytest.mark.parametrize(("change", "end"), [("writev", 24), ("zerofill", 24), ("ftruncate", SIZE)])
async def test_failed_change_reports_its_whole_range(brick, change, end):
    async with watching(brick, seams_with(disk := SelectiveDisk())) as watch:
        with disk.failing("pwrite", "fallocate", "ftruncate"), fails(errno.EIO):
            await CHANGES[change](brick, watch.fd, 20, b"data")
        assert await watch.poll() == [(20, end)]


@pytest.mark.linux
@pytest.mark.parametrize("is_polled", [False, True])
async def test_change_on_a_thread_is_reported_after_it_ends(tmp_path, is_polled):
    brick = brick_of("inline", tmp_path)
    async with watching(brick, seams_with(disk := HangingDisk(tmp_path))) as watch:
        with disk.hanging("fallocate"):
            running = brick.discard(WRITER, watch.fd, 50, LONG)
            await watch.write(3)
            assert not is_polled or await watch.poll() == EVERYTHING
        await running
        assert await watch.poll() == (EVERYTHING if is_polled else [(3, 4), (50, SIZE)])


# --- lost watches -----------------------------------------------------------------------------------------------------


async def test_wrong_or_reused_token_reports_everything(brick):
    async with watching(brick) as watch:
        used = watch.token
        assert await watch.poll() == []
        current, watch.token = watch.token, used
        await watch.write(3)
        assert await watch.poll(current) == EVERYTHING  # a duplicate of the first poll
        assert await watch.poll() == EVERYTHING
        assert await watch.poll() == []
        watch.token = used
        assert await watch.poll() == EVERYTHING


async def test_restart_reports_everything(brick):
    async with watching(brick) as watch:
        if isinstance(brick, Memory):
            brick.crash()
            brick.restart()
        else:
            brick.go_down("unplugged")
            brick._come_up()
        assert await watch.poll() == EVERYTHING


@pytest.mark.parametrize("xdata", [None, {BATCH_FSYNC_KEY: 1}], ids=["fsync", "syncfs"])
async def test_each_failed_sync_reports_everything_once(brick, xdata):
    async with watching(brick, seams_with(disk := SelectiveDisk())) as watch:
        if isinstance(brick, Memory):
            brick.store.writeback_error = errno.EIO
        for offset in (3, 4):
            await watch.write(offset)
            assert await watch.poll() == [(offset, offset + 1)]
            with disk.failing("fsync", "syncfs"), fails(errno.EIO):
                await brick.fsync(WRITER.with_xdata(xdata), watch.fd)
            assert await watch.poll() == EVERYTHING


async def test_recreated_file_with_same_size_and_mtime_reports_everything(brick):
    async with watching(brick) as watch:
        file = InlineFile(b"x" * SIZE, mtime_ns=(await brick.fstat(WRITER, watch.fd)).iatt.mtime_ns)
        await brick.unlink(WRITER, NAME)
        assert not watched_files(brick)
        await brick.mknod(
            WRITER.with_xdata({"gfid-req": watch.fd.gfid, **file.xdata}), NAME, stat.S_IFREG | 0o644, 0, 0
        )
        assert await watch.poll() == EVERYTHING


@pytest.mark.linux
@on_posix
@pytest.mark.parametrize("is_written", [False, True])
async def test_out_of_band_edit_reports_everything(brick, tmp_path, is_written):
    async with watching(brick) as watch:
        await brick.fsetattr(WRITER, watch.fd, NewAttributes(mtime_ns=5))
        (tmp_path / "file").write_bytes(b"x" * SIZE)
        if is_written:
            await watch.write(3)
        assert await watch.poll() == EVERYTHING


# --- limits -----------------------------------------------------------------------------------------------------------


async def test_watches_of_one_file_are_independent_and_leave_nothing_behind(brick):
    async with watching(brick) as watch:
        await watch.write(3)
        second, _ = await watch.another(), await watch.another(Call(pid=-6, client="other"))
        await watch.write(7)
        brick.disconnect("other")
        assert await second.poll(NO_TOKEN) == [(7, 8)]
        assert await watch.poll(NO_TOKEN) == [(3, 4), (7, 8)]
        assert not watched_files(brick)


async def test_least_recently_polled_watch_is_evicted(brick, monkeypatch):
    monkeypatch.setattr(watch_table, "WATCHES_MAX", 2)
    async with watching(brick) as watch:
        idle = await watch.another()
        await watch.poll()
        await watch.another()
        assert (await watch.poll(), await idle.poll()) == ([], EVERYTHING)


async def test_too_many_ranges_are_merged(brick, monkeypatch):
    monkeypatch.setattr(watch_table, "RANGES_MAX", 4)
    async with watching(brick) as watch:
        for offset in (0, 2, 40, 43, 90):
            await watch.write(offset)
        assert await watch.poll() == [(0, 3), (40, 44), (90, 91)]


async def test_invalid_poll_is_refused(brick):
    async with watching(brick) as watch:
        for call in (WRITER, Call(uid=1000, pid=-6)):
            with fails(errno.EPERM):
                await watch.another(call)
        for value in (1, b"", bytes(33), "x" * 32):
            with fails(errno.EINVAL):
                await brick.fstat(HEALER.with_xdata({WATCH_KEY: value}), watch.fd)
        with fails(errno.EINVAL):
            await Watch(brick, ROOT_GFID).poll()
        assert await watch.poll() == []


# --- layers and servers -----------------------------------------------------------------------------------------------


class DeclaringHeader(Header):
    """Claims every fast path, although it moves data."""

    def features(self, inherited):
        return inherited


@pytest.mark.parametrize(
    "layer", [Translator, DelayGen, ErrorGen, Exchange, FaultInjector, Framed, Gate, IoStats, ReadOnly, Trace, Utime]
)
def test_layer_keeps_the_feature_of_its_child(layer):
    assert features_of(layer("top", [Memory("brick")])).watches
    assert not features_of(layer("top", [Header("header", [Memory("brick")])])).watches


@pytest.mark.parametrize("layer", [Header, DeclaringHeader, Shard])
async def test_layer_that_moves_data_is_not_watched_through_a_server(layer):
    volume = layer("volume", [brick := Memory("brick")])
    async with watching(wired(volume)) as watch:
        assert not features_of(volume).watches
        assert await watch.poll() is None
        assert not watched_files(brick)


async def test_served_watch_ends_with_its_connection(brick):
    async with watching(top := wired(brick)) as watch:
        assert features_of(top.client).watches
        assert await watch.poll() == []
        await watch.write(3)
        assert await watch.poll() == [(3, 4)]
        for session in list(top.server._sessions):
            session.end("cut by the test")
        await until(lambda: not watched_files(brick))


async def test_largest_reply_passes_a_server():
    async with watching(wired(brick := Memory("brick"))) as watch:
        ((_, changes),) = watched_files(brick)[watch.fd.gfid].watches.values()
        for number in range(watch_table.RANGES_MAX):
            changes.add(2 * number, 2 * number + 1)
        assert len(await watch.poll()) == watch_table.RANGES_MAX


@pytest.mark.parametrize("side", ["client", "server"])
async def test_cipher_reports_plain_blocks_and_everything_for_a_new_header(side, tmp_path):
    (key := tmp_path / "key").write_text("11" * 32)
    brick, block = Memory("brick"), Cipher.block_size
    cipher = Cipher("cipher", [wired(brick) if side == "client" else brick], key_file=key)
    async with watching(cipher if side == "client" else wired(cipher)) as watch:
        await watch.write(9 * block)
        await watch.poll()
        await watch.write(0)
        await watch.write(5 * block - 1, 2)
        assert await watch.poll() == [(0, block), (4 * block, 6 * block)]
        await watch.node.ftruncate(WRITER, watch.fd, 0)
        assert await watch.poll() == EVERYTHING

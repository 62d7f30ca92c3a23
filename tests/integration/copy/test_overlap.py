"""Copies, removals and drains overlap their round trips, within bounds, and leave nothing that passes for complete."""

import errno
import os
import resource
from contextlib import closing
from itertools import product
from operator import itemgetter
from random import Random

import anyio
import fsspec
import pytest

from benchmarks.tiers import LimitedUplinks
from tests.support.cases import soak_except
from tests.support.mirror_kinds import PAIR, RECOMMENDED, on_both_kinds
from tests.support.protocol.distant_mirror import MIB, ROUND_TRIP, elapsed, served, served_mirror, simulate, source_tree
from tests.support.protocol.trees import new_site
from tests.support.stack_matrix import KINDS, Stack
from tests.support.storage.buckets import BucketBrick
from volgraph.admin import admin_of
from volgraph.copy.trees import LocalReader
from volgraph.graph import Call, Translator, fail
from volgraph.graph.runtime.concurrency import BYTES_IN_FLIGHT
from volgraph.graph.sparse import SparseReader
from volgraph.translators import Cipher, Memory, Shard, Trash, Unify

DATA = Random(1).randbytes(9 * MIB + 12345)
only = itemgetter(0)


class SlowDisk(Translator):
    """Reorders reads and writes, measures the bytes in flight, and fails once at one offset."""

    failing_offset = -1
    in_flight = most_in_flight = 0
    overtaken = False
    """Whether the end of `DATA` was written while another write was in flight."""

    async def _delay(self, length, offset):
        self.in_flight += length
        self.most_in_flight = max(self.most_in_flight, self.in_flight)
        await anyio.sleep(self.seams.random.uniform(0.05, 0.2))
        self.in_flight -= length
        if offset == self.failing_offset:
            self.failing_offset = -1
            raise fail(errno.EIO)

    async def writev(self, call, fd, data, offset, flags=0):
        self.overtaken |= offset + len(data) == len(DATA) and self.in_flight > 0
        await self._delay(len(data), offset)
        return await self.child.writev(call, fd, data, offset, flags)

    async def readv(self, call, fd, size, offset, flags=0):
        await self._delay(size, offset)
        return await self.child.readv(call, fd, size, offset, flags)


def slow_disk(name="brick", **options):
    return SlowDisk(name, [Memory(f"{name}-disk", **options)])


def pool(clients):
    return Unify("pool", clients[1:], namespace=clients[0], scheduler="most-free")


def snapshot(directory):
    return {
        path.relative_to(directory): (
            path.stat().st_mode,
            path.stat().st_mtime_ns,
            path.is_file() and path.read_bytes(),
        )
        for path in directory.rglob("*")
    }


@pytest.fixture
def large(tmp_path):
    (tmp_path / "large").write_bytes(DATA)
    return tmp_path / "large"


def test_source_tree_is_copied_and_removed_in_few_round_trips(tmp_path):
    source = source_tree(tmp_path / "source")

    async def main():
        async with served([Memory("a"), Memory("b")]) as volume:
            assert await elapsed(volume.copy_in(source, "/t")) < 1.5
            assert await elapsed(volume.copy_out("/t", tmp_path / "back")) < 2
            assert await elapsed(volume.rmtree("/t")) < 2
            assert not await volume.exists("/t")

    simulate(main)
    assert snapshot(tmp_path / "back") == snapshot(source)


def test_large_file_is_copied_near_the_speed_of_the_link(tmp_path):
    (tmp_path / "f").write_bytes(b"x" * (64 * MIB))

    async def main():
        async with served([Memory("a"), Memory("b")]) as volume:
            assert 64 / await elapsed(volume.copy_in(tmp_path / "f", "/f")) > 44
            assert 64 / await elapsed(volume.copy_out("/f", os.devnull)) > 70

    simulate(main)


@pytest.mark.nightly
def test_tree_of_16_receives_45_mib_per_second(tmp_path):
    (tmp_path / "f").write_bytes(b"x" * (32 * MIB))

    async def main():
        async with new_site(LimitedUplinks()) as site, site.open(await site.tree("n", 4)) as volume:
            await volume.mkdir("/first")
            await anyio.sleep(5)
            return 32 / await elapsed(volume.copy_in(tmp_path / "f", "/f"))

    assert simulate(main) >= 45


def test_files_and_their_blocks_share_one_budget(tmp_path):
    for number in range(12):
        (tmp_path / str(number)).mkdir()
        (tmp_path / str(number) / "f").write_bytes(DATA[: 3 * MIB])

    async def main():
        async with served([disk := slow_disk()], only) as volume:
            assert (await volume.copy_in(tmp_path, "/t")).bytes == 36 * MIB
            assert 3 * MIB < disk.most_in_flight <= BYTES_IN_FLIGHT

    simulate(main)


def test_file_reaches_its_size_only_after_all_other_blocks(large):
    async def main():
        async with served([disk := slow_disk()], only) as volume:
            await volume.copy_in(large, "/f")
            assert disk.most_in_flight > 2 * MIB
            assert not disk.overtaken

    simulate(main)


@pytest.mark.parametrize("block", [0, 4, 8])
def test_failed_block_leaves_no_file_or_a_short_one(large, tmp_path, block):
    async def fails(disk, work):
        disk.failing_offset = block * MIB
        with pytest.raises(OSError) as raised:
            await work
        assert (raised.value.errno, disk.in_flight) == (errno.EIO, 0)

    async def main():
        async with served([disk := slow_disk()], only) as volume:
            await fails(disk, volume.copy_in(large, "/f"))
            assert not await volume.exists("/f")
            await fails(disk, volume.write_bytes("/f", DATA))
            assert await volume.read_bytes("/f") == DATA[: block * MIB]
            await fails(disk, volume.copy_in(large, "/f"))
            assert (await volume.stat("/f")).st_size < len(DATA)
            await volume.copy_in(large, "/f")
            await fails(disk, volume.copy_out("/f", tmp_path / "back"))

    simulate(main)
    assert not (tmp_path / "back").exists()


def test_short_reads_leave_no_gap(large, monkeypatch):
    read = LocalReader.read
    monkeypatch.setattr(LocalReader, "read", lambda self, size, at: read(self, 100 if at == 3 * MIB else size, at))

    async def main():
        async with served([slow_disk()], only) as volume:
            assert (await volume.copy_in(large, "/f")).bytes == len(DATA)
            assert await volume.read_bytes("/f") == DATA

    simulate(main)


@on_both_kinds
@pytest.mark.parametrize("after", [0.5, 3, 8])
def test_cancelled_copy_removes_its_file_at_5_mbit_per_replica(large, after, mirror_kind):
    async def main():
        async with served_mirror(mirror_kind, bytes_per_second=625e3 * len(mirror_kind.replicas)) as volume:
            with anyio.move_on_after(after) as scope:
                await volume.copy_in(large, "/f")
            assert anyio.current_time() - scope.deadline < 6
            assert not await volume.exists("/f")

    simulate(main)


@pytest.mark.parametrize(
    ("mirror_kind", "round_trips"),
    [*product([PAIR], range(4, 14)), *product([RECOMMENDED], range(7, 16, 2))],
    ids=str,
)
def test_cancelled_copy_finishes_its_directories(tmp_path, round_trips, mirror_kind):
    source, after = tmp_path / "source", (round_trips + 0.25) * ROUND_TRIP
    for name in "abc":
        (source / name / "d").mkdir(parents=True)
        (source / name / "f").write_bytes(b"data")

    async def main():
        async with served_mirror(mirror_kind) as volume:
            with anyio.move_on_after(after) as scope:
                await volume.copy_in(source, "/t")
            assert scope.cancelled_caught
            await anyio.sleep(5)
            await volume.copy_out("/t", tmp_path / "back")

    simulate(main)
    expected = snapshot(source)
    for path, (mode, _, contents) in snapshot(tmp_path / "back").items():
        assert (mode, contents) == expected[path][::2]


def test_concurrent_files_fill_every_disk_of_a_pool(tmp_path):
    for number in range(18):
        (tmp_path / str(number)).write_bytes(DATA[number : number + 3 * MIB // 2])

    async def main():
        async with served([Memory("names"), *(Memory(name, size_limit=10 * MIB) for name in "abc")], pool) as volume:
            await volume.copy_in(tmp_path, "/t")
            for number in range(18):
                assert await volume.read_bytes(f"/t/{number}") == DATA[number : number + 3 * MIB // 2]

    simulate(main)


@pytest.mark.parametrize("kind", ["cipher", "shard", "trash", "path-store"])
def test_reordered_blocks_arrive_intact(large, tmp_path, kind):
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text("5a" * 32)
    tops = {
        "cipher": lambda clients: Cipher("top", clients, key_file=tmp_path / "key"),
        "shard": lambda clients: Shard("top", clients, shard_block_size=4 * MIB),
        "trash": lambda clients: Trash("top", clients),
        "path-store": only,
    }

    async def main():
        disk = SlowDisk("brick", [BucketBrick("store")]) if kind == "path-store" else slow_disk()
        async with served([disk], tops[kind]) as volume:
            await volume.write_bytes("/f", DATA[MIB:])
            await volume.copy_in(large, "/f")
            await volume.copy_out("/f", tmp_path / "back")

    simulate(main)
    assert (tmp_path / "back").read_bytes() == DATA


def test_drain_overlaps_blocks():
    async def main():
        bricks = [Memory("names"), Memory("a", size_limit=200 * MIB), Memory("b", size_limit=100 * MIB)]
        async with served(bricks, pool) as volume:
            await volume.write_bytes("/f", DATA * 6)
            assert "/f" in bricks[1].image()
            assert await elapsed(admin_of(volume.graph).drain("to-a")) < 200 * ROUND_TRIP
            assert "/f" not in bricks[1].image()
            assert await volume.read_bytes("/f") == DATA * 6

    simulate(main)


def test_sparse_reader_reads_ahead_and_resumes_after_an_error():
    async def main():
        async with served([disk := slow_disk()], only) as volume, volume.open("/f", "w+") as file:
            await file.write(DATA * 3)
            disk.failing_offset = 4 * MIB
            reader, pieces = SparseReader(volume.graph.top, Call(), file._fd, 3 * len(DATA)), []
            with pytest.raises(OSError):
                async for _, data in reader:
                    pieces.append(data)
            assert b"".join(pieces + [data async for _, data in reader]) == DATA * 3
            assert disk.most_in_flight == BYTES_IN_FLIGHT

    simulate(main)


@pytest.fixture
def open_files_limit():
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


ORDERS = [order for kind in KINDS[:-1] for order in (f"{kind}/server", f"server/{kind}")]


@pytest.mark.anyio
@pytest.mark.usefixtures("open_files_limit")
@pytest.mark.parametrize(
    "order",
    soak_except([*ORDERS, "shard/afr/server", "afr/server/unify", "trash/afr/server"], ci=[], nightly=["afr/server"]),
)
async def test_wide_tree_copy_stays_within_1024_open_files(tmp_path, order):
    for number in range(300):
        path = tmp_path / f"source/{number // 16}/{number % 16}/f"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(DATA[: 100 if number % 50 else 300_000])
    (tmp_path / "source/large").write_bytes(DATA)

    async with Stack(order, tmp_path).opened() as volume:
        await volume.copy_in(tmp_path / "source", "/t")
        assert (await volume.heal(verify=True)).clean
        await volume.copy_out("/t", tmp_path / "back")
        await volume.rmtree("/t")
        assert not await volume.exists("/t")
    assert snapshot(tmp_path / "back") == snapshot(tmp_path / "source")


@pytest.mark.nightly
@pytest.mark.anyio
@pytest.mark.usefixtures("open_files_limit")
async def test_directory_caches_of_four_bricks_fit_1024_open_files(tmp_path):
    async with Stack("afr/afr", tmp_path).opened() as volume:
        for number in range(260):
            await volume.makedirs(f"/{number}/d")
        assert (await volume.pending()).clean
        assert len(os.listdir("/proc/self/fd")) < 600


@pytest.mark.nightly
@pytest.mark.anyio
@pytest.mark.usefixtures("open_files_limit")
async def test_fsspec_batch_fits_1024_open_files_on_the_server(tmp_path):
    def overwrite_all(port):
        options = f" option remote-host 127.0.0.1:{port}\n option remote-subvolume disk0\n"
        spec = f"volume client\n type protocol/client\n{options}end-volume\n"
        with closing(fsspec.filesystem("volgraph", spec=spec)) as fs:
            fs.pipe({f"/{number}": b"new" for number in range(1100)})

    stack = Stack("server", tmp_path)
    async with stack.opened():
        for number in range(1100):
            (tmp_path / f"disk0/{number}").touch()
        await anyio.to_thread.run_sync(overwrite_all, stack.volumes[0].graph.top.port)
    assert {path.read_bytes() for path in tmp_path.glob("disk0/[0-9]*")} == {b"new"}

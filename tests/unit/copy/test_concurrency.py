"""Trees on a remote volume are copied and removed concurrently. A round trip takes one virtual second."""

import asyncio
import errno
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.protocol.fixed_latency import FixedLatencyNetwork
from tests.support.protocol.round_trips import count_round_trips
from volgraph import testing
from volgraph.graph import Graph, Translator, fail
from volgraph.graph.runtime.concurrency import BYTES_IN_FLIGHT, run_concurrently
from volgraph.translators import Client, DelayGen, Memory, Server, Unify
from volgraph.vfs.dirs import ENTRIES_IN_FLIGHT

FILES = {f"{number:02}": b"%d" % number * 100 for number in range(96)}


class WriterLimit(Translator):
    """Counts concurrent writers. Fails with ENOSPC above `capacity` writers, and with EIO for `refused` contents."""

    refused = b""
    capacity = 100
    peak = 0
    writing = frozenset()
    cannot_close = frozenset()
    """Contents whose first write fails with ENOSPC, but only when the file is closed."""
    full = frozenset()

    def writev(self, call, fd, data, offset, flags=0):
        self.writing |= {fd}
        self.peak = max(self.peak, len(self.writing))
        if bytes(data) == self.refused:
            raise fail(errno.EIO)
        if len(self.writing) > self.capacity:
            raise fail(errno.ENOSPC)
        if bytes(data) in self.cannot_close:
            self.cannot_close -= {bytes(data)}
            self.full |= {fd}
        return self.child.writev(call, fd, data, offset, flags)

    def flush(self, call, fd):
        self.writing -= {fd}
        if fd in self.full:
            raise fail(errno.ENOSPC)
        return self.child.flush(call, fd)


@asynccontextmanager
async def remote_volume():
    brick, server_seams, client_seams = (
        WriterLimit("brick", [Memory("disk")]),
        testing.simulated(1),
        testing.simulated(2),
    )
    server_seams.network = client_seams.network = FixedLatencyNetwork()
    client = Client("far", remote_host="far", remote_port=1, remote_subvolume="brick")
    server = Server("server", [brick], listen_port=1, auth={"brick": "*"})
    async with Graph(server, server_seams), volgraph.open(client, seams=client_seams, wait=100) as vol:
        yield vol, brick


@pytest.fixture
def tree(tmp_path):
    (tmp_path / "tree").mkdir()
    for name, contents in FILES.items():
        (tmp_path / "tree" / name).write_bytes(contents)
    return tmp_path / "tree"


async def copied(vol):
    return {name: await vol.read_bytes(f"/tree/{name}") for name in await vol.listdir("/tree")}


@pytest.mark.slow
def test_tree_copy_and_removal_overlap_round_trips(tree):
    async def main():
        async with remote_volume() as (vol, brick):
            assert await count_round_trips(vol.copy_in(tree, "/tree")) < len(FILES)
            assert brick.peak == ENTRIES_IN_FLIGHT
            assert await count_round_trips(vol.copy_out("/tree", tree.parent / "back")) < len(FILES)
            assert await count_round_trips(vol.rmtree("/tree")) < len(FILES)
            assert await vol.listdir("/") == []

    testing.run(main, seed=0)
    assert {file.name: file.read_bytes() for file in (tree.parent / "back").iterdir()} == FILES


@pytest.mark.slow
def test_existing_files_are_replaced_sequentially(tree):
    async def main():
        async with remote_volume() as (vol, brick):
            await vol.mkdir("/tree")
            for name in FILES:
                await vol.write_bytes(f"/tree/{name}", b"old")
            count = await vol.copy_in(tree, "/tree")
            assert (count.files, count.failed, brick.peak) == (len(FILES), 0, 1)
            assert await copied(vol) == FILES

    testing.run(main, seed=0)


def test_error_finishes_started_files_and_starts_no_more(tree):
    async def main():
        async with remote_volume() as (vol, brick):
            brick.refused = FILES["03"]
            with pytest.raises(OSError, match=r"output error.*03"):
                await vol.copy_in(tree, "/tree")
            found = await copied(vol)
            assert found.items() <= FILES.items()
            assert "15" in found
            assert found.keys().isdisjoint(("03", "95"))

    testing.run(main, seed=0)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", range(4, 16))
def test_cancelled_copy_leaves_only_whole_files(tree, seconds):
    async def main():
        async with remote_volume() as (vol, _):
            await vol.mkdir("/tree")
            with anyio.move_on_after(seconds + 0.25):
                await vol.copy_in(tree, "/tree")
            assert (await copied(vol)).items() < FILES.items()

    testing.run(main, seed=0)


@pytest.mark.slow
def test_retried_file_counts_its_bytes_once(tree):
    async def main():
        async with remote_volume() as (vol, brick):
            brick.cannot_close, reported = set(FILES.values()), []
            count = await vol.copy_in(tree, "/tree", progress=lambda path, size: reported.append(size))
            assert (await copied(vol), brick.cannot_close) == (FILES, set())
            assert count.bytes == sum(reported) == sum(map(len, FILES.values()))

    testing.run(main, seed=0)


@pytest.mark.slow
def test_file_is_retried_alone_after_enospc(tree):
    async def main():
        async with remote_volume() as (vol, brick):
            brick.capacity = 3
            count = await vol.copy_in(tree, "/tree")
            assert (count.files, count.failed, await copied(vol)) == (len(FILES), 0, FILES)

    testing.run(main, seed=0)


def test_large_files_are_copied_one_at_a_time(tmp_path):
    for name in "ab":
        (tmp_path / name).write_bytes(b"x" * BYTES_IN_FLIGHT)

    async def main():
        async with remote_volume() as (vol, brick):
            await vol.copy_in(tmp_path, "/tree")
            assert brick.peak == 1

    testing.run(main, seed=0)


class Stop(BaseException):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("error", [fail(errno.EEXIST), fail(errno.ENOSPC), Stop()])
def test_exception_in_progress_callback_aborts_copy(tree, error):
    errors = [error]

    def progress(path, _):
        if path == "/tree/02" and errors:
            raise errors.pop()

    async def main():
        async with remote_volume() as (vol, _):
            with pytest.raises(type(error)):
                await vol.copy_in(tree, "/tree", progress=progress)
            assert (await copied(vol)).items() < FILES.items()

    testing.run(main, seed=0)


def test_concurrent_creates_are_spread_evenly_by_round_robin():
    async def main():
        names, *disks = (DelayGen(name, [Memory(f"{name}-disk")], delay_percentage=100) for name in ("names", "a", "b"))
        pool = Unify("pool", disks, namespace=names, scheduler="rr")
        async with volgraph.open(pool, seams=testing.simulated(1), wait=100) as vol:
            await run_concurrently(vol.mknod, [f"/f{number}" for number in range(16)])
            return [sum(path.startswith("/f") for path in disk.child.image()) for disk in disks]

    assert testing.run(main, seed=0).value == [8, 8]


def test_second_cancellation_reports_leftover_file(tree):
    async def main():
        async with remote_volume() as (vol, brick):
            reported = []
            copying = asyncio.create_task(vol.copy_in(tree / "00", "/00", on_error=reported.append))
            while not brick.peak:  # noqa: ASYNC110
                await anyio.sleep(0.1)
            for pause in (1.25, 10):  # the second one arrives during the lookup that precedes the removal
                copying.cancel()
                await anyio.sleep(pause)
            assert await vol.exists("/00")
            assert [(error.errno, error.filename) for error in reported] == [(errno.EINTR, "/00")]

    testing.run(main, seed=0)

"""Trees of a far volume are copied and removed many files at a time. In virtual time: a round takes a second."""

import asyncio
import errno
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.protocol.distance import FarHosts
from tests.support.protocol.round_trips import rounds
from volgraph import testing
from volgraph.graph import Graph, Translator, fail
from volgraph.graph.runtime.concurrency import BYTES_IN_FLIGHT, run_concurrently
from volgraph.translators import Client, DelayGen, Memory, Server, Unify
from volgraph.vfs.dirs import ENTRIES_IN_FLIGHT

FILES = {f"{number:02}": b"%d" % number * 100 for number in range(96)}


class Watching(Translator):
    """Counts the files that are written at the same time, has `room` for so many, and refuses one."""

    refused = b""
    room = 100
    most = 0
    writing = frozenset()
    cannot_close = frozenset()
    """Contents for which there is no room at first, as is told only when the file is closed."""
    full = frozenset()

    def writev(self, call, fd, data, offset, flags=0):
        self.writing |= {fd}
        self.most = max(self.most, len(self.writing))
        if bytes(data) == self.refused:
            raise fail(errno.EIO)
        if len(self.writing) > self.room:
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
async def far():
    brick, there, here = Watching("brick", [Memory("disk")]), testing.simulated(1), testing.simulated(2)
    there.network = here.network = FarHosts()
    client = Client("far", remote_host="far", remote_port=1, remote_subvolume="brick")
    server = Server("server", [brick], listen_port=1, auth={"brick": "*"})
    async with Graph(server, there), volgraph.open(client, seams=here, wait=100) as vol:
        yield vol, brick


@pytest.fixture
def tree(tmp_path):
    (tmp_path / "tree").mkdir()
    for name, contents in FILES.items():
        (tmp_path / "tree" / name).write_bytes(contents)
    return tmp_path / "tree"


async def copied(vol):
    return {name: await vol.read_bytes(f"/tree/{name}") for name in await vol.listdir("/tree")}


def test_the_waits_overlap(tree):
    async def main():
        async with far() as (vol, brick):
            assert await rounds(vol.copy_in(tree, "/tree")) < len(FILES)
            assert brick.most == ENTRIES_IN_FLIGHT
            assert await rounds(vol.copy_out("/tree", tree.parent / "back")) < len(FILES)
            assert await rounds(vol.rmtree("/tree")) < len(FILES)
            assert await vol.listdir("/") == []

    testing.run(main, seed=0)
    assert {file.name: file.read_bytes() for file in (tree.parent / "back").iterdir()} == FILES


def test_files_are_replaced_one_after_the_other(tree):
    async def main():
        async with far() as (vol, brick):
            await vol.mkdir("/tree")
            for name in FILES:
                await vol.write_bytes(f"/tree/{name}", b"old")
            count = await vol.copy_in(tree, "/tree")
            assert (count.files, count.failed, brick.most) == (len(FILES), 0, 1)
            assert await copied(vol) == FILES

    testing.run(main, seed=0)


def test_after_an_error_the_begun_files_are_finished_and_no_more_begin(tree):
    async def main():
        async with far() as (vol, brick):
            brick.refused = FILES["03"]
            with pytest.raises(OSError, match=r"output error.*03"):
                await vol.copy_in(tree, "/tree")
            found = await copied(vol)
            assert found.items() <= FILES.items()
            assert "15" in found
            assert found.keys().isdisjoint(("03", "95"))

    testing.run(main, seed=0)


@pytest.mark.parametrize("seconds", range(4, 16))
def test_a_cancelled_copy_leaves_only_whole_files(tree, seconds):
    async def main():
        async with far() as (vol, _):
            await vol.mkdir("/tree")
            with anyio.move_on_after(seconds + 0.25):
                await vol.copy_in(tree, "/tree")
            assert (await copied(vol)).items() < FILES.items()

    testing.run(main, seed=0)


def test_the_bytes_of_a_file_that_is_copied_again_count_once(tree):
    async def main():
        async with far() as (vol, brick):
            brick.cannot_close, told = set(FILES.values()), []
            count = await vol.copy_in(tree, "/tree", progress=lambda path, size: told.append(size))
            assert (await copied(vol), brick.cannot_close) == (FILES, set())
            assert count.bytes == sum(told) == sum(map(len, FILES.values()))

    testing.run(main, seed=0)


def test_a_file_that_finds_no_room_beside_others_is_copied_alone(tree):
    async def main():
        async with far() as (vol, brick):
            brick.room = 3
            count = await vol.copy_in(tree, "/tree")
            assert (count.files, count.failed, await copied(vol)) == (len(FILES), 0, FILES)

    testing.run(main, seed=0)


def test_long_files_are_copied_alone(tmp_path):
    for name in "ab":
        (tmp_path / name).write_bytes(b"x" * BYTES_IN_FLIGHT)

    async def main():
        async with far() as (vol, brick):
            await vol.copy_in(tmp_path, "/tree")
            assert brick.most == 1

    testing.run(main, seed=0)


class Stop(BaseException):
    pass


@pytest.mark.parametrize("error", [fail(errno.EEXIST), fail(errno.ENOSPC), Stop()])
def test_what_a_callback_raises_ends_the_copy(tree, error):
    errors = [error]

    def progress(path, _):
        if path == "/tree/02" and errors:
            raise errors.pop()

    async def main():
        async with far() as (vol, _):
            with pytest.raises(type(error)):
                await vol.copy_in(tree, "/tree", progress=progress)
            assert (await copied(vol)).items() < FILES.items()

    testing.run(main, seed=0)


def test_files_that_are_made_at_once_take_turns_on_the_disks_of_a_unify():
    async def main():
        names, *disks = (DelayGen(name, [Memory(f"{name}-disk")], delay_percentage=100) for name in ("names", "a", "b"))
        pool = Unify("pool", disks, namespace=names, scheduler="rr")
        async with volgraph.open(pool, seams=testing.simulated(1), wait=100) as vol:
            await run_concurrently(vol.mknod, [f"/f{number}" for number in range(16)])
            return [sum(path.startswith("/f") for path in disk.child.image()) for disk in disks]

    assert testing.run(main, seed=0).value == [8, 8]


def test_a_second_ctrl_c_names_the_file_that_it_leaves(tree):
    async def main():
        async with far() as (vol, brick):
            told = []
            copying = asyncio.create_task(vol.copy_in(tree / "00", "/00", on_error=told.append))
            while not brick.most:  # noqa: ASYNC110
                await anyio.sleep(0.1)
            for pause in (1.25, 10):  # the second one comes while the file is looked for, to be removed
                copying.cancel()
                await anyio.sleep(pause)
            assert await vol.exists("/00")
            assert [(error.errno, error.filename) for error in told] == [(errno.EINTR, "/00")]

    testing.run(main, seed=0)

"""write-behind and read-ahead: fewer round trips, with the same results."""

import errno
import random
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph.graph import Translator, features_of, link
from volgraph.testing import SimNetwork, run, simulated
from volgraph.translators import Cipher, Client, Memory, PassThrough, ReadAhead, Server, WriteBehind
from volgraph.volspec import SpecError, parse

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

KIB, MIB = 1 << 10, 1 << 20


class SlowLink(Translator):
    """Delays each read and write, by default for one second, and records the most bytes in flight."""

    delay = staticmethod(lambda: 1)
    refuses_from = None
    in_flight = peak = writes = bytes_read = 0

    async def _travel(self, size):
        self.in_flight += size
        self.peak = max(self.peak, self.in_flight)
        await anyio.sleep(self.delay())
        self.in_flight -= size

    async def writev(self, call, fd, data, offset, flags=0):
        self.writes += 1
        await self._travel(len(data))
        if self.refuses_from is not None and offset >= self.refuses_from:
            raise OSError(errno.ENOSPC, "full")
        return await self.child.writev(call, fd, data, offset, flags)

    async def readv(self, call, fd, size, offset, flags=0):
        reply = await self.child.readv(call, fd, size, offset, flags)
        self.bytes_read += len(reply.data)
        await self._travel(size)
        return reply


def buffered(child, window=MIB):
    return WriteBehind("behind", [ReadAhead("ahead", [child], active=True, window=window)], active=True, window=window)


@asynccontextmanager
async def slow_volume():
    slow_link = SlowLink("distant", [Memory("brick")])
    async with volgraph.open(buffered(slow_link)) as vol:
        yield vol, slow_link


async def test_sequential_writes_share_round_trips_within_the_window():
    data = random.Random(1).randbytes(4 * MIB)
    async with slow_volume() as (vol, slow_link):
        began = anyio.current_time()
        async with vol.open("/f", "w") as file:
            for at in range(0, len(data), 4 * KIB):
                await file.write(data[at : at + 4 * KIB])

        assert anyio.current_time() - began < 10
        assert slow_link.peak <= MIB
        assert await vol.read_bytes("/f") == data


async def test_sequential_reads_share_round_trips_within_the_window():
    data = random.Random(1).randbytes(4 * MIB + 5)
    async with slow_volume() as (vol, slow_link):
        await vol.write_bytes("/f", data)
        slow_link.peak, began, pieces = 0, anyio.current_time(), []
        async with vol.open("/f") as file:
            while piece := await file.read(64 * KIB):
                pieces.append(piece)

        assert b"".join(pieces) == data
        assert anyio.current_time() - began < 15
        assert slow_link.peak <= MIB + 64 * KIB


async def test_random_reads_prefetch_nothing():
    async with slow_volume() as (vol, slow_link):
        await vol.write_bytes("/f", bytes(4 * MIB))
        async with vol.open("/f") as file:
            for at in (3, 1, 2, 0):
                await file.pread(KIB, at * MIB)

        assert slow_link.bytes_read == 4 * KIB


@pytest.mark.parametrize("next_call", ["write", "fsync", "fsync of another fd", "close"])
async def test_deferred_error_is_raised_by_next_call_and_close(next_call):
    async with slow_volume() as (vol, slow_link):
        file = await vol.open("/f", "w")
        slow_link.refuses_from = 1
        await file.write(b"a")
        assert await file.write(b"b") == 1
        await anyio.sleep(5)

        calls = {
            "write": lambda: file.pwrite(b"c", 0),
            "fsync": file.fsync,
            "fsync of another fd": lambda: vol.fsync("/f"),
        }
        for call in filter(None, (calls.get(next_call), file.close)):
            with pytest.raises(OSError) as caught:
                await call()
            assert caught.value.errno == errno.ENOSPC
        assert await vol.read_bytes("/f") == b"a"


async def test_caller_may_reuse_its_buffer():
    async with slow_volume() as (vol, _):
        buffer = bytearray(1)
        async with vol.open("/f", "w") as file:
            for buffer[0] in b"abc":
                await file.write(buffer)

        assert await vol.read_bytes("/f") == b"abc"


async def test_pending_writes_are_sent_before_the_volume_closes(tmp_path):
    brick = volgraph.translators.Posix("brick", directory=tmp_path, io_mode="inline")
    async with volgraph.open(buffered(SlowLink("distant", [brick]))) as vol:
        file = await vol.open("/f", "w")
        await file.write(b"a")
        await file.write(b"b")

    assert (tmp_path / "f").read_bytes() == b"ab"


async def test_below_mirror_failed_write_is_blamed_and_healed():
    slow_link = SlowLink("distant", [Memory("b")])
    async with volgraph.open(blame_mirror("mirror", [Memory("a"), buffered(slow_link)])) as vol:
        slow_link.refuses_from = 1
        async with vol.open("/f", "w") as file:
            await file.write(b"a")
            await file.write(b"b")
        slow_link.refuses_from = None
        await vol.heal()

        async with volgraph.Volume(vol.graph.subgraph(slow_link)).open("/f") as copy:
            assert await copy.read() == b"ab"


@pytest.fixture
def encrypted(tmp_path):
    (tmp_path / "key").write_text("11" * 32)
    return lambda child: Cipher("cipher", [child], key_file=str(tmp_path / "key"))


async def test_below_cipher_full_disk_leaves_earlier_data_readable(encrypted):
    async with volgraph.open(encrypted(buffered(Memory("brick", size_limit=MIB)))) as vol:
        with pytest.raises(OSError) as caught:
            async with vol.open("/f", "w") as file:
                await file.write(b"old")
                await file.pwrite(bytes(MIB - 8 * KIB), 8 * KIB)

        assert caught.value.errno == errno.ENOSPC
        assert (await vol.read_bytes("/f")).startswith(b"old")


def test_deferred_error_in_server_reaches_close_of_its_client():
    async def main():
        network, slow_link = SimNetwork(0), SlowLink("distant", [Memory("brick")])
        server = Server("server", [buffered(slow_link)], listen_port=1, auth={"behind": "*"})
        client = Client("client", remote_host="host", remote_port=1, remote_subvolume="behind")
        async with (
            volgraph.Graph(server, simulated(0, "host", network)),
            volgraph.open(client, seams=simulated(0, "a", network)) as vol,
        ):
            slow_link.refuses_from = 1
            file = await vol.open("/f", "w")
            await file.write(b"a")
            await file.write(b"b")
            with pytest.raises(OSError) as caught:
                await file.close()
            return caught.value.errno

    assert run(main, 0).value == errno.ENOSPC


@pytest.mark.parametrize("seed", range(10))
async def test_every_fd_sees_earlier_changes_despite_reordered_requests(seed):
    rng, model, position = random.Random(seed), bytearray(MIB), 0
    async with slow_volume() as (vol, slow_link):
        slow_link.delay = rng.random
        await vol.write_bytes("/f", model)
        async with vol.open("/f", "r+") as one, vol.open("/f", "r+") as other:
            for _ in range(60):
                file, at, size = rng.choice((one, other)), rng.randrange(MIB), rng.randrange(1, 100 * KIB)
                match rng.choice(("write", "write", "read", "read", "truncate", "stat")):
                    case "write":
                        for start in range(at, at + 3 * size, size):
                            data = rng.randbytes(size)
                            await file.pwrite(data, start)
                            model.extend(bytes(max(0, start - len(model))))
                            model[start : start + size] = data
                    case "read":
                        for start in range(position, position + 3 * size, size):
                            assert await one.pread(size, start) == model[start : start + size]
                        position = (position + 3 * size) % MIB
                    case "truncate":
                        await vol.truncate("/f", MIB + at)
                        model = model[: MIB + at].ljust(MIB + at, b"\0")
                    case "stat":
                        assert (await vol.stat("/f")).st_size == len(model)

        assert await vol.read_bytes("/f") == model


def test_change_by_another_client_discards_prefetched_data():
    def client(name):
        return Client(name, remote_host="host", remote_port=1, remote_subvolume="brick")

    async def main():
        network = SimNetwork(0)
        server = Server("server", [Memory("brick")], listen_port=1, auth={"brick": "*"})
        async with (
            volgraph.Graph(server, simulated(0, "host", network)),
            volgraph.open(buffered(client("a")), seams=simulated(0, "a", network)) as reader,
            volgraph.open(client("b"), seams=simulated(0, "b", network)) as writer,
        ):
            await writer.write_bytes("/f", b"abcdef")
            async with reader.open("/f") as file, writer.open("/f", "r+") as other:
                first = await file.read(1) + await file.read(1)
                await other.pwrite(b"C", 2)
                await anyio.sleep(1)
                return first + await file.read(1)

    assert run(main, 0).value == b"abC"


def linked(type_name, options="", above=""):
    brick = "volume {}\n type storage/memory\nend-volume\n"
    node = f"volume node\n type {type_name}\n {options}\n subvolumes a\nend-volume\n"
    return link(parse(brick.format("a") + node + (brick.format("b") + above if above else "")))


@pytest.mark.parametrize("type_name", ["performance/write-behind", "performance/read-ahead"])
async def test_buffering_is_inactive_in_stock_volfile(type_name):
    async with linked(type_name, "option cache-size 1MB") as graph:
        node = graph.top

        assert isinstance(node, PassThrough)
        assert (node.readv, node.writev) == (node.child.readv, node.child.writev)
        assert features_of(node) == features_of(node.child)
    assert linked(type_name, "option active on").warnings == []


@pytest.mark.parametrize("type_name", ["performance/write-behind", "performance/read-ahead"])
def test_bad_window_is_refused_with_its_position(type_name):
    with pytest.raises(SpecError) as caught:
        linked(type_name, "option window 1")

    assert [problem.position.line for problem in caught.value.problems] == [6]

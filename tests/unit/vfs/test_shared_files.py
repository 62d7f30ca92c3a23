"""Tasks that share one open file. tests/properties/test_files.py compares their results with the built-in file."""

import anyio
import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph import Graph, Seams, Translator
from volgraph.testing.runtime.network import SimNetwork
from volgraph.translators import Afr, Client, DelayGen, Memory, Server

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.fixture
async def slow(anyio_backend):
    """A volume on which each read and write takes a second."""
    top = DelayGen("slow", [Memory("m")], delay_percentage=100, delay_duration=10**6, enable=["readv", "writev"])
    async with volgraph.open(top) as vol:
        yield vol


@pytest.mark.both_loops
@pytest.mark.parametrize("deadline", [0.5, 1, 1.5], ids=["waiting", "at its turn", "running"])
async def test_cancelled_write_passes_its_turn_on(slow, deadline):
    async def write(data, seconds=100):
        with anyio.move_on_after(seconds):
            await file.write(data)

    async with slow.open("/f", "wb") as file, anyio.create_task_group() as tasks:
        for args in ([b"a"], [b"b", deadline], [b"c"], [b"d"]):
            tasks.start_soon(write, *args)
            await anyio.lowlevel.checkpoint()
            await anyio.lowlevel.checkpoint()

    assert await slow.read_bytes("/f") == b"acd"


class SlowOldData(Translator):
    async def writev(self, call, fd, data, offset, flags):
        await anyio.sleep(1 if bytes(data) == b"old" else 0)
        return await self.child.writev(call, fd, data, offset, flags)


@pytest.mark.slow
@pytest.mark.parametrize(
    "build", [Afr.recommended, blame_mirror, lambda _, clients: clients[0]], ids=["recommended", "blame", "client"]
)
async def test_cancelled_write_never_lands_after_the_next_one(build):
    network = SimNetwork(seed=1, delay=(0.01, 0.01))
    bricks = [SlowOldData(name, [Memory(f"{name}-disk")]) for name in "abc"]
    clients = [Client(name, remote_host="server:24007", remote_subvolume=name) for name in "abc"]
    server = Server("server", bricks, listen_port=24007, auth=dict.fromkeys("abc", "*"))
    async with (
        Graph(server, Seams(network=network.at("server"))),
        volgraph.open(build("mirror", clients), seams=Seams(network=network.at("client"))) as vol,
    ):
        for round_trips in range(6):
            async with vol.open("/f", "w+b") as file:
                with anyio.move_on_after(0.005 + 0.02 * round_trips):
                    await file.write(b"old")
                await file.write(b"new")
                await anyio.sleep(2)
                assert await file.pread(9, 0) == b"new"


async def test_pread_and_pwrite_wait_for_no_other_call(slow):
    async with slow.open("/f", "w+b") as file:
        start = anyio.current_time()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(file.write, b"a")
            for offset in (1, 2):
                tasks.start_soon(file.pwrite, b"b", offset)
                tasks.start_soon(file.pread, 1, offset)
        assert anyio.current_time() - start < 1.5


@pytest.mark.parametrize("last", ["flush", "fsync", "close", "unlock"])
async def test_queued_writes_precede_a_flush_or_unlock(slow, last):
    async with slow.open("/f", "ab") as file, anyio.create_task_group() as tasks:
        await (lock := file.lock()).__aenter__()
        for _ in range(3):
            tasks.start_soon(file.write, b"x")
        await anyio.sleep(0.5)
        await (lock.__aexit__(None, None, None) if last == "unlock" else getattr(file, last)())
        assert (await slow.stat("/f")).st_size == 3


async def test_pwrite_discards_a_block_whose_read_it_overlapped():
    class SlowReply(Translator):
        async def readv(self, *args):
            reply = await self.child.readv(*args)
            await anyio.sleep(1)
            return reply

    async with volgraph.open(SlowReply("slow", [Memory("m")])) as vol, vol.open("/f", "w+b") as file:
        await file.pwrite(b"a\nb\n", 0)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(file.__anext__)
            await anyio.sleep(0.5)
            await file.pwrite(b"B", 2)
        assert await anext(file) == b"B\n"

"""A heal and a scrub of a large file on real servers, while another client keeps writing to it."""

import os
import random

import anyio
import pytest

import volgraph
from tests.support.scenarios.serving import client, served_mirror
from tests.support.waiting import POLL_SECONDS, until
from volgraph.translators import Afr
from volgraph.translators.cluster.afr.strict import block_slices, slices

PAGE, MIB = 4096, 1 << 20


class Writer:
    """Overwrites random pages, except the first of each MiB. Those show how far a heal has come."""

    def __init__(self, file, size):
        self.file, self.data = file, bytearray(size)
        self.writes, self.is_stopping = 0, False

    async def write(self, offset, length):
        self.data[offset : offset + length] = data = os.urandom(length)
        await self.file.pwrite(data, offset)
        self.writes += 1

    async def run(self):
        offsets = [offset for offset in range(0, len(self.data), PAGE) if offset % MIB]
        while not self.is_stopping:
            await self.write(random.choice(offsets), PAGE)
            await anyio.sleep(POLL_SECONDS)

    async def completes_a_write(self):
        wanted = self.writes + 2  # one may be in flight
        await until(lambda: self.writes >= wanted, "a write")

    async def beside(self, work):
        self.is_stopping = False
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.run)
            result = await work
            self.is_stopping = True
        return result

    def stale_in(self, path, length=MIB):
        """Return the offset of each MiB whose first `length` bytes differ from what was written."""
        assert path.stat().st_size == len(self.data)
        with path.open("rb") as copy:
            offsets = range(0, len(self.data), MIB)
            return [at for at in offsets if os.pread(copy.fileno(), length, at) != self.data[at : at + length]]


@pytest.fixture
def servers(tmp_path):
    with served_mirror(tmp_path) as servers:
        yield servers


def connect(servers):
    mirror = Afr.recommended("mirror", [client(each.name, each) for each in servers], self_heal_daemon=False)
    return volgraph.open(mirror)


@pytest.mark.anyio
@pytest.mark.parametrize("size", [32 * MIB, pytest.param(256 * MIB, marks=pytest.mark.nightly)])
async def test_writes_complete_during_heal_and_scrub_and_reach_all_bricks(servers, tmp_path, monkeypatch, size):
    copies, missed = [tmp_path / each.name / "image" for each in servers], range(0, size, 2 * MIB)
    between_slices, checksum = block_slices.BlockSlices.between_slices, block_slices.checksum
    stale_at_write, compared_at_write = [], []

    async def pause_for_write(*args):
        await writer.completes_a_write()
        stale_at_write.append(len(writer.stale_in(copies[2], PAGE)))
        await between_slices(*args)

    async def checksum_after_write(call, fd, offset, node):
        if offset == size // 2:
            await writer.completes_a_write()
            compared_at_write.append(node.name)
        return await checksum(call, fd, offset, node)

    monkeypatch.setattr(slices, "SLICE_SECONDS", 0)
    monkeypatch.setattr(block_slices, "IDLE_SLICE_SECONDS", 0)  # or a fast machine might need only one slice
    async with connect(servers) as volume, await volume.open("/image", "wb") as file:
        writer = Writer(file, size)
        for offset in range(0, size, MIB):
            await writer.write(offset, MIB)
        await writer.beside(anyio.to_thread.run_sync(servers[2].stop))
        for offset in missed:
            await writer.write(offset, MIB)
        await writer.beside(anyio.to_thread.run_sync(servers[2].start))

        async with connect(servers) as healer:
            await until(lambda: all(each.graph.top.replicas.all_online for each in (volume, healer)), "all replicas")
            monkeypatch.setattr(block_slices.BlockSlices, "between_slices", pause_for_write)
            healed = await writer.beside(healer.heal())

            assert healed.clean
            assert any(0 < count < len(missed) for count in stale_at_write), stale_at_write
            assert [writer.stale_in(copy) for copy in copies] == [[], [], []]

            monkeypatch.setattr(block_slices, "checksum", checksum_after_write)
            scrubbed = await writer.beside(healer.heal(verify=True))

            assert (scrubbed.clean, scrubbed.healed) == (True, [])
            assert set(compared_at_write) == {"a", "b", "c"}
            assert [writer.stale_in(copy) for copy in copies] == [[], [], []]

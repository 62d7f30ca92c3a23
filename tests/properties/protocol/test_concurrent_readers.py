"""Clients read entries that other clients replace, remove and recreate, over two served bricks that stay online.

No replica is ever stale, so each reader gets a state that existed, and no error except ENOENT.
"""

import os
import random
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from itertools import product

import anyio
import attrs
import pytest

import volgraph
from tests.support.cases import soak_except
from tests.support.protocol.simulated import PORT, serving
from tests.support.rules import blame_mirror
from volgraph import Volume
from volgraph.testing.runtime.loop import BACKENDS, run
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Client, Memory

CHANGES = 8
PAUSE_MAX = 0.3
"""In seconds. A round trip to the bricks takes about a tenth of it."""


@attrs.define
class Writer:
    """Changes the entries of `/folder`. `versions` holds all contents and symlink targets written by any writer."""

    volume: Volume
    number: int
    rng: random.Random
    versions: set[bytes]

    def new_version(self) -> bytes:
        version = b"%d.%d" % (self.number, len(self.versions))
        self.versions.add(version)
        return version

    async def pause(self) -> None:
        await anyio.sleep(self.rng.random() * PAUSE_MAX)

    async def replace_file(self) -> None:
        """Replace `kept` atomically, so that it always exists."""
        new = f"/folder/new-{self.number}"
        for _ in range(CHANGES):
            await self.volume.write_bytes(new, self.new_version())
            await self.pause()
            await self.volume.rename(new, "/folder/kept")

    async def recreate_symlink(self) -> None:
        for _ in range(CHANGES):
            await self.pause()
            with suppress(FileNotFoundError):
                await self.volume.unlink("/folder/symlink")
            with suppress(FileExistsError):
                await self.volume.symlink(self.new_version(), "/folder/symlink")

    async def recreate_directory(self) -> None:
        for _ in range(CHANGES):
            await self.pause()
            with suppress(FileNotFoundError):
                await self.volume.rmdir("/folder/empty")
            with suppress(FileExistsError):
                await self.volume.mkdir("/folder/empty")


async def read_all(volume: Volume, versions: set[bytes]) -> None:
    for _ in range(CHANGES):
        assert await volume.read_bytes("/folder/kept") in versions
        assert (await volume.stat("/folder/kept")).st_size > 0
        assert "kept" in await volume.listdir("/folder")
        with suppress(FileNotFoundError):
            assert os.fsencode(await volume.readlink("/folder/symlink")) in versions
        with suppress(FileNotFoundError):
            assert await volume.listdir("/folder/empty") == []


async def change_and_read(volumes: Sequence[Volume], seed: int) -> None:
    versions = {b"first"}
    await volumes[0].mkdir("/folder")
    await volumes[0].write_bytes("/folder/kept", b"first")
    async with anyio.create_task_group() as tasks:
        for number, volume in enumerate(volumes[:2]):
            writer = Writer(volume, number, random.Random(f"{seed}/{number}"), versions)
            for work in (writer.replace_file, writer.recreate_symlink, writer.recreate_directory):
                tasks.start_soon(work)
        for volume in volumes:
            tasks.start_soon(read_all, volume, versions)


@pytest.mark.parametrize(
    ("seed", "backend"), soak_except(product(range(20), BACKENDS), ci=[(0, "asyncio"), (1, "trio")])
)
def test_readers_see_only_valid_states_during_concurrent_entry_changes(backend: str, seed: int) -> None:
    async def main() -> None:
        network = SimNetwork(seed, delay=(0.0001, 0.02))
        bricks = [Memory("a"), Memory("b")]
        async with AsyncExitStack() as stack:
            for brick in bricks:
                server = serving(network, brick, seed)
                server.seams = simulated(seed, brick.name, network)
                await stack.enter_async_context(server)
            volumes = []
            for host in ("one", "two", "three"):
                copies = [
                    Client(brick.name, remote_host=brick.name, remote_port=PORT, remote_subvolume=brick.name)
                    for brick in bricks
                ]
                mirror = blame_mirror("mirror", copies, self_heal_daemon=False)
                volumes.append(
                    await stack.enter_async_context(volgraph.open(mirror, seams=simulated(seed, host, network)))
                )
            with anyio.fail_after(600):  # virtual seconds
                await change_and_read(volumes, seed)
            for volume in volumes:
                await volume.graph.top.rest()
            assert [dict(brick.store.marks()) for brick in bricks] == [{}, {}]
            assert bricks[0].store.image() == bricks[1].store.image()
            assert [brick.locks.held for brick in bricks] == [0, 0]

    run(main, seed, backend)

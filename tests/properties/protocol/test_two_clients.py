"""Two clients change the same entries over two served bricks, on virtual time.

Both bricks stay online, so no replica may be blamed, and they must be identical without a heal.
"""

import errno
import random
from contextlib import AsyncExitStack

import anyio
import pytest

import volgraph
from tests.support.protocol.simulated import PORT, both_backends, serving
from tests.support.rules import blame_mirror
from volgraph import Volume
from volgraph.testing.in_place import write_in_place
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Client, Memory

NAMES = ("/folder/a", "/folder/b", "/folder/c", "/folder/c/d")
TASKS = 3
CHANGES = 20
EXPECTED = frozenset((errno.ENOENT, errno.EEXIST, errno.ENOTDIR, errno.EISDIR, errno.ENOTEMPTY, errno.EINVAL))
"""The errors of a client that loses a race. EINVAL comes from moving a directory into itself."""


async def change_names(volume: Volume, rng: random.Random) -> None:
    for _ in range(CHANGES):
        name, other = rng.choice(NAMES), rng.choice(NAMES)
        try:
            match rng.randrange(6):
                case 0:
                    await write_in_place(volume, name, rng.randbytes(8))
                case 1:
                    await volume.mkdir(name)
                case 2 | 3:
                    await volume.rename(name, other)
                case 4:
                    await volume.unlink(name)
                case _:
                    await volume.rmdir(name)
        except OSError as error:
            if error.errno not in EXPECTED:
                raise


@both_backends
@pytest.mark.parametrize("seed", [1, 6, 7])
def test_concurrent_entry_changes_blame_no_replica(backend: str, seed: int) -> None:
    async def main() -> None:
        network = SimNetwork(seed, delay=(0.0001, 0.02))
        bricks = [Memory("a"), Memory("b")]
        async with AsyncExitStack() as stack:
            for brick in bricks:
                server = serving(network, brick, seed)
                server.seams = simulated(seed, brick.name, network)
                await stack.enter_async_context(server)
            volumes = []
            for host in ("one", "two"):
                copies = [
                    Client(brick.name, remote_host=brick.name, remote_port=PORT, remote_subvolume=brick.name)
                    for brick in bricks
                ]
                mirror = blame_mirror("mirror", copies, self_heal_daemon=False)
                volumes.append(
                    await stack.enter_async_context(volgraph.open(mirror, seams=simulated(seed, host, network)))
                )
            await volumes[0].mkdir("/folder")
            async with anyio.create_task_group() as tasks:
                for number, volume in enumerate(volumes):
                    for task in range(TASKS):
                        tasks.start_soon(change_names, volume, random.Random(f"{seed}/{number}/{task}"))
            for volume in volumes:
                await volume.graph.top.rest()
            assert [dict(brick.store.marks()) for brick in bricks] == [{}, {}]
            assert bricks[0].store.image() == bricks[1].store.image()
            assert [brick.locks.held for brick in bricks] == [0, 0]

    run(main, seed, backend)

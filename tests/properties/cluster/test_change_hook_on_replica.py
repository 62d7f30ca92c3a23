"""The growth that a `ChangeHook` on a replica sees adds up to what the replica holds, through outages and heals."""

import errno
import random
from contextlib import AsyncExitStack

import anyio
import attrs
import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph import testing
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Client, Memory, Posix, Server
from volgraph.translators.base import ChangeHook

DIRECTORIES = ["/d", "/e", "/d/s", "/e/s"]
FILES = [f"{directory}/{name}" for directory in ("", *DIRECTORIES) for name in "xy"]
IMPOSSIBLE = errno.ENOENT, errno.EEXIST, errno.ENOTEMPTY, errno.EINVAL


@attrs.define(eq=False)
class Usage(ChangeHook):
    """Sums the growth, and counts again before each change, as after a restart."""

    used: int = attrs.field(init=False, default=0)
    miscounts: list = attrs.field(init=False, factory=list)
    removed: list = attrs.field(init=False, factory=list)

    async def around(self, change, apply):
        async with self.locked("usage"):
            if (counted := await self.count_bytes()) != self.used:
                self.miscounts.append((change.fop, change.path, counted, self.used))
            reply = await apply()
            self.used += change.growth
            if change.removes:
                self.removed.append(change.path)
            return reply


async def tree_bytes(files):
    found = [await files.iatt(f"{top}/{name}") async for top, _, names in files.walk("/") for name in names]
    return sum({each.gfid: each.size for each in found}.values())


async def random_change(volume, rng):
    method, *args = rng.choice(
        [
            (write_in_place, volume, rng.choice(FILES), bytes(rng.randrange(9000))),
            (volume.unlink, rng.choice(FILES)),
            (volume.link, *rng.sample(FILES, 2)),
            (volume.rename, *rng.sample(FILES, 2)),
        ]
        * 2
        + [(volume.rename, *rng.sample(DIRECTORIES, 2)), (volume.rmtree, rng.choice(DIRECTORIES))]
    )
    try:
        await method(*args)
    except OSError as error:
        if error.errno not in IMPOSSIBLE:
            raise


async def check_outages(mirror, bricks, is_served, seed):
    rng, network = random.Random(seed), testing.SimNetwork(seed)
    hooks = [Usage(f"{brick.name}-usage", [brick]) for brick in bricks]
    replicas = switches = [testing.FaultInjector(hook.name[0], [hook]) for hook in hooks]
    async with AsyncExitStack() as stack:
        if is_served:
            for node in switches:
                server = Server("server", [node], listen_port=1, auth={node.name: "*"})
                await stack.enter_async_context(volgraph.Graph(server, testing.simulated(seed, node.name, network)))
            replicas = [Client(name, remote_host=name, remote_port=1, remote_subvolume=name) for name in "abc"]
        seams = testing.simulated(seed, "client", network)
        volume = await stack.enter_async_context(volgraph.open(mirror("mirror", replicas), seams=seams))
        for offline in rng.choices(switches, k=2):
            for directory in DIRECTORIES:
                await volume.makedirs(directory, exist_ok=True)
                await volume.write_bytes(f"{directory}/x", bytes(rng.randrange(9000)))
            await anyio.sleep(5)
            offline.go_down()
            for _ in range(20):
                await random_change(volume, rng)
            offline.come_up()
            await anyio.sleep(10)
            await volume.heal()
            await anyio.sleep(60)
            for hook in hooks:
                assert (hook.used, hook.miscounts) == (await tree_bytes(hook.files), [])


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.nightly) for each in range(1, 8))])
@pytest.mark.parametrize("place", ["client", "server", "disk"])
@pytest.mark.parametrize("mirror", [Afr.recommended, blame_mirror], ids=["recommended", "blame"])
def test_growth_adds_up_through_outages_and_heals(mirror, place, seed, tmp_path):
    def brick(name):
        (tmp_path / name).mkdir()
        return Posix(name, directory=str(tmp_path / name)) if place == "disk" else Memory(name)

    testing.run(lambda: check_outages(mirror, [brick(f"{name}-disk") for name in "abc"], place == "server", seed), seed)


def test_purge_is_no_second_removal_and_keeps_the_last_path():
    async def main():
        hook = Usage("a", [Memory("disk")])
        async with volgraph.open(Afr.recommended("mirror", [hook, Memory("b"), Memory("c")])) as volume:
            await volume.write_bytes("/f", b"data")
            gfid = (await hook.files.iatt("/f")).gfid
            await volume.unlink("/f")
            await volume.heal()
            await anyio.sleep(60)
            assert gfid not in hook.child.store.inodes
            assert (hook.removed, await hook.path_of(volgraph.graph.Loc(gfid))) == (["/f"], "/f")

    testing.run(main, 1)

"""Two clients change the same entries concurrently. The bricks reply late and in any order."""

import errno
from collections.abc import Awaitable, Callable
from random import Random
from typing import ClassVar

import anyio
import anyio.lowlevel
import attrs
import pytest

from tests.support.cluster.distribute_bench import placement_violations, random_change
from tests.support.cluster.path_fops import PathFops
from tests.support.cluster.unify_bench import FaultyBrick, error_of
from volgraph.graph import Call, Graph, Loc, Removed, Translator
from volgraph.translators import Distribute, Memory
from volgraph.translators.cluster.distribute.entry_ops import child_for_new
from volgraph.translators.storage.memory import MemoryStore

pytestmark = pytest.mark.anyio

STEPS = 60
PATHS = ["a", "b", "c", "d", "e", "d/a", "d/b", "e/a"]
"""Few paths, so that the clients collide often."""
EXPECTED = {
    *(errno.ENOENT, errno.EEXIST, errno.ENOTEMPTY, errno.ENOTDIR, errno.EISDIR, errno.EINVAL, errno.ESTALE),
    *(errno.EPERM, errno.EBUSY, errno.ELOOP),
}


@attrs.define(eq=False)
class Clients(Translator):
    """Holds the graphs of several clients together."""

    children_allowed: ClassVar[tuple[int, int | None]] = (1, None)


@pytest.mark.both_loops
@pytest.mark.parametrize("seed", range(20))
async def test_concurrent_entry_changes_keep_bricks_consistent(seed: int) -> None:
    disks = [MemoryStore() for _ in range(3)]
    children = [FaultyBrick(f"c{number}", (Memory(f"m{number}", store=store),)) for number, store in enumerate(disks)]
    clients = [Distribute(f"client{number}", children) for number in range(2)]
    async with Graph(Clients("both", clients)) as graph:
        sides = [PathFops(graph, client, call=Call(client="test", lk_owner=client.name.encode())) for client in clients]
        for path in ("d", "e"):
            await sides[0].mkdir(path)
        for number, child in enumerate(children):
            child.jitter = Random(seed * 10 + number)

        async def work(paths: PathFops, rng: Random) -> None:
            for number in range(STEPS):
                failed = await random_change(rng, paths, number, PATHS)
                assert failed is None or failed in EXPECTED, errno.errorcode[failed or 0]

        with anyio.fail_after(60):
            async with anyio.create_task_group() as tasks:
                for number, paths in enumerate(sides):
                    tasks.start_soon(work, paths, Random(seed * 100 + number))
        for child in children:
            child.jitter = None
        first = await sides[0].tree()
        assert await sides[1].tree() == first
        assert await sides[0].tree() == first
        lost_links = "a file on [], with link files on"  # dangling link files are harmless
        assert not [line for line in placement_violations(disks) if lost_links not in line]


@pytest.mark.both_loops
@pytest.mark.parametrize("seed", range(8))
async def test_concurrent_unlink_removes_at_most_one_file(seed: int) -> None:
    """It must not also remove a file that another client has created there since.

    Some of the entries have link files, because they are hard links to files on other children.
    """
    disks = [MemoryStore() for _ in range(3)]
    children = [FaultyBrick(f"c{number}", (Memory(f"m{number}", store=store),)) for number, store in enumerate(disks)]
    clients = [Distribute(f"client{number}", children) for number in range(3)]
    async with Graph(Clients("all", clients)) as graph:
        sides = [PathFops(graph, client, call=Call(client="test", lk_owner=client.name.encode())) for client in clients]
        for number in range(6):
            await sides[0].write(f"source{number}", b"")
        for number, child in enumerate(children):
            child.jitter = Random(seed * 10 + number)
        net_created = 0

        async def work(paths: PathFops, rng: Random) -> None:
            nonlocal net_created
            for _ in range(40):
                source = f"source{rng.randrange(6)}"
                change, by = rng.choice(
                    [
                        (lambda: paths.unlink("name"), -1),
                        (lambda: paths.unlink("name"), -1),
                        (lambda: paths.create("name"), 1),
                        (lambda source=source: paths.link(source, "name"), 1),
                    ]
                )
                if await error_of(change()) is None:
                    net_created += by

        async with anyio.create_task_group() as tasks:
            for number, paths in enumerate(sides):
                tasks.start_soon(work, paths, Random(seed * 100 + number))
        for child in children:
            child.jitter = None
        assert net_created <= ("name" in await sides[0].entries())


@attrs.define(eq=False)
class DelayedUnlink(FaultyBrick):
    """Runs `meanwhile` before it forwards the next unlink."""

    meanwhile: Callable[[], Awaitable[object]] | None = None

    async def unlink(self, call: Call, loc: Loc, xflags: int = 0) -> Removed:
        if self.meanwhile is None:
            return await self.child.unlink(call, loc, xflags)
        meanwhile, self.meanwhile = self.meanwhile, None
        self.tasks.start(meanwhile())
        for _ in range(1000):
            await anyio.lowlevel.checkpoint()
        return await self.child.unlink(call, loc, xflags)


@pytest.mark.both_loops
async def test_file_created_during_unlink_of_predecessor_survives() -> None:
    """The old file's link file is removed last."""
    children = [DelayedUnlink(f"c{number}", (Memory(f"m{number}"),)) for number in range(3)]
    clients = [Distribute(f"client{number}", children) for number in range(2)]
    async with Graph(Clients("both", clients)) as graph:
        one, other = [PathFops(graph, client) for client in clients]
        for name in "abcdef":
            await one.write("old", b"old")
            await one.rename("old", name)
            made = anyio.Event()

            async def make(name: str = name, made: anyio.Event = made) -> None:
                await other.write(name, b"new")
                made.set()

            hashed = await child_for_new(clients[0].dht, await one.loc(name))
            if hashed is await child_for_new(clients[0].dht, await one.loc("old")):
                continue
            assert isinstance(hashed, DelayedUnlink)
            hashed.meanwhile = make
            await one.unlink(name)
            await made.wait()
            assert await one.read(name) == b"new"

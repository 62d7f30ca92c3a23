"""A rolling restart of three servers under load, without waiting for heals.

Calls may fail, but each file must end as the client left it. Few runs may leave a resurrected file or a conflict copy.
"""

from random import Random

import anyio
import attrs
import pytest

from tests.support.cases import soak
from tests.support.cluster.path_fops import PathFops
from tests.support.rules import blame_plan
from volgraph.graph import Call, Graph, State
from volgraph.testing.runtime.loop import run
from volgraph.testing.simulation.cluster import Cluster
from volgraph.testing.simulation.plan import brick

CALLS = ("new", "new", "append", "overwrite", "move", "replace", "link", "remove", "read", "save")


@attrs.define
class Workload:
    """Works in a directory of its own. No name is used twice."""

    paths: PathFops
    home: str
    rng: Random
    files: dict[str, bytearray] = attrs.field(factory=dict)
    """Hard links to one file share a bytearray."""
    unknown: set[str] = attrs.field(factory=set)
    """The paths touched by failed calls."""
    stopping: bool = False

    async def work(self) -> None:
        for number in range(1 << 30):
            if self.stopping:
                return
            known = sorted(self.files.keys() - self.unknown)
            call = self.rng.choice(CALLS) if len(known) > 5 else "new"
            call = "remove" if len(known) > 12 and call in ("new", "link") else call
            one, other = self.rng.sample(known, 2) if len(known) > 1 else ("", "")
            new, touched = f"{self.home}/{self.rng.choice('ab')}/{number}", list[str]()
            try:
                await self._do(call, one, other, new, touched)
            except OSError:
                self.unknown.update(touched)
            await anyio.sleep(self.rng.random() * 0.04)

    async def _do(self, call: str, one: str, other: str, new: str, touched: list[str]) -> None:
        paths, files, data = self.paths, self.files, self.rng.randbytes(self.rng.randrange(8, 60))
        if call in ("new", "save"):
            touched.append(new)
            await self._write(await paths.create(new), data, 0)
            files[new] = bytearray(data)
        if call in ("append", "overwrite"):
            touched += [name for name in files if files[name] is files[one]]
            offset = len(files[one]) if call == "append" else 0
            await self._write(await paths.open(one), data, offset)
            files[one][offset : offset + len(data)] = data
        elif call in ("move", "replace", "save"):
            old, to = {"move": (one, new), "replace": (one, other), "save": (new, one)}[call]
            if files[old] is not files.get(to):
                await paths.find(old)
                touched += [old, to]
                await paths.rename(old, to)
                files[to] = files.pop(old)
        elif call == "link":
            touched.append(new)
            await paths.link(one, new)
            files[new] = files[one]
        elif call == "remove":
            await paths.find(one)
            touched.append(one)
            await paths.unlink(one)
            del files[one]
        elif call == "read":
            assert await paths.read(one) == files[one], f"{one} is stale"

    async def _write(self, fd, data: bytes, offset: int) -> None:
        top, call = self.paths.top, self.paths.call
        try:
            await top.writev(call, fd, data, offset)
            await top.fsync(call, fd)
        finally:
            top.release(fd)

    async def check_files(self) -> None:
        for name in sorted(self.files.keys() - self.unknown):
            assert await self.paths.read(name) == self.files[name], name

    async def unexpected_paths(self) -> list[str]:
        directories = (f"{self.home}/a", f"{self.home}/b")
        names = {f"{directory}/{name}" for directory in directories for name in await self.paths.entries(directory)}
        return sorted(names - self.files.keys() - self.unknown)


async def rolling_restart(cluster: Cluster, graphs: list[Graph], rng: Random, rounds: int) -> None:
    for number in range(rounds):
        host = cluster.hosts["abc"[number % 3]]
        await (host.kill("all") if rng.random() < 0.5 else host.stop())
        await anyio.sleep(rng.random())
        await cluster.restart(host.name)
        for graph in graphs:
            while graph.node(host.name).state is not State.UP:
                await graph.next_change()
        await anyio.sleep(rng.random() ** 2 * 0.6)


async def play(seed: int, rounds: int = 5) -> list[str]:
    """Return the leftovers that the operator would have to clean up."""
    async with anyio.create_task_group() as servers:
        cluster = Cluster(blame_plan("mirror", *map(brick, "abc")), seed, servers)
        await cluster.start()
        async with cluster.client("one") as first, cluster.client("two") as second:
            assert [await first.up(10), await second.up(10)] == [True, True]
            await anyio.sleep(1)
            paths = PathFops(first, first.top, call=Call(client="program", lk_owner=b"program0"))
            for path in ("home", "home/a", "home/b"):
                await paths.mkdir(path)
            workload = Workload(paths, "home", Random(seed))
            async with anyio.create_task_group() as working:
                working.start_soon(workload.work)
                await anyio.sleep(0.5)
                await rolling_restart(cluster, [first, second], Random(seed), rounds)
                workload.stopping = True
            await anyio.sleep(20)
            report = await first.top.heal()
            await workload.check_files()
            left = await workload.unexpected_paths() + ([] if report.clean else [repr(report)])
        await cluster.stop()
    return left


@pytest.mark.parametrize("seed", [0, soak(1)])
def test_rolling_restart_preserves_files_and_leaves_no_extras(seed: int) -> None:
    assert run(lambda: play(seed), seed).value == []


@pytest.mark.soak
def test_rolling_restarts_lose_nothing_and_rarely_leave_extras() -> None:
    left = [run(lambda seed=seed: play(seed), seed).value for seed in range(80)]  # type: ignore[misc]
    print(untidy := sum(map(bool, left)), "of 80 runs leave something:", [each for each in left if each])
    assert untidy <= 6

"""An administrator restarts three servers one after the other, and does not wait for the heals in between. Programs go
on working. Calls may fail meanwhile, but in the end each file is as the programs have left it. Mostly nothing else is
there: no removed file is back, and nothing is kept beside."""

from __future__ import annotations

from random import Random

import anyio
import attrs
import pytest

from tests.support.cases import soak
from tests.support.cluster.by_path import Paths
from volgraph.graph import Call, Graph, State
from volgraph.testing.runtime.loop import run
from volgraph.testing.simulation.cluster import Cluster
from volgraph.testing.simulation.plan import afr, brick

CALLS = ("new", "new", "append", "overwrite", "move", "replace", "link", "remove", "read", "save")


@attrs.define
class Program:
    """Works in a directory of its own. No name is used twice."""

    paths: Paths
    home: str
    chance: Random
    files: dict[str, bytearray] = attrs.field(factory=dict)
    """Names of one file have the same object here."""
    unknown: set[str] = attrs.field(factory=set)
    """The names of calls that have failed."""
    stops: bool = False

    async def work(self) -> None:
        for number in range(1 << 30):
            if self.stops:
                return
            known = sorted(self.files.keys() - self.unknown)
            call = self.chance.choice(CALLS) if len(known) > 5 else "new"
            call = "remove" if len(known) > 12 and call in ("new", "link") else call
            one, other = self.chance.sample(known, 2) if len(known) > 1 else ("", "")
            new, touched = f"{self.home}/{self.chance.choice('ab')}/{number}", list[str]()
            try:
                await self._do(call, one, other, new, touched)
            except OSError:
                self.unknown.update(touched)
            await anyio.sleep(self.chance.random() * 0.04)

    async def _do(self, call: str, one: str, other: str, new: str, touched: list[str]) -> None:
        paths, files, data = self.paths, self.files, self.chance.randbytes(self.chance.randrange(8, 60))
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
            assert await paths.read(one) == files[one], f"{one} has old bytes"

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

    async def other_names(self) -> list[str]:
        folders = (f"{self.home}/a", f"{self.home}/b")
        names = {f"{folder}/{name}" for folder in folders for name in await self.paths.entries(folder)}
        return sorted(names - self.files.keys() - self.unknown)


async def restart_in_turn(cluster: Cluster, graphs: list[Graph], chance: Random, rounds: int) -> None:
    for number in range(rounds):
        host = cluster.hosts["abc"[number % 3]]
        await (host.kill("all") if chance.random() < 0.5 else host.stop())
        await anyio.sleep(chance.random())
        await cluster.restart(host.name)
        for graph in graphs:
            while graph.node(host.name).state is not State.UP:
                await graph.next_change()
        await anyio.sleep(chance.random() ** 2 * 0.6)


async def play(seed: int, rounds: int = 5) -> list[str]:
    """Returns what is left for a person to tidy up."""
    async with anyio.create_task_group() as servers:
        cluster = Cluster(afr("mirror", *map(brick, "abc")), seed, servers)
        await cluster.start()
        async with cluster.client("one") as first, cluster.client("two") as second:
            assert [await first.up(10), await second.up(10)] == [True, True]
            await anyio.sleep(1)
            paths = Paths(first, first.top, call=Call(client="program", lk_owner=b"program0"))
            for path in ("home", "home/a", "home/b"):
                await paths.mkdir(path)
            program = Program(paths, "home", Random(seed))
            async with anyio.create_task_group() as working:
                working.start_soon(program.work)
                await anyio.sleep(0.5)
                await restart_in_turn(cluster, [first, second], Random(seed), rounds)
                program.stops = True
            await anyio.sleep(20)
            report = await first.top.heal()
            await program.check_files()
            left = await program.other_names() + ([] if report.clean else [repr(report)])
        await cluster.stop()
    return left


@pytest.mark.parametrize("seed", [0, soak(1)])
def test_all_is_as_the_program_has_left_it(seed: int) -> None:
    assert run(lambda: play(seed), seed).value == []


@pytest.mark.soak
def test_no_file_is_lost_and_few_runs_leave_anything() -> None:
    left = [run(lambda seed=seed: play(seed), seed).value for seed in range(80)]  # type: ignore[misc]
    print(untidy := sum(map(bool, left)), "of 80 runs leave something:", [each for each in left if each])
    assert untidy <= 6

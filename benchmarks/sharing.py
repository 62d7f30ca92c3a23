"""Several programs on one local mirror: what a program pays for letting others in, what the others pay for going
through it, and what a writer notices of a heal."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

import volgraph
from benchmarks.measure import Case, Scale, Series, by_turns
from benchmarks.stacks import BLOCK
from benchmarks.tables import Row, Table, at_most
from benchmarks.trees import fill, mirror
from tests.support.scenarios.serving import ServerProcess
from volgraph.graph import Graph
from volgraph.sharing.acquire import owned
from volgraph.translators import Client

DOOR_BOUND = 1.1
CLIENT_BOUND = 1.5
HEAL_BOUND = 2.0
"""A writer beside a heal keeps half of its rate."""
HEALS = 3

SERVED = """\
volume a
  type storage/posix
  option directory {folder}/a
end-volume
volume b
  type storage/posix
  option directory {folder}/b
end-volume
volume mirror
  type cluster/afr
  subvolumes a b
end-volume
volume server
  type protocol/server
  option transport.socket.listen-port {port}
  option auth.addr.mirror.allow 127.0.0.1
  subvolumes mirror
end-volume
"""


async def sharing(scale: Scale) -> Table:
    rows = [*await alone(scale), *await through_another_program(scale), await beside_a_heal(scale)]
    return Table("sharing", "several programs on two local copies (wall time)", "wall", rows)


async def alone(scale: Scale) -> list[Row]:
    """With a door, and without one."""
    with TemporaryDirectory(prefix="volgraph-bench-") as name:
        async with AsyncExitStack() as stack:
            cases = []
            for door in (True, False):
                folder = Path(name, str(door))
                folder.mkdir()
                graph = Graph(mirror(folder, "ab"))
                await stack.enter_async_context(owned(graph, 0) if door else graph)
                await graph.up(1)
                cases.append(await writing(volgraph.Volume(graph)))
            ours, peer = await by_turns(scale.fewer(3), cases)
    return [at_most(DOOR_BOUND, "wall", "4 KiB write, others may come in", ours, "others may not", peer)]


async def through_another_program(scale: Scale) -> list[Row]:
    """A client of `volgraph serve` on this machine: through the door of its disks, and over TCP."""
    with TemporaryDirectory(prefix="volgraph-bench-") as name:
        folder = Path(name)
        for brick in "ab":
            (folder / brick).mkdir()
        spec = SERVED.replace("{folder}", name)
        with ServerProcess(folder, "served", spec) as server:
            (folder / "same.vol").write_text(spec.format(port=server.port))
            there = Client("there", remote_host="127.0.0.1", remote_port=server.port, remote_subvolume="mirror")
            async with volgraph.open(folder / "same.vol", wait=10) as near, volgraph.open(there) as far:
                rows = []
                for what, made in {"4 KiB write": writing, "stat": asking, "create + close": making}.items():
                    ours, peer = await by_turns(scale.fewer(10), [await made(near), await made(far)])
                    rows.append(at_most(CLIENT_BOUND, "wall", f"{what}, through its owner", ours, "over TCP", peer))
                return rows


async def beside_a_heal(scale: Scale) -> Row:
    """A program writes while the same process heals a copy that has missed many files."""
    files, beside, quiet = max(scale.calls // 6, 1), Series(), Series()
    for _ in range(min(scale.turns, HEALS)):
        with TemporaryDirectory(prefix="volgraph-bench-") as name:
            folder = Path(name)
            fill(folder / "tree", files)
            async with volgraph.open(mirror(folder, "ab")) as vol:
                await vol.mkdir("/both")
            async with volgraph.open(mirror(folder, "a")) as vol:  # the spec leaves out b, which misses all of this
                await vol.copy_in(folder / "tree", "/missed")
            async with volgraph.open(mirror(folder, "ab")) as vol:
                write = await writing(vol)
                async with anyio.create_task_group() as tasks:
                    healing = anyio.Event()

                    async def heal(vol: volgraph.Volume = vol, healing: anyio.Event = healing) -> None:
                        await vol.heal()
                        healing.set()

                    tasks.start_soon(heal)
                    beside.add(*await until(healing.is_set, write))
                end = time.perf_counter() + beside.wall[-1] * scale.calls
                quiet.add(*await until(lambda end=end: time.perf_counter() > end, write))  # type: ignore[misc]
    return at_most(HEAL_BOUND, "wall", f"4 KiB write beside a heal of {files} files", beside, "no heal", quiet)


async def until(over: Callable[[], bool], case: Case) -> tuple[float, float]:
    """Seconds per call, by the wall clock and in CPU time, of all calls until then."""
    wall, cpu, calls = time.perf_counter(), time.process_time(), 0
    while not over() or not calls:
        await case.run(1)
        calls += 1
    return (time.perf_counter() - wall) / calls, (time.process_time() - cpu) / calls


# --- what a program does ---------------------------------------------------------------------------------------------


def each(call: Callable[[int], Awaitable[object]]) -> Case:
    async def run(calls: int) -> None:
        for number in range(calls):
            await call(number)

    return Case(run)


async def writing(vol: volgraph.Volume) -> Case:
    file = await vol.open("/written", "w+b")
    return each(lambda number: file.pwrite(BLOCK, 0))


async def asking(vol: volgraph.Volume) -> Case:
    return each(lambda number: vol.stat("/written"))


async def making(vol: volgraph.Volume) -> Case:
    numbers = count()

    async def make(number: int) -> None:
        async with vol.open(f"/made-{id(vol)}-{next(numbers)}", "xb"):
            pass

    return each(make)

"""Several processes on one local mirror: the overhead for the owner and its clients, and writes during a heal."""

import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

import volgraph
from benchmarks.measure import Case, Scale, Series, interleave
from benchmarks.stacks import BLOCK
from benchmarks.tables import Row, Table
from benchmarks.trees import fill, mirror
from tests.support.scenarios.serving import ServerProcess
from volgraph.graph import Graph
from volgraph.sharing.acquire import owned
from volgraph.translators import Client

HEALS = 3

SERVED = """\
volume a
  type storage/posix
  option directory {workdir}/a
end-volume
volume b
  type storage/posix
  option directory {workdir}/b
end-volume
volume mirror
  type cluster/afr
  option strict-writes off
  option quorum-type none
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
    rows = [*await owner_overhead(scale), *await client_overhead(scale), await during_heal(scale)]
    return Table("sharing", "several processes on warm files of two local replicas (wall time)", "wall", rows)


async def owner_overhead(scale: Scale) -> list[Row]:
    """Compare writes with and without a control socket."""
    with TemporaryDirectory(prefix="volgraph-bench-") as name:
        async with AsyncExitStack() as stack:
            cases = []
            for shared in (True, False):
                workdir = Path(name, str(shared))
                workdir.mkdir()
                graph = Graph(mirror(workdir, "ab"))
                await stack.enter_async_context(owned(graph, 0) if shared else graph)
                await graph.up(1)
                cases.append(await write_case(volgraph.Volume(graph)))
            ours, peer = await interleave(scale.fewer(3), cases)
    return [Row("4 KiB write, with a control socket", ours, "no control socket", peer)]


async def client_overhead(scale: Scale) -> list[Row]:
    """Compare two local clients of `volgraph serve`: through the control socket, and over TCP."""
    with TemporaryDirectory(prefix="volgraph-bench-") as name:
        workdir = Path(name)
        for brick in "ab":
            (workdir / brick).mkdir()
        spec = SERVED.replace("{workdir}", name)
        with ServerProcess(workdir, "served", spec) as server:
            (workdir / "same.vol").write_text(spec.format(port=server.port))
            client = Client("there", remote_host="127.0.0.1", remote_port=server.port, remote_subvolume="mirror")
            async with volgraph.open(workdir / "same.vol", wait=10) as via_socket, volgraph.open(client) as via_tcp:
                rows = []
                for label, make_case in {
                    "4 KiB write": write_case,
                    "stat": stat_case,
                    "create + close": create_case,
                }.items():
                    ours, peer = await interleave(
                        scale.fewer(10), [await make_case(via_socket), await make_case(via_tcp)]
                    )
                    rows.append(Row(f"{label}, through the owner", ours, "over TCP", peer))
                return rows


async def during_heal(scale: Scale) -> Row:
    """Time writes while the same process heals a replica that missed many files."""
    files, busy, idle = max(scale.calls // 6, 1), Series(), Series()
    for _ in range(min(scale.turns, HEALS)):
        with TemporaryDirectory(prefix="volgraph-bench-") as name:
            workdir = Path(name)
            fill(workdir / "tree", files)
            async with volgraph.open(mirror(workdir, "ab")) as vol:
                await vol.mkdir("/both")
            async with volgraph.open(mirror(workdir, "a")) as vol:  # the spec leaves out b, which misses all of this
                await vol.copy_in(workdir / "tree", "/missed")
            async with volgraph.open(mirror(workdir, "ab")) as vol:
                write = await write_case(vol)
                async with anyio.create_task_group() as tasks:
                    healed = anyio.Event()

                    async def heal(vol: volgraph.Volume = vol, healed: anyio.Event = healed) -> None:
                        await vol.heal()
                        healed.set()

                    tasks.start_soon(heal)
                    busy.add(*await time_until(healed.is_set, write))
                end = time.perf_counter() + busy.wall[-1] * scale.calls
                idle.add(*await time_until(lambda end=end: time.perf_counter() > end, write))  # type: ignore[misc]
    return Row(f"4 KiB write during a heal of {files} files", busy, "no heal", idle)


async def time_until(is_done: Callable[[], bool], case: Case) -> tuple[float, float]:
    """Repeat the case until `is_done()`. Return the wall and CPU seconds per call."""
    wall, cpu, calls = time.perf_counter(), time.process_time(), 0
    while not is_done() or not calls:
        await case.run(1)
        calls += 1
    return (time.perf_counter() - wall) / calls, (time.process_time() - cpu) / calls


# --- cases -----------------------------------------------------------------------------------------------------------


def case_of(call: Callable[[int], Awaitable[object]]) -> Case:
    async def run(calls: int) -> None:
        for number in range(calls):
            await call(number)

    return Case(run)


async def write_case(vol: volgraph.Volume) -> Case:
    file = await vol.open("/written", "w+b")
    return case_of(lambda number: file.pwrite(BLOCK, 0))


async def stat_case(vol: volgraph.Volume) -> Case:
    return case_of(lambda number: vol.stat("/written"))


async def create_case(vol: volgraph.Volume) -> Case:
    numbers = count()

    async def create(number: int) -> None:
        async with vol.open(f"/made-{id(vol)}-{next(numbers)}", "xb"):
            pass

    return case_of(create)

"""The strict mirror against the blame rules, on three distant replicas and in an outage."""

import os
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import AsyncExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

import volgraph
from benchmarks.measure import Contender, Scale, Turn, take_turns
from benchmarks.simulation import DISTANT_ROUND_TRIP_SECONDS, MIB, LimitedUplinks, served_volume, simulate
from benchmarks.tables import Row, Table
from tests.support.rules import blame_mirror
from volgraph.graph.runtime.seams import Pool, Seams
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators import Afr, Posix

PEER = "the blame rules"
BLOCK = bytes(4096)
CREATE, MOVE = "create + 4 KiB write + close", "move between directories"
OUTAGE, OUTAGE_STEPS = "local bricks, one offline", (CREATE, "mkdir")

type Build = Callable[..., Afr]
type Step = Callable[[int], Awaitable[object]]


def steps(volume: volgraph.Volume, file: volgraph.File) -> dict[str, Step]:
    """Return the calls in the order in which they must run. Each takes the number of a file."""

    async def create(number: int) -> None:
        async with volume.open(f"/d/{number}", "x") as new:
            await new.write(BLOCK)

    return {
        CREATE: create,
        "stat": lambda number: volume.stat(f"/d/{number}"),
        "read a small file": lambda number: volume.read_bytes(f"/d/{number}"),
        "chmod": lambda number: volume.chmod(f"/d/{number}", 0o600),
        "rename": lambda number: volume.rename(f"/d/{number}", f"/d/{number}.new"),
        MOVE: lambda number: volume.rename(f"/d/{number}.new", f"/e/{number}"),
        "unlink": lambda number: volume.unlink(f"/e/{number}"),
        "mkdir": lambda number: volume.mkdir(f"/e/{number}"),
        "rmdir": lambda number: volume.rmdir(f"/e/{number}"),
        "4 KiB write": lambda number: file.pwrite(BLOCK, number * len(BLOCK)),
        "4 KiB read": lambda number: file.pread(len(BLOCK), number * len(BLOCK)),
    }


def contender_of(volume: volgraph.Volume, clock: Callable[[], float] = anyio.current_time) -> Contender:
    """Time each step, including the post-ops and the destruction of removed files that it leaves for later."""

    async def turn(calls: int) -> Turn:
        figures = {}
        for directory in ("/d", "/e"):
            await volume.makedirs(directory, exist_ok=True)
        async with volume.open("/large", "w+") as file:
            for name, step in steps(volume, file).items():
                wall, cpu = clock(), time.process_time()
                for number in range(calls):
                    await step(number)
                await volume.graph.top.rest()
                await volume.statvfs("/")
                figures[name] = (clock() - wall) / calls, (time.process_time() - cpu) / calls
        return figures

    return Contender(turn)


def _rows(where: str, ours: Contender, peer: Contender, only: Collection[str] = ()) -> list[Row]:
    return [
        Row(f"{where}: {name}", series, PEER, peer.results[name])
        for name, series in ours.results.items()
        if name in only or not only
    ]


def _local(directory: Path, build: Build, **options: bool) -> Afr:
    for name in "abc":
        (directory / name).mkdir(parents=True, exist_ok=True)
    return build("top", [Posix(name, directory=directory / name) for name in "abc"], **options)


async def _degraded(directory: Path, build: Build) -> Afr:
    """Return a mirror whose third brick has gone offline."""
    async with volgraph.open(_local(directory, build)) as volume:
        await volume.mkdir("/d")
    mirror = _local(directory, build)
    (directory / "c").rename(directory / "offline")
    return mirror


async def _in_outage(scale: Scale, workdir: Path) -> list[Row]:
    async with AsyncExitStack() as stack:
        contenders = []
        for build in (Afr.recommended, blame_mirror):
            mirror = await _degraded(workdir / build.__name__, build)
            contenders.append(contender_of(await stack.enter_async_context(volgraph.open(mirror))))
        await take_turns(scale.fewer(30, turns=6), *contenders)
    return _rows(OUTAGE, *contenders, only=OUTAGE_STEPS)


class SyncCounter(Disk):
    """Records syncs instead of running them."""

    def __init__(self) -> None:
        self.synced: list[int] = []
        self.fsync = self.fdatasync = self.syncfs = self.synced.append


async def _syncs_in_outage(scale: Scale, workdir: Path) -> list[Row]:
    """Count the syncs of each brick. The first call is left out, since it may begin a term of its directory."""
    disk, calls, figures = SyncCounter(), scale.fewer(30).calls, {}
    mirror = await _degraded(workdir / "syncs", Afr.recommended)
    async with volgraph.open(mirror, seams=Seams(blocking=Pool(disk=disk))) as volume, volume.open("/f", "w+") as file:
        for path in ("/d", "/e"):
            await volume.makedirs(path, exist_ok=True)
        for name, step in steps(volume, file).items():
            for numbers in ([calls], range(calls)):
                disk.synced.clear()
                for number in numbers:
                    await step(number)
                await volume.graph.top.rest()
            figures[name] = len(disk.synced) / calls / 2
    return [Row(f"{OUTAGE}: {name}, syncs per brick", figure=f"{figures[name]:.1f}") for name in OUTAGE_STEPS]


async def _distant(scale: Scale, build: Build) -> Contender:
    async with served_volume("flat", 3, LimitedUplinks(DISTANT_ROUND_TRIP_SECONDS / 2), build=build) as volume:
        await (contender := contender_of(volume)).take_turn(scale.fewer(15).calls)
    return contender


async def _recovery_wait(scale: Scale, workdir: Path) -> Row:
    """Time a write to a large file that finds one current and one stale copy."""
    async with volgraph.open(_local(workdir, Afr.recommended, self_heal_daemon=False)) as volume:
        await volume.write_bytes("/large", os.urandom(scale.copied))
        await volume.fsync("/large")
    for offline in "ca":
        mirror = _local(workdir, Afr.recommended, self_heal_daemon=False)
        (workdir / offline).rename(workdir / "offline")
        async with volgraph.open(mirror) as volume, volume.open("/large", "r+") as file:
            began = anyio.current_time()
            await file.pwrite(offline.encode(), scale.copied // 2)
            seconds = anyio.current_time() - began
        (workdir / "offline").rename(workdir / offline)
    return Row(
        "local bricks: wait for a stale file, seconds per GiB", figure=f"{seconds * 1024 * MIB / scale.copied:.1f}"
    )


def recommended_mirror(scale: Scale) -> Table:
    distant = (simulate(_distant(scale, build)) for build in (Afr.recommended, blame_mirror))
    rows = _rows("20 ms away, simulated", *distant)
    with TemporaryDirectory(prefix="volgraph-bench-") as name:
        rows += anyio.run(_in_outage, scale, Path(name))
        rows += anyio.run(_syncs_in_outage, scale, Path(name))
        rows.append(anyio.run(_recovery_wait, scale, Path(name, "wait")))
    return Table("recommended", "warm files on three replicas, against the blame rules (wall time)", "wall", rows)

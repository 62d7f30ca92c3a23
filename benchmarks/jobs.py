"""Whole jobs: copies, heals, scrubs and removals. The figures are virtual seconds and counts."""

import cProfile
import pstats
import random
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

import volgraph
from benchmarks.measure import QUICK, Scale
from benchmarks.simulation import (
    DISTANT_ROUND_TRIP_SECONDS,
    MIB,
    SEED,
    SETTLE_SECONDS,
    LimitedUplinks,
    client_of,
    seconds,
    served_volume,
    simulate,
)
from benchmarks.tables import Row, Table
from tests.support.rules import blame_mirror
from volgraph.testing import simulated
from volgraph.translators import Afr, Posix

KIB = 1 << 10
SOURCE_TREE = [(f"d{n % 4}/e{n % 32}/f{n}", 100 * KIB if n % 11 == 0 else 4 * KIB) for n in range(256)]
"""Paths and sizes. The directories are small, and some files are too large for a batch."""
SMALL_FILES = [(f"d{n % 4}/f{n}", 4 * KIB) for n in range(400)]
LARGE_FILE_MIB = 32

SECONDS_MAX = {"heal": 9, "scrub": 18, "copy in": 2.5}
TREE_MIB_PER_SECOND_MIN = 45
NESTED_CALLS_MAX = 7500


def jobs(scale: Scale) -> Table:
    share, replicas = 16 if scale is QUICK else 1, scale.replicas[-1]
    with TemporaryDirectory(prefix="volgraph-bench-") as name:
        workdir = Path(name)
        source = _make_tree(workdir / "source", SOURCE_TREE[::share])
        durations = simulate(_heal_and_scrub(source)) | simulate(_copy_and_remove(source))
        rows = [
            _row(f"{job} the source tree, seconds", value, SECONDS_MAX.get(job)) for job, value in durations.items()
        ]

        large = _make_tree(workdir / "large", [("file", LARGE_FILE_MIB // share * MIB)]) / "file"
        rate, minimum = simulate(_tree_throughput(large, replicas)), TREE_MIB_PER_SECOND_MIN
        title = f"copy a large file into a tree of {replicas}, MiB/s"
        rows.append(Row(title, figure=f"{rate:.1f}", bound=f">= {minimum}", met=rate >= minimum))

        small = _make_tree(workdir / "small", SMALL_FILES[::share])
        for shape, maximum in (("nested", NESTED_CALLS_MAX), ("flat", None)):
            calls = anyio.run(_heal_calls, small, workdir / shape, shape)
            rows.append(_row(f"heal a {shape} local mirror, calls per file", calls, maximum, decimals=0))
    about = "a source tree on two servers 20 ms away, and other whole jobs (virtual time and counts)"
    return Table("jobs", about, "wall", rows)


def _row(name: str, value: float, maximum: float | None, decimals: int = 1) -> Row:
    figure = f"{value:.{decimals}f}"
    return (
        Row(name, figure=figure)
        if maximum is None
        else Row(name, figure=figure, bound=f"<= {maximum}", met=value <= maximum)
    )


def _make_tree(top: Path, files: list[tuple[str, int]]) -> Path:
    generator = random.Random(SEED)
    for name, size in files:
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_bytes(generator.randbytes(size))
    return top


def _contents(top: Path) -> dict[Path, bytes]:
    return {path.relative_to(top): path.read_bytes() for path in top.rglob("*") if path.is_file()}


async def _copy_out_and_compare(volume: volgraph.Volume, source: Path) -> None:
    with TemporaryDirectory(dir=source.parent) as name:
        await volume.copy_out("/tree", Path(name, "tree"))
        assert _contents(Path(name, "tree")) == _contents(source)


async def _heal_and_scrub(source: Path) -> dict[str, float]:
    network = LimitedUplinks(DISTANT_ROUND_TRIP_SECONDS / 2)
    async with served_volume("flat", 2, network, self_heal_daemon=False) as volume:
        network.refuse("n1")
        network.cut("client", "n1")
        await anyio.sleep(SETTLE_SECONDS)
        await volume.copy_in(source, "/tree")
        network.accept_again("n1")
        await anyio.sleep(SETTLE_SECONDS)
        heal = await seconds(volume.heal())
        assert (await volume.pending()).clean
        async with volgraph.open(client_of("n1"), seams=simulated(SEED, "checker", network)) as sink:
            await _copy_out_and_compare(sink, source)
        return {"heal": heal, "scrub": await seconds(volume.heal(verify=True))}


async def _copy_and_remove(source: Path) -> dict[str, float]:
    async with served_volume("flat", 2, LimitedUplinks(DISTANT_ROUND_TRIP_SECONDS / 2)) as volume:
        return {
            "copy in": await seconds(volume.copy_in(source, "/tree")),
            "copy out": await seconds(_copy_out_and_compare(volume, source)),
            "remove": await seconds(volume.rmtree("/tree")),
        }


async def _tree_throughput(file: Path, replicas: int) -> float:
    async with served_volume("tree", replicas, LimitedUplinks()) as volume:
        elapsed = await seconds(volume.copy_in(file, "/d/file"))
        assert await volume.read_bytes("/d/file") == file.read_bytes()
    return file.stat().st_size / MIB / elapsed


async def _heal_calls(source: Path, workdir: Path, shape: str) -> float:
    """Return the function calls per file, as the profiler counts them, to heal one of three local bricks."""

    def mirror() -> Afr:
        *sources, sink = (Posix(name, directory=str(workdir / name)) for name in "abc")
        below = [blame_mirror("pair", sources, self_heal_daemon=False)] if shape == "nested" else sources
        return blame_mirror("top", [*below, sink], self_heal_daemon=False)

    for name in "abc":
        (workdir / name).mkdir(parents=True)
    async with volgraph.open(mirror()) as volume:
        await volume.mkdir("/d")
    (workdir / "c").rename(workdir / "offline")
    async with volgraph.open(mirror()) as volume:
        await volume.copy_in(source, "/tree")
    (workdir / "offline").rename(workdir / "c")
    async with volgraph.open(mirror()) as volume:
        with cProfile.Profile() as profile:
            await volume.heal()
        assert (await volume.pending()).clean
    files = _contents(source)
    assert _contents(workdir / "c/tree") == files
    return pstats.Stats(profile).total_calls / len(files)

"""Copying a directory tree into a mirror and healing it, against rsync."""

import shutil
import subprocess
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import volgraph
from benchmarks.measure import Scale, Series
from benchmarks.stacks import BLOCK
from benchmarks.tables import Row, Table
from tests.support.rules import blame_mirror
from volgraph.translators import Afr, Posix

TURNS = 3
DIRECTORIES = 20


def file_counts(scale: Scale) -> tuple[int, int]:
    """Return the number of files to copy, and the number to heal."""
    return max(scale.calls // 4, 1), max(scale.calls * 2 // 3, 1)


async def trees(scale: Scale) -> Table:
    files, missed = file_counts(scale)
    copied, healed, rsync_twice, rsync_once, cp_twice = Series(), Series(), Series(), Series(), Series()
    with_sidecar = Series()
    rsync = shutil.which("rsync")
    for _ in range(min(scale.turns, TURNS)):
        with TemporaryDirectory(prefix="volgraph-bench-") as name:
            workdir = Path(name)
            fill(workdir / "tree", files)
            fill(workdir / "more", missed)
            async with volgraph.open(mirror(workdir, "ab")) as vol:
                copied.add(*await time_per_file(vol.copy_in(workdir / "tree", "/tree"), files))
            healed.add(*await time_heal(workdir, "ab", missed))
            if rsync:
                both = [
                    run(rsync, "-a", f"{workdir}/tree", f"{workdir}/{target}", files=files) for target in ("x", "y")
                ]
                rsync_twice.add(sum(both), 0.0)
                rsync_once.add(run(rsync, "-a", f"{workdir}/more", f"{workdir}/z", files=missed), 0.0)
            cp_twice.add(
                sum(run("cp", "-a", f"{workdir}/tree", f"{workdir}/{target}", files=files) for target in ("v", "w")),
                0.0,
            )
            async with volgraph.open(mirror(workdir, "cd", "sidecar")):
                pass
            with_sidecar.add(*await time_heal(workdir, "cd", missed))
    rows = [
        rsync_row(f"copy_in of {files} files", copied, "rsync -a, twice", rsync_twice),
        Row(f"copy_in of {files} files, against cp", copied, "cp -a, twice", cp_twice),
        rsync_row(f"heal of {missed} files", healed, "rsync -a", rsync_once),
        Row("heal with sidecars (unprivileged)", with_sidecar, "rsync -a", rsync_once if rsync else None),
    ]
    return Table("trees", "time per small file on two local replicas, against rsync and cp (wall time)", "wall", rows)


async def time_heal(workdir: Path, names: str, files: int) -> tuple[float, float]:
    async with volgraph.open(mirror(workdir, names[0])) as vol:  # the omitted replica misses these files
        await vol.copy_in(workdir / "more", "/missed")
    async with volgraph.open(mirror(workdir, names)) as vol:
        seconds = await time_per_file(vol.heal(), files)
        assert (await vol.pending()).clean
    return seconds


def rsync_row(name: str, ours: Series, peer_name: str, peer: Series) -> Row:
    if not peer.wall:
        return Row(name, ours, not_run="rsync is not installed")
    return Row(name, ours, peer_name, peer)


def fill(workdir: Path, files: int) -> None:
    for number in range(files):
        path = workdir / f"folder-{number % DIRECTORIES}" / f"file-{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(BLOCK)


def mirror(workdir: Path, names: str, metadata: str = "auto") -> Afr:
    for name in names:
        (workdir / name).mkdir(exist_ok=True)
    bricks = [Posix(name, directory=str(workdir / name), metadata=metadata) for name in names]
    return blame_mirror("mirror", bricks, self_heal_daemon=False)


async def time_per_file(work: object, files: int) -> tuple[float, float]:
    """Return the wall and CPU seconds per file."""
    wall, cpu = time.perf_counter(), time.process_time()
    await work  # type: ignore[misc]
    return (time.perf_counter() - wall) / files, (time.process_time() - cpu) / files


def run(*command: str, files: int) -> float:
    began = time.perf_counter()
    subprocess.run(command, check=True)
    return (time.perf_counter() - began) / files

"""Whole trees: copied into a mirror, and healed, against rsync on the same folders."""

from __future__ import annotations

import shutil
import subprocess
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import volgraph
from benchmarks.measure import Scale, Series
from benchmarks.stacks import BLOCK
from benchmarks.tables import Row, Table, at_most
from volgraph.translators import Afr, Posix

TURNS = 3
FOLDERS = 20
COPY_BOUND = 3.0
"""How many times as long as two runs of `rsync -a` a copy into a mirror may take."""
HEAL_BOUND = 5.0
"""The same for a heal, beside one run."""


async def trees(scale: Scale) -> Table:
    files, missed = max(scale.calls // 4, 1), max(scale.calls * 2 // 3, 1)
    copied, healed, synced, once, plain = Series(), Series(), Series(), Series(), Series()
    with_sidecar = Series()
    rsync = shutil.which("rsync")
    for _ in range(min(scale.turns, TURNS)):
        with TemporaryDirectory(prefix="volgraph-bench-") as name:
            folder = Path(name)
            fill(folder / "tree", files)
            fill(folder / "more", missed)
            async with volgraph.open(mirror(folder, "ab")) as vol:
                copied.add(*await took(vol.copy_in(folder / "tree", "/tree"), files))
            healed.add(*await missed_and_healed(folder, "ab", missed))
            if rsync:
                both = [run(rsync, "-a", f"{folder}/tree", f"{folder}/{goal}", files=files) for goal in ("x", "y")]
                synced.add(sum(both), 0.0)
                once.add(run(rsync, "-a", f"{folder}/more", f"{folder}/z", files=missed), 0.0)
            plain.add(
                sum(run("cp", "-a", f"{folder}/tree", f"{folder}/{goal}", files=files) for goal in ("v", "w")), 0.0
            )
            async with volgraph.open(mirror(folder, "cd", "sidecar")):
                pass
            with_sidecar.add(*await missed_and_healed(folder, "cd", missed))
    rows = [
        beside(COPY_BOUND, f"copy_in of {files} files", copied, "rsync -a, twice", synced),
        Row(f"copy_in of {files} files, again", copied, "cp -a, twice", plain),
        beside(HEAL_BOUND, f"heal of {missed} files", healed, "rsync -a", once),
        Row("the same with sidecars, as without root", with_sidecar, "rsync -a", once if rsync else None),
    ]
    return Table("trees", "small files in two local copies, a file, against rsync and cp (wall time)", "wall", rows)


async def missed_and_healed(folder: Path, names: str, files: int) -> tuple[float, float]:
    async with volgraph.open(mirror(folder, names[0])) as vol:  # the spec leaves out one copy, which misses all of this
        await vol.copy_in(folder / "more", "/missed")
    async with volgraph.open(mirror(folder, names)) as vol:
        seconds = await took(vol.heal(), files)
        assert (await vol.pending()).clean
    return seconds


def beside(bound: float, name: str, ours: Series, peer_name: str, peer: Series) -> Row:
    if not peer.wall:
        return Row(name, ours, bound=f"<= {bound:g} x", not_run="rsync is not installed")
    return at_most(bound, "wall", name, ours, peer_name, peer)


def fill(folder: Path, files: int) -> None:
    for number in range(files):
        path = folder / f"folder-{number % FOLDERS}" / f"file-{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(BLOCK)


def mirror(folder: Path, names: str, metadata: str = "auto") -> Afr:
    for name in names:
        (folder / name).mkdir(exist_ok=True)
    bricks = [Posix(name, directory=str(folder / name), metadata=metadata) for name in names]
    return Afr("mirror", bricks, self_heal_daemon=False)


async def took(work: object, files: int) -> tuple[float, float]:
    """Seconds per file, by the wall clock and in CPU time."""
    wall, cpu = time.perf_counter(), time.process_time()
    await work  # type: ignore[misc]
    return (time.perf_counter() - wall) / files, (time.process_time() - cpu) / files


def run(*command: str, files: int) -> float:
    began = time.perf_counter()
    subprocess.run(command, check=True)
    return (time.perf_counter() - began) / files

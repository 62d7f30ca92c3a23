"""Copying a large file into and out of a one-brick volume, against a plain copy on the same disk."""

import os
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

import attrs

import volgraph
from benchmarks.measure import Case, Scale, interleave
from benchmarks.tables import Row, Table
from volgraph.translators import Posix

TURNS = 5
CHUNK = 1 << 20


async def copies(scale: Scale) -> Table:
    """Neither side syncs. Each copy starts with a cached source and no destination."""
    with TemporaryDirectory(prefix="volgraph-bench-") as workdir:
        source, plain, out, brick = (Path(workdir, name) for name in ("source", "plain", "out", "brick"))
        with source.open("wb") as file:
            for _ in range(scale.copied // CHUNK):
                file.write(os.urandom(CHUNK))
        brick.mkdir()
        async with volgraph.open(Posix("brick", directory=str(brick))) as vol:
            await vol.copy_in(source, "/kept")

            async def copy_in(count: int) -> None:
                await vol.copy_in(source, "/file")

            async def copy_out(count: int) -> None:
                await vol.copy_out("/kept", out)

            async def remove_in() -> None:
                await vol.unlink("/file")

            async def remove_out() -> None:
                out.unlink()

            async def plain_copy(count: int) -> None:
                shutil.copyfile(source, plain)

            async def remove_plain() -> None:
                plain.unlink()

            cases = [Case(copy_in, remove_in), Case(copy_out, remove_out), Case(plain_copy, remove_plain)]
            once = attrs.evolve(scale, turns=min(scale.turns, TURNS), calls=1)
            into, out_of, peer = await interleave(once, cases)
    rows: list[Row] = [
        Row("copied in", into, "plain copy", peer),
        Row("copied out", out_of, "plain copy", peer),
    ]
    about = f"{scale.copied >> 20} MiB through the Volume API, against a plain copy (CPU time)"
    return Table("copies", about, "cpu", rows)

"""A large file written and read through features/cipher in blocks of 1 MiB, against `rclone crypt` on the same disk."""

import os
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio
import attrs

import volgraph
from benchmarks.measure import Case, Scale, Series, interleave
from benchmarks.tables import Row, Table
from volgraph.translators import Cipher, Posix

TURNS = 5
CHUNK = 1 << 20
ROWS = "1 MiB writes", "1 MiB reads"


async def cipher(scale: Scale) -> Table:
    """Both sides encrypt a cached file, and decrypt one and discard it. rclone's start-up time is subtracted."""
    about = f"{scale.copied >> 20} MiB through the Volume API, against rclone crypt (wall time)"
    rclone = shutil.which("rclone")
    if rclone is None:
        return Table(
            "features/cipher", about, "wall", [Row(name, not_run="rclone is not on the PATH") for name in ROWS]
        )
    with TemporaryDirectory(prefix="volgraph-bench-") as directory:
        source, key, brick, crypt = (Path(directory, name) for name in ("source", "key", "brick", "crypt"))
        with source.open("wb") as file:
            for _ in range(scale.copied // CHUNK):
                file.write(os.urandom(CHUNK))
        key.write_text(os.urandom(32).hex())
        brick.mkdir()
        password = (await anyio.run_process([rclone, "obscure", "benchmark"])).stdout.decode()
        options = "--config", "", "--crypt-remote", str(crypt), "--crypt-password", password.strip()

        def peer(*arguments: str) -> Case:
            async def run(count: int) -> None:
                await anyio.run_process([rclone, *options, *arguments])

            return Case(run)

        async with volgraph.open(Cipher("cipher", [Posix("brick", directory=str(brick))], key_file=str(key))) as vol:

            async def write(count: int) -> None:
                with source.open("rb") as plain:
                    async with vol.open("/file", "wb") as file:
                        while chunk := plain.read(CHUNK):
                            await file.write(chunk)

            async def read(count: int) -> None:
                async with vol.open("/file") as file:
                    while await file.read(CHUNK):
                        pass

            once = attrs.evolve(scale, turns=min(scale.turns, TURNS), calls=1)
            copy = peer("copyto", "--ignore-checksum", "--ignore-times", str(source), ":crypt:file")

            async def remove_ours() -> None:
                await vol.unlink("/file")

            async def remove_theirs() -> None:
                shutil.rmtree(crypt)

            writes = await interleave(once, [Case(write, remove_ours), Case(copy.run, remove_theirs)])
            await write(1)
            await copy.run(1)
            cat = peer("cat", "--discard", ":crypt:file")
            *reads, start = await interleave(
                once, [Case(read), cat, peer("cat", "--discard", "--count=1", ":crypt:file")]
            )
    rows = [
        Row(name, ours, "rclone crypt", _without(start.best("wall"), theirs))
        for name, (ours, theirs) in zip(ROWS, (writes, reads), strict=True)
    ]
    return Table("features/cipher", about, "wall", rows)


def _without(seconds: float, series: Series) -> Series:
    """Subtract a fixed cost from each turn. The floor is for quick runs, in which nothing else is left."""
    return Series([max(wall - seconds, wall / 100) for wall in series.wall], series.cpu)

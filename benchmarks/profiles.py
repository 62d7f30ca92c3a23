"""File operations with `Volume.profile` on, against the same volume with it off."""

from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import volgraph
from benchmarks import afr
from benchmarks.measure import Contender, Scale, Turn, take_turns
from benchmarks.paths import LABELS, by_volume, served_mirror
from benchmarks.stacks import tmpfs_directory
from benchmarks.tables import Row, Table
from tests.support.gluster.our_server import our_server
from volgraph.graph import Translator


async def profile(scale: Scale) -> Table:
    with TemporaryDirectory(prefix="volgraph-bench-", dir=tmpfs_directory()) as temporary, ExitStack() as servers:
        workdir = Path(temporary)
        rows = await rows_of(scale.fewer(4), "local", afr.mirror(workdir / "local"))
        remotes = [servers.enter_context(our_server(workdir, name)).remote for name in ("near", "far")]
        rows += await rows_of(scale.fewer(10), "served", served_mirror(remotes))
    return Table("profile", "a mirror of two bricks while it is profiled (the client's CPU time)", "cpu", rows)


async def rows_of(scale: Scale, where: str, mirror: Translator) -> list[Row]:
    async with volgraph.open(mirror) as vol:
        turn = by_volume(vol)

        async def profiled(files: int) -> Turn:
            with vol.profile():
                return await turn(files)

        on, off = Contender(profiled), Contender(turn)
        await take_turns(scale.fewer(10), on, off)
    return [
        Row(f"{where}: {label}", on.results[key], "not profiled", off.results[key]) for key, label in LABELS.items()
    ]

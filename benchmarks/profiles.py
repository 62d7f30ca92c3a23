"""File operations with `Volume.profile` on, against the same volume with it off."""

from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import volgraph
from benchmarks.measure import Contender, Scale, Turn, take_turns
from benchmarks.paths import LABELS, by_volume
from benchmarks.stacks import tmpfs_directory
from benchmarks.tables import Row, Table
from benchmarks.trees import mirror
from tests.support.gluster.our_server import our_server
from tests.support.rules import blame_mirror
from volgraph.graph import Translator
from volgraph.translators import Afr, Client


async def profile(scale: Scale) -> Table:
    with TemporaryDirectory(prefix="volgraph-bench-", dir=tmpfs_directory()) as temporary, ExitStack() as servers:
        workdir = Path(temporary)
        rows = await rows_of(scale.fewer(4), "local", mirror(workdir, "ab"))
        remotes = [servers.enter_context(our_server(workdir, name)).remote for name in ("near", "far")]
        rows += await rows_of(scale.fewer(10), "served", served_mirror(remotes))
    return Table("profile", "warm files in a profiled mirror of two bricks (the client's CPU time)", "cpu", rows)


def served_mirror(remotes: list[tuple[int, str]]) -> Afr:
    children = [
        Client(name, remote_host="127.0.0.1", remote_port=port, remote_subvolume=subvolume)
        for name, (port, subvolume) in zip(("near", "far"), remotes, strict=True)
    ]
    return blame_mirror("mirror", children)


async def rows_of(scale: Scale, where: str, top: Translator) -> list[Row]:
    async with volgraph.open(top) as vol:
        turn = by_volume(vol)

        async def profiled(files: int) -> Turn:
            with vol.profile():
                return await turn(files)

        on, off = Contender(profiled), Contender(turn)
        await take_turns(scale.fewer(10), on, off)
    return [
        Row(f"{where}: {label}", on.results[key], "not profiled", off.results[key]) for key, label in LABELS.items()
    ]

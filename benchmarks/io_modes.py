"""The cost of the worker thread that isolates a hung disk, on a mirror of a local brick and a server on loopback."""

import time
from contextlib import AsyncExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import volgraph
from benchmarks.measure import Scale, take_turns
from benchmarks.strict import CREATE, contender_of
from benchmarks.tables import Row, Table
from tests.support.gluster.our_server import our_server
from tests.support.rules import blame_mirror
from volgraph.translators import Client, Posix


async def io_modes(scale: Scale) -> Table:
    """Beside a server, `auto` means `worker`."""
    async with AsyncExitStack() as stack:
        workdir = Path(stack.enter_context(TemporaryDirectory(prefix="volgraph-bench-")))
        contenders = []
        for io_mode in ("auto", "inline"):
            (directory := workdir / f"near-{io_mode}").mkdir()
            port, subvolume = stack.enter_context(our_server(workdir, f"far-{io_mode}")).remote
            far = Client("far", remote_host="127.0.0.1", remote_port=port, remote_subvolume=subvolume)
            mirror = blame_mirror("top", [Posix("near", directory=directory, io_mode=io_mode), far])
            volume = await stack.enter_async_context(volgraph.open(mirror))
            contenders.append(contender_of(volume, time.perf_counter))  # uvloop's clock counts whole milliseconds
        await take_turns(scale.fewer(30, turns=6), *contenders)
    worker, inline = (each.results for each in contenders)
    rows = [Row(name, worker[name], "inline", inline[name]) for name in (CREATE, "stat", "4 KiB write", "4 KiB read")]
    return Table(
        "io-mode", "warm files on a local brick and a server, against io-mode inline (wall time)", "wall", rows
    )

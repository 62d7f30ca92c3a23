"""Round trips over loopback TCP: protocol/client and libgfapi to one GlusterFS brick, and protocol/server.

Each turn uses a new connection, and reports the median of its calls.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio
import attrs

from benchmarks import gfapi_turn
from benchmarks.measure import Scale, Series, latency
from benchmarks.stacks import BLOCK, running
from benchmarks.tables import Row, Table, at_most
from tests.support.gluster.gfapi import in_child, require_gfapi
from tests.support.gluster.our_server import our_server
from tests.support.gluster.real_gluster import Gluster, Missing
from tests.support.gluster.volfiles import client_volume
from volgraph.translators import Client

BOUND = 1.0
"""The maximum p50 of protocol/client relative to libgfapi's, on the event loop that the commands use."""
TURNS = 12
FOPS = {"stat": "stat by path (a lookup)", "fstat": "fstat", "read": "4 KiB read"}

Remote = tuple[int, str]
"""Port and remote-subvolume."""
Turn = dict[str, tuple[float, float]]


@attrs.define
class Contender:
    """One pair of client and server."""

    name: str
    turn: Callable[[int], Turn]
    results: dict[str, Series] = attrs.field(factory=lambda: {fop: Series() for fop in FOPS})

    def take_turn(self, calls: int) -> None:
        for fop, figures in self.turn(calls).items():
            self.results[fop].add(*figures)


def wire(scale: Scale) -> Iterator[Table]:
    """Yield one table for a GlusterFS brick and one for a volgraph server."""
    with TemporaryDirectory(prefix="volgraph-bench-") as workdir, ExitStack() as running_servers:
        loops = {"uvloop": True, "asyncio": False} if find_spec("uvloop") else {"asyncio": False}
        ours = running_servers.enter_context(our_server(Path(workdir))).remote
        to_ours = [Contender(loop, partial(our_turn, ours, use_uvloop)) for loop, use_uvloop in loops.items()]
        to_gluster: list[Contender] = []
        peer, missing = None, ""
        try:
            real = running_servers.enter_context(gluster_brick(Path(workdir)))
            to_gluster = [Contender(loop, partial(our_turn, real, use_uvloop)) for loop, use_uvloop in loops.items()]
            peer = Contender("libgfapi", partial(gfapi, real, Path(workdir)))
        except Missing as reason:
            missing = str(reason).removeprefix("NOT RUN: ")
        contenders = [*to_gluster, *to_ours, *([peer] if peer else [])]
        for number in range(min(scale.turns, TURNS)):
            for contender in contenders if number % 2 == 0 else reversed(contenders):
                contender.take_turn(scale.fewer(5).calls)
    about = "p50 of a round trip to a glusterfsd, against libgfapi's to the same brick (wall time)"
    yield Table("protocol/client", about, "wall", list(_against_gfapi(loops, to_gluster, peer, missing)))
    about = "p50 of a round trip to a volgraph serve, against libgfapi's to a glusterfsd (wall time)"
    yield Table("protocol/server", about, "wall", list(_with_our_server(to_ours, peer, missing)))


def _against_gfapi(
    loops: dict[str, bool], ours: list[Contender], peer: Contender | None, missing: str
) -> Iterator[Row]:
    for fop, label in FOPS.items():
        for number, loop in enumerate(loops):
            name = f"{label}, {loop}"
            if peer is None:
                yield Row(name, bound=f"<= {BOUND:g} x", not_run=missing)
            elif number == 0:
                yield at_most(BOUND, "wall", name, ours[number].results[fop], peer.name, peer.results[fop])
            else:
                yield Row(name, ours[number].results[fop], peer.name, peer.results[fop])


def _with_our_server(ours: list[Contender], peer: Contender | None, missing: str) -> Iterator[Row]:
    for fop, label in FOPS.items():
        for contender in ours:
            name = f"{label}, {contender.name}"
            if peer is None:
                yield Row(name, contender.results[fop], not_run=missing)
            else:
                yield Row(name, contender.results[fop], peer.name, peer.results[fop])


# --- contenders ------------------------------------------------------------------------------------------------------


@contextmanager
def gluster_brick(workdir: Path) -> Iterator[Remote]:
    """Start a GlusterFS brick. Raise `Missing` if GlusterFS or libgfapi is unavailable."""
    require_gfapi()
    with Gluster(workdir) as gluster:
        yield gluster.brick("real").remote


def gfapi(remote: Remote, workdir: Path, calls: int) -> Turn:
    """Run a turn in a child process. volgraph's client has already created the file."""
    volfile = workdir / "gfapi.vol"
    volfile.write_text(client_volume("client", *remote))
    return in_child(volfile, gfapi_turn.turn, "/file", calls, log=workdir / "gfapi.log")


def our_turn(remote: Remote, use_uvloop: bool, calls: int) -> Turn:
    options = {"use_uvloop": True} if use_uvloop else {}
    return anyio.run(_our_turn, remote, calls, backend_options=options)


async def _our_turn(remote: Remote, calls: int) -> Turn:
    port, subvolume = remote
    client = Client("client", remote_host="127.0.0.1", remote_port=port, remote_subvolume=subvolume)
    async with running(client) as stack:
        call, fd, by_name = stack.call, stack.fd, stack.by_name
        fops: dict[str, Callable[[], Awaitable[object]]] = {
            "stat": lambda: client.lookup(call, by_name),
            "fstat": lambda: client.fstat(call, fd),
            "read": lambda: client.readv(call, fd, len(BLOCK), 0),
        }
        return {name: await latency(fop, calls) for name, fop in fops.items()}

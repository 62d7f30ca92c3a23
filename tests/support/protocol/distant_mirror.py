"""Served volumes 20 ms away, on virtual time and with limited bandwidth."""

from collections import defaultdict, deque
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import anyio

import volgraph
from benchmarks.tiers import LimitedUplinks
from tests.support.rules import blame_mirror
from volgraph.testing import SimNetwork, run, simulated
from volgraph.testing.runtime.network import now
from volgraph.translators import Client, Memory, Server

MIB = 1 << 20
GIGABIT = 125e6
ROUND_TRIP = 0.02


class SlowLinks(SimNetwork):
    """A network on which each link has its own bandwidth, and a large message arrives bit by bit, as over TCP."""

    SEGMENT_BYTES = 16 << 10

    def __init__(self, one_way, bytes_per_second):
        super().__init__(1, delay=(one_way, one_way))
        self._bytes_per_second, self._sizes, self._busy_until = bytes_per_second, deque(), defaultdict(float)

    def pieces(self, data):
        pieces = [data[at : at + self.SEGMENT_BYTES] for at in range(0, len(data), self.SEGMENT_BYTES)]
        self._sizes += map(len, pieces)
        return pieces

    def transit_time(self, sender, receiver):
        size = self._sizes.popleft() if self._sizes else 0
        done = max(now(), self._busy_until[sender, receiver]) + size / self._bytes_per_second
        self._busy_until[sender, receiver] = done
        return done - now() + super().transit_time(sender, receiver)


def simulate(main, seed=1):
    return run(main, seed, steps_max=10**8).value


def mirror(clients):
    return blame_mirror("mirror", clients, self_heal_daemon=False)


@asynccontextmanager
async def served(bricks, top=mirror, bytes_per_second=GIGABIT, links=LimitedUplinks):
    """Serve each brick on its own host, and open the volume that `top` builds from their clients."""
    network, clients = links(ROUND_TRIP / 2, bytes_per_second), []
    async with AsyncExitStack() as stack:
        for brick in bricks:
            name = brick.name
            server = Server("server", [brick], listen_port=1, auth={name: "*"})
            await stack.enter_async_context(volgraph.Graph(server, simulated(1, name, network)))
            clients.append(Client(f"to-{name}", remote_host=name, remote_port=1, remote_subvolume=name))
        volume = await stack.enter_async_context(volgraph.open(top(clients), seams=simulated(1, "client", network)))
        await volume.mkdir("/first")
        await anyio.sleep(5)
        yield volume


def served_mirror(kind, **link):
    """Like `served`, for a `MirrorKind` in memory."""
    return served([Memory(name) for name in kind.replicas], partial(kind.of, self_heal_daemon=False), **link)


async def elapsed(work):
    began = anyio.current_time()
    await work
    return anyio.current_time() - began


def source_tree(directory):
    """Create 256 files in 37 directories."""
    for number in range(256):
        path = directory / f"d{number % 4}/e{number % 32}/f{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"%04d" % number * (1024 if number % 11 else 25600))
    return directory

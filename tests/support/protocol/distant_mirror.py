"""Served volumes 20 ms away, on virtual time and with limited bandwidth."""

from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import anyio

import volgraph
from benchmarks.tiers import LimitedUplinks
from volgraph.testing import run, simulated
from volgraph.translators import Afr, Client, Memory, Server

MIB = 1 << 20
GIGABIT = 125e6
ROUND_TRIP = 0.02


def simulate(main, seed=1):
    return run(main, seed, steps_max=10**8).value


def mirror(clients):
    return Afr("mirror", clients, self_heal_daemon=False)


@asynccontextmanager
async def served(bricks, top=mirror, bytes_per_second=GIGABIT):
    """Serve each brick on its own host, and open the volume that `top` builds from their clients."""
    network, clients = LimitedUplinks(ROUND_TRIP / 2, bytes_per_second), []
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

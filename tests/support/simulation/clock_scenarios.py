"""Scenarios with servers whose clocks differ, and with a suspended client. Tests and planted bugs share them."""

import time
from contextlib import AsyncExitStack, asynccontextmanager
from unittest import mock

import anyio

import volgraph
from tests.support.rules import blame_mirror
from volgraph.graph import Graph
from volgraph.graph.runtime import seams
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Client, Memory, Server


@asynccontextmanager
async def skewed_servers(*skews):
    """Serve one brick for each skew in seconds. Yield a function that opens a client."""
    network = SimNetwork(1)

    def connect(host="client", nested=False, offline=(), **options):
        ports = dict.fromkeys(offline, 1)  # nothing listens there
        names = [f"s{number}" for number in range(len(skews))]
        children = [
            Client(name, remote_host=name, remote_port=ports.get(name, 24007), remote_subvolume="brick")
            for name in names
        ]
        if nested:
            children = [blame_mirror("left", children[:2]), blame_mirror("right", children[2:])]
        return volgraph.open(blame_mirror("mirror", children, **options), seams=simulated(1, host, network))

    async with AsyncExitStack() as stack:
        for number, skew in enumerate(skews):
            server = Server("server", [Memory("brick")], listen_port=24007, auth={"brick": "*"})
            await stack.enter_async_context(Graph(server, simulated(1, f"s{number}", network, skew)))
        yield connect


async def times_are_in_order(skews=(30, -30, 90), **options):
    """Change files one after another. Return whether two clients see their mtimes in that order."""
    paths = [f"/d{number}/f" for number in range(8)]
    async with skewed_servers(*skews) as connect, connect(**options) as one:
        for number, path in enumerate(paths):
            await one.mkdir(f"/d{number}")
            await one.write_bytes(path, b"x")
            if number % 3 == 1:
                await one.utime(path)
            await anyio.sleep(0.1)
        async with connect("other", **options) as two:
            seen = [[(await vol.stat(path)).st_mtime_ns for path in paths] for vol in (one, two)]
    return seen[0] == seen[1] == sorted(set(seen[0]))


async def seconds_measured_across_suspend(seconds):
    """Return how far the clock of session timers advances if only CLOCK_BOOTTIME does. Needs a real event loop."""
    boottime = {time.CLOCK_BOOTTIME: 5.0}
    with mock.patch.object(time, "clock_gettime", boottime.get):
        now = seams.boottime_here(seams.Clock())
        before = now()
        boottime[time.CLOCK_BOOTTIME] += seconds
        return now() - before


async def mtime_shift_by_scrub(skews=(0, -7200, 0), **options):
    """Return how far a scrub moves the mtime of a file that was written while one server's clock was behind."""
    async with skewed_servers(*skews) as connect, connect(**options) as vol:
        await vol.write_bytes("/f", b"x")
        await anyio.sleep(5)
        before = (await vol.stat("/f")).st_mtime_ns
        await vol.heal(full=True)
        return (await vol.stat("/f")).st_mtime_ns - before

"""A fault costs a strict mirror what it changed: counts on a small volume, and on one ten times its size."""

import random
from contextlib import asynccontextmanager
from functools import cache, partial
from unittest import mock

import anyio
import pytest

import volgraph
from benchmarks.simulation import SEED, SETTLE_SECONDS, simulate
from tests.support.cluster.marks import unmark
from volgraph.graph import Fd, Flock, Loc, LockType, walk
from volgraph.testing import SimNetwork, simulated
from volgraph.testing.simulation.cluster import BrickHost, to_brick
from volgraph.translators import Afr, Memory
from volgraph.translators.cluster.afr.strict.holds import DOMAIN
from volgraph.translators.storage.memory import MemoryStore

QUIET_SECONDS = 300
"""Long enough for every brick's checkpoints to pass."""


class CountingStore(MemoryStore):
    syncs = 0

    def sync(self, inode):
        self.syncs += 1
        super().sync(inode)

    def sync_names(self, directory):
        self.syncs += 1
        super().sync_names(directory)

    def sync_all(self):
        before = self.syncs
        super().sync_all()
        self.syncs = before + 1


class Meter:
    """Counts the requests that one brick gets, and the work on one directory under each of its locks."""

    def __init__(self, directory):
        self.directory, self.requests = directory, 0
        self.holds = []
        """For each lock, the requests that concern the directory, and the entries that they list."""
        self._is_locked = False

    def wrap(self, fops):
        return {name: partial(self._call, name, fop) for name, fop in fops.items()}

    def _call(self, name, fop, *args, **kwargs):
        self.requests += 1
        reply = fop(*args, **kwargs)
        if not any(map(self._concerns_directory, args)):
            return reply
        if name == "inodelk" and args[1] == DOMAIN:
            (flock,) = (each for each in args if isinstance(each, Flock))
            self._is_locked = flock.type != LockType.UNLOCK
            self.holds += [0] * self._is_locked
        elif self._is_locked:
            self.holds[-1] += 1 + (len(reply.value.entries) if name in ("readdir", "readdirp") else 0)
        return reply

    def _concerns_directory(self, argument):
        if isinstance(argument, Loc):
            return self.directory in (argument.gfid, argument.parent)
        return isinstance(argument, Fd) and argument.gfid == self.directory


class Site:
    """Three servers. Clients change the directory /0, and only `heal` heals."""

    def __init__(self, tasks):
        self.network, self._tasks, self._clients = SimNetwork(SEED, delay=(0.0005, 0.0005)), tasks, 0
        self.network.pieces = lambda data: [data]
        self.hosts = {
            name: BrickHost(name, self.network, simulated(SEED, name, self.network), random.Random(0), CountingStore())
            for name in "abc"
        }

    async def fill(self, directories, files):
        """Write through local bricks, which is faster than through their servers.

        A brick's mark covers several of the objects that one client has created in a row. /0 has a client of its own,
        so that the same objects share its marks in every volume.
        """
        for host, numbers in {"first": [0], "others": range(1, directories)}.items():
            bricks = [Memory(name, store=each.store) for name, each in self.hosts.items()]
            top = Afr.recommended("mirror", bricks)
            async with volgraph.open(top, seams=simulated(SEED, host, self.network)) as vol:
                for directory in numbers:
                    await vol.mkdir(f"/{directory}")
                    for number in range(files):
                        await vol.write_bytes(f"/{directory}/old-{number}", b"old")
        unmark(*bricks)  # as the clean stop of a posix brick does
        self._busy = bricks[0].store.root.names[b"0"].gfid

    async def start(self, names):
        for name in names:
            self.hosts[name].interceptor = self._meters[name].wrap
            await self._tasks.start(self.hosts[name].run)

    @asynccontextmanager
    async def client(self):
        self._clients += 1
        self.client_host = f"client-{self._clients}"
        top = Afr.recommended("mirror", [*map(to_brick, self.hosts)], self_heal_daemon=False)
        async with volgraph.open(top, seams=simulated(SEED, self.client_host, self.network)) as vol:
            await anyio.sleep(1)
            yield vol

    async def measure(self, fault):
        """Return the requests, the syncs and the largest hold, from a fault in a quiet volume until it is healed."""
        self._meters = {name: Meter(self._busy) for name in self.hosts}
        for host in self.hosts.values():
            for inode in host.store.inodes.values():  # as the kernel writes back what is old
                host.store.persist(inode)
        await self.start("abc")
        await anyio.sleep(QUIET_SECONDS)
        for host in self.hosts.values():
            host.store.syncs = 0
        async with self.client() as vol:
            await vol.put("/0/before", b"before")
            options = await fault(self, vol) or {}
        async with self.client() as vol:
            await vol.put("/0/after", b"after")
            await anyio.sleep(SETTLE_SECONDS)
            await vol.heal(**options)
            await anyio.sleep(SETTLE_SECONDS)
            meters, stores = self._meters.values(), [host.store for host in self.hosts.values()]
            costs = {
                "requests": sum(meter.requests for meter in meters),
                "syncs": sum(store.syncs for store in stores),
                "hold": max(hold for meter in meters for hold in meter.holds),
            }
            assert (await vol.health()).verdict == "healthy"
        first, *others = ({path: item.content for path, item in store.image().items()} for store in stores)
        assert others == [first, first]
        for host in self.hosts.values():
            await host.stop()
        return costs


# --- faults: each returns the options of its heal ---------------------------------------------------------------------


async def restart(site, vol):
    await site.hosts["c"].stop()
    await vol.put("/0/missed", b"missed")
    await site.start("c")


async def killed_client(site, vol):
    site.network.die(site.client_host)


async def crashed_host(site, vol):
    await site.hosts["c"].kill("synced")
    await vol.put("/0/missed", b"missed")
    await site.start("c")


async def power_cut(site, vol):
    site.network.die(site.client_host)
    for host in site.hosts.values():
        await host.kill("synced")
    await site.start("abc")


async def new_disk(site, vol):
    await site.hosts["c"].stop()
    site.hosts["c"].store = CountingStore()
    await site.start("c")
    return {"accept": "c"}


async def scrub(site, vol):
    return {"verify": True}


SHORT_FAULTS = restart, killed_client, crashed_host, power_cut
FAULTS_WITH_A_MAJORITY = restart, killed_client, crashed_host, new_disk, scrub


@cache
def costs(faults, directories, files):
    """One volume suffers all the faults in turn, because filling it takes most of the time."""

    async def main():
        async with anyio.create_task_group() as tasks:
            await (site := Site(tasks)).fill(directories, files)
            return {fault: await site.measure(fault) for fault in faults}

    # The search for the paths in a heal's report has a fixed limit. Scale it down, so that both volumes reach it.
    with mock.patch.multiple(walk, SHORT_WALK_ENTRIES=4, ENTRIES_PER_REQUEST=0):
        return simulate(main())


@pytest.mark.parametrize("fault", SHORT_FAULTS)
def test_short_fault_costs_no_more_with_ten_times_the_directories(fault):
    small, large = (costs(SHORT_FAULTS, directories, 2)[fault] for directories in (8, 80))

    assert 0 < large["requests"] <= small["requests"]
    assert 0 < large["syncs"] <= small["syncs"]


@pytest.mark.parametrize("fault", FAULTS_WITH_A_MAJORITY)
def test_directory_is_locked_no_longer_with_ten_times_the_entries(fault):
    small, large = (costs(FAULTS_WITH_A_MAJORITY, 1, files)[fault] for files in (150, 1500))

    assert 0 < large["hold"] <= small["hold"]

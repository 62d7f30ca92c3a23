"""fcntl locks of a strict mirror on a simulated network: a cluster, and a fuzzer of locks under faults."""

import errno
import math
import random
from collections import Counter
from contextlib import asynccontextmanager, suppress

import anyio

from tests.support.simulation.silence import servers
from volgraph.graph import Flock, LockCommand, LockType
from volgraph.translators.cluster.afr.mirror.mode import LAGGARD_SECONDS
from volgraph.translators.protocol.client.locks import wire_owner

READ, WRITE, UNLOCK = LockType
PATH = "/f"
WIDTH = 8
TCP_SECONDS = 42
"""How long a connection survives a silent link, as the real sockets are configured."""


@asynccontextmanager
async def locking_clients(hosts, names="abc", seed=1, **options):
    """Yield a cluster, and a volume for each host. The file at `PATH` has a counter."""
    async with servers(names, seed, patience=TCP_SECONDS) as cluster:
        volumes = await cluster.clients(hosts, **{"laggard_timeout": LAGGARD_SECONDS, **options})
        await volumes[0].put(PATH, b"0".rjust(WIDTH))
        await anyio.sleep(2)
        try:
            yield cluster, volumes
        finally:
            cluster.network.mend()


async def set_lock(file, type, wait=True, start=0, length=0):
    """Change a lock as fcntl(2) does. `File.lock` cannot upgrade one and then keep the shared lock."""
    flock = Flock(type, start, length, file._call.pid, file._call.lk_owner)
    await file._change_lock(LockCommand.WAIT if wait and type != UNLOCK else LockCommand.SET, flock)


def locks_of(file, brick):
    return [each for each in brick.locks.holders(file._fd.gfid) if each.owner == wire_owner(file._call)]


def holders(cluster, file):
    """Return the replicas on which a file's owner has a lock."""
    return "".join(name for name, brick in cluster.bricks.items() if locks_of(file, brick))


async def restart(cluster, server):
    """End all sessions of a server, which drops their locks, and refuse new ones for a second."""
    cluster.disconnect(server)
    await anyio.sleep(1)
    cluster.network.accept_again(server)


class LockFuzz:
    """Clients read and increment a counter under locks of up to 15 s, while links and servers fail.

    `unsafe` lists what must never happen. `losses` lists failed calls, and locks that the next fault could take. It
    stays empty if faults hit a minority at a time.
    """

    HOSTS = "wxyz"
    CALM_SECONDS = 5
    """Between two faults: the time to reconnect, and then to regain the locks."""

    def __init__(self, cluster, seed, seconds):
        self.cluster, self.rng, self.end = cluster, random.Random(seed), anyio.current_time() + seconds
        self.counts, self.unsafe, self.losses = Counter(), [], []
        self.held = {}
        self.overtaken = set()
        """The hosts in `held` whose lock has gone to another."""
        self.written = set()
        self.calm_from = 0

    def _note(self, findings, host, text):
        findings.append(f"{host} at {anyio.current_time():.1f} s: {text}")

    async def inject_faults(self, overlap):
        names, rng = list(self.cluster.bricks), self.rng
        while anyio.current_time() < self.end:
            self.counts["faults"] += 1
            self.calm_from = math.inf
            async with anyio.create_task_group() as tasks:
                for server in rng.sample(names, rng.randint(1, len(names) if overlap else len(names) // 2)):
                    tasks.start_soon(self._fail, server)
            self.calm_from = anyio.current_time() + self.CALM_SECONDS
            await anyio.sleep(rng.uniform(0, 3) if overlap else self.CALM_SECONDS + rng.choice((0, 5)))

    async def _fail(self, server):
        network, rng = self.cluster.network, self.rng
        host = rng.choice(list(self.held) if self.held and rng.random() < 0.6 else self.HOSTS)
        match rng.choice(("reset", "silence", "restart")):
            case "reset":
                network.cut(host, server)
            case "restart":
                await restart(self.cluster, server)
            case "silence":
                network.partition(host, server)
                await anyio.sleep(rng.choice((3, 15)))
                network.mend(host, server)

    async def work(self, host, volume):
        while anyio.current_time() < self.end:
            try:
                async with volume.open(PATH, "r+b") as file:
                    await self._use(host, file)
            except OSError as error:
                self._note(self.losses, host, error)
            await anyio.sleep(self.rng.choice((0, 0.5, 2)))

    async def _use(self, host, file):
        """Take one lock, and sometimes upgrade or downgrade it."""
        try:
            for type in self.rng.choice(([WRITE], [WRITE], [READ], [READ, WRITE], [WRITE, READ])):
                if await self._lock(host, file, type):
                    self._granted(host, file, type)
                if host in self.held:
                    await self._access(host, file)
        finally:
            self.held.pop(host, None)
            self.overtaken.discard(host)
        await set_lock(file, UNLOCK)

    async def _lock(self, host, file, type):
        """Return whether the lock was granted. A request may be refused, cancelled, or end a deadlock."""
        if self.held.get(host) == WRITE:
            self.held[host] = type  # others may get a shared lock before the reply to this downgrade arrives
        with anyio.move_on_after(self.rng.choice((60, 60, 1.5))), suppress(BlockingIOError):
            try:
                await set_lock(file, type, wait=self.rng.random() < 0.8)
            except OSError as error:
                if error.errno != errno.EDEADLK or host not in self.held:
                    raise
                return False
            return True
        return False

    def _granted(self, host, file, type):
        self.counts["upgrades"] += (self.held.get(host), type) == (READ, WRITE)
        self.overtaken |= {each for each, other in self.held.items() if each != host and WRITE in (type, other)}
        self.held[host] = type
        on = holders(self.cluster, file)
        if anyio.current_time() > self.calm_from and len(on) < len(self.cluster.bricks):
            self._note(self.losses, host, f"the lock is only on {on}, although there is no fault")

    async def _access(self, host, file):
        value = int(await file.pread(WIDTH, 0))
        if value < max(self.written, default=0) and host not in self.overtaken:
            self._note(self.unsafe, host, f"has read {value}, which is stale")
        await anyio.sleep(self.rng.choices((0, 1, 4, 15), weights=(12, 6, 6, 1))[0])
        was_overtaken = host in self.overtaken
        if self.held[host] == READ:
            await set_lock(file, READ)  # fails if the lock is lost
        else:
            await file.pwrite(b"%*d" % (WIDTH, value + 1), 0)
            self.counts["increments"] += 1
            if value + 1 in self.written:
                self._note(self.unsafe, host, f"has written {value + 1} again")
            self.written.add(value + 1)
        if was_overtaken:
            self._note(self.unsafe, host, "has used a lock that another client has had since")


async def fuzz_locks(seed, names="abc", seconds=150, overlap=False):
    """Return a finished `LockFuzz`. With `overlap`, any number of replicas fails, and without a pause."""
    async with locking_clients(LockFuzz.HOSTS, names, seed) as (cluster, volumes), anyio.create_task_group() as tasks:
        fuzz = LockFuzz(cluster, seed, seconds)
        tasks.start_soon(fuzz.inject_faults, overlap)
        for host, volume in zip(LockFuzz.HOSTS, volumes, strict=True):
            tasks.start_soon(fuzz.work, host, volume)
    return fuzz

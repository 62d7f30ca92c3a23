"""Two simulated servers below plain mirrors, and a seeded search over their stops and starts."""

import random
from collections import Counter
from contextlib import asynccontextmanager, suppress

import anyio

from volgraph.graph import State
from volgraph.testing.runtime.loop import run
from volgraph.testing.simulation.cluster import Cluster, to_brick
from volgraph.testing.simulation.plan import AFR, Tree, brick
from volgraph.translators import Afr
from volgraph.translators.cluster.afr.mirror import superblock
from volgraph.volume import Volume

SETTLE_SECONDS = 10


class Servers(Cluster):
    def __init__(self, seed, tasks, options):
        super().__init__(Tree("m", AFR, (brick("a"), brick("b"), brick("c"))), seed, tasks)
        self.options = options
        self.options_of = {}

    def client(self, host):
        options = {**self.options, **self.options_of.get(host, {})}
        interval = options.pop("reconnect", 1)
        links = [to_brick(name, reconnect_interval=interval) for name in options.pop("replicas", "ab")]
        return self.graph(host, Afr("m", links, **options))

    @asynccontextmanager
    async def opened(self, host="client", **options):
        self.options_of[host] = options
        async with self.process(host) as graph:
            await graph.heard_from_all(10)
            yield Volume(graph, umask=0o022)

    async def do(self, steps, pause=SETTLE_SECONDS):
        """Run steps such as `-a` (stop), `!a` (kill), `*a` (power loss) and `+a` (start)."""
        for action, name in steps.split():
            if action == "+":
                await self.restart(name)
            elif action == "-":
                await self.hosts[name].stop()
            else:
                await self.hosts[name].kill("all" if action == "!" else "synced")
            await anyio.sleep(pause)

    async def write(self, data, path="f", host="client", **options):
        async with self.opened(host, **options) as volume:
            await put(volume, data, path)

    async def read(self, host="client", **options):
        """Return what a new client reads, or None if the volume is down."""
        async with self.opened(host, self_heal_daemon=False, **options) as volume:
            return await volume.read_bytes("f") if volume.graph.top.state is State.UP else None

    def grants(self):
        stored = [superblock.decode("m", host.store.root.xattrs).tiebreak for host in self.hosts.values()]
        return [record.kind.name for record in stored[:2]]

    def tickets(self):
        return [superblock.decode("m", self.hosts[name].store.root.xattrs).tiebreak.ticket for name in "ab"]


async def put(volume, data, path="f"):
    async with await volume.open(path, "r+b" if await volume.exists(path) else "xb") as file:
        await file.write(data)
        await file.fsync()
    await volume.fsync("/")


def simulate(scenario, seed=0, **options):
    """Run `scenario(servers)` on a pair whose file `f` contains `old`. The host `client` has the ticket.

    A third server, `c`, is in no spec at first.
    """

    async def main():
        async with anyio.create_task_group() as tasks:
            servers = Servers(seed, tasks, options)
            await servers.start()
            await servers.write(b"old")
            result = await scenario(servers)
            await servers.stop()
        return result

    return run(main, seed).value


async def random_orders(servers, steps=30):
    """Stop and start servers and clients at random, also between two packets. Return counts of what clients saw.

    Each client overwrites its own file with ascending numbers, and creates directories. `stale` counts the reads that
    lacked an acknowledged change, and the moments at which a client had only a replica that lacked one.
    """
    rng, seen = random.Random(servers.seed), Counter()
    hosts = {"quick": 0.2, "slow": 7, "brief": 1}
    acked, made, numbers = dict.fromkeys(hosts, b"0000"), ["f"], iter(range(1, 10_000))
    for host in hosts:
        await servers.write(acked[host], host)

    async def operate(volume, host):
        survivor = volume.graph.top.replicas.quorum.survivor
        if survivor is not None and (server := servers.hosts["ab"[survivor]]).running:
            paths = dict(server.store.walk())
            is_alone = sum(servers.hosts[name].running for name in "ab") == 1
            seen["alone"] += is_alone
            seen["stale"] += is_alone and any(f"/{name}" not in paths for name in made)
        other = rng.choice(list(hosts))
        least, number = acked[other], b"%04d" % next(numbers)
        try:
            await volume.stat(made[-1])
        except FileNotFoundError:
            seen["stale"] += 1
        is_stale = await volume.read_bytes(other) < least
        seen["stale"] += is_stale
        if (choice := rng.random()) < 0.3:
            await put(volume, number, host)
            acked[host] = number
        elif choice < 0.5:
            await volume.mkdir(number)
            await volume.fsync("/")
            made.append(number.decode())

    async def work(host):
        servers.options_of[host] = {"reconnect": hosts[host], "self_heal_daemon": host == "quick"}
        while not seen["done"]:
            async with servers.process(host) as graph:
                await graph.heard_from_all(5)
                volume = Volume(graph, umask=0o022)
                while not seen["done"]:
                    with suppress(OSError):
                        await operate(volume, host)
                    if host == "brief":
                        break
                    await anyio.sleep(rng.expovariate(0.5))
            await anyio.sleep(rng.expovariate(0.3))

    async with anyio.create_task_group() as tasks:
        for host in hosts:
            tasks.start_soon(work, host)
        for _ in range(steps):
            await anyio.sleep(rng.choice([0, 0.2, 1, 4]))
            await servers.network.wait_for_packets(rng.randrange(1, 120), 1)
            name = rng.choice("ab")
            if rng.random() < 0.15:
                servers.kill_client(rng.choice(list(hosts)), rng.choice([0.1, 8]))
            elif not servers.hosts[name].running:
                await servers.do("+" + name, 0)
            elif rng.random() < 0.7:
                await servers.do(rng.choice("--!!*") + name, 0)
        seen["done"] = 1
        await servers.do("+a +b")
    async with servers.opened() as volume:
        seen["conflicts"] = len((await volume.heal(verify=True)).split_brain)
        seen["lost"] = len(set(made) - set(await volume.listdir("/")))
        seen["unpaired"] = not seen["conflicts"] and servers.grants() != ["PAIRED", "PAIRED"]
    return seen

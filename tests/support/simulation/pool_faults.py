"""Three clients change two names in a pool of served members, during one seeded fault on virtual time.

    python -m tests.support.simulation.pool_faults STACK WORKLOAD FAULT FIRST_SEED END_SEED

A run looks for an order of the calls that explains all results. After a power loss, it judges only the final state.
Orphans are allowed.
"""

import logging
import math
import sys
from collections import Counter
from contextlib import suppress
from functools import partial
from random import Random

import anyio
import attrs

from volgraph import Translator, VersionConflictError, Volume
from volgraph.graph import EntryLockCommand
from volgraph.graph.graph import intercept
from volgraph.testing.runtime.loop import now, run
from volgraph.testing.simulation.cluster import Cluster, to_brick
from volgraph.testing.simulation.plan import AFR, Tree, brick
from volgraph.translators import Afr, Unify

NAMES, CLIENTS, CALLS = ("/f", "/g"), ("one", "two", "three"), 4
STACKS = {"mirrors": ("xyz", "abc", "def"), "servers": ("x", "a", "d")}
"""The servers of the namespace, and of each child."""
WORKLOADS = {
    "put": ("put", "put", "read"),
    "rename": ("put", "put", "read", "rename"),
    "unlink": ("put", "put", "read", "unlink"),
    "mixed": ("put", "put", "read", "rename", "unlink"),
    "append": ("append",),
}
"""`mixed` can meet a documented limit: an unlink that has lost its lock removes a file that is being renamed."""
FAULTS = ("lossy", "reset", "partition", "rolling", "outage", "kill", "power", "blackout")
"""`lossy` lasts the whole run. Each of the others strikes once, during a rename or unlink."""


class Lossy(Translator):
    """A member that is sometimes slow, and loses half of its entry locks early."""

    def features(self, inherited):
        return inherited

    async def _delayed(self, fop, *args):
        if self.seams.random.random() < 0.3:
            await anyio.sleep(self.seams.random.random() * (0.2 if self.child.remote else 0.8))
        return await fop(*args)

    def rename(self, *args):
        return self._delayed(self.child.rename, *args)

    def unlink(self, *args):
        return self._delayed(self.child.unlink, *args)

    async def entrylk(self, call, domain, loc, name, command, type):
        async def lose():
            await anyio.sleep(self.seams.random.random() * (0.01 if self.child.remote else 0.04))
            with suppress(OSError):
                await self.child.entrylk(call, domain, loc, name, EntryLockCommand.UNLOCK, type)

        reply = await self.child.entrylk(call, domain, loc, name, command, type)
        if command == EntryLockCommand.LOCK and name and self.seams.random.random() < 0.5:
            self.tasks.start(lose())
        return reply


class Pool(Cluster):
    def __init__(self, stack, fault, seed, tasks):
        self.groups, self.fault, self.rng = STACKS[stack], fault, Random(f"{seed}/faults")
        self._callers = []
        """The client of each rename and unlink so far."""
        super().__init__(Tree("disks", AFR, tuple(map(brick, "".join(self.groups)))), seed, tasks)

    def client(self, host, **options):
        def member(servers):
            links = [*map(to_brick, servers)]
            node = links[0] if len(links) == 1 else Afr.recommended(servers, links)
            return Lossy(f"lossy-{servers}", [node]) if self.fault == "lossy" and host in CLIENTS else node

        def noted(fop, *args, **kwargs):
            self._callers.append(host)
            return fop(*args, **kwargs)

        names, *children = map(member, self.groups)
        top = Unify("pool", children, namespace=names, scheduler="random")
        intercept(top, lambda fops: {name: partial(noted, fops[name]) for name in ("rename", "unlink")})
        return self.graph(host, top)

    async def aim(self):
        """Wait for one of the next renames or unlinks, and for some packets of its client. Return that client."""
        number, packets = len(self._callers) + self.rng.randrange(3), self.rng.randint(1, 160)
        reached = anyio.Event()

        def on_packet(*hosts):
            nonlocal packets
            packets -= len(self._callers) > number and self._callers[number] in hosts
            if not packets:
                reached.set()

        self.network._on_packet = on_packet
        with anyio.move_on_after(3):
            await reached.wait()
        return self._callers[number] if len(self._callers) > number else CLIENTS[0]

    async def _restart(self, servers, keep, seconds):
        async with anyio.create_task_group() as kills:
            for name in servers:
                kills.start_soon(self.hosts[name].kill, keep)
        await anyio.sleep(seconds)
        for name in servers:
            await self.restart(name)

    async def strike(self, client):
        rng = self.rng
        group, seconds = rng.choice(self.groups), rng.choice((1, 5, 20, 100))
        majority = rng.sample(group, min(len(group), rng.choice((2, 3))))
        match self.fault:
            case "reset":
                for name in self.hosts:
                    self.network.cut(client, name)
            case "partition":
                for name in majority:
                    self.network.partition(client, name)
                await anyio.sleep(seconds)
                self.network.mend()
            case "rolling":
                for name in group:
                    await self._restart(name, "all", 1)
                    await anyio.sleep(5)
            case "outage" | "power":
                await self._restart(majority, "all" if self.fault == "outage" else "synced", seconds)
            case "kill":
                self.kill_client(client, 1)
            case "blackout":  # each member has written back everything, or only what was synced
                for each in CLIENTS:
                    self.kill_client(each, 10)
                async with anyio.create_task_group() as restarts:
                    for each in self.groups:
                        restarts.start_soon(self._restart, each, rng.choice(("all", "synced")), 5)


@attrs.define
class Operation:
    verb: str
    name: str
    value: bytes | str | None
    """The contents of a put or read, which are None for an absent file; the new name of a rename."""
    began: float
    ended: float = math.inf
    """Infinite after a failure: it may take effect at any later time, or never."""

    def applied_to(self, files):
        """Return the files afterwards, or None if it cannot have its result in this state."""
        if self.verb == "read":
            return files if files.get(self.name) == self.value else None
        if self.verb == "put":
            return {**files, self.name: self.value}
        if self.name not in files:
            return None
        others = {name: data for name, data in files.items() if name != self.name}
        return {**others, self.value: files[self.name]} if self.verb == "rename" else others


def has_serial_order(history):
    required = {number for number, each in enumerate(history) if each.ended < math.inf}
    stack = [(frozenset(), frozenset((name, name.encode()) for name in NAMES))]
    seen = set(stack)
    while stack:
        done, files = stack.pop()
        if done >= required:
            return True
        left = [(number, each) for number, each in enumerate(history) if number not in done]
        deadline = min(each.ended for _, each in left)
        for number, each in left:
            after = each.applied_to(dict(files)) if each.began <= deadline else None
            if after is not None and (state := (done | {number}, frozenset(after.items()))) not in seen:
                seen.add(state)
                stack.append(state)
    return False


class Run:
    def __init__(self, cluster, workload, seed):
        self.cluster, self.verbs, self.seed = cluster, WORKLOADS[workload], seed
        self.loses_power = cluster.fault in ("power", "blackout")
        self.history, self.appended, self.refused = [], set(), set()
        self.calls_left, self.busy = dict.fromkeys(CLIENTS, CALLS), set(CLIENTS)
        self.start, self.done, self.end = anyio.Event(), anyio.Event(), anyio.Event()
        self.counts = Counter()

    async def _append(self, volume, word):
        async with volume.open(NAMES[0]) as file:
            version, data = file.version, await file.read()
        try:
            await volume.put(NAMES[0], data + b" " + word, if_version=version)
            self.appended.add(word)
        except VersionConflictError:
            self.refused.add(word)

    async def _call(self, volume, rng):
        verb, (name, other), word = rng.choice(self.verbs), rng.sample(NAMES, 2), b"%d" % self.counts["calls"]
        self.counts["calls"] += 1
        if verb == "append":
            await self._append(volume, word)
            return
        operation = Operation(verb, name, {"put": word, "rename": other}.get(verb), now())
        self.history.append(operation)
        try:
            if verb == "read":
                operation.value = await volume.read_bytes(name)
            else:
                await getattr(volume, verb)(name, *filter(None, [operation.value]))
        except FileNotFoundError:
            operation.verb, operation.value = "read", None
        if self.loses_power and operation.verb in ("rename", "unlink"):
            await volume.fsync("/")
        operation.ended = now()

    async def client(self, host):
        """Make the calls of one client, in a new process after each kill."""
        rng = Random(f"{self.seed}/{host}")
        while self.calls_left[host]:
            async with self.cluster.process(host) as graph:
                await graph.up(200)
                volume = Volume(graph)
                await self.start.wait()
                while self.calls_left[host]:
                    self.calls_left[host] -= 1
                    try:
                        await self._call(volume, rng)
                        await anyio.sleep(rng.random() / 100)
                    except OSError:
                        self.counts["failed calls"] += 1
                        await anyio.sleep(2)
                self._finished(host)
                await self.end.wait()
        self._finished(host)

    def _finished(self, host):
        self.busy.discard(host)
        if not self.busy:
            self.done.set()

    async def exercise(self):
        async with anyio.create_task_group() as clients:
            for host in CLIENTS:
                clients.start_soon(self.client, host)
            await anyio.sleep(5)
            self.start.set()
            if self.cluster.fault != "lossy":
                victim = await self.cluster.aim()
                for host, left in self.calls_left.items():  # later puts would cover up the damage
                    self.calls_left[host] = min(left, 1)
                await self.cluster.strike(victim)
            with anyio.fail_after(600):
                await self.done.wait()
            await self.cluster.recover()
            await anyio.sleep(12)
            self.end.set()

    async def anomaly(self, volume):
        try:
            final = {name: await volume.read_bytes(name) if await volume.exists(name) else None for name in NAMES}
        except OSError:
            return "unreadable"
        if "append" in self.verbs:
            self.counts["appends"] += len(self.appended)
            words = set((final[NAMES[0]] or b"").split())
            return "lost append" if self.appended - words else "refused append" if self.refused & words else None
        reads = [Operation("read", name, data, now(), now()) for name, data in final.items()]
        if not has_serial_order([each for each in self.history if each.verb != "read"] + reads):
            return "wrong version"
        return None if self.loses_power or has_serial_order(self.history + reads) else "stale read"


async def scenario(stack, workload, fault, seed):
    async with anyio.create_task_group() as tasks:
        cluster = Pool(stack, fault, seed, tasks)
        await cluster.start()
        async with cluster.process("admin") as graph:
            await graph.up(60)
            await anyio.sleep(1)
            for name in (*NAMES, "/other"):  # a pool refuses an empty namespace beside an orphan
                await Volume(graph).put(name, name.encode())
        await (clients := Run(cluster, workload, seed)).exercise()
        async with cluster.process("admin") as graph:
            await graph.up(60)
            await anyio.sleep(1)
            anomaly = await clients.anomaly(Volume(graph))
        await cluster.stop()
        tasks.cancel_scope.cancel()
    return anomaly, clients.counts


def search(stack, workload, fault, seeds):
    """Return the anomalies by seed, and the counts of all runs."""
    anomalies, total = {}, Counter()
    for seed in seeds:
        anomaly, counts = run(partial(scenario, stack, workload, fault, seed), seed).value
        total += counts
        if anomaly is not None:
            anomalies[seed] = anomaly
    return anomalies, total


if __name__ == "__main__":
    logging.getLogger("volgraph").setLevel(logging.CRITICAL)
    found, counted = search(*sys.argv[1:4], range(*map(int, sys.argv[4:6])))
    print(found, dict(counted))
    sys.exit(bool(found))

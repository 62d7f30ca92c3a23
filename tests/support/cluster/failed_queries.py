"""Stacks on memory bricks that outlive their graphs, and a sweep that fails their read-only fops one at a time."""

import errno
from bisect import bisect_right
from collections import defaultdict
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import NamedTuple

import anyio
import attrs

from tests.support.rules import blame_mirror
from tests.support.storage.memory_stores import copied
from volgraph import Graph, Volume
from volgraph.admin import without_self_heal
from volgraph.graph import FOPS, Call, FopKind, Loc, fail
from volgraph.graph.admin import LocalDisk
from volgraph.testing import FaultInjector, SimNetwork, simulated
from volgraph.translators import Afr, Client, Follow, Memory, Server, Unify
from volgraph.translators.storage.memory import MemoryStore

QUERIES = {"lookup", "open", "opendir"} | {fop for fop, kind in FOPS.items() if kind in (FopKind.READ, FopKind.LIST)}
PORT = 24007
WAIT_SECONDS = 10


class Query(NamedTuple):
    brick: str
    fop: str
    subject: object
    """The gfid of the object, or the parent and name of an entry that does not exist."""


@attrs.define
class Fault:
    """Fails the query with this number. If it `persists`, every repetition of that query fails too."""

    number: int = -1
    persists: bool = False
    seen: list[Query] = attrs.field(factory=list)
    phases: list[int] = attrs.field(factory=list)
    """The number of the first query of each phase but the first."""

    def next_phase(self):
        self.phases.append(len(self.seen))

    def __call__(self, query):
        self.seen.append(query)
        if self.persists and 0 <= self.number < len(self.seen):
            return query == self.seen[self.number]
        return self.number == len(self.seen) - 1


class Ejectable(Memory, LocalDisk):
    """A memory brick that `eject` accepts. Only the guard matters, so the brick stays up."""

    directory = "/"
    holds_disk = False

    async def eject(self):
        pass

    async def undo_eject(self):
        pass


@attrs.define(eq=False)
class Link(FaultInjector):
    """Fails with EIO each query that the `fails` of its `Bricks` selects."""

    bricks: Bricks = attrs.field(kw_only=True)

    def relay(self, fop, *args, **keywords):
        name, fails = fop.__name__, self.bricks.fails
        if fails and self.reachable and name in QUERIES and fails(Query(self.name, name, self._subject(args[1]))):
            raise fail(errno.EIO, self.name)
        return super().relay(fop, *args, **keywords)

    def _subject(self, target):
        if isinstance(target, Loc) and target.named:
            with suppress(OSError):
                return Memory.lookup(self.child, Call(), Loc(parent=target.parent, name=target.name)).value.iatt.gfid
            return target.parent, target.name
        return target.gfid


class Bricks:
    """The disks of one stack. Each `graph` is a new process on them."""

    def __init__(self, stack):
        self.stack, self.stores, self.links = stack, defaultdict(MemoryStore), {}
        self.offline = ()
        """The bricks that the next graph cannot reach."""
        self.fails = None
        """Takes a `Query`, and returns whether it fails."""
        self.brick_type, self.auto_heal = Memory, False
        self._sessions, self._network = 0, None

    def copy(self):
        """Return the same disks in the same state. The graphs on all copies draw the same random numbers."""
        new = Bricks(self.stack)
        new.stores, new.offline, new._sessions = copied(self.stores), self.offline, self._sessions
        return new

    def link(self, name):
        brick = self.brick_type(f"{name}-disk", store=self.stores[name])
        self.links[name] = Link(name, [brick], reachable=name not in self.offline, bricks=self)
        return self.links[name]

    def link_each(self, names):
        return [self.link(name) for name in names]

    def holder_of(self, path):
        """Return the disk of the pool that has a file."""
        (name,) = (name for name in ("d1", "d2") if path in self.links[name].child.image())
        return name

    def _seams(self, host):
        self._sessions += 1
        return simulated(self._sessions, host, self._network)

    @asynccontextmanager
    async def serving(self):
        """Run the server of the stack, if it has one."""
        self._network = SimNetwork(1, delay=(0.0, 0.0))
        async with AsyncExitStack() as stack:
            if self.stack is mirror_over_served_pool:
                server = Server("server", [pool(self)], listen_port=PORT, auth={"pool": "*"})
                graph = await stack.enter_async_context(Graph(server, self._seams("server")))
                await graph.heard_from_all(WAIT_SECONDS)
            yield

    def graph(self):
        """Return a graph of the stack that has not started. It needs `serving`."""
        graph = Graph(self.stack(self), self._seams("client"))
        return graph if self.auto_heal else without_self_heal(graph)

    @asynccontextmanager
    async def opened(self):
        """Yield the volume, which may be down."""
        async with self.serving(), self.graph() as graph:
            await graph.heard_from_all(WAIT_SECONDS)
            volume = Volume(graph)
            try:
                yield volume
            finally:
                volume.close()

    @asynccontextmanager
    async def without(self, *names):
        """Yield the volume while some bricks are offline."""
        self.offline = names
        async with self.opened() as volume:
            yield volume
        self.offline = ()
        await anyio.sleep(10)


# --- stacks -----------------------------------------------------------------------------------------------------------


def mirror_of_two(bricks):
    return blame_mirror("mirror", bricks.link_each("ab"))


def mirror_of_three(bricks):
    return blame_mirror("mirror", bricks.link_each("abc"))


def strict_mirror(bricks):
    return Afr.recommended("mirror", bricks.link_each("abc"))


def nested_mirror(bricks):
    return blame_mirror("mirror", [bricks.link("a"), blame_mirror("inner", bricks.link_each("cb"))])


def pool(bricks):
    return Unify("pool", [bricks.link("d1"), bricks.link("d2")], namespace=bricks.link("names"))


def mirror_over_pool(bricks):
    return blame_mirror("mirror", [bricks.link("a"), pool(bricks)])


def mirror_over_served_pool(bricks):
    client = Client("pool", remote_host="server", remote_port=PORT, remote_subvolume="pool")
    return blame_mirror("mirror", [bricks.link("a"), client])


def follower(bricks):
    target = Memory("target", store=bricks.stores["target"])
    return Follow("offsite", [bricks.link("a")], target=target, delay=1e6, max_lag=5)


# --- the sweep --------------------------------------------------------------------------------------------------------


async def sweep(bricks, ask, only=None):
    """Run `ask(bricks, fault)` on a copy of the bricks for each fault. `ask` installs the fault as their `fails`.

    Each query fails once. Each distinct query also keeps failing from its first occurrence in each phase.
    Return the answer without a fault, and the other answers by a description of their fault. An error is None.
    `only` names the one brick that fails, to divide a long sweep.
    """

    async def answer(fault):
        try:
            return await ask(bricks.copy(), fault)
        except OSError:
            return None

    expected = await answer(baseline := Fault())
    answers, persisted = {}, set()
    for number, query in enumerate(baseline.seen):
        if only not in (None, query.brick):
            continue
        name = f"query {number}, {query.fop} on {query.brick},"
        answers[f"{name} fails once"] = await answer(Fault(number))
        if (key := (bisect_right(baseline.phases, number), query)) not in persisted:
            persisted.add(key)
            answers[f"{name} keeps failing"] = await answer(Fault(number, persists=True))
    return expected, answers

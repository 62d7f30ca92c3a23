"""Strict mirrors whose replicas go offline in turn, alone and below other translators."""

from contextlib import asynccontextmanager
from typing import ClassVar

import anyio
import attrs

from tests.support.cluster.bench import FaultyLink
from tests.support.protocol.wired import wired
from tests.support.stack_matrix import Stack
from tests.support.waiting import HANG_SECONDS
from volgraph.graph import ChildDown, ChildUp, Translator, features_of
from volgraph.translators import Afr, Memory


def strict_mirror(bricks, name="mirror", **options):
    """Return a mirror for `set_offline`. It does not heal on its own, so its replicas stay stale."""
    links = [FaultyLink(f"to-{brick.name}", [brick]) for brick in bricks]
    return Afr(name, links, strict_writes=True, **{"self_heal_daemon": False, **options})


async def set_offline(mirror, replica):
    """Bring all replicas online, and then take one offline, unless `replica` is None."""
    for link in mirror.children:
        if not link.reachable:
            link.come_up()
    await all_online(mirror)
    if replica is not None and not mirror.tasks.closing:
        mirror.children[replica].go_down()


async def all_online(mirror):
    """Wait until all replicas serve. A new pair is `settled` only once it has a ticket."""

    def is_ready():
        return len(mirror.replicas.up) == len(mirror.children) and mirror.tiebreaker.settled

    with anyio.fail_after(HANG_SECONDS):
        while not is_ready() and not mirror.tasks.closing:  # noqa: ASYNC110
            await anyio.sleep(0.001)


@attrs.define(eq=False, repr=False)
class Outages(Translator):
    """Takes a replica of its `strict_mirror` offline before the first fop, and the next one after every `period` fops.

    It does so only while no fop is running, since one that loses its majority may fail.
    """

    period: int = 1 << 60
    first: int = 0
    _left: int = attrs.field(default=0, init=False)
    _running: int = attrs.field(default=0, init=False)
    _outages: int = attrs.field(default=0, init=False)
    _switched: anyio.Event | None = attrs.field(default=None, init=False)

    async def relay(self, fop, *args, **kwargs):
        self._left, self._running = self._left - 1, self._running + 1
        try:
            if self._left < 0 and self._running == 1:
                replica = (self.first + self._outages) % len(self.child.children)
                self._left, self._outages = self.period, self._outages + 1
                self._switched = anyio.Event()
                with anyio.CancelScope(shield=True):
                    await set_offline(self.child, replica)
                self._switched.set()
            elif not self._switched.is_set():
                await self._switched.wait()
            return await super().relay(fop, *args, **kwargs)
        finally:
            self._running -= 1


@attrs.define(eq=False, repr=False)
class WithServers(Translator):
    """Sends fops to its first child. The other children are the servers for the `clients` below that one."""

    children_allowed: ClassVar = (2, None)
    clients: tuple = ()

    async def start(self):
        for client, server in zip(self.clients, self.children[1:], strict=True):
            client.remote_port = server.port

    def notify(self, event):
        if not event.rises:
            super().notify(event)
        elif event.source is self.children[0] or not isinstance(event, ChildUp | ChildDown):
            self.rise(event)

    def relay(self, fop, *args, **kwargs):
        return getattr(self.children[0], fop.__name__)(*args, **kwargs)

    def features(self, inherited):
        return features_of(self.children[0])

    def release(self, fd):
        self.children[0].release(fd)


def strict_volume(bricks, state="healthy", served=False, **options):
    """Return a strict mirror in a `state`: `healthy`, `degraded`, or with `rolling` outages."""
    if served:
        servers, clients = zip(*(wired(brick, brick.name).children for brick in bricks), strict=True)
        return WithServers("servers", [strict_volume(clients, state, **options), *servers], clients=clients)
    if state == "healthy":
        return Afr("mirror", bricks, strict_writes=True, **options)
    return Outages("outages", [strict_mirror(bricks, **options)], **({"period": 7} if state == "rolling" else {}))


class StrictStack(Stack):
    """A `Stack` with a strict mirror in place of each disk."""

    def __init__(self, order, root, on_disk=False, **options):
        super().__init__(order, root)
        self._on_disk, self._options, self._stores = on_disk, options, {}
        self.mirrors = {}

    @asynccontextmanager
    async def opened(self):
        async with super().opened() as vol:
            await self.restore()
            yield vol

    async def roll(self):
        """Take a random replica of each mirror offline, in place of the previous one. Skip mirrors that are down."""
        for mirror in self.mirrors.values():
            if any(link.reachable for link in mirror.children):
                await set_offline(mirror, self._random.choice((0, 1, 2, None)))

    async def restore(self):
        for mirror in self.mirrors.values():
            await set_offline(mirror, None)

    def _disk(self, position):
        self.disks.append(name := f"disk{position}")
        bricks = [(self._brick if self._on_disk else self._memory)(name + letter) for letter in "abc"]
        self.mirrors[name] = strict_mirror(bricks, name, **self._options)
        return self.mirrors[name]

    def _memory(self, name):
        return Memory(name, store=self._stores.setdefault(name, Memory(name).store))

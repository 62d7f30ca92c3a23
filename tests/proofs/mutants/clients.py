"""A fixture for short scenarios: clients over shared memory bricks, each with its own connections, in virtual time.

    async with mirror_clients(copies=2, clients=2, quorum_type="none") as (one, two):
        fd = await one.make(b"f", b"text")
        one.connections[1].go_down()
        await one.write(fd, b"TEXT")

A connection may lose or refuse fops as `FaultInjector` does, and may be slow: then fops overtake each other.
"""

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from typing import Any, Concatenate

import attrs

from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Graph, Iatt, Loc, Translator
from volgraph.testing.runtime.network import simulated
from volgraph.testing.sweeps.injection import OK, Fate, FaultInjector, Moment
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.storage.memory import Memory


@attrs.define(eq=False)
class Connection(FaultInjector):
    """One client's connection to one brick.

    `before` and `after` map a fop's name to the delay of its request and of its reply, in seconds. Other fops complete
    immediately.
    """

    owner: str = ""
    before: dict[str, float] = attrs.field(factory=dict)
    after: dict[str, float] = attrs.field(factory=dict)
    refuses: dict[str, Fate] = attrs.field(factory=dict)
    """Maps a fop's name to the fault that every such fop gets."""
    seen: list[str] = attrs.field(factory=list, init=False)
    """The names of all fops that were sent here."""

    def __attrs_post_init__(self) -> None:
        self.decide = self._decide

    def _decide(self, moment: Moment) -> Fate:
        return self.refuses.get(moment.fop, OK)

    def relay[**P, R](
        self, fop: Callable[Concatenate[Any, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[R]:
        name = fop.__name__
        self.seen.append(name)
        call: Any = args[0]
        changed: Any = (attrs.evolve(call, client=self._caller(call.client)), *args[1:])
        if name in self.before or name in self.after:
            return self._relay_delayed(fop, changed, kwargs)
        return super().relay(fop, *changed, **kwargs)

    async def _relay_delayed[R](
        self, fop: Callable[..., Awaitable[R]], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> R:
        await self.seams.clock.sleep(self.before.get(fop.__name__, 0.0))
        reply: Awaitable[R] = FaultInjector.relay(self, fop, *args, **kwargs)
        value = await reply
        await self.seams.clock.sleep(self.after.get(fop.__name__, 0.0))
        return value

    def disconnect(self, client: str) -> None:
        super().disconnect(self._caller(client))

    def _caller(self, client: str) -> str:
        return f"{self.owner}/{client}"


@attrs.define(eq=False)
class MirrorClient:
    """A client with its own afr and connections."""

    afr: Afr
    connections: list[Connection]
    bricks: list[Memory]
    call: Call

    async def make(self, name: bytes, data: bytes = b"") -> Fd:
        """Create a file in the root and return its open fd. No lock or pending counter remains."""
        fd = Fd(self.afr.seams.new_gfid(), os.O_RDWR)
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
        await self.afr.create(self.call.with_xdata({"gfid-req": fd.gfid}), self.at(name), flags, 0o644, 0, fd)
        if data:
            await self.write(fd, data)
        await self.afr.flush(self.call, fd)
        await self.afr.rest()
        return fd

    async def open(self, name: bytes, flags: int = os.O_RDWR) -> Fd:
        fd = Fd((await self.find(name)).gfid, flags)
        await self.afr.open(self.call, Loc(fd.gfid), flags, fd)
        return fd

    async def find(self, name: bytes) -> Iatt:
        return (await self.afr.lookup(self.call, self.at(name))).iatt

    async def write(self, fd: Fd, data: bytes, offset: int = 0) -> None:
        await self.afr.writev(self.call, fd, data, offset)

    async def write_and_flush(self, fd: Fd, data: bytes, offset: int = 0) -> None:
        await self.write(fd, data, offset)
        await self.afr.flush(self.call, fd)

    async def read(self, fd: Fd) -> bytes:
        return bytes((await self.afr.readv(self.call, fd, 1 << 20, 0)).data)

    async def rename(self, old: bytes, new: bytes) -> None:
        await self.afr.rename(self.call, self.at(old), self.at(new))

    async def unlink(self, name: bytes) -> None:
        await self.afr.unlink(self.call, self.at(name))

    def at(self, name: bytes) -> Loc:
        return Loc(parent=ROOT_GFID, name=name)

    # --- brick state -------------------------------------------------------------------------------------------------

    @property
    def alike(self) -> bool:
        first, *others = [brick.store.image() for brick in self.bricks]
        return all(image == first for image in others)

    def marks(self, gfid: Gfid) -> list[dict[str, tuple[int, ...]]]:
        """Return the object's nonzero counters on each brick."""
        return [dict(brick.store.marks().get(gfid, {})) for brick in self.bricks]

    @property
    def marked(self) -> bool:
        return any(brick.store.marks() for brick in self.bricks)

    @property
    def locks(self) -> int:
        """The number of locks that are held, and of requests that wait for one, on all bricks."""
        return sum(brick.locks.held + brick.locks.waiting for brick in self.bricks)

    def on_disk(self, child: int, name: bytes) -> bytes:
        return self.bricks[child].store.image()["/" + name.decode()].content

    async def mark(self, child: int, gfid: Gfid, values: dict[str, bytes]) -> None:
        """Set xattrs of an object on one brick, without the afr."""
        await self.bricks[child].setxattr(Call(), Loc(gfid), values)


@attrs.define(eq=False)
class ClientGroup(Translator):
    """The parent of all clients, as a graph has one top node."""

    children_allowed = (1, None)


@asynccontextmanager
async def mirror_clients(
    copies: int = 2, clients: int = 1, off: Collection[int] = (), **options: Any
) -> AsyncIterator[list[MirrorClient]]:
    """Start clients over shared bricks, each with an afr with `options`. The bricks in `off` start unreachable."""
    options = {"self_heal_daemon": False, "post_op_delay": 3600, **options}
    bricks = [Memory(f"m{number}") for number in range(copies)]
    started = []
    for number in range(clients):
        connections = [
            Connection(f"b{child}", [brick], owner=f"client-{number}", reachable=child not in off)
            for child, brick in enumerate(bricks)
        ]
        call = Call(client=f"client-{number}", lk_owner=b"client-%d" % number)
        started.append(MirrorClient(blame_mirror("mirror", connections, **options), connections, bricks, call))
    async with Graph(ClientGroup("everybody", [client.afr for client in started]), simulated(0)):
        yield started

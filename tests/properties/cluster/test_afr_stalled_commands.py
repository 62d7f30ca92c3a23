"""A command stalls at one of its requests, another operator repeats it, a client writes, and the first one resumes."""

import itertools
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from copy import deepcopy
from enum import Enum
from functools import cache, partial

import anyio
import attrs
import pytest

import volgraph
from tests.support.cases import nightly, soak
from tests.support.gluster.volfiles import volume
from tests.support.rules import BLAME, STRICT
from volgraph import testing
from volgraph.graph import ReplyFuture, Translator
from volgraph.translators import Client, Memory, Server
from volgraph.translators.cluster.afr.mirror import superblock
from volgraph.translators.cluster.afr.mirror.locks.held import HeldLocks, LockedBrick
from volgraph.translators.cluster.afr.strict.rules import Record
from volgraph.translators.storage.memory import MemoryStore
from volgraph.translators.storage.strict.mode import ModeMarker
from volgraph.translators.storage.strict.parking import RECORD_KEY

FIRST = "first"
"""The host of the command that stalls."""
PATIENCE_SECONDS = 20
"""How long the second operator waits for a command that is blocked."""
RECONNECT_SECONDS = 3
NEVER_SECONDS = 600
"""The timeouts of the stalled client, whose timers would not run. The test ends its leases."""


class Stall(Enum):
    SUSPENDED = "the process stops; the servers on which it has locks end its sessions, and the others keep them"
    ONE_LINK = "the request is delayed; the other connections are reset, and return immediately"
    LATE_REPLY = "all connections are reset, and have returned by the time that the command gets its reply"


# --- the cluster ------------------------------------------------------------------------------------------------------


class World:
    """Servers on a simulated network. The request with the number `stall_at` of the host `FIRST` stalls.

    Successive worlds of the same disks need different seeds, or their clients would draw the same UUIDs.
    """

    def __init__(self, stores, stall=None, stall_at=-1, seed=0):
        self.network = testing.SimNetwork(1, patience=NEVER_SECONDS)
        self.bricks = {name: Memory(name, store=store) for name, store in stores.items()}
        self.stall, self.stall_at, self.requests = stall, stall_at, 0
        self.stalled, self._resumed = anyio.Event(), ReplyFuture()
        self._seed, self._hosts = seed, itertools.count()

    @asynccontextmanager
    async def serving(self):
        async with AsyncExitStack() as stack:
            for name, brick in self.bricks.items():
                server = Server("server", [brick], listen_port=24007, auth={name: "*"})
                await stack.enter_async_context(volgraph.Graph(server, testing.simulated(1, name, self.network)))
            yield self

    def start(self, function, is_strict, names, host="", without="", prefer="a"):
        """Call `open` or `convert` as a new process."""
        host = host or f"host{next(self._hosts)}"
        for name in without:
            self.network.partition(host, name)
        timeout = {"ping-timeout": NEVER_SECONDS} if host == FIRST else {}
        links = [
            volume(name, "test/link", {"remote-host": name, "remote-subvolume": name, **timeout}) for name in names
        ]
        options = {"self-heal-daemon": "off", "read-subvolume": prefer, "quorum-type": "auto"}
        options |= STRICT if is_strict else BLAME
        spec = "".join(links) + volume("mirror", "cluster/afr", options, *names)
        seams = testing.simulated(self._seed, host, self.network)
        types = {"test/link": self._stalling_link() if host == FIRST else Client}
        return function(spec, types=types, seams=seams, wait=1)

    def open(self, *args, **kwargs):
        return self.start(volgraph.open, *args, **kwargs)

    def _stalling_link(self):
        world = self

        @attrs.define(eq=False)
        class StallingLink(Client):
            def wrap_fops(self, fops):
                fops = {**fops, **super().wrap_fops(fops)}
                return {name: partial(world._request, self.name, fop) for name, fop in fops.items()}

        return StallingLink

    def _request(self, target, fop, /, *args, **kwargs):
        self.requests += 1
        if self.requests - 1 != self.stall_at:
            return fop(*args, **kwargs)
        if self.stall is Stall.LATE_REPLY:
            return self._reply_late(fop(*args, **kwargs))
        if self.stall is Stall.SUSPENDED:
            self._interrupt(silent=self.bricks, reset=[name for name in self.bricks if self._blocks_others(name)])
        else:
            self._interrupt(silent=[target], reset=self.bricks.keys() - {target})
        return fop(*args, **kwargs)

    def _blocks_others(self, name):
        held = [lock for queue in self.bricks[name].locks._queues() for lock in queue.held]
        return any(lock.exclusive and f"/{FIRST}:" in lock.client for lock in held)

    async def _reply_late(self, reply):
        try:
            return await reply
        finally:
            self._interrupt(silent=self.bricks, reset=self.bricks)
            await self._resumed

    def _interrupt(self, silent, reset):
        for name in silent:
            self.network.partition(FIRST, name)
        for name in sorted(reset):
            self.network.cut(FIRST, name)
        self.stalled.set()

    async def resume(self):
        for name in self.bricks:
            self.network.mend(FIRST, name)
        if self.stall is Stall.LATE_REPLY:
            await anyio.sleep(RECONNECT_SECONDS)
        self._resumed.resolve(None)

    def standing(self, name):
        """Return what makes a replica count: its identity and markers, and the state of its copy of /f."""
        inodes = dict(self.bricks[name].store.walk())
        root = superblock.decode("mirror", inodes["/"].xattrs)
        record = Record.unpack(inodes["/f"].xattrs.get(RECORD_KEY))
        # Otherwise `forget` may resume before it reaches the replica that has returned, and rightly remove it.
        identity = root.identity if self.stall is Stall.LATE_REPLY else root.identity.own
        return identity, root.resync, ModeMarker.read(inodes["/"].xattrs), record.partial, record.term > 0


# --- the commands -----------------------------------------------------------------------------------------------------


@attrs.frozen
class Accept:
    """Replica c has its former disk again, which has the file. In the end, only b lacks a write."""

    is_strict: bool
    names = "abc"
    stale = "b"

    async def prepare(self):
        stores = await filled(self.is_strict, self.names)
        async with World({**stores, "c": MemoryStore()}, seed=2).serving() as world:
            assert await self.repeat(world)
        return stores

    def begin(self, world):
        pass

    async def run(self, world, host):
        async with world.open(self.is_strict, self.names, host) as vol:
            await vol.admin.accept("c")

    async def repeat(self, world):
        async with world.open(self.is_strict, self.names) as vol:
            return (await vol.heal(accept="c")).clean


@attrs.frozen
class Forget:
    """Replica d is offline, and lacks a write. The second operator also adds it again, and it misses the next."""

    is_strict: bool
    names = "abcd"
    stale = "d"

    async def prepare(self):
        stores = await filled(self.is_strict, self.names)
        world = World(stores, seed=2)
        async with world.serving(), world.open(self.is_strict, self.names, without="d") as vol:
            await overwrite(vol, b"old")
        return stores

    def begin(self, world):
        world.network.refuse("d")

    async def run(self, world, host):
        async with world.open(self.is_strict, self.names, host) as vol:
            await vol.admin.forget("d")

    async def repeat(self, world):
        await self.run(world, "")
        world.network.accept_again("d")
        async with world.open(self.is_strict, self.names) as vol:
            return (await vol.heal(accept="d")).clean


@attrs.frozen
class Convert:
    is_strict: bool
    """The mode afterwards."""
    names = "abc"
    stale = "b"

    async def prepare(self):
        return await filled(not self.is_strict, self.names)

    def begin(self, world):
        pass

    async def run(self, world, host):
        await world.start(volgraph.convert, self.is_strict, self.names, host)

    async def repeat(self, world):
        await self.run(world, "")
        return True


async def filled(is_strict, names):
    stores = {name: MemoryStore() for name in names}
    async with World(stores, seed=1).serving() as world, world.open(is_strict, names) as vol:
        await vol.write_bytes("/f", b"old")
    return stores


async def overwrite(vol, data):
    async with vol.open("/f", "r+b") as file:
        await file.write(data)
        await file.fsync()


# --- the sweep --------------------------------------------------------------------------------------------------------


def simulated(function, *args):
    return testing.run(partial(function, *args), 1).value


@cache
def prepared(command):
    """Return the disks before the command, and the number of its requests."""

    async def count(stores):
        async with World(stores).serving() as world:
            command.begin(world)
            await command.run(world, FIRST)
            return world.requests

    stores = simulated(command.prepare)
    return stores, simulated(count, deepcopy(stores))


async def is_overtaken(command, world):
    """Run both commands and check the result. Return whether the second has finished before the first resumed."""
    opening, is_repeated = partial(world.open, command.is_strict, command.names), False
    live = [name for name in command.names if name != command.stale]

    async def first():
        with suppress(OSError):
            await command.run(world, FIRST)
        world.stalled.set()

    command.begin(world)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(first)
        await world.stalled.wait()
        with suppress(OSError), anyio.move_on_after(PATIENCE_SECONDS):
            is_repeated = await command.repeat(world)
        if is_repeated:
            async with opening(without=command.stale) as vol:
                await overwrite(vol, b"new")
            before = [*map(world.standing, live)]
        await world.resume()

    if is_repeated:
        assert [*map(world.standing, live)] == before, "a live replica is invalidated"
    else:
        assert await command.repeat(world), "the command cannot be finished"
        async with opening(without=command.stale) as vol:
            await overwrite(vol, b"new")
    with suppress(OSError):  # the first `forget` may rightly have removed the replica, so that this is no quorum
        async with opening(without="a", prefer=command.stale) as vol:
            assert await vol.read_bytes("/f") == b"new", "a read is stale"
    async with opening(prefer=command.stale) as vol:
        assert await vol.read_bytes("/f") == b"new", "a read is stale"
        assert not (await vol.heal()).split_brain
    assert all(world.bricks[name].image()["/f"].content == b"new" for name in "abc"), "a write is lost"
    return is_repeated


def sweep(command, stall, step=1):
    """Return at how many of its requests the command was overtaken."""

    async def run(stores, number):
        async with World(stores, stall, number).serving() as world:
            return await is_overtaken(command, world)

    stores, requests = prepared(command)
    overtaken = 0
    for number in range(step // 2, requests, step):
        try:
            overtaken += simulated(run, deepcopy(stores), number)
        except Exception as error:
            error.add_note(f"{command} has stalled at request {number} of {requests}: {stall.value}")
            raise
    return overtaken


COMMANDS = [kind(is_strict) for kind in (Accept, Forget, Convert) for is_strict in (True, False)]
SAMPLE_STEP = 31


@pytest.mark.parametrize(
    ("stall", "step"),
    [
        *[(stall, SAMPLE_STEP) for stall in Stall],
        nightly(Stall.LATE_REPLY, 1),
        soak(Stall.SUSPENDED, 1),
        soak(Stall.ONE_LINK, 1),
    ],
)
@pytest.mark.parametrize("command", COMMANDS, ids=str)
def test_stalled_command_destroys_nothing(command, stall, step):
    overtaken = sweep(command, stall, step)
    assert overtaken or stall is not Stall.LATE_REPLY  # otherwise a session that is left may block the second command


@pytest.mark.parametrize(
    "command", [Accept(True), *map(nightly, [Accept(False), Forget(False), Convert(True), Convert(False)])], ids=str
)
def test_sweep_detects_changes_without_a_lock(monkeypatch, command):
    monkeypatch.setattr(LockedBrick, "relay", Translator.relay)
    monkeypatch.setattr(HeldLocks, "_require_kept", lambda *_: None)
    with pytest.raises(AssertionError, match=r"a live replica is invalidated|a read is stale"):
        sweep(command, Stall.LATE_REPLY, 9)

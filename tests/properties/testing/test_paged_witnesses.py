"""One scenario for each bug, which the correct replicator passes and the variant fails."""

import asyncio
import contextlib
import errno
import os

import pytest

import volgraph
from tests.proofs.paged import RESET_INTERVAL, SUPERBLOCK, factory
from tests.proofs.paged_bugs import BUGS
from volgraph.graph import EVERYTHING, ROOT_GFID, Call, ChildDown, ChildUp, Fd, Loc, ParentUp, State, Translator, fail
from volgraph.translators import Memory


class Violation(Exception):
    """A client has observed a broken promise."""


def expect(seen, *allowed):
    if seen not in allowed:
        raise Violation(f"read {seen!r}, expected one of {allowed!r}")


class Link(Translator):
    """One client's connection to a shared brick. It awaits `hook(fop name, arguments)` before each fop."""

    children_allowed = (0, 0)
    leaf_capabilities = EVERYTHING
    brick = hook = None

    def notify(self, event):
        if isinstance(event, ParentUp):
            self.announce()

    def announce(self):
        self.rise(ChildUp(self) if self.brick.state is State.UP else ChildDown(self, "crashed"))

    def release(self, fd):
        self.brick.release(fd)

    async def relay(self, fop, *args, **kwargs):
        if self.hook is not None:
            await self.hook(fop.__name__, args)
        return await getattr(self.brick, fop.__name__)(*args, **kwargs)


class Client:
    def __init__(self, node):
        self.node = node

    async def create(self, name, data=b""):
        fd = Fd(self.node.seams.new_gfid(), os.O_RDWR)
        call = Call().with_xdata({"gfid-req": fd.gfid})
        await self.node.create(call, Loc(parent=ROOT_GFID, name=name), os.O_RDWR | os.O_CREAT, 0o644, 0, fd)
        await self.write(name, data)

    async def open(self, name, flags=0):
        found = await self.node.lookup(Call(), Loc(parent=ROOT_GFID, name=name))
        return Fd(found.iatt.gfid, os.O_RDWR | flags)

    async def write(self, name, data, offset=0, flags=0):
        fd = await self.open(name, flags)
        await self.node.writev(Call(), fd, data, offset)
        await self.node.fsync(Call(), fd)

    async def read(self, name):
        """Return the contents of a file, or the name of the error."""
        try:
            return bytes((await self.node.readv(Call(), await self.open(name), 4096, 0)).data)
        except OSError as error:
            return errno.errorcode[error.errno]

    async def unlink(self, name):
        await self.node.unlink(Call(), Loc(parent=ROOT_GFID, name=name))


class Cluster:
    """Three bricks, and the links of all clients to them."""

    def __init__(self):
        self.bricks = self.a, self.b, self.c = [Memory(name) for name in "abc"]
        self.links = []

    def crash(self, *bricks, keep="all"):
        for brick in bricks:
            brick.crash(keep)
            self.announce(brick)

    def restart(self, *bricks):
        for brick in bricks:
            brick.restart()
            self.announce(brick)

    def announce(self, brick):
        for link in self.links:
            if link.brick is brick:
                link.announce()

    @contextlib.contextmanager
    def hooked(self, hook, *bricks):
        links = [link for link in self.links if link.brick in bricks]
        for link in links:
            link.hook = hook
        try:
            yield
        finally:
            for link in links:
                link.hook = None


async def refuse_superblock(fop, args):
    if fop == "setxattr" and SUPERBLOCK in args[2]:
        raise fail(errno.EIO)


async def power_loss_after_writes(cluster, one, two, three):
    await one.create(b"x", b"old")
    await one.write(b"x", b"new")
    await one.create(b"y")
    cluster.crash(*cluster.bricks, keep="synced")
    cluster.restart(*cluster.bricks)
    expect(await two.read(b"x"), b"new")


async def failed_writeback_then_eviction(cluster, one, two, three):
    async def fail_after_commit_point(fop, args):
        if fop == "setxattr" and SUPERBLOCK in args[2]:
            cluster.a.store.writeback_error = errno.EIO

    await one.create(b"x", b"old")
    with cluster.hooked(fail_after_commit_point, cluster.a):
        await one.write(b"x", b"new")
    cluster.a.store.writeback_error = 0
    expect(await one.read(b"x"), b"new")
    cluster.a.store.drop_caches()
    expect(await two.read(b"x"), b"new")


async def interrupted_resync_then_source_lost(cluster, one, two, three):
    await one.create(b"x", b"old")
    with cluster.hooked(refuse_superblock, cluster.b, cluster.c):
        with pytest.raises(OSError):
            await one.write(b"x", b"new")
        cluster.crash(cluster.c)
        await two.read(b"x")  # starts to copy the change from a to b
    cluster.crash(cluster.a)
    cluster.restart(cluster.c)
    seen = await three.read(b"x")
    expect(seen, b"old", b"new")
    await three.create(b"y")
    cluster.crash(cluster.b)
    cluster.restart(cluster.a)
    expect(await two.read(b"x"), seen, b"new")


async def diverged_replica_returns(cluster, one, two, three):
    await one.create(b"x", b"old")
    await one.create(b"y")
    for _ in range(RESET_INTERVAL):  # the page of x leaves the dirty bitmap
        await one.write(b"y", b"y")
    with cluster.hooked(refuse_superblock, cluster.b, cluster.c), pytest.raises(OSError):
        await one.write(b"x", b"new")
    cluster.crash(cluster.a)
    await one.write(b"y", b"z")
    cluster.restart(cluster.a)
    seen = await two.read(b"x")
    cluster.crash(cluster.a)
    expect(seen, b"old", b"new")
    expect(await three.read(b"x"), seen, b"new")


async def long_outage(cluster, one, two, three):
    await one.create(b"x", b"old")
    await one.create(b"y")
    for _ in range(RESET_INTERVAL):  # the page of x leaves the dirty bitmap
        await one.write(b"y", b"y")
    cluster.crash(cluster.a)
    await one.write(b"x", b"new")
    for _ in range(RESET_INTERVAL):
        await one.write(b"y", b"z")
    cluster.restart(cluster.a)
    expect(await two.read(b"x"), b"new")


async def read_after_failed_write(cluster, one, two, three):
    await one.create(b"x", b"old")
    with cluster.hooked(refuse_superblock, *cluster.bricks), pytest.raises(OSError):
        await one.write(b"x", b"new")
    seen = await one.read(b"x")
    expect(await two.read(b"x"), seen, b"new")


async def reconnect_during_append(cluster, one, two, three):
    paused, resume = asyncio.Event(), asyncio.Event()

    async def pause_first_read(fop, args):
        if fop == "readv" and not paused.is_set():
            paused.set()
            await resume.wait()

    async def append(fd):
        with contextlib.suppress(OSError):
            await two.node.writev(Call(), fd, b"2", 0)

    await one.create(b"x", b"0")
    fd = await two.open(b"x", os.O_APPEND)  # caches the catalog, but not the data
    with cluster.hooked(pause_first_read, cluster.a):
        task = asyncio.create_task(append(fd))
        await paused.wait()
        cluster.crash(*cluster.bricks)
        cluster.restart(*cluster.bricks)
        await one.write(b"x", b"1", flags=os.O_APPEND)
        resume.set()
        await task
    expect(await three.read(b"x"), b"01", b"012", b"021")


async def sparse_write_after_unlink(cluster, one, two, three):
    await one.create(b"x", b"removed")
    await one.unlink(b"x")
    await one.create(b"y")
    await one.write(b"y", b"!", offset=7)
    expect(await two.read(b"y"), bytes(7) + b"!")


WITNESSES = {
    "unsynced-image": power_loss_after_writes,
    "replay-by-comparison": failed_writeback_then_eviction,
    "unbuffered-resync": interrupted_resync_then_source_lost,
    "one-sided-bitmap": diverged_replica_returns,
    "reset-while-degraded": long_outage,
    "cache-before-commit": read_after_failed_write,
    "lost-lock-ignored": reconnect_during_append,
    "unzeroed-reuse": sparse_write_after_unlink,
}


async def run(scenario, make):
    cluster = Cluster()
    async with contextlib.AsyncExitStack() as stack:
        for brick in cluster.bricks:
            await stack.enter_async_context(volgraph.open(brick))
        clients = []
        for _ in range(3):
            links = [Link(brick.name) for brick in cluster.bricks]
            for link, brick in zip(links, cluster.bricks, strict=True):
                link.brick = brick
            cluster.links += links
            clients.append(Client(make(links)))
            await stack.enter_async_context(volgraph.open(clients[-1].node))
        await scenario(cluster, *clients)


@pytest.mark.parametrize("name", BUGS)
def test_witness_passes_with_the_replicator_and_fails_with_the_bug(name):
    asyncio.run(run(WITNESSES[name], factory))
    with pytest.raises(Violation):
        asyncio.run(run(WITNESSES[name], BUGS[name]))

"""A strict mirror whose replicas have bad sectors or flipped bits."""

import errno
import os
import random
from contextlib import asynccontextmanager

import anyio
import attrs

import volgraph
from tests.support.cluster.served_tree import empty_tree
from volgraph.graph import Call, Fd, Translator, fail
from volgraph.translators import Afr, Memory
from volgraph.translators.base import Files
from volgraph.translators.storage.memory import MemoryStore

TEXT = random.Random(0).randbytes(3 * 4096 + 100)


@attrs.define(eq=False)
class BadSectors(Translator):
    """Fails the reads of the offsets in `bad`, until they are written or cut off."""

    bad = frozenset()
    remaps = True

    def check(self, offset, length):
        if any(offset <= each < offset + length for each in self.bad):
            raise fail(errno.EIO)

    async def readv(self, call, fd, size, offset, flags=0):
        self.check(offset, size)
        return await self.child.readv(call, fd, size, offset, flags)

    async def rchecksum(self, call, fd, offset, length):
        self.check(offset, length)
        return await self.child.rchecksum(call, fd, offset, length)

    async def writev(self, call, fd, data, offset, flags=0):
        self.bad = {each for each in self.bad if not (self.remaps and offset <= each < offset + len(data))}
        return await self.child.writev(call, fd, data, offset, flags)

    async def ftruncate(self, call, fd, size):
        self.bad = {each for each in self.bad if each < size}
        return await self.child.ftruncate(call, fd, size)


@attrs.define
class Mirror:
    """A volume with the synced file `/f`."""

    vol: volgraph.Volume
    bricks: dict
    layers: dict

    async def flip(self, name, offset):
        """Flip a stored bit durably. As with bit rot, the brick sees no edit."""
        brick, call = self.bricks[name], Call(pid=-1)
        fd = Fd((await Files(brick).iatt("/f")).gfid, os.O_RDWR)
        (byte,) = (await brick.readv(call, fd, 1, offset)).data
        await brick.writev(call, fd, bytes([byte ^ 1]), offset)
        await brick.fsync(call, fd, 0)

    async def write(self, data, offset=0, without=""):
        for name in without:
            self.bricks[name].crash()
        async with self.vol.open("/f", "r+b") as file:
            await file.pwrite(data, offset)
        for name in without:
            self.bricks[name].restart()
        await anyio.sleep(10)

    async def lose_power(self, names="abc", keep="torn", seed=0):
        for name in names:
            self.bricks[name].crash(keep, random.Random(f"{seed}{name}"))
        for name in names:
            self.bricks[name].restart()
        await anyio.sleep(20)

    async def verdict(self):
        return (await self.vol.health()).verdict

    async def assert_healed(self, data, **how):
        report = await self.vol.heal(**how)
        assert report.clean, report
        assert [await Files(layer).read_bytes("/f") == data for layer in self.layers.values()] == [True] * 3
        assert (await self.vol.listdir("/"), await self.verdict()) == (["f"], "healthy"), str(await self.vol.health())
        return report


@asynccontextmanager
async def mirror_of(layer, place="local", data=TEXT):
    bricks = {name: Memory(f"disk-{name}", store=MemoryStore(journal=True)) for name in "abc"}
    async with empty_tree() as tree:
        layers = {name: layer(name, [await tree.serve(b) if place == "client" else b]) for name, b in bricks.items()}
        replicas = [await tree.serve(each) if place == "server" else each for each in layers.values()]
        await tree.open(Afr.recommended("mirror", replicas, self_heal_daemon=False, read_subvolume=replicas[0].name))
        await tree.vol.write_bytes("/f", data)
        await tree.vol.fsync("/f")
        await tree.vol.fsync("/")
        await anyio.sleep(10)
        yield Mirror(tree.vol, bricks, layers)

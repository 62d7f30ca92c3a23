"""Correct stacks and planted bugs for `StackMachine`."""

import hashlib
import zlib
from unittest import mock

from tests.support.rules import blame_mirror
from volgraph import Translator
from volgraph.graph import Changed, Checksums, Written
from volgraph.testing import StackMachine
from volgraph.translators.cluster.afr.blame import rules
from volgraph.translators.cluster.afr.blame.heal import context


class Inverted(Translator):
    """A correct plugin that stores other bytes than it is given. It keeps zeros, since holes read as zeros."""

    TABLE = bytes(-byte % 256 for byte in range(256))

    async def writev(self, call, fd, data, offset, flags=0):
        return await self.child.writev(call, fd, bytes(data).translate(self.TABLE), offset, flags)

    async def readv(self, call, fd, size, offset, flags=0):
        reply = await self.child.readv(call, fd, size, offset, flags)
        reply.data = bytes(reply.data).translate(self.TABLE)
        return reply

    async def rchecksum(self, call, fd, offset, length):
        data = (await self.readv(call, fd, length, offset)).data
        return Checksums(zlib.adler32(data, 0), hashlib.md5(data).digest())


class NoSync(Translator):
    async def fsync(self, call, fd, datasync=0):
        return Changed()


class SwallowsErrors(Translator):
    async def writev(self, call, fd, data, offset, flags=0):
        try:
            return await self.child.writev(call, fd, data, offset, flags)
        except OSError:
            return Written(len(data))


def heals_from_the_wrong_source():
    """Swap the healer's sources and sinks. Reads still choose correctly."""

    def direction(*args):
        found = rules.direction(*args)
        return rules.Direction(found.sinks, found.sources) if found.sinks and not found.split else found

    return mock.patch.object(context, "direction", direction)


def machine_of(factory, names="ab"):
    class Machine(StackMachine):
        brick_names = tuple(names)

        def stack(self, bricks):
            return factory(bricks)

    return Machine


def mirror(bricks):
    return blame_mirror("mirror", bricks)


def above(plugin):
    return lambda bricks: plugin("plugin", [mirror(bricks)])


def on_replicas(plugin, names):
    return lambda bricks: mirror([plugin(f"{b.name}-leg", [b]) if b.name in names else b for b in bricks])

"""A mirror of three memory bricks with injectable faults, below other layers. It needs virtual time."""

from contextlib import AsyncExitStack, asynccontextmanager

import anyio
import attrs

import volgraph
from tests.support.rules import blame_mirror
from volgraph.graph import ReplyFuture
from volgraph.testing import FaultInjector, SimNetwork, simulated
from volgraph.translators import Afr, Cipher, Client, Memory, Server, Shard, Trash, Unify, WriteBehind

BLOCK_BYTES = 65536


@attrs.define(eq=False)
class Stall(volgraph.Translator):
    """Holds back the fops that `stalls` selects by name. Like requests to a frozen server, none can be recalled."""

    stalls = attrs.field(init=False, default=None)
    _resumed = attrs.field(init=False, factory=ReplyFuture)

    def relay(self, fop, *args, **kwargs):
        if self.stalls is None or not self.stalls(fop.__name__):
            return super().relay(fop, *args, **kwargs)

        async def later(resumed):
            with anyio.move_on_after(60):  # so that a failing test ends
                await resumed
            return await getattr(self.child, fop.__name__)(*args, **kwargs)

        return self.tasks.start(later(self._resumed))

    def resume(self):
        self._resumed.resolve(None)
        self.stalls, self._resumed = None, ReplyFuture()


class Halving(volgraph.Translator):
    """A plugin whose writes are short, and whose unlink takes two steps."""

    def writev(self, call, fd, data, offset, flags=0):
        return self.child.writev(call, fd, data[: max(4, len(data) // 2)], offset, flags)

    async def unlink(self, call, loc, xflags=0):
        await self.child.truncate(call, loc, 0)
        return await self.child.unlink(call, loc, xflags)


class LayeredMirror:
    def __init__(self, strict):
        self.bricks = [Memory(f"{name}-disk") for name in "abc"]
        self.stall = Stall("stall", self.bricks[2:])
        below = [*self.bricks[:2], self.stall]
        self.links = [FaultInjector(name, [node]) for name, node in zip("abc", below, strict=True)]
        self.mirror = Afr("mirror", self.links, strict_writes=strict)

    @asynccontextmanager
    async def opened(self, layer, directory):
        network, below, key = SimNetwork(1), [self.mirror], directory / "key"
        if layer == "cipher":
            key.touch(0o600)
            key.write_text("5a" * 32)
        tops = {
            "none": lambda: self.mirror,
            "write-behind": lambda: WriteBehind("top", below, active=True),
            "shard": lambda: Shard("top", below, shard_block_size=BLOCK_BYTES),
            "trash": lambda: Trash("top", below),
            "cipher": lambda: Cipher("top", below, key_file=key),
            "unify": lambda: Unify("top", [Memory("x"), Memory("y")], namespace=self.mirror),
            "plugin": lambda: Halving("top", below),
            "nested": lambda: blame_mirror("top", below),
            "server": lambda: Client("top", remote_host="server", remote_port=24007, remote_subvolume="mirror"),
        }
        async with AsyncExitStack() as stack:
            if layer == "server":
                server = Server("server", below, listen_port=24007, auth={"mirror": "*"})
                await stack.enter_async_context(volgraph.Graph(server, simulated(1, "server", network)))
                await anyio.sleep(1)
            vol = await stack.enter_async_context(volgraph.open(tops[layer](), seams=simulated(1, "app", network)))
            await anyio.sleep(1)
            yield vol

    def lose_quorum(self):
        for link in self.links[1:]:
            link.go_down()

    async def recover(self):
        for link in self.links:
            link.watch()
            if not link.reachable:
                link.come_up()
        await anyio.sleep(20)
        with anyio.fail_after(600):
            await self.mirror.heal()

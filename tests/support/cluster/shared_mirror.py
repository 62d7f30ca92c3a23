"""Several clients of one served mirror, on virtual time, with a fault injector on each link."""

import errno
import itertools
from collections.abc import Callable
from contextlib import asynccontextmanager
from functools import partial

import anyio
import attrs

import volgraph
from tests.support.cluster.served_tree import empty_tree
from tests.support.rules import blame_mirror
from volgraph.testing import OK, REQUEST_LOST, FaultInjector, SimNetwork, failing
from volgraph.translators import Memory, Shard


def mirror(name, children, **options):
    """Return a mirror that reads its first replica, and heals only when a call needs it."""
    return blame_mirror(name, children, **{"read_subvolume": children[0].name, "self_heal_daemon": False, **options})


BLOCK_BYTES = 1 << 16

# In each stack, the bricks a, b and c form one mirror, and reads go to a.
STACKS = {
    "flat": ("abc", lambda links, **options: mirror("top", links, **options)),
    "nested": ("abcde", lambda links, **options: mirror("top", [mirror("in", links[:3]), *links[3:]], **options)),
    "only child": ("abc", lambda links, **options: mirror("top", [mirror("in", links)], **options)),
    "sharded": (
        "abc",
        lambda links, **options: Shard("shard", [mirror("top", links, **options)], shard_block_size=BLOCK_BYTES),
    ),
}


@attrs.define(eq=False)
class Link(FaultInjector):
    """A fault injector above a protocol/client. It also resets the connection, so that the server frees its locks."""

    reset: Callable[[], None] = attrs.field(kw_only=True)

    def lose_locks(self):
        self.reset()

    def break_at(self, ordinal, fop=None):
        """Go down instead of sending a request, counted among all or among those of one fop."""
        numbers = itertools.count()

        def decide(moment):
            if fop not in (None, moment.fop) or next(numbers) < ordinal:
                return OK
            self.go_down()
            return REQUEST_LOST

        self.watch(decide)


@attrs.define
class MirrorClient:
    vol: volgraph.Volume
    top: volgraph.Translator
    links: dict[str, FaultInjector]
    files: list = attrs.field(factory=list)
    """Files that stay open until the volume closes."""

    async def cut(self, names):
        """Break the links to exactly these bricks, and restore the others."""
        for name, link in self.links.items():
            if link.reachable and name in names:
                link.go_down()
            elif not link.reachable and name not in names:
                link.come_up()
        await anyio.sleep(5)

    def apply_only_on(self, names, fop="writev"):
        """Make every other brick refuse a fop."""
        for name, link in self.links.items():
            link.watch(None if name in names else lambda moment: failing(errno.EIO) if moment.fop == fop else OK)


@attrs.define
class SharedMirror:
    clients: list[MirrorClient]
    bricks: dict[str, Memory]
    network: SimNetwork

    def versions(self, path):
        """Return the distinct contents of a file on the bricks."""
        return {bytes(brick.image()[path].content) for brick in self.bricks.values()}


@asynccontextmanager
async def shared_mirror(stack="flat", clients=2, **options):
    names, build = STACKS[stack]
    async with empty_tree() as tree:
        shared = SharedMirror([], {name: Memory(name) for name in names}, tree.network)
        for brick in shared.bricks.values():
            await tree.serve(brick)
        for number in range(clients):
            host = f"client-{number}"
            links = {
                name: Link(f"link-{name}", [tree.client(name)], reset=partial(tree.network.cut, host, name))
                for name in names
            }
            top = build([*links.values()], **options)
            await tree.open(top, host)
            await anyio.sleep(5)
            shared.clients.append(MirrorClient(tree.vol, top, links))
        with anyio.fail_after(1000):
            yield shared

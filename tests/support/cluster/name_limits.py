"""Replicas whose file systems refuse long names, as eCryptfs does, or long symlink targets, as XFS does."""

import errno
import math
import stat
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.cluster.strict_healing import StrictVolume
from volgraph.graph import Translator, fail
from volgraph.graph.errors import is_outcome_unknown
from volgraph.testing import FaultInjector
from volgraph.translators import Afr, Memory

LIMIT = 143
LONG = "x" * 200

ADDITIONS = {
    "create": lambda vol: vol.write_bytes(f"/d/{LONG}", b"new"),
    "mknod": lambda vol: vol.mknod(f"/d/{LONG}", stat.S_IFIFO | 0o600),
    "put": lambda vol: vol.put(f"/d/{LONG}", b"new"),
    "mkdir": lambda vol: vol.mkdir(f"/d/{LONG}"),
    "symlink": lambda vol: vol.symlink("g", f"/d/{LONG}"),
    "symlink target": lambda vol: vol.symlink(LONG, "/d/link"),
    "link": lambda vol: vol.link("/f", f"/d/{LONG}"),
    "rename": lambda vol: vol.rename("/d/g", f"/d/{LONG}"),
    "move": lambda vol: vol.rename("/f", f"/d/{LONG}"),
    "rename directory": lambda vol: vol.rename("/d/e", f"/d/{LONG}"),
    "move directory": lambda vol: vol.rename("/d/e", f"/{LONG}"),
}
"""Changes to a volume from `strict_healing.populate`, each of which exceeds the limit."""


class ShortNames(Translator):
    """Fails with `code` if a new entry has a name or a target of more than `limit` bytes, or the name `refused`."""

    code, limit, refused = errno.ENAMETOOLONG, math.inf, None

    def check(self, name, target=b""):
        if max(len(name), len(target)) > self.limit or name == self.refused:
            raise fail(self.code, name)

    async def create(self, call, loc, *args):
        self.check(loc.name)
        return await self.child.create(call, loc, *args)

    async def mknod(self, call, loc, *args):
        self.check(loc.name)
        return await self.child.mknod(call, loc, *args)

    async def mkdir(self, call, loc, *args):
        self.check(loc.name)
        return await self.child.mkdir(call, loc, *args)

    async def symlink(self, call, target, loc, *args):
        self.check(loc.name, target)
        return await self.child.symlink(call, target, loc, *args)

    async def link(self, call, old, new):
        self.check(new.name)
        return await self.child.link(call, old, new)

    async def rename(self, call, old, new):
        self.check(new.name)
        return await self.child.rename(call, old, new)


async def assert_refused(change, code=errno.ENAMETOOLONG):
    with pytest.raises(OSError) as caught:
        await change
    assert (caught.value.errno, is_outcome_unknown(caught.value)) == (code, False)
    assert "unknown" not in str(caught.value)
    await anyio.sleep(0.01)  # a put removes its temporary file in the background


@asynccontextmanager
async def limited_volume(stores, limited, code=errno.ENAMETOOLONG, below=lambda brick: brick, **options):
    """Like `strict_volume`. The replicas in `limited` refuse what exceeds `LIMIT`."""
    bricks = {name: Memory(f"disk-{name}", store=store) for name, store in stores.items()}
    limits = {name: ShortNames(f"limit-{name}", [below(brick)]) for name, brick in bricks.items()}
    for name in limited:
        limits[name].code, limits[name].limit = code, LIMIT
    links = {name: FaultInjector(name, [limit]) for name, limit in limits.items()}
    afr = Afr("mirror", [*links.values()], **{"strict_writes": True, "self_heal_daemon": False, **options})
    async with volgraph.open(afr) as vol:
        yield StrictVolume(vol, afr, links, bricks)

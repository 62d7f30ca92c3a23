"""Scenarios in which a replica that missed a removal still finds the object by gfid. Each raises if its rule is broken.

The self-heal daemons are off, so that the order of the heals is fixed.
"""

import errno
import os
from contextlib import asynccontextmanager

import anyio

import volgraph
from tests.support.rules import blame_mirror
from volgraph.graph import (
    ROOT_GFID,
    Call,
    EntryLockCommand,
    Fd,
    Flock,
    Gfid,
    Loc,
    LockCommand,
    LockType,
    NewAttributes,
    XattropKind,
)
from volgraph.testing import FaultInjector, run, simulated
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory

ZEROS = {"trusted.afr.upper-client-0": bytes(12)}
NEW = Call(xdata={"gfid-req": Gfid(b"n" * 16)})

OBJECT_FOPS = {
    "lookup": lambda node, loc: node.lookup(Call(), loc),
    "healer's lookup": lambda node, loc: node.lookup(Call(pid=-6), loc),
    "setattr": lambda node, loc: node.setattr(Call(), loc, NewAttributes(mode=0o700)),
    "setxattr": lambda node, loc: node.setxattr(Call(), loc, {"user.colour": b"red"}, 0),
    "xattrop": lambda node, loc: node.xattrop(Call(pid=-6), loc, XattropKind.ADD_ARRAY, ZEROS),
    "inodelk": lambda node, loc: node.inodelk(
        Call(lk_owner=b"x"), "upper", loc, LockCommand.WAIT, Flock(LockType.WRITE)
    ),
    "stat": lambda node, loc: node.stat(Call(), loc),
    "getxattr": lambda node, loc: node.getxattr(Call(), loc, None),
}
FILE_FOPS = OBJECT_FOPS | {
    "open": lambda node, loc: node.open(Call(), loc, os.O_RDWR, Fd(loc.gfid, os.O_RDWR)),
    "truncate": lambda node, loc: node.truncate(Call(), loc, 1),
    "writev": lambda node, loc: node.writev(Call(), Fd(loc.gfid, os.O_RDWR), b"new", 0),
    "readv": lambda node, loc: node.readv(Call(), Fd(loc.gfid), 10, 0),
    "link": lambda node, loc: node.link(Call(), loc, Loc(parent=ROOT_GFID, name=b"link")),
}
DIRECTORY_FOPS = OBJECT_FOPS | {
    "opendir": lambda node, loc: node.opendir(Call(), loc, Fd(loc.gfid, is_dir=True)),
    "entrylk": lambda node, loc: node.entrylk(
        Call(lk_owner=b"x"), "upper", loc, None, EntryLockCommand.LOCK, LockType.WRITE
    ),
    "mkdir": lambda node, loc: node.mkdir(NEW, Loc(parent=loc.gfid, name=b"new"), 0o755, 0),
}


async def unexpected_results(node, gfid, fops):
    """Return the result of each fop that does not fail with ESTALE."""
    results = {}
    for name, fop in fops.items():
        try:
            results[name] = await fop(node, Loc(gfid))
        except OSError as error:
            if error.errno != errno.ESTALE:
                results[name] = error
    return results


def site(name, nodes, count=2, **options):
    names = [f"{name}{number + 1}" for number in range(count)]
    nodes |= {each: FaultInjector(each, [Memory(f"disk-{each}")]) for each in names}
    return blame_mirror(f"site-{name}", [nodes[each] for each in names], self_heal_daemon=False, **options)


@asynccontextmanager
async def offline(node):
    await anyio.sleep(3)
    node.go_down()
    await anyio.sleep(1)
    yield
    await anyio.sleep(3)
    node.come_up()
    await anyio.sleep(1)


async def gfid_of(node, path):
    gfid = ROOT_GFID
    for name in path.strip("/").split("/"):
        gfid = (await node.lookup(Call(), Loc(parent=gfid, name=name.encode()))).iatt.gfid
    return gfid


async def names_after_heal(vol):
    for _ in range(3):
        await vol.heal()
        await anyio.sleep(2)
    return await vol.listdir("/")


def removed_tree_is_stale_by_gfid(count=2, outage_seconds=0, **options):
    """In a strict mirror, the objects are still parked after a short outage, and destroyed after a long one."""

    async def main():
        mirror = site("a", nodes := {}, count, **options)
        async with volgraph.open(mirror, seams=simulated(1)) as vol:
            await vol.mkdir("/d")
            files = ["/d/removed", "/d/replaced", "/d/moved"]
            for path in files:
                await vol.write_bytes(path, b"one")
            directory, *gfids = [await gfid_of(mirror, path) for path in ["/d", *files]]
            async with offline(nodes["a2"]):
                await vol.rename("/d/moved", "/d/replaced")
                await vol.rmtree("/d")
                await anyio.sleep(outage_seconds)
            assert await unexpected_results(mirror, directory, DIRECTORY_FOPS) == {}
            for name, fop in FILE_FOPS.items():  # link is last, since a strict one heals
                for gfid in gfids:
                    assert await unexpected_results(mirror, gfid, {name: fop}) == {}
            assert await names_after_heal(vol) == []

    run(main, seed=1)


def parked_tree_is_stale_by_gfid():
    removed_tree_is_stale_by_gfid(3, strict_writes=True)


def upper_heal_does_not_restore_removed_object(missed, count=2, **options):
    """Site b has `missed` a change, and then one leaf misses the removal. The upper mirror heals first."""

    async def main():
        nodes = {}
        for name in "ab":
            nodes[name] = FaultInjector(name, [site(name, nodes, count, **options)])
        top = blame_mirror("top", [nodes["a"], nodes["b"]], self_heal_daemon=False)
        async with volgraph.open(top, seams=simulated(1)) as vol:
            await (vol.symlink("target", "/old") if missed == "symlink rename" else vol.write_bytes("/old", b"one"))
            gfid = await gfid_of(top, "/old")
            if missed == "write":
                async with offline(nodes["b"]):
                    await write_in_place(vol, "/old", b"other")
                async with offline(nodes["b2"]):
                    await vol.unlink("/old")
                await top.heal(gfid)  # the healer had read it from the heal index before the unlink
            else:
                async with offline(nodes["b"]):
                    await vol.rename("/old", "/new")
                async with offline(nodes["a2"]):
                    await vol.unlink("/new")
                await top.heal()
            assert await names_after_heal(vol) == []

    run(main, seed=1)


def xattrop_of_zeros_blames_no_replica():
    async def main():
        mirror = site("a", nodes := {})
        async with volgraph.open(mirror, seams=simulated(1)) as vol:
            await vol.write_bytes("/f", b"one")
            loc = Loc(await gfid_of(mirror, "/f"))
            async with offline(nodes["a2"]):
                assert (await OBJECT_FOPS["xattrop"](mirror, loc)).values == ZEROS
            stored = (await nodes["a1"].getxattr(Call(), loc, None)).values
            assert not any(stored.get(mirror.replicas.keys.pending[1], b""))
            assert (await vol.heal(full=True)).clean

    run(main, seed=1)

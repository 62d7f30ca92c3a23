"""Checks that the trash loses no version: in a power loss, and beside another client."""

import errno
import posixpath
from contextlib import asynccontextmanager, suppress
from itertools import count, product
from random import Random
from unittest import mock

import anyio

import volgraph
from tests.support.put_scenes import scene
from tests.support.trash import LOSSES
from volgraph import fail, testing
from volgraph.graph import FOPS
from volgraph.graph.staging import is_staged
from volgraph.translators import Afr, Memory, Trash, Unify
from volgraph.translators.storage.memory import MemoryStore
from volgraph.translators.storage.memory.store import Names, possible

DURABLE_LOSSES = {
    "put": lambda vol, path: vol.put(path, b"new"),
    **{name: LOSSES[name] for name in ("rename", "rewrite", "rewrite in place", "truncate", "overwrite")},
}
"""The changes whose item is synced first."""
PATHS = "/d/first", "/d/sibling", "/d/e/below", "/g/beside", "/d/e/next-batch"


def under_trash(children):
    return Trash("trash", [Afr("mirror", children) if len(children) > 1 else children[0]])


def possible_subsets(changes):
    """Return each subset of these changes that a power loss can keep."""
    subsets = [[]]
    for end, change in enumerate(changes, 1):
        earlier, larger = changes[:end], [[*kept, change] for kept in subsets]
        subsets += [kept for kept in larger if possible(earlier, [each in kept for each in earlier]) == kept]
    return subsets


def versions_in_each_state(store):
    """For each state of the entries after a power loss, yield the contents that have a name and cannot change."""
    for kept in possible_subsets([each for each in store.journal.changes if isinstance(each, Names)]):
        edits = {}
        for change in kept:
            edits |= {(parent.gfid, name): None for parent, name, _ in change.gone}
            edits |= {(parent.gfid, name): inode for parent, name, inode in change.come}
        versions, todo = set(), [store.root]
        while todo:
            inode = todo.pop()
            if inode.is_dir:
                names = inode.durable.names | {name: to for (gfid, name), to in edits.items() if gfid == inode.gfid}
                todo += [child for name, child in names.items() if child is not None and not is_staged(name)]
            elif (data := inode.contents.read(0, 64)) == inode.durable.contents.read(0, 64):
                versions.add(data)
        yield versions


async def power_loss_after_change_keeps_old_version(loss, stack, seed):
    """All bricks lose power after a change. Each keeps its own random part of what was not synced."""
    bricks, rng = [Memory(name, store=MemoryStore(journal=True)) for name in "abc"], Random(seed)
    top = Afr("mirror", bricks) if stack == "mirror" else Unify("pool", bricks[1:], namespace=bricks[0])
    async with volgraph.open(Trash("trash", [top]), seams=testing.simulated(seed)) as vol:
        await vol.put("/d/f", b"old", parents=True)
        await LOSSES[loss](vol, "/d/f")
        for brick in bricks:
            brick.crash(rng.choice(["synced", "prefix", "subset"]), rng)
        for brick in bricks:
            brick.restart()
        await anyio.sleep(5)
        await vol.heal()

        places = ["/d/f", *(item.location for item in await vol.list_trash() if not item.is_dir)]
        assert b"old" in [await vol.read_bytes(each) for each in places if await vol.exists(each)]


async def power_loss_keeps_old_versions(loss, replicas="a", first_syncs_fail=False):
    """Before each fop of a series of changes, and after it, examine all states that a power loss can leave on a brick.

    With `first_syncs_fail`, the bricks cannot sync a directory during the first change, whose version may then be lost.
    """
    bricks = [Memory(name, store=MemoryStore(journal=True)) for name in replicas]
    wanted, lost = {path.encode() for path in PATHS[first_syncs_fail:]}, set()

    def examine(brick):
        for versions in () if lost else versions_in_each_state(brick.store):
            lost.update(wanted - versions)

    def examining(brick, fop):
        return lambda *args, **kwargs: (examine(brick), fop(*args, **kwargs))[1]

    async with volgraph.open(under_trash(bricks), seams=testing.simulated(0)) as vol:
        for path in (*PATHS, "/d/removed"):
            await vol.put(path, path.encode(), parents=True)
        if first_syncs_fail:
            with mock.patch.object(bricks[0], "fsyncdir", side_effect=fail(errno.ENOSPC)):
                await DURABLE_LOSSES[loss](vol, PATHS[0])
        for brick, name in product(bricks, FOPS):
            setattr(brick, name, examining(brick, getattr(brick, name)))
        for path in PATHS[first_syncs_fail:]:
            if path == PATHS[-1]:  # a removal begins a batch, and syncs none of its directories
                await vol.unlink("/d/removed")
            await DURABLE_LOSSES[loss](vol, path)
            await vol.fsync(posixpath.dirname(path))  # the worst case, which also keeps the states few
        for brick in bricks:
            examine(brick)
        assert len(await vol.list_trash()) == len(PATHS) + 1
    assert not lost, f"a power loss can take the old versions of {sorted(lost)}"


@asynccontextmanager
async def _two_clients(servers):
    async with scene(under_trash, servers) as made:
        made.network.delay, made.network.pieces = lambda: 0.0005, lambda data: [data]
        for vol in made.one, made.two:  # so that each has a batch
            await vol.write_bytes("/warm", b"warm")
            await vol.unlink("/warm")
        yield made.one, made.two


async def _after(milliseconds, call, *args):
    await anyio.sleep(max(milliseconds, 0) / 1000)
    with suppress(FileNotFoundError):
        await call(*args)


async def removal_beside_rival_loses_no_version(rival, servers="abc", leads=range(-12, 11, 2)):
    """One client removes a name, some milliseconds before or after another replaces or removes it."""
    async with _two_clients(servers) as (one, two):
        for lead in leads:
            path, new = f"/f{lead}", f"/f{lead}.new"
            await two.write_bytes(path, b"old")
            await two.write_bytes(new, b"new")
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(_after, -lead, one.unlink, path)
                tasks.start_soon(_after, lead, *((two.replace, new) if rival == "replace" else (two.unlink,)), path)
            places = [path, new, *(item.location for item in await one.list_trash(path) if not item.is_link)]
            found = {await one.read_bytes(each) for each in places if await one.exists(each)}
            assert found == {b"old", b"new"}, f"with a lead of {lead} ms, only {found} is left"


async def removal_of_last_two_links_keeps_the_file(rival, servers="abc", leads=range(-4, 5, 2)):
    """One client removes a hard link, some milliseconds before or after another removes or replaces the other."""
    async with _two_clients(servers) as (one, two):
        for lead in leads:
            first, second, new = f"/first{lead}", f"/second{lead}", f"/new{lead}"
            await two.write_bytes(first, b"old")
            await two.link(first, second)
            await two.write_bytes(new, b"new")
            await two.listdir("/")  # otherwise its unlink would complete a move
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(_after, -lead, one.unlink, first)
                tasks.start_soon(_after, lead, *((two.replace, new) if rival == "replace" else (two.unlink,)), second)
            with suppress(FileNotFoundError):
                await one.restore_trash(first)
            assert await one.exists(first), f"with a lead of {lead} ms, the trash has lost the file"
            assert await one.read_bytes(first) == b"old"


async def removal_succeeds_after_a_cancelled_one(servers):
    """Each first removal in a directory is cancelled a round trip later than the last, until one succeeds."""
    async with _two_clients(servers) as (one, _):
        for milliseconds in count(0.2):
            directory = f"/after-{milliseconds}"
            await one.mkdir(directory)
            for name in "first", "second":
                await one.write_bytes(f"{directory}/{name}", b"old")
            with anyio.move_on_after(milliseconds / 1000) as timeout:
                await one.unlink(f"{directory}/first")
            await one.unlink(f"{directory}/second")
            assert await one.list_trash(f"{directory}/second")
            if not timeout.cancelled_caught:
                return

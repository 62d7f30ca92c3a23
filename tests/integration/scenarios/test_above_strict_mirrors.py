"""What callers and translators above a strict mirror rely on, when outages follow each other without a heal."""

import errno
import os
from contextlib import asynccontextmanager
from itertools import permutations, product

import anyio
import pytest

import volgraph
from tests.support.rules import blame_mirror
from tests.support.stack_matrix import assert_heals
from tests.support.strict_stacks import set_offline, strict_mirror
from volgraph.graph import ROOT_GFID, Call, Fd, Loc
from volgraph.graph.xdata import DRIFT_KEY, OUT_OF_BAND, UNCHANGED
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Memory, Shard, Trash, Unify
from volgraph.translators.cluster.afr.strict.sweep import DELAY_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

each_order = pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)
DATA = bytes(range(256)) * 12


def new_mirror(name="m", **brick_options):
    return strict_mirror([Memory(name + letter, **brick_options) for letter in "abc"], name)


def files_on(mirror):
    """Return the paths of the regular files on any replica."""
    images = [link.child.image() for link in mirror.children]
    return {path for image in images for path, item in image.items() if item.kind == "file"}


@asynccontextmanager
async def opened(above=lambda mirror: mirror):
    mirror = new_mirror()
    async with volgraph.open(above(mirror)) as vol:
        for name in "xyz":
            await vol.mkdir(name)
        yield vol, mirror
        await set_offline(mirror, None)
        await assert_heals(vol, verify=True)


async def gfid_of(mirror, name):
    return (await mirror.lookup(Call(), Loc(parent=ROOT_GFID, name=name))).iatt.gfid


# --- link counts ------------------------------------------------------------------------------------------------------


def sharded(mirror):
    return Shard("shard", [mirror], shard_block_size=1024)


@each_order
async def test_shard_keeps_blocks_although_most_replicas_count_one_link(order):
    async with opened(sharded) as (vol, mirror):
        await vol.write_bytes("x/f", DATA)
        for replica, path in zip(order, ["y/f", "z/f"], strict=False):
            await set_offline(mirror, replica)
            await vol.link("x/f", path)
        await set_offline(mirror, None)
        await mirror.unlink(Call(), Loc(parent=await gfid_of(mirror, b"x"), name=b"f"))
        await vol.unlink("y/f")
        await anyio.sleep(5)
        assert await vol.read_bytes("z/f") == DATA


@each_order
async def test_shard_frees_blocks_although_stale_replica_counts_two_links(order):
    async with opened(sharded) as (vol, mirror):
        await vol.write_bytes("x/f", DATA)
        await set_offline(mirror, order[0])
        await vol.rename("x/f", "y/f")
        await set_offline(mirror, order[1])
        await vol.unlink("y/f")
        await anyio.sleep(5)
    assert files_on(mirror) == set()


# --- permissions ------------------------------------------------------------------------------------------------------

CHECKED_CHANGES = {
    "unlink": lambda top, call, at, x: top.unlink(call, at(b"f")),
    "rename": lambda top, call, at, x: top.rename(call, at(b"f"), at(b"g")),
    "link": lambda top, call, at, x: top.link(call, at(b"f"), at(b"g")),
    "move-directory": lambda top, call, at, x: top.rename(call, at(b"y"), Loc(parent=x, name=b"y")),
}


@pytest.mark.parametrize("change", CHECKED_CHANGES)
async def test_entry_change_is_checked_against_current_owner(change):
    async with opened() as (vol, mirror):
        await vol.write_bytes("f", b"")
        await vol.chmod("x", 0o777)
        await vol.chmod("/", 0o777 if change in ("link", "move-directory") else 0o1777)
        for owner, replica in ((1001, 0), (1002, 1)):
            for name in "fy":
                await vol.chown(name, owner, owner)
            await set_offline(mirror, replica)
        args = lambda name: Loc(parent=ROOT_GFID, name=name), await gfid_of(mirror, b"x")
        with pytest.raises(PermissionError):
            await CHECKED_CHANGES[change](mirror, Call(1001, 1001), *args)
        await CHECKED_CHANGES[change](mirror, Call(1002, 1002), *args)


# --- open files -------------------------------------------------------------------------------------------------------


async def test_file_on_only_one_online_replica_can_be_locked():
    async with opened() as (vol, mirror):
        await set_offline(mirror, 0)
        async with vol.open("x/f", "w+b") as file:
            await set_offline(mirror, 1)
            async with file.lock():
                await file.write(DATA)
        assert await vol.read_bytes("x/f") == DATA


async def test_unlinked_file_stays_open_on_newly_healed_replica():
    async with opened() as (vol, mirror):
        await set_offline(mirror, 0)
        async with vol.open("f", "w+b") as file:
            await file.write(DATA)
            await set_offline(mirror, None)
            await vol.heal()
            await vol.unlink("f")
            await anyio.sleep(2 * DELAY_SECONDS)
            await set_offline(mirror, 1)
            await file.write(b"end")
            assert await file.pread(9999, 0) == DATA + b"end"


async def test_unlinked_file_is_unavailable_while_too_few_replicas_have_it():
    async with opened() as (vol, mirror):
        await set_offline(mirror, 0)
        async with vol.open("f", "w+b") as file:
            await file.write(DATA)
            await vol.unlink("f")
            await set_offline(mirror, 1)
            with pytest.raises(OSError, check=lambda error: error.errno == errno.ESTALE):
                await file.pread(9999, 0)
            await set_offline(mirror, None)
            assert await file.pread(9999, 0) == DATA


@pytest.mark.parametrize("strict_writes", [False, True])
async def test_unlinked_file_can_be_overwritten_after_trash_has_copied_it(strict_writes):
    mirror = Afr("m", [Memory(name) for name in "abc"], strict_writes=strict_writes)
    async with volgraph.open(Trash("trash", [mirror])) as vol:
        await vol.write_bytes("f", b"old")
        mirror.children[0].crash()
        async with vol.open("f", "r+b") as file:
            await vol.unlink("f")
            await file.write(b"new")
            assert await file.pread(9, 0) == b"new"


async def test_removed_open_directory_is_empty():
    async with opened() as (vol, mirror):
        fd = Fd(await gfid_of(mirror, b"x"), is_dir=True)
        await mirror.opendir(Call(), Loc(fd.gfid), fd)
        await vol.rmdir("x")
        page = await mirror.readdir(Call(), fd, 4096, 0)
        mirror.release(fd)
        assert (list(page.entries), page.end) == ([], True)


# --- pools ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("in_drain", "in_read"), list(product(range(3), [0, 1, None])))
async def test_file_migrated_back_is_not_confused_with_old_copy(in_drain, in_read):
    """It overflows and is drained back, with the same gfid. Replica 0 still has the old copy, in a high term."""
    left, right, names = new_mirror("l", size_limit=4 << 20), new_mirror("r"), new_mirror("n")
    pool = Unify("pool", [left, right], namespace=names, scheduler="nufa", local=("l",))

    async def roll(replica):
        for mirror in (left, right, names):
            await set_offline(mirror, replica)

    async with volgraph.open(pool) as vol:
        for replica in (1, 2, 1, 2):
            await roll(replica)
            await write_in_place(vol, "f", b"old")
        await roll(0)
        await write_in_place(vol, "f", b"x" * (5 << 20))
        assert "/f" in files_on(right)
        await write_in_place(vol, "f", b"new")
        await roll(in_drain)
        await vol.admin.drain("r")
        await vol.admin.undo_drain("r")
        await roll(in_read)
        assert await vol.read_bytes("f") == b"new"
        await roll(None)
        await assert_heals(vol, verify=True)
    assert "/f" in files_on(left) - files_on(right)


# --- a mirror above ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("replica", range(3))
async def test_edit_on_any_replica_is_not_reported_as_unchanged(replica):
    asking = Call(xdata={DRIFT_KEY: 1})
    mirror = Afr("m", [Memory(name) for name in "abc"], strict_writes=True)
    async with volgraph.open(mirror) as vol:
        await vol.write_bytes("f", b"old")
        loc = Loc(await gfid_of(mirror, b"f"))
        assert (await mirror.stat(asking, loc)).xdata[DRIFT_KEY] == UNCHANGED
        await mirror.children[replica].writev(Call(client=OUT_OF_BAND), Fd(loc.gfid, os.O_RDWR), b"edited", 0)
        assert ((await mirror.stat(asking, loc)).xdata or {}).get(DRIFT_KEY) != UNCHANGED


@pytest.mark.parametrize("crashed", [1, 2, 3])
async def test_outer_mirror_repairs_strict_child_after_power_loss(crashed):
    inner, other = new_mirror(), Memory("other")
    async with volgraph.open(blame_mirror("outer", [inner, other], self_heal_daemon=False)) as vol:
        await vol.mkdir("d")
        await vol.write_bytes("d/f", DATA)
        await anyio.sleep(5)
        bricks = [link.child for link in inner.children]
        for brick in bricks[:crashed]:
            brick.crash("synced")
        for brick in bricks[:crashed]:
            brick.restart()
        await anyio.sleep(5)
        assert await vol.read_bytes("d/f") == DATA
        await assert_heals(vol, verify=True)
        assert [brick.image() for brick in bricks] == [other.image()] * 3

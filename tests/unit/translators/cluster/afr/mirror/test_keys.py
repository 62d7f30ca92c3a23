"""The names and values of afr's xattrs: ambiguous names, and damaged values on a root."""

import random

import anyio
import pytest

import volgraph
from tests.support.cluster.bench import FaultyLink
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Loc, XattropKind
from volgraph.testing import run, simulated
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory
from volgraph.translators.cluster.afr.mirror.changelog import Kind, packed
from volgraph.translators.cluster.afr.mirror.superblock import FIELDS, IDENTITY, keys, parse_key


@pytest.mark.parametrize("field", FIELDS, ids=lambda field: field.name)
@pytest.mark.parametrize("name", ["m", "history", "a.b"])
def test_root_key_parses_into_mirror_name_and_field(name, field):
    assert parse_key(field.key(name), [IDENTITY.key(name)]) == (name, field)


def test_ambiguous_root_key_parses_as_another_mirrors_identity():
    assert parse_key("trusted.afr.a.history.volgraph-id") == ("a.history", IDENTITY)
    assert parse_key("user.history.volgraph-id") is None


def open_mirror(name, stores, seed, **options):
    children = [FaultyLink(replica, [Memory(f"{replica}-disk", store=store)]) for replica, store in stores.items()]
    return volgraph.open(blame_mirror(name, children, self_heal_daemon=False, **options), seams=simulated(seed))


def new_stores(*names):
    return {name: Memory(name).store for name in names}


@pytest.mark.parametrize("other", ["music", "history", "copies", "used", "old.versions"])
def test_accept_refuses_foreign_disk_whatever_its_mirror_name(other):
    async def main():
        ours, theirs = new_stores("a", "b"), new_stores("x", "y")
        async with open_mirror("photos", ours, 1) as vol:
            await vol.write_bytes("/ours", b"ours")
        async with open_mirror(other, theirs, 2) as vol:
            await vol.write_bytes("/theirs", b"theirs")
        bricks = [Memory("a", store=ours["a"])], FaultyLink("b", [Memory("disk", store=theirs["y"])], reachable=False)
        async with volgraph.open(blame_mirror("photos", [*bricks[0], bricks[1]]), seams=simulated(3)) as vol:
            bricks[1].come_up()
            with pytest.raises(OSError, match=f"another mirror, {other} "):
                await vol.heal(accept="b")
        assert sorted(ours["a"].image()) == ["/", "/ours"]

    run(main, seed=1)


def test_pre_op_uses_separate_key_if_replica_is_named_dirty():
    async def main():
        stores = new_stores("clean", "dirty")
        async with open_mirror("m", stores, 1) as vol, await vol.open("/f", "w") as file:
            await file.write(b"text")
            assert {"trusted.afr.m.volgraph-changes.dirty": (1, 0, 0)} in stores["clean"].marks().values()

    run(main, seed=1)


@pytest.mark.parametrize("renamed", ["dirty", "usb"])
def test_stored_blame_against_a_replica_named_dirty_still_counts(renamed):
    async def main():
        stores = new_stores("clean", "dirty")
        async with open_mirror("m", stores, 1) as vol:
            await vol.write_bytes("/f", b"the old and longer text")
        async with volgraph.open(brick := Memory("clean", store=stores["clean"])) as vol:
            await write_in_place(vol, "/f", b"new")
            loc = Loc((await brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"f"))).iatt.gfid)
            await brick.xattrop(Call(), loc, XattropKind.ADD_ARRAY, {"trusted.afr.dirty": packed(Kind.DATA, 1)})
        async with open_mirror("m", {"clean": stores["clean"], renamed: stores["dirty"]}, 2) as vol:
            assert (await vol.heal()).clean
        assert [store.image()["/f"].content for store in stores.values()] == [b"new"] * 2

    run(main, seed=1)


def test_replica_name_resembling_reserved_key_causes_warning():
    names = "b", "dirty", "b.dirty", "b.volgraph-id"
    assert [len(blame_mirror("m", [Memory("a"), Memory(name)]).warnings()) for name in names] == [0, 1, 1, 1]


@pytest.mark.parametrize("key", keys("m", positions=[0]))
@pytest.mark.nightly
def test_malformed_root_xattr_on_one_replica_leaves_volume_usable(key):
    rng = random.Random(key)
    values = [b"x", b"\0", b"9" * 5000, b"all\0" + b"9" * 5000, *(rng.randbytes(size) for size in (7, 8, 16, 24, 48))]

    async def main(value):
        stores = new_stores("a", "b", "c")
        async with open_mirror("m", stores, 1) as vol:
            await vol.write_bytes("/f", b"text")
        async with volgraph.open(brick := Memory("b", store=stores["b"])):
            await brick.setxattr(Call(), ROOT_LOC, {key: value})
        async with open_mirror("m", stores, 2) as vol:
            assert await vol.read_bytes("/f") == b"text"
            await vol.write_bytes("/g", b"more")
            await vol.heal(verify=True)
            str(await vol.health())
            await anyio.sleep(10)
        assert sorted(stores["c"].image()) == ["/", "/f", "/g"]

    for value in values:
        run(lambda value=value: main(value), seed=1)

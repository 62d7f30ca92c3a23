"""A heal replays each kind of change that a server missed."""

import pytest

import volgraph
from tests.support.cluster.served_tree import served_tree
from tests.support.models.out_of_band import tree as tree_on_disk
from tests.support.rules import blame_mirror
from tests.support.scenarios.serving import ServerProcess, client
from tests.support.waiting import until
from volgraph.testing import run
from volgraph.testing.in_place import write_in_place

AFTER_THE_CHANGES = {"written": b"new", "created": b"created", "new": "directory", "new/moved": b"moved"}


async def fill(vol):
    await vol.mkdir("/old")
    await write_in_place(vol, "/written", b"the old contents")
    await vol.write_bytes("/removed", b"removed")
    await vol.write_bytes("/old/renamed", b"moved")


async def make_each_kind_of_change(vol):
    await write_in_place(vol, "/written", b"new")
    await vol.chmod("/written", 0o600)
    await vol.write_bytes("/created", b"created")
    await vol.unlink("/removed")
    await vol.mkdir("/new")
    await vol.rename("/old/renamed", "/new/moved")
    await vol.rmdir("/old")


@pytest.mark.anyio
async def test_killed_server_is_healed_after_its_restart(tmp_path):
    bricks = [tmp_path / "a", tmp_path / "b"]
    for brick in bricks:
        brick.mkdir()

    with ServerProcess.brick(bricks[0]) as a, ServerProcess.brick(bricks[1]) as b:
        top = blame_mirror("mirror", [client("a", a), client("b", b)], self_heal_daemon=False)
        async with volgraph.open(top, wait=60) as vol:
            await until(lambda: len(top.replicas.up) == 2, "both replicas")
            await fill(vol)
            await top.rest()
            b.kill()
            await make_each_kind_of_change(vol)
            assert (bricks[1] / "removed").exists()

            b.start()
            await until(lambda: len(top.replicas.up) == 2, "replica b")
            assert (await vol.heal()).clean

    for brick in bricks:
        assert tree_on_disk(brick) == AFTER_THE_CHANGES
        assert (brick / "written").stat().st_mode & 0o777 == 0o600


def test_tiered_tree_heals_both_levels():
    """One site and one brick of the other site miss the changes. Every node is a server, in virtual time."""

    async def main():
        async with served_tree(2) as tree:
            await fill(tree.vol)
            async with tree.offline("n1"), tree.offline("n01"):
                await make_each_kind_of_change(tree.vol)
                assert ["/removed" in tree.nodes[leaf].image() for leaf in ("n00", "n01", "n10")] == [False, True, True]
            assert (await tree.nodes["n0"].heal()).clean
            assert (await tree.vol.heal()).clean
            return [tree.nodes[leaf].image() for leaf in ("n00", "n01", "n10", "n11")]

    for image in run(main, seed=1).value:
        found = {path[1:]: bytes(item.content) if item.kind == "file" else "directory" for path, item in image.items()}
        assert found == {"": "directory", **AFTER_THE_CHANGES}
        assert image["/written"].mode & 0o777 == 0o600

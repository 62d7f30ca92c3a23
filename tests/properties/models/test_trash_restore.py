"""Removing random trees with hard links and ACLs, and restoring them in any order, gives the original volume."""

import random

import anyio
import pytest

import volgraph
from tests.support.cases import soak_except
from tests.support.mirrors import memory_mirror
from tests.support.trash import ACCESS, DEFAULT, acl, snapshot
from volgraph import testing
from volgraph.graph import Call
from volgraph.translators import Afr, Distribute, Memory, Shard, Trash, Unify
from volgraph.translators.base import Files
from volgraph.trash import list_items, restore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

CHILDREN = {
    "mirror": memory_mirror,
    "degraded": lambda: Afr.recommended(
        "mirror", [Memory("a"), Memory("b"), testing.FaultInjector("link", [Memory("c")])]
    ),
    "pool": lambda: Unify("pool", [Memory("a"), Memory("b")], namespace=Memory("names")),
    "distribute": lambda: Distribute("all", [Memory("a"), Memory("b")]),
    "shard": lambda: Shard("shard", [Memory("a")], shard_block_size=1024),
}
TOPS = ["/home/a", "/home/b", "/home/c"]
SEEDS = soak_except(range(60), ci=[0], nightly=[1, 2, 3])


async def populate(vol, rng):
    directories, files = list(TOPS), []
    for top in TOPS:
        await vol.mkdir(top)
    for number in range(30):
        path = f"{rng.choice(directories)}/{number}{rng.choice(['', '.lock', '-wal', '-journal', ' é'])}"
        kind = rng.choice(["directory", "file", "file", "link", "link", "symlink"])
        if kind == "link" and files:
            await vol.link(rng.choice(files), path)
            continue
        (directories if kind == "directory" else files).append(path)
        if kind == "symlink":
            await vol.symlink(rng.choice(directories), path)
            continue
        await (vol.mkdir(path) if kind == "directory" else vol.write_bytes(path, rng.randbytes(rng.randrange(3000))))
        await vol.chmod(path, rng.choice([0o700, 0o750, 0o2775, 0o1777]))
        for key in (ACCESS, "user.tag", DEFAULT)[: 3 if kind == "directory" else 2]:
            if rng.random() < 0.3:
                await vol.setxattr(path, key, acl(2000 + number))


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("child", CHILDREN)
async def test_removed_trees_are_restored_exactly(child, seed):
    rng = random.Random(f"{child} {seed}")
    async with volgraph.open(Trash("trash", [CHILDREN[child]()]), seams=testing.simulated(seed)) as vol:
        root, user = Files(vol.graph.top, Call(), umask=0), Files(vol.graph.top, Call(61001, 61001))
        await root.mkdir("/home")
        await populate(user, rng)
        before = await snapshot(root, "/home")
        if child == "degraded":
            vol.graph.node("link").go_down()
        for _ in range(3):
            removed, restorer = rng.sample(TOPS, rng.randint(1, 3)), rng.choice([root, user])
            for top in removed:
                await user.rmtree(top)
                await anyio.sleep(rng.choice([0, 1, 200]))
            rng.shuffle(removed)
            for top in removed:
                items = await restore(restorer, top, None, None, None)
                assert (items.left_out, items.inexact) == ([], [])

            assert await snapshot(root, "/home") == before
            assert await list_items(root, "/", None, links=True) == []

"""Resumed listings in states that the conformance suite does not reach: degraded, unhealed and failing mirrors."""

from itertools import product

import pytest

from tests.support.cases import soak_except
from tests.support.stack_matrix import KINDS, Stack
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, children_first

pytestmark = pytest.mark.anyio

NAMES = [f"f{number}" for number in range(7)]


async def opendir(top):
    fd = Fd(ROOT_GFID, is_dir=True)
    await top.opendir(Call(), ROOT_LOC, fd)
    return fd


async def remainder(fop, fd, size=4096, offset=0):
    entries = []
    while True:
        page = await fop(Call(), fd, size, offset)
        entries += [(entry.name.decode(), entry.offset) for entry in page.entries]
        if page.end:
            return entries
        offset = page.entries[-1].offset


async def check_resumption(top, names, *, reopens=True):
    fd = await opendir(top)
    whole = await remainder(top.readdir, fd)
    assert sorted(name for name, _ in whole) == sorted(names)
    for position, (fop, size) in product(range(len(whole)), [(top.readdir, 1), (top.readdirp, 500)]):
        for each in (fd, await opendir(top)) if reopens else (fd,):
            assert await remainder(fop, each, size, whole[position][1]) == whole[position + 1 :]


async def fill(volume):
    for name in NAMES:
        await volume.write_bytes(f"/{name}", b"x")


STACKS = ["afr", "afr/server", "afr/unify", *(f"{kind}/afr" for kind in KINDS)]
IN_CI = ["afr", "afr/afr", "afr/server", "server/afr", "unify/afr", "distribute/afr", "trash/afr", "shard/afr"]


@pytest.mark.parametrize("order", soak_except(STACKS, ci=IN_CI))
async def test_listing_resumes_on_degraded_and_unhealed_mirror(order, tmp_path):
    stack, names = Stack(order, tmp_path), ["a", "z", *NAMES[2:]]
    async with stack.opened() as volume:
        await fill(volume)
    with stack.offline(stack.replica(1)):
        async with stack.opened() as volume:
            await volume.unlink("/f0")
            await volume.rename("/f1", "/z")
            await volume.write_bytes("/a", b"x")
            await check_resumption(volume.graph.top, names)
    async with stack.opened() as volume:
        await check_resumption(volume.graph.top, names)


@pytest.mark.parametrize("order", ["afr", "afr/afr", "server/afr"])
async def test_listing_resumes_when_replicas_have_different_entries(order, tmp_path):
    """The listing starts a heal, after which a new fd has other offsets."""
    stack = Stack(order, tmp_path)
    async with stack.opened() as volume:
        await fill(volume)
        added = [f"{disk}-{number}" for disk in stack.disks for number in range(2)]
        for name in added:
            (tmp_path / name.partition("-")[0] / name).touch()
        await check_resumption(volume.graph.top, NAMES + added, reopens=False)


@pytest.mark.parametrize("size", [120, 4096], ids=["midway", "after-the-end"])
@pytest.mark.parametrize("failing", ["disk0", "disk1"])
async def test_failover_repeats_entries_that_the_caller_did_not_consume(failing, size, tmp_path):
    async with Stack("afr", tmp_path).opened() as volume:
        await fill(volume)
        top = volume.graph.top
        fd = await opendir(top)
        first = (await top.readdir(Call(), fd, size, 0)).entries[0]
        (tmp_path / failing).rename(tmp_path / "offline")
        next(node for node in children_first(top) if node.name == failing).check_location()
        assert [name for name, _ in await remainder(top.readdir, fd, 1, first.offset)] == NAMES[1:]

"""Replacing and restoring disks of a mirror with `strict-writes`."""

import errno
import itertools
import random
from contextlib import suppress
from copy import deepcopy

import anyio
import pytest

import volgraph
from tests.support.cases import nightly, soak
from tests.support.cluster.shared_mirror import shared_mirror
from tests.support.cluster.strict_healing import change, leave_only_partial_copies, new_stores, populate, strict_volume
from volgraph.graph import FOPS, FopKind
from volgraph.testing import OK, REQUEST_LOST
from volgraph.translators import Memory
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


def refused(code):
    return pytest.raises(OSError, check=lambda error: error.errno == code)


async def with_replaced_disk(disk, stale=""):
    """Return stores in which c is new or restored, and the volume's tree. `stale` has missed the last changes."""
    stores = new_stores()
    async with strict_volume(stores) as s:
        await populate(s.vol)
    backup = deepcopy(stores["c"])
    async with strict_volume(stores) as s:
        await s.cut(stale)
        await change(s.vol)
        tree = s.tree("a")
    return {**stores, "c": backup if disk == "restored" else MemoryStore()}, tree


@pytest.mark.parametrize("stale", ["", "b"])
@pytest.mark.parametrize("disk", ["new", "restored"])
async def test_accepted_disk_votes_only_once_it_is_filled(disk, stale):
    stores, tree = await with_replaced_disk(disk, stale)
    async with strict_volume(stores) as s:
        await s.vol.admin.accept("c", anyway=False)
        assert "resyncing" in await s.codes()
        await s.cut("a")
        with refused(errno.ENOTCONN):
            await s.vol.read_bytes("/f")
        assert not (await s.vol.heal()).clean
        assert "resyncing" in await s.codes()
        await s.cut("")
        assert (await s.vol.heal()).clean
        await s.assert_converged()
        assert s.tree("c") == tree
        await s.cut("a")
        assert await s.vol.read_bytes("/f") == b"newer"


@pytest.mark.parametrize("fop", ["writev", "mknod", "mkdir"])
async def test_resync_lasts_while_a_copy_is_partial_or_absent(fop):
    stores, _ = await with_replaced_disk("new")
    async with strict_volume(stores) as s:
        s.refuse("c", fop, errno.ENOSPC)
        assert (await s.vol.heal(accept="c")).failed
        assert "resyncing" in await s.codes()
        s.links["c"].watch(None)
        assert (await s.vol.heal()).clean
        await s.assert_converged()


async def accept_until(stores, step, keep):
    """Accept c and heal, but lose all requests from a modifying one on. Return whether that one was reached."""
    async with strict_volume(stores) as s:
        sent = 0

        def decide(moment):
            nonlocal sent
            sent += FOPS[moment.fop] in (FopKind.DATA, FopKind.METADATA, FopKind.ENTRY)
            return OK if sent <= step else REQUEST_LOST

        for link in s.links.values():
            link.watch(decide)
        with suppress(OSError):
            await s.vol.admin.accept("c")
            await s.vol.heal()
        s.bricks["c"].crash(keep)
        return sent > step


@pytest.mark.parametrize("last", [25, soak(1000)])
@pytest.mark.parametrize("keep", [soak("all"), "synced"])
@pytest.mark.parametrize("disk", [nightly("new"), "restored"])
async def test_accept_survives_being_killed_at_any_step(disk, keep, last):
    initial, tree = await with_replaced_disk(disk)
    for step in range(last):
        stores = deepcopy(initial)
        if not await accept_until(stores, step, keep):
            break
        async with strict_volume(stores, read_subvolume="c") as s:
            assert await s.vol.read_bytes("/f") == b"newer", step
            assert s.tree("c") == tree or await s.codes(), step
            await s.vol.admin.accept("c")
            assert (await s.vol.heal()).clean, step
            await s.assert_converged()
            assert s.tree("c") == tree, step
    assert step > 20


async def test_restored_disk_stays_quarantined_without_its_witness():
    stores, _ = await with_replaced_disk("restored", stale="b")
    async with strict_volume(stores) as s:
        assert "rolled-back" in await s.codes()
    with refused(errno.ENOTCONN):
        async with strict_volume({**stores, "a": MemoryStore()}) as s:
            await s.vol.read_bytes("/f")


@pytest.mark.parametrize("join", [False, True])
async def test_accept_refuses_disk_with_foreign_files(join):
    stores, _ = await with_replaced_disk("new")
    async with volgraph.open(Memory("other", store=stores["c"])) as vol:
        await vol.write_bytes("/precious", b"data")
    async with strict_volume(stores) as s:
        with refused(errno.ENOTEMPTY):
            await s.vol.heal(accept="c", join=join)
        assert s.tree("c")["/precious"] == b"data"


async def test_loss_of_the_only_complete_copy_is_a_conflict():
    stores = new_stores()
    async with strict_volume(stores) as s:
        await leave_only_partial_copies(s)
    async with strict_volume({**stores, "a": MemoryStore()}) as s:
        assert [item.path for item in (await s.vol.heal(accept="a")).split_brain] == ["/f"]
        assert await s.codes() >= {"conflicts", "partial-copies", "resyncing"}
        assert (await s.vol.heal("/f", resolve="source=b")).clean
        assert (await s.vol.heal()).clean
        assert s.tree("a")["/f"] == b"acknowledged"
        await s.assert_converged()


@pytest.mark.parametrize("seed", [0, *map(soak, range(1, 20))])
async def test_resync_ends_while_another_client_moves_and_removes_files(seed):
    rng, directories = random.Random(seed), ["/p", "/q", "/p/r"]
    async with shared_mirror(strict_writes=True) as shared:
        user, operator = shared.clients
        await user.vol.makedirs("/p/r")
        await user.vol.mkdir("/q")
        files = {f"{rng.choice(directories)}/old{number}": rng.randbytes(8) for number in range(12)}
        for path, data in files.items():
            await user.vol.write_bytes(path, data)
        shared.bricks["c"].crash()
        shared.bricks["c"].store.__init__()
        shared.bricks["c"].restart()
        await anyio.sleep(10)
        await operator.vol.admin.accept("link-c")
        await anyio.sleep(seed % 2 * 10)  # the user may not have admitted the disk yet

        async def heal():
            while operator.top.replicas.resyncing:
                await operator.vol.heal()

        assert operator.top.replicas.resyncing
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(heal)
            for number in itertools.takewhile(lambda _: operator.top.replicas.resyncing, itertools.count()):
                old, new = rng.choice(sorted(files)), f"{rng.choice(directories)}/{number}"
                files[new] = files.pop(old)
                if rng.random() < 0.5:
                    await user.vol.rename(old, new)
                else:
                    await user.vol.write_bytes(new, files[new])
                    await user.vol.unlink(old)
                await anyio.sleep(0.05)
        await user.cut("a")
        assert {path: await user.vol.read_bytes(path) for path in files} == files

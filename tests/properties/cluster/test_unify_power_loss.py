"""The namespace has made a rename durable before a child removes the file that it replaces."""

import errno
from random import Random

import pytest

from tests.support.cluster import replacing_renames as scenes
from tests.support.cluster.replacing_renames import SOURCES, TARGET, read_after_power_loss, synced_pool
from tests.support.cluster.unify_bench import FaultPlan, FaultyBrick, error_of, placement_violations, unified
from volgraph.graph import Translator, fail
from volgraph.graph.errors import is_outcome_unknown
from volgraph.graph.staging import staged_name

pytestmark = pytest.mark.anyio

each_source = pytest.mark.parametrize("source", SOURCES.values(), ids=SOURCES)
local_and_shared = pytest.mark.parametrize("shared", [False, True], ids=["local", "shared"])


@each_source
@local_and_shared
async def test_power_loss_during_rename_keeps_a_version(source, shared):
    await scenes.during_rename(source, shared)


@each_source
@local_and_shared
async def test_power_loss_after_recovery_keeps_a_version(source, shared):
    await scenes.after_recovery(source, shared)


@pytest.mark.parametrize("source", ["d/other", "e/other"])
@local_and_shared
async def test_power_loss_after_backlog_replay_keeps_a_version(source, shared):
    await scenes.after_replay(source, shared)


def test_put_on_served_mirrors_survives_power_loss_of_namespace():
    scenes.during_put_on_served_mirrors()


def before_sync(monkeypatch, action):
    def fsyncdir(brick, *args):
        if brick.name == "names":
            action()
        return Translator.fsyncdir(brick, *args)

    monkeypatch.setattr(FaultyBrick, "fsyncdir", fsyncdir)


@each_source
async def test_rename_that_namespace_loses_before_the_sync_fails_and_keeps_both_files(source, monkeypatch):
    disks, losses = await synced_pool(), []

    def lose_power_once():
        if disks.namespace.image()[f"/{TARGET}"].gfid == moved.gfid and not losses:
            losses.append(disks.namespace.lose("synced", Random(0)))

    moved = disks.namespace.image()[f"/{source}"]
    before_sync(monkeypatch, lose_power_once)
    async with unified(disks=disks, plan=FaultPlan(shared=True)) as bench:
        assert await error_of(bench.rename(source, TARGET)) == errno.ENOTCONN
        assert [await bench.read(path) for path in (TARGET, source)] == [b"old", b"new"]


@local_and_shared
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC, errno.ENOTCONN])
async def test_failed_sync_keeps_replaced_file_until_next_access(code, shared, monkeypatch):
    disks, errors = await synced_pool(), []

    def refuse():
        if errors:
            raise errors.pop()

    before_sync(monkeypatch, refuse)
    async with unified(disks=disks, plan=FaultPlan(shared=shared)) as bench:
        await bench.tree()
        errors.append(fail(code))
        with pytest.raises(OSError, check=is_outcome_unknown):
            await bench.rename("d/same", TARGET)
        assert await read_after_power_loss(disks) == b"old"

        assert await bench.read(TARGET) == b"new"
        assert await read_after_power_loss(disks) == b"new"
    assert placement_violations(disks) == []


async def test_namespace_that_cannot_sync_directories_still_replaces_files(monkeypatch):
    def refuse():
        raise fail(errno.EINVAL)

    disks = await synced_pool()
    before_sync(monkeypatch, refuse)
    async with unified(disks=disks) as bench:
        await bench.rename("d/other", TARGET)
        assert await bench.read(TARGET) == b"new"
    assert placement_violations(disks) == []


async def test_unsynced_file_that_replaces_another_survives_power_loss_of_all_members():
    disks = await synced_pool()
    async with unified(disks=disks) as bench:
        await bench.write("d/new", b"new")
        await bench.rename("d/new", TARGET)
        left = scenes.copy_of(disks)
    for store in left.children:
        store.lose("synced", Random(0))
    assert await read_after_power_loss(left) == b"new"


@pytest.mark.parametrize(
    ("source", "target", "syncs"),
    [
        ("new", "d/free", []),
        ("new", TARGET, [("c0", "fsync"), ("c0", "fsyncdir"), ("names", "fsyncdir")]),
        (staged_name(b"file", Random(0)).decode(), TARGET, [("c0", "fsyncdir"), ("names", "fsyncdir")]),
    ],
    ids=["free name", "replacement", "put"],
)
async def test_syncs_of_a_rename(source, target, syncs):
    async with unified(disks=await synced_pool()) as bench:
        await bench.write(source, b"new")
        bench.plan.seen.clear()
        await bench.rename(source, target)
        assert [each for each in bench.plan.seen if "sync" in each[1]] == syncs

"""A forgotten replica returns. It may have newer files, so the operator chooses between the versions."""

import errno

import pytest

from tests.support.cluster.bench import afr_of
from tests.support.cluster.identity_bench import accept_and_heal, mirror_of_stores, populated_stores, rejected
from volgraph.graph import State, fail
from volgraph.translators.cluster.afr.mirror.members import Reject
from volgraph.translators.cluster.afr.mirror.policy import Policy
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

NEWER = b"newer, and acknowledged"


async def with_a_newer_copy_forgotten() -> list[MemoryStore]:
    """Return three disks: b0 is forgotten, b1 has missed changes that b0 has, and b2 is a blank replacement."""
    stores = await populated_stores(3)
    async with mirror_of_stores(stores) as bench:
        for name in ("d/same", "d/gone", "d/again"):
            await bench.write(name, b"old")
        with bench.offline(1):
            await bench.write("d/f", NEWER)
            await bench.write("d/new", NEWER)
            await bench.unlink("d/gone")
            await bench.unlink("d/again")
            await bench.write("d/again", NEWER)
    stores[2] = MemoryStore()
    async with mirror_of_stores(stores, offline=[0]) as bench:
        await afr_of(bench).take_out("b0")
    return stores


@pytest.mark.slow
async def test_newer_files_on_forgotten_replica_become_conflicts_on_accept() -> None:
    stores = await with_a_newer_copy_forgotten()
    async with mirror_of_stores(stores) as bench:
        afr = afr_of(bench)
        assert afr.state is State.DOWN
        assert rejected(afr)["b0"] is Reject.REMOVED
        await afr.accept("b0")
        report = await afr.heal(full=True)

        assert {
            version.copy for item in report.split_brain for each in item.conflicts for version in each.versions
        } == {
            "b0",
            "b1",
        }
        for name in ("d/f", "d/again"):
            with pytest.raises(OSError) as caught:
                await bench.read(name)
            assert caught.value.errno == errno.EIO, "neither version may be served"
        assert await bench.read("d/new") == NEWER
        assert await bench.read("d/same") == await bench.read("d/gone") == b"old"

        await afr.accept("b2")
        await afr.heal(full=True)
        report = await afr.heal(full=True, policy=Policy("largest"))
        assert report.clean, report
        assert await bench.read("d/f") == await bench.read("d/again") == NEWER
        assert bench.images_equal()


async def test_empty_placeholder_on_new_disk_is_not_a_conflict_version() -> None:
    """It has the newest mtime, and would win."""
    stores = await with_a_newer_copy_forgotten()
    async with mirror_of_stores(stores) as bench:
        afr = afr_of(bench)
        await afr.accept("b0")
        await afr.heal(full=True)
        await afr.accept("b2")
        report = await afr.heal(full=True)
        versions = {version.copy for item in report.split_brain for each in item.conflicts for version in each.versions}
        assert versions == {"b0", "b1"}
        report = await afr.heal(full=True, policy=Policy("newest"))
        assert report.clean, report
        assert await bench.read("d/f") == NEWER


async def test_forgotten_replica_without_newer_files_is_resynced() -> None:
    stores = await populated_stores(2)
    async with mirror_of_stores(stores, offline=[1]) as bench:
        await bench.write("d/g", b"new")
        await afr_of(bench).take_out("b1")
    async with mirror_of_stores(stores) as bench:
        await accept_and_heal(bench, "b1")
        assert await bench.read("d/g") == b"new"


async def test_forgetting_fails_if_a_remaining_replica_goes_offline() -> None:
    async with mirror_of_stores(await populated_stores(3), offline=[2]) as bench:
        bench.links[0].refuse = lambda fop, args: bench.links[1].go_down() if fop == "setxattr" else None
        with pytest.raises(OSError) as caught:
            await afr_of(bench).take_out("b2")
        assert caught.value.errno == errno.ENOTCONN


async def test_removed_replica_keeps_blame_if_probe_fails_during_accept() -> None:
    """Without its superblock it would pass for a new disk, whose counters are cleared."""
    async with mirror_of_stores(await with_a_newer_copy_forgotten()) as bench:
        removed, source = bench.links[:2]
        before, usual = bench.pending_counters()[0], removed.refuse

        def reconnect(fop: str, args: object) -> None:
            if fop == "readdirp":
                source.refuse, removed.refuse = usual, lambda fop, args: fail(errno.EIO)
                removed.go_down()
                removed.come_up()
                removed.refuse = usual

        source.refuse = reconnect
        with pytest.raises(OSError) as caught:
            await afr_of(bench).accept("b0")
        assert caught.value.errno == errno.ENOTCONN
        assert before
        assert bench.pending_counters()[0] == before

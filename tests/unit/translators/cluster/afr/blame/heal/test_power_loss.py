"""Power loss on a mirror's bricks: fsynced data survives, and every difference is detected."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from tests.support.cluster.bench import NO_BACKGROUND, Bench, FaultyLink, afr_of
from tests.support.cluster.identity_bench import mirror_of_stores, rejected
from tests.support.cluster.power_loss import lose_power, sync_on_brick
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Graph, Loc
from volgraph.graph.xdata import SUSPECT_KEY
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.mirror.changelog import COUNTERS
from volgraph.translators.cluster.afr.mirror.membership.resync import TRUSTED
from volgraph.translators.cluster.unify import Unify
from volgraph.translators.storage.memory import Memory, MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def blame(bench: Bench, child: int, gfid: Gfid, other: int, *counters: int) -> None:
    value = COUNTERS.pack(*counters)
    await bench.bricks[child].setxattr(Call(), Loc(gfid), {f"trusted.afr.b{other}": value})


@pytest.mark.parametrize("losers", [(0,), (1,), (0, 1)])
async def test_replica_identities_survive_power_loss_after_first_use(losers: tuple[int, ...]) -> None:
    async with mirror_of_stores([MemoryStore(), MemoryStore()], **NO_BACKGROUND) as bench:
        lose_power(bench, *losers)

        assert afr_of(bench).replicas.up == {0, 1}
        assert not rejected(afr_of(bench))


async def test_accepted_replica_stays_admitted_after_power_loss() -> None:
    stores = [MemoryStore(), MemoryStore()]
    async with mirror_of_stores(stores, **NO_BACKGROUND):
        pass
    async with mirror_of_stores([stores[0], MemoryStore()], **NO_BACKGROUND) as bench:
        await afr_of(bench).accept("b1")
        lose_power(bench, 1)

        assert afr_of(bench).replicas.up == {0, 1}


async def test_full_heal_repairs_unrecorded_differences_after_total_power_loss() -> None:
    """Entries, data, sizes, modes and xattrs reached only one disk, and no changelog records that."""
    async with mirror_of_stores([MemoryStore(), MemoryStore()], **NO_BACKGROUND) as bench:
        for name in ("bytes", "size", "mode", "xattr", "same"):
            await bench.write(name, b"12345678")
            for child in (0, 1):
                await sync_on_brick(bench, child, (await bench.find(name)).gfid)
        for child in (0, 1):
            await sync_on_brick(bench, child, ROOT_GFID, is_dir=True)
        first, gfids = bench.bricks[0], {name: (await bench.find(name)).gfid for name in await bench.names()}
        await first.writev(Call(), Fd(gfids["bytes"]), b"other", 0)
        await first.writev(Call(), Fd(gfids["size"]), b"more", 8)
        await first.setxattr(Call(), Loc(gfids["xattr"]), {"user.a": b"1"})
        first.store.inodes[gfids["mode"]].restat(st_mode=0o100600)
        for gfid in gfids.values():
            await sync_on_brick(bench, 0, gfid)
        await bench.write("name", b"")
        await sync_on_brick(bench, 0, ROOT_GFID, is_dir=True)
        lose_power(bench, 0, 1)
        assert not bench.images_equal()
        assert not any(bench.pending_counters())

        report = await afr_of(bench).heal(full=True)

        assert report.clean, report
        assert bench.images_equal()
        assert not any(bench.pending_counters())
        assert gfids["same"] not in {item.gfid for item in report.healed}
        assert bench.bricks[1].image()["/size"].content == b"12345678more"
        assert "name" in await bench.names()
        assert not any(brick.store.suspect for brick in bench.bricks)


async def test_suspect_blaming_stale_replica_is_still_healed_from_trusted_one() -> None:
    async with mirror_of_stores([MemoryStore(), MemoryStore(), MemoryStore()], **NO_BACKGROUND) as bench:
        await bench.write("lost", b"text")
        for child in (0, 1):  # both blame the third replica
            await blame(bench, child, ROOT_GFID, 2, 1, 0, 1)
        await sync_on_brick(bench, 0, ROOT_GFID, is_dir=True)
        await bench.unlink("lost")
        lose_power(bench, 0)
        assert "/lost" in bench.bricks[0].image()

        report = await afr_of(bench).heal(full=True)

        assert report.clean, report
        assert bench.images_equal()
        assert not await bench.names()


async def test_suspect_data_source_is_not_trusted_for_metadata() -> None:
    async with mirror_of_stores([MemoryStore(), MemoryStore()], **NO_BACKGROUND) as bench:
        await bench.write("f", b"text")
        gfid = (await bench.find("f")).gfid
        await blame(bench, 0, gfid, 1, 1, 0, 0)
        for child in (0, 1):
            await sync_on_brick(bench, child, gfid)
            await sync_on_brick(bench, child, ROOT_GFID, is_dir=True)
        await bench.top.setxattr(bench.call, Loc(gfid), {"user.a": b"acked"})
        lose_power(bench, 0)
        assert bench.bricks[0].image()["/f"].xattrs == {}

        report = await afr_of(bench).heal(full=True)

        assert report.clean, report
        assert [brick.image()["/f"].xattrs for brick in bench.bricks] == [{"user.a": b"acked"}] * 2


async def overwrite(bench: Bench) -> None:
    fd = await bench.open("f", os.O_RDWR)
    await bench.top.writev(bench.call, fd, b"TEXT", 0)
    await bench.top.flush(bench.call, fd)
    bench.top.release(fd)


async def set_xattr(bench: Bench) -> None:
    await bench.top.setxattr(bench.call, Loc((await bench.find("f")).gfid), {"user.a": b"1"})


async def create_entry(bench: Bench) -> None:
    name = "new" if "new" not in await bench.names() else "newer"
    await bench.write(name, b"")


@pytest.mark.parametrize("change", [overwrite, set_xattr, create_entry])
async def test_blame_cleared_by_heal_stays_cleared_after_power_loss(
    change: Callable[[Bench], Awaitable[None]],
) -> None:
    """Together with the blame for what the crashed brick missed, it would cause a split-brain."""
    async with mirror_of_stores([MemoryStore(), MemoryStore()], **NO_BACKGROUND) as bench:
        await bench.write("f", b"text")
        for child in (0, 1):
            await sync_on_brick(bench, child, ROOT_GFID, is_dir=True)
        with bench.offline(0):
            await change(bench)
            for gfid in bench.bricks[1].store.marks():
                await sync_on_brick(bench, 1, gfid, is_dir=gfid == ROOT_GFID)
        assert (await afr_of(bench).heal()).clean
        with bench.offline(1):
            bench.bricks[1].crash("synced")
            assert not bench.bricks[1].store.marks()

            await change(bench)
            bench.bricks[1].restart()

        report = await afr_of(bench).heal(full=True)
        assert report.clean, report
        assert bench.images_equal()


async def test_healed_entries_and_xattrs_survive_power_loss_on_sink() -> None:
    """The sink is synced before its blame is cleared. Otherwise it could undo a change that was fsynced."""
    async with mirror_of_stores([MemoryStore(), MemoryStore()], **NO_BACKGROUND) as bench:
        await bench.write("f", b"text")
        await bench.write("gone", b"")
        gfid = (await bench.find("f")).gfid
        for child in (0, 1):
            await sync_on_brick(bench, child, gfid)
            await sync_on_brick(bench, child, ROOT_GFID, is_dir=True)
        with bench.offline(0):
            await bench.unlink("gone")
            await set_xattr(bench)
            await sync_on_brick(bench, 1, gfid)
            await sync_on_brick(bench, 1, ROOT_GFID, is_dir=True)
        assert (await afr_of(bench).heal()).clean

        lose_power(bench, 0, 1)

        assert "/gone" not in bench.bricks[0].image()
        assert bench.bricks[0].image()["/f"].xattrs == {"user.a": b"1"}
        assert bench.images_equal()


async def test_inner_mirror_that_lost_write_is_healed_by_outer_mirror() -> None:
    """Its two bricks are equal and have clean changelogs, so only the outer afr can detect the loss."""
    bricks = [Memory(f"m{number}") for number in range(4)]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    pairs = [blame_mirror(name, two, **NO_BACKGROUND) for name, two in (("left", links[:2]), ("right", links[2:]))]
    async with Graph(blame_mirror("top", pairs, **NO_BACKGROUND)) as graph:
        assert await graph.up(5)
        bench = Bench(graph, graph.top, links, bricks)
        await bench.write("f", b"text")
        for child in range(4):
            await sync_on_brick(bench, child, (await bench.find("f")).gfid)
            await sync_on_brick(bench, child, ROOT_GFID, is_dir=True)
        links[1].go_down()
        await bench.top.writev(bench.call, await bench.open("f"), b"more", 4)
        await bench.top.flush(bench.call, await bench.open("f"))
        lose_power(bench, 0)
        links[1].come_up()
        await graph.heard_from_all(5)
        assert [brick.image()["/f"].content for brick in bricks[:2]] == [b"text", b"text"]

        assert await bench.read("f") == b"textmore"
        for node in (*pairs, afr_of(bench)):
            report = await node.heal(full=True)
            assert report.clean, report

        assert bench.images_equal()
        assert not any(brick.store.suspect for brick in bricks)


@asynccontextmanager
async def unify_below_a_mirror() -> AsyncIterator[tuple[Bench, Afr, Afr]]:
    """Yield top = afr(pool, b4), where pool = unify(pair, b2; namespace b3) and pair = afr(b0, b1)."""
    bricks = [Memory(f"m{number}") for number in range(5)]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    pair = blame_mirror("pair", links[:2], self_heal_daemon=False)
    pool = Unify("pool", [pair, links[2]], namespace=links[3], scheduler="rr")
    top = blame_mirror("top", [pool, links[4]], self_heal_daemon=False)
    async with Graph(top) as graph:
        pool._scheduler.turn = 0
        await graph.heard_from_all(5)
        bench = Bench(graph, top, links, bricks)
        for name in ("f", "g"):  # one on the pair, one on b2
            await bench.write(name, b"text")
            for child in range(5):
                if f"/{name}" in bricks[child].image():
                    await sync_on_brick(bench, child, (await bench.find(name)).gfid)
        for child in range(5):
            await sync_on_brick(bench, child, ROOT_GFID, is_dir=True)
        yield bench, pair, top


async def append_to_files(bench: Bench) -> None:
    for name in ("f", "g"):
        await bench.top.writev(bench.call, await bench.open(name), b"more", 4)
        await bench.top.flush(bench.call, await bench.open(name))


async def check_healed(bench: Bench, *nodes: Afr) -> None:
    for name in ("f", "g"):
        assert await bench.read(name) == b"textmore"
    for node in nodes:
        report = await node.heal(full=True)
        assert report.clean, report
    assert not any(brick.store.suspect for brick in bench.bricks)
    assert not nodes[-1].suspects.children
    for brick in (bench.bricks[0], bench.bricks[1]):
        assert brick.image()["/f"].content == b"textmore"
    assert bench.bricks[2].image()["/g"].content == b"textmore"


async def test_outer_mirror_heals_write_lost_by_mirror_below_unify() -> None:
    async with unify_below_a_mirror() as (bench, pair, top):
        with bench.offline(1):
            await append_to_files(bench)
            lose_power(bench, 0)
        await bench.graph.heard_from_all(5)
        assert [bench.bricks[copy].image()["/f"].content for copy in (0, 1)] == [b"text", b"text"]
        assert top.suspects.children == {0}

        await check_healed(bench, pair, top)


@pytest.mark.slow
@pytest.mark.parametrize("loser", [2, 3], ids=["a child", "the namespace"])
async def test_unify_is_suspect_if_any_of_its_bricks_is(loser: int) -> None:
    async with unify_below_a_mirror() as (bench, pair, top):
        await append_to_files(bench)
        lose_power(bench, loser)
        await bench.graph.heard_from_all(5)
        assert top.suspects.children == {0}

        await check_healed(bench, pair, top)


async def test_clearing_suspect_flag_through_unify_skips_offline_brick() -> None:
    async with unify_below_a_mirror() as (bench, _, top):
        lose_power(bench, 2, 3)
        with bench.offline(2):
            await bench.graph.heard_from_all(5)
            await top.children[0].setxattr(Call(pid=-6), Loc(ROOT_GFID), {SUSPECT_KEY: TRUSTED})
            assert [brick.store.suspect for brick in bench.bricks] == [False, False, True, False, False]

        await bench.graph.heard_from_all(5)
        assert top.suspects.children == {0}
        with pytest.raises(PermissionError):
            await top.children[0].setxattr(Call(), Loc(ROOT_GFID), {SUSPECT_KEY: TRUSTED})


async def test_differing_replicas_are_healed_when_third_lacks_the_file() -> None:
    """Covers a missing file, and a file in a missing directory."""
    async with mirror_of_stores([MemoryStore(), MemoryStore(), MemoryStore()], **NO_BACKGROUND) as bench:
        for child in range(3):
            await sync_on_brick(bench, child, ROOT_GFID, is_dir=True)
        inside = await bench.mkdir("d")
        for path in ("f", "d/f"):
            await bench.write(path, b"12345678")
            gfid = (await bench.find(path)).gfid
            await bench.bricks[1].writev(Call(), Fd(gfid), b"other678", 0)
            for child in (0, 1):
                await sync_on_brick(bench, child, gfid)
        for child in (0, 1):
            await sync_on_brick(bench, child, inside, is_dir=True)
            await sync_on_brick(bench, child, ROOT_GFID, is_dir=True)
        lose_power(bench, 0, 1, 2)
        assert not bench.bricks[2].image().keys() & {"/f", "/d"}
        assert not any(bench.pending_counters())

        report = await afr_of(bench).heal(full=True)

        assert report.clean, report
        assert bench.images_equal()
        assert bench.bricks[2].image().keys() >= {"/f", "/d/f"}
        assert not any(bench.pending_counters())


async def test_differing_sources_are_reconciled_despite_blame_of_third_replica() -> None:
    """The second replica blames the first for every kind of change. No replica blames the third."""
    async with mirror_of_stores([MemoryStore(), MemoryStore(), MemoryStore()], **NO_BACKGROUND) as bench:
        await bench.write("f", b"12345678")
        gfid = (await bench.find("f")).gfid
        for child, new_gfid in ((1, b"one......number1"), (2, b"another..number2")):
            create_call = Call(xdata={"gfid-req": Gfid(new_gfid)})
            await bench.bricks[child].mknod(create_call, await bench.loc("z"), 0o100644, 0, 0)
        await bench.bricks[2].writev(Call(), Fd(gfid), b"other", 0)
        await bench.bricks[2].setxattr(Call(), Loc(gfid), {"user.a": b"1"})
        await blame(bench, 1, ROOT_GFID, 0, 1, 1, 1)
        await blame(bench, 1, gfid, 0, 1, 1, 0)
        for child in range(3):
            await sync_on_brick(bench, child, gfid)
            await sync_on_brick(bench, child, ROOT_GFID, is_dir=True)
        lose_power(bench, 0, 1, 2)

        report = await afr_of(bench).heal(full=True)

        assert report.clean, report
        assert bench.images_equal()
        assert not any(bench.pending_counters())
        assert bench.bricks[0].image()["/f"].content == b"12345678"
        assert bench.bricks[0].image()["/z"].gfid == b"one......number1"


async def test_differing_symlinks_and_devices_are_reported_as_split_brain() -> None:
    """No fop can repair them in place, so the operator decides."""
    async with mirror_of_stores([MemoryStore(), MemoryStore()], **NO_BACKGROUND) as bench:
        link = await bench.top.symlink(bench.call_with_gfid(), b"here", await bench.loc("link"), 0)
        device = await bench.top.mknod(bench.call_with_gfid(), await bench.loc("device"), 0o020600, 1, 0)
        for child in (0, 1):
            for gfid in (link.iatt.gfid, device.iatt.gfid):
                await sync_on_brick(bench, child, gfid)
            await sync_on_brick(bench, child, ROOT_GFID, is_dir=True)
        lose_power(bench, 0, 1)
        inodes = bench.bricks[1].store.inodes
        inodes[link.iatt.gfid].target = b"else"
        inodes[device.iatt.gfid].restat(st_rdev=2)

        report = await afr_of(bench).heal(full=True)

        assert {item.gfid for item in report.split_brain} == {link.iatt.gfid, device.iatt.gfid}
        assert all(brick.store.suspect for brick in bench.bricks)

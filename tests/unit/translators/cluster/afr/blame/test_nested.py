"""Nested mirrors: afr as a child of afr."""

import errno
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from tests.support.cluster.bench import Bench, FaultyLink
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Fd, Graph, Loc, NewAttributes, Translator, XattropKind, fail
from volgraph.translators.cluster.afr import Afr, HealReport
from volgraph.translators.cluster.afr.mirror.changelog import Kind, packed
from volgraph.translators.storage.memory import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@asynccontextmanager
async def binary_tree(**options: Any) -> AsyncIterator[Bench]:
    """Yield top = afr(left, right), where left = afr(b0, b1) and right = afr(b2, b3)."""
    options |= {"self_heal_daemon": False, "known_children": False}
    bricks = [Memory(f"m{number}") for number in range(4)]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    left, right = blame_mirror("left", links[:2], **options), blame_mirror("right", links[2:], **options)
    top = blame_mirror("top", [left, right], **options)
    async with Graph(top) as graph:
        yield Bench(graph, top, links, bricks)


async def heal_everything(bench: Bench) -> None:
    for afr in bench.graph.find(Afr):  # children first, so that the leaves agree before the outer mirror compares
        report = await afr.heal()
        assert report.clean, (afr.name, report)


async def heal_twice(bench: Bench) -> list[HealReport]:
    """Heal every level twice: an inner mirror reports what the outer one resolved only in its second pass."""
    for _ in range(2):
        reports = [await afr.heal() for afr in bench.graph.find(Afr)]
    return reports


async def test_write_reaches_all_four_leaves() -> None:
    async with binary_tree() as bench:
        await bench.mkdir("d")
        await bench.write("d/f", b"hello")

        assert bench.images_equal()
        for afr in reversed(bench.graph.find(Afr)):  # the outer mirror's post-op goes through the inner ones
            await afr.rest()
        assert not any(bench.pending_counters())


async def test_each_nesting_level_has_its_own_dirty_key() -> None:
    async with binary_tree() as bench:
        keys = [afr.replicas.keys.dirty for afr in bench.graph.find(Afr)]

        assert keys == ["trusted.afr.dirty", "trusted.afr.dirty", "trusted.afr.top.dirty"]


@pytest.mark.slow
@pytest.mark.parametrize("offline", [[0], [3], [0, 1], [0, 2], [1, 2, 3], [0, 1, 2]])
async def test_one_online_leaf_serves_and_later_heals_the_rest(offline: list[int]) -> None:
    async with binary_tree() as bench:
        await bench.mkdir("d")
        await bench.write("d/f", b"old")
        await bench.write("d/gone", b"x")
        for number in offline:
            bench.links[number].go_down()
        await bench.write("d/f", b"new")
        await bench.mkdir("e")
        await bench.rename("d/gone", "e/kept")
        assert await bench.read("d/f") == b"new"
        for number in offline:
            bench.links[number].come_up()
        assert await bench.read("d/f") == b"new"
        await heal_everything(bench)

        assert bench.images_equal()
        assert not any(bench.pending_counters())


async def test_mkdir_fails_with_enotconn_when_all_leaves_are_offline() -> None:
    async with binary_tree() as bench:
        for link in bench.links:
            link.go_down()
        with pytest.raises(OSError) as caught:
            await bench.mkdir("d")

        assert caught.value.errno == errno.ENOTCONN


async def test_inner_mirror_refuses_writes_to_its_own_changelog_keys() -> None:
    async with binary_tree() as bench:
        left: Translator = bench.graph.node("left")
        root = Loc(await bench.mkdir("d"))
        with pytest.raises(OSError) as caught:
            await left.xattrop(Call(), root, XattropKind.ADD_ARRAY, {"trusted.afr.dirty": bytes(12)})
        assert caught.value.errno == errno.EINVAL
        assert "afr-dirty-xattr" in caught.value.__notes__[0]
        with pytest.raises(PermissionError):
            await left.setxattr(Call(), root, {"trusted.afr.b0": bytes(12)})


async def test_outer_blame_counts_although_no_inner_replica_is_fully_good() -> None:
    """Only the left pair records that the right pair missed a write.

    One of its replicas missed that blame, and the other missed the data. Both are needed, so reads fail until they are
    healed.
    """
    async with binary_tree() as bench:
        await bench.write("f", b"old")
        fd = await bench.open("f")
        b0, b1, b2, b3 = bench.links
        for link in (b2, b3):
            link.refuse = lambda name, args: fail(errno.EIO, "right")

        def refuse_outer_blame(name: str, args: tuple[Any, ...]) -> OSError | None:
            return fail(errno.EIO, "b1") if name == "fxattrop" and any(args[-1].get("trusted.afr.right", b"")) else None

        b1.refuse = refuse_outer_blame
        await bench.top.writev(bench.call, fd, b"new", 0)
        for link in (b1, b2, b3):
            link.refuse = lambda name, args: None
        b0.refuse = lambda name, args: fail(errno.EIO, "b0") if name == "fsync" else None
        await bench.top.flush(bench.call, fd)
        b0.refuse = lambda name, args: None

        with pytest.raises(OSError) as refused:
            await bench.read("f")
        assert refused.value.errno == errno.EIO
        await heal_everything(bench)
        assert await bench.read("f") == b"new"
        assert bench.images_equal()


async def test_strict_reads_do_not_block_heal_of_suspect_inner_mirror() -> None:
    """Its first replica, which every quorum needs, has lost power."""
    bricks = [Memory(f"b{number}") for number in range(4)]
    options: dict[str, Any] = {"quorum_type": "auto", "strict_reads": True, "self_heal_daemon": False}
    pairs = [blame_mirror(name, two, **options) for name, two in (("left", bricks[:2]), ("right", bricks[2:]))]
    top = blame_mirror("top", pairs, **options)
    async with Graph(top) as graph:
        await graph.heard_from_all(5)
        bench = Bench(graph, top, [], bricks)
        await bench.write("f", b"text")
        bricks[2].crash("synced")
        await bench.write("g", b"more")
        bricks[2].restart()
        for afr in graph.find(Afr):
            await afr.heal(full=True)

        assert not any(brick.store.suspect for brick in bricks)
        assert bench.images_equal()
        assert not any(bench.pending_counters())
        assert await bench.read("f") == b"text"


async def test_outer_heal_reinspects_file_after_inner_mirror_resolves_it() -> None:
    """A write of unknown outcome extended only one replica, and the pair reports the size of the other."""
    async with binary_tree(read_hash_mode=0) as bench:
        await bench.write("f", b"old")
        gfid = (await bench.find("f")).gfid
        left = bench.bricks[:2]
        await left[1].writev(Call(), Fd(gfid), b" and new", 3)
        for brick, key in [
            *((brick, "trusted.afr.dirty") for brick in left),
            *((b, "trusted.afr.top.dirty") for b in bench.bricks),
        ]:
            await brick.xattrop(Call(), Loc(gfid), XattropKind.ADD_ARRAY, {key: packed(Kind.DATA, 1)})
        report = await bench.graph.find(Afr)[2].heal()
        assert report.clean, report

        assert bench.images_equal()
        assert await bench.read("f") == b"old and new"


# --- split-brain in one pair, while the other pair is good -----------------------------------------------------------


async def split_right_pair(bench: Bench) -> Fd:
    """Make each replica of the right pair miss a different write. The left pair gets both."""
    await bench.write("f", b"....")
    fd = await bench.open("f")
    for offline, data, offset in ((3, b"one", 0), (2, b"two", 1)):
        bench.links[offline].go_down()
        await bench.top.writev(bench.call, fd, data, offset)
        await bench.top.flush(bench.call, fd)
        bench.links[offline].come_up()
    report = await (right := bench.graph.find(Afr)[1]).heal()
    assert right.name == "right"
    assert [item.gfid for item in report.split_brain] == [fd.gfid]
    return fd


@pytest.mark.slow
@pytest.mark.parametrize("then", ["nothing", "a write"])
async def test_inner_data_split_brain_is_healed_from_good_pair(then: str) -> None:
    async with binary_tree() as bench:
        fd = await split_right_pair(bench)
        if then == "a write":
            await bench.top.writev(bench.call, fd, b"w", 0)
        afrs = bench.graph.find(Afr)
        reports = [await afr.heal() for afr in afrs]
        assert reports[2].clean, reports[2]

        assert await bench.read("f") == (b"otwo" if then == "nothing" else b"wtwo")
        assert bench.images_equal()
        assert not any(bench.pending_counters())
        for afr in afrs:
            assert (await afr.heal()).clean


async def test_inner_metadata_split_brain_is_healed_from_good_pair() -> None:
    async with binary_tree() as bench:
        gfid = await bench.mkdir("d")
        for offline, mode in ((3, 0o700), (2, 0o711)):
            bench.links[offline].go_down()
            await bench.top.setattr(bench.call, Loc(gfid), NewAttributes(mode=mode))
            bench.links[offline].come_up()
        reports = await heal_twice(bench)

        assert all(report.clean for report in reports)
        assert bench.images_equal()
        assert not any(bench.pending_counters())


async def test_inner_metadata_heal_also_resolves_one_replicas_unfinished_write() -> None:
    """Only the last brick applied a write whose client died. It then missed a chmod."""
    async with binary_tree(read_hash_mode=0) as bench:
        await bench.write("f", b"old")
        fd, others, last = await bench.open("f"), bench.links[:3], bench.links[3]
        for link in others:
            link.go_down()
        written: list[str] = []
        last.refuse = lambda name, args: fail(errno.ENOTCONN, "dead") if "writev" in written else written.append(name)
        with pytest.raises(OSError):
            await bench.top.writev(bench.call, fd, b"new and more", 0)
        last.go_down()
        last.refuse = lambda name, args: None
        for link in others:
            link.come_up()
        await bench.top.setattr(bench.call, Loc(fd.gfid), NewAttributes(mode=0o711))
        last.come_up()
        reports = await heal_twice(bench)

        assert all(report.clean for report in reports)
        assert bench.images_equal()
        assert not any(bench.pending_counters())


async def test_inner_split_brain_is_not_resolved_while_third_replica_offline() -> None:
    """The offline replica missed nothing, and has the latest change. Only its own changelog shows that."""
    bricks = [Memory(f"m{number}") for number in range(4)]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    options: dict[str, Any] = {"self_heal_daemon": False, "known_children": False, "quorum_type": "none"}
    top = blame_mirror("top", (links[0], blame_mirror("right", links[1:], **options)), **options)
    async with Graph(top) as graph:
        bench = Bench(graph, top, links, bricks)
        gfid = await bench.mkdir("d")
        for offline, mode in (((2,), 0o700), ((1,), 0o711), ((0, 1, 2), 0o755)):
            for number in offline:
                links[number].go_down()
            await top.setattr(bench.call, Loc(gfid), NewAttributes(mode=mode))
            for number in offline:
                links[number].come_up()
        with bench.offline(3):
            for afr in graph.find(Afr):
                await afr.heal()
        reports = await heal_twice(bench)

        assert all(report.clean for report in reports), reports
        assert (await top.stat(bench.call, Loc(gfid))).iatt.mode & 0o777 == 0o755
        assert bench.images_equal()
        assert not any(bench.pending_counters())


async def test_inner_mirror_with_offline_replica_is_not_a_heal_source() -> None:
    """The left pair's online replica blames the right pair, which has a different write."""
    async with binary_tree() as bench:
        await bench.write("f", b"....")
        b0, b1, b2, b3 = bench.links
        for offline, data, offset in (((b0, b2, b3), b"one", 0), ((b1,), b"two", 1)):
            for link in offline:
                link.go_down()
            fd = await bench.open("f")
            await bench.top.writev(bench.call, fd, data, offset)
            await bench.top.flush(bench.call, fd)
            for link in offline:
                link.come_up()
        with bench.offline(0):
            for afr in bench.graph.find(Afr):
                await afr.heal()
        reports = await heal_twice(bench)

        assert reports[0].split_brain
        contents = [brick.store.inodes[fd.gfid].contents.read(0, 4) for brick in bench.bricks]
        assert contents == [b".two", b"one.", b".two", b".two"]


async def test_inner_split_brain_holding_unique_write_is_not_overwritten() -> None:
    """One replica applied a write while the other pair was offline, and only its changelog records that."""
    async with binary_tree() as bench:
        b0, b1, b2, b3 = bench.links
        await bench.write("f", b"....")
        for offline, data in (((b0, b1, b2), b"one"), ((b3,), b"two")):
            for link in offline:
                link.go_down()
            fd = await bench.open("f")
            await bench.top.writev(bench.call, fd, data, 0)
            await bench.top.flush(bench.call, fd)
            for link in offline:
                link.come_up()
        contents = [brick.store.inodes[fd.gfid].contents.read(0, 4) for brick in bench.bricks]
        reports = await heal_twice(bench)

        assert reports[1].split_brain
        with pytest.raises(OSError, match="Input/output error"):
            await bench.read("f")
        assert [brick.store.inodes[fd.gfid].contents.read(0, 4) for brick in bench.bricks] == contents
        assert contents == [b"two.", b"two.", b"two.", b"one."]


@pytest.mark.slow
@pytest.mark.parametrize("fop", range(0, 95, 5))
async def test_inner_split_brain_heal_can_resume_after_any_fop(fop: int) -> None:
    """Until the next heal completes it, the file is read from the other pair."""
    async with binary_tree() as bench:
        await split_right_pair(bench)
        seen = itertools.count()

        def broken(name: str, args: tuple[Any, ...]) -> OSError | None:
            changes = name in (
                "xattrop",
                "fxattrop",
                "setattr",
                "setxattr",
                "removexattr",
                "writev",
                "ftruncate",
                "fsync",
            )
            return fail(errno.EIO, "broken off") if changes and next(seen) >= fop else None

        for link in bench.links:
            link.refuse = broken
        top = bench.graph.find(Afr)[2]
        await top.heal()
        for link in bench.links:
            link.refuse = lambda name, args: None
        assert await bench.read("f") == b"otwo"
        for _ in range(3):
            reports = [await afr.heal() for afr in bench.graph.find(Afr)]

        assert all(report.clean for report in reports), reports
        assert await bench.read("f") == b"otwo"
        assert bench.images_equal()
        assert not any(bench.pending_counters())


async def test_outer_heal_repairs_inner_suspect_before_trusting_the_pair() -> None:
    """The outer mirror sees only the replica that lost nothing."""
    bricks = [Memory(f"b{number}") for number in range(4)]
    options: dict[str, Any] = {"quorum_type": "auto", "self_heal_daemon": False}
    pairs = [blame_mirror(name, two, **options) for name, two in (("left", bricks[:2]), ("right", bricks[2:]))]
    top = blame_mirror("top", pairs, **options)
    async with Graph(top) as graph:
        await graph.heard_from_all(5)
        bench = Bench(graph, top, [], bricks)
        await bench.write("f", b"text")
        gfid = (await bench.find("f")).gfid
        for brick in bricks:
            await brick.fsync(Call(), Fd(gfid))
            await brick.fsyncdir(Call(), Fd(ROOT_GFID, is_dir=True))
        await top.setxattr(bench.call, Loc(gfid), {"user.colour": b"red"})
        await top.rest()
        bricks[2].crash("synced")
        bricks[2].restart()
        assert bricks[2].image() != bricks[3].image()
        assert (await top.heal(full=True)).clean

        assert not any(brick.store.suspect for brick in bricks)
        assert bench.images_equal()
        assert not any(bench.pending_counters())

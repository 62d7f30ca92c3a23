"""Entry heal: a renamed object is moved with its contents, and unknown outcomes are resolved."""

import errno
import os
from typing import Any

import pytest

from tests.support.cluster.bench import Bench, afr_of, heal_and_check, mirror
from volgraph.graph import ROOT_GFID, Call, Fd, Loc, fail
from volgraph.graph.xdata import OUT_OF_BAND

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def heal_all(bench: Bench) -> None:
    for link in bench.links:
        link.refuse = lambda name, args: None
    bench.reconnect_all()
    await heal_and_check(bench)


async def only_the_last_copy_has(bench: Bench, path: str, content: bytes) -> None:
    """Write twice, without b1 and then without b0, so that only b2 has both writes."""
    await bench.write(path, b"first")
    fd = await bench.open(path)
    for missing, data in ((1, b"A"), (0, b"B")):
        with bench.offline(missing):
            await bench.top.writev(bench.call, fd, data, missing)

    assert bench.bricks[2].image()["/" + path].content == content


@pytest.mark.parametrize("target", ["n", "d/n"])
async def test_heal_of_missed_rename_preserves_only_good_copy(target: str) -> None:
    async with mirror(3) as bench:
        await bench.mkdir("d")
        await bench.write(target, b"replaced")
        await only_the_last_copy_has(bench, "f", b"BArst")
        bench.links[2].go_down()
        await bench.rename("f", target)

        await heal_all(bench)
        assert await bench.read(target) == b"BArst"


async def test_heal_of_directory_move_preserves_only_good_copy_inside() -> None:
    async with mirror(3) as bench:
        for path in ("a", "b", "a/d"):
            await bench.mkdir(path)
        await only_the_last_copy_has(bench, "a/d/f", b"BArst")
        bench.links[2].go_down()
        await bench.rename("a/d", "b/moved")

        await heal_all(bench)
        assert await bench.read("b/moved/f") == b"BArst"


async def test_file_moved_out_of_removed_directory_keeps_only_good_copy() -> None:
    async with mirror(3) as bench:
        await bench.mkdir("doomed")
        await only_the_last_copy_has(bench, "doomed/f", b"BArst")
        bench.links[2].go_down()
        await bench.rename("doomed/f", "saved")
        await bench.rmdir("doomed")

        await heal_all(bench)
        assert await bench.read("saved") == b"BArst"


async def test_heal_swaps_exchanged_entries_without_recreating_inodes() -> None:
    async with mirror() as bench:
        await bench.write("a", b"1")
        await bench.mkdir("b")
        await bench.write("b/inside", b"2")
        bench.links[1].go_down()
        for old, new in (("a", "t"), ("b", "a"), ("t", "b")):
            await bench.rename(old, new)
        inodes = {bench.bricks[1].store.inodes[(await bench.find(name)).gfid] for name in ("a", "b", "a/inside")}

        await heal_all(bench)
        assert inodes == {
            bench.bricks[1].store.inodes[(await bench.find(name)).gfid] for name in ("a", "b", "a/inside")
        }


async def test_heal_of_missed_unlink_keeps_other_hard_links() -> None:
    async with mirror() as bench:
        await bench.write("a", b"x")
        await bench.top.link(bench.call, Loc((await bench.find("a")).gfid), await bench.loc("b"))
        bench.links[1].go_down()
        await bench.unlink("a")

        await heal_all(bench)
        assert await bench.names() == ["b"]


async def test_quorum_unlink_wins_although_stale_replica_blames_a_third() -> None:
    async with mirror(3) as bench:
        await bench.write("f", b"x")
        with bench.offline(2):
            await bench.write("f", b"known to two")
        bench.links[1].go_down()
        await bench.unlink("f")

        await heal_all(bench)
        assert await bench.names() == []


async def test_gfid_conflict_does_not_block_heal_of_sibling_entries() -> None:
    async with mirror(3) as bench:
        for content, brick in zip((b"one", b"two"), bench.bricks, strict=False):  # out of band
            made = await brick.mknod(bench.call_with_gfid(), Loc(parent=ROOT_GFID, name=b"n3"), 0o100644, 0, 0)
            await brick.writev(Call(client=OUT_OF_BAND), Fd(made.iatt.gfid, os.O_RDWR), content, 0)
        with bench.offline(2):
            for number in (1, 2, 4, 5):
                await bench.write(f"n{number}", b"x")
        report = await afr_of(bench).heal()

        assert [item.gfid for item in report.split_brain] == [ROOT_GFID]
        assert "n3" in report.split_brain[0].reason
        assert set(bench.bricks[2].image()) == {"/", "/n1", "/n2", "/n4", "/n5"}


# --- unknown outcomes ------------------------------------------------------------------------------------------------


def force_unknown_outcome(bench: Bench, done_on: int, fop: str) -> None:
    """Apply the next such fop on one replica only, and then lose all connections."""
    started: list[str] = []

    def lost(number: int, name: str) -> OSError | None:
        if name == fop:
            started.append(name)
            return None if number == done_on else fail(errno.ENOTCONN)
        return fail(errno.ENOTCONN) if started and name == "xattrop" else None

    for number, link in enumerate(bench.links):
        link.refuse = lambda name, args, number=number: lost(number, name)  # type: ignore[misc]


@pytest.mark.parametrize("copies", [2, 3])
@pytest.mark.parametrize("done_on", [0, 1])
@pytest.mark.parametrize("kind", ["file", "directory"])
@pytest.mark.parametrize("new", ["new", "there", "d/new"])
async def test_rename_with_unknown_outcome_heals_atomically(copies: int, done_on: int, kind: str, new: str) -> None:
    async with mirror(copies, quorum_type="auto" if copies > 2 else "none") as bench:
        await bench.mkdir("d")
        if kind == "file":
            await bench.write("old", b"x")
            await bench.write("there", b"replaced")
        else:
            await bench.mkdir("old")
            await bench.mkdir("there")
        force_unknown_outcome(bench, done_on, "rename")
        moved, replaced = (await bench.find("old")).gfid, (await bench.find("there")).gfid
        with pytest.raises(OSError):
            await bench.rename("old", new)

        await heal_all(bench)
        found: dict[Any, str] = {}
        for path in ("old", "there", "d/new", "new"):
            try:
                found[(await bench.find(path)).gfid] = path
            except FileNotFoundError:
                continue
        happened = {moved: new} if new == "there" else {moved: new, replaced: "there"}
        assert found in ({moved: "old", replaced: "there"}, happened)


@pytest.mark.parametrize("fop", ["create", "unlink"])
async def test_entry_exists_after_create_or_unlink_with_unknown_outcome(fop: str) -> None:
    async with mirror(3) as bench:
        await bench.write("f", b"x")
        force_unknown_outcome(bench, 1, fop)
        with pytest.raises(OSError):
            await (bench.create("new") if fop == "create" else bench.unlink("f"))

        await heal_all(bench)
        assert await bench.names() == (["f", "new"] if fop == "create" else ["f"])


async def test_temporary_name_reused_while_replica_is_stale_is_not_resurrected() -> None:
    """The journal entry for the name describes an earlier file, which this replica never had."""
    async with mirror() as bench:
        await bench.write("kept", b"old")
        with bench.offline(1):
            for _ in range(2):
                await bench.write("lock", b"earlier")
                await bench.unlink("lock")
            await bench.write("other", b"new")
            await bench.rename("other", "kept")
        await bench.write("lock", b"newest")
        await bench.rename("lock", "kept")
        assert (await afr_of(bench).heal()).clean

        assert await bench.names() == ["kept"]
        assert await bench.read("kept") == b"newest"
        assert bench.images_equal()

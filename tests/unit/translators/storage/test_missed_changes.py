"""The record of changes that other copies missed: the same cases for each kind of brick, behind a server and below
cluster/unify."""

import errno
import os
from pathlib import Path

import pytest

from tests.support.storage.bricks import fails
from tests.support.storage.journals import DOWN, KEY_B, KEY_C, KINDS, NEW, OLD, UP, ZERO, B, C, Disk
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Loc, Removed, Renamed, XattropKind
from volgraph.graph.xdata import MISSED_KEY, PRE_IMAGE_KEY
from volgraph.testing.conformance.harness import at
from volgraph.translators.common.missed_changes import (
    MOVED,
    NOTHING,
    MissedChange,
    PreImage,
    ours,
    pack,
    page_of,
    unpack,
)

pytestmark = pytest.mark.anyio


@pytest.fixture(params=KINDS)
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Disk:
    return Disk(request.param, tmp_path)


async def test_the_first_that_is_said_of_a_name_and_a_copy_counts(disk: Disk) -> None:
    async with disk.brick() as hand:
        await hand.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"x", B, OLD))
        await hand.count(ROOT_GFID, {KEY_B: UP, KEY_C: UP}, MissedChange(b"x", B, NEW), MissedChange(b"x", C, NEW))
        await hand.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"a", B, NOTHING))

        assert await hand.record(ROOT_GFID) == [
            MissedChange(b"a", B, NOTHING),
            MissedChange(b"x", B, OLD),
            MissedChange(b"x", C, NEW),
        ]


async def test_what_a_copy_holds_of_our_own_work_replaces_what_a_file_held(disk: Disk) -> None:
    """But it does not say at which name the copy has the file."""
    async with disk.brick() as hand:
        file = await hand.file(b"x")
        for gfid, name in ((file, b""), (ROOT_GFID, b"x")):
            await hand.count(gfid, {KEY_B: UP, KEY_C: UP}, MissedChange(name, B, OLD), MissedChange(name, C, OLD))
            await hand.count(gfid, {KEY_B: ZERO}, MissedChange(name, B, ours(NEW.gfid)), MissedChange(name, C, NEW))
            await hand.count(gfid, {KEY_B: UP}, MissedChange(name, B, NEW))

        assert await hand.record(file) == [MissedChange(b"", B, ours(NEW.gfid)), MissedChange(b"", C, OLD)]
        assert await hand.record(ROOT_GFID) == [MissedChange(b"x", B, OLD), MissedChange(b"x", C, OLD)]


async def test_a_removed_file_is_recorded_by_itself_if_its_place_on_the_copy_is_not_known(disk: Disk) -> None:
    """The copy has missed an earlier change of the name."""
    async with disk.brick() as hand:
        files = {name: await hand.file(name) for name in (b"x", b"y", b"stays")}
        last = {name: PreImage(gfid, 9, 9_000_000) for name, gfid in files.items()}
        await hand.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"x", B, NOTHING), MissedChange(b"stays", B, NOTHING))
        for name in (b"x", b"y"):
            await hand.top.unlink(Call(), at(ROOT_GFID, name))
        await hand.count(ROOT_GFID, {KEY_B: UP}, *(MissedChange(name, B, stood) for name, stood in last.items()))
    async with disk.brick() as hand:
        own = {name: await hand.record(gfid) for name, gfid in files.items()}
        assert own == {b"x": [MissedChange(b"", B, last[b"x"])], b"y": [], b"stays": []}

        for change in (DOWN, DOWN, UP):  # the copy was healed, and misses something again
            await hand.count(ROOT_GFID, {KEY_B: change})
        assert await hand.record(files[b"x"]) == []


async def test_what_is_left_from_before_a_copy_was_healed_counts_no_more(disk: Disk) -> None:
    async with disk.brick() as hand:
        await hand.count(ROOT_GFID, {KEY_B: UP, KEY_C: UP}, MissedChange(b"x", B, OLD), MissedChange(b"x", C, OLD))
        await hand.count(ROOT_GFID, {"trusted.afr.dirty": UP})
        assert len(await hand.record(ROOT_GFID)) == 2
        await hand.count(ROOT_GFID, {KEY_B: DOWN})
        assert await hand.record(ROOT_GFID) == [MissedChange(b"x", C, OLD)]

        await hand.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"x", B, NEW), MissedChange(b"y", B, NEW))
        assert await hand.record(ROOT_GFID) == [
            MissedChange(b"x", B, NEW),
            MissedChange(b"x", C, OLD),
            MissedChange(b"y", B, NEW),
        ]

        await hand.count(ROOT_GFID, {KEY_B: DOWN, KEY_C: DOWN})
        await hand.count(ROOT_GFID, {KEY_C: UP})
        assert await hand.record(ROOT_GFID) == []


async def test_a_count_that_is_refused_forgets_and_records_nothing(disk: Disk) -> None:
    async with disk.brick() as hand:
        await hand.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"x", B, OLD))
        with fails(errno.EOVERFLOW):
            await hand.count(ROOT_GFID, {KEY_C: DOWN, KEY_B: DOWN}, MissedChange(b"y", C, NEW))
        assert await hand.record(ROOT_GFID) == [MissedChange(b"x", B, OLD)]


async def test_the_record_of_a_directory_outlives_it(disk: Disk) -> None:
    async with disk.brick() as hand:
        directory = await hand.directory(b"d")
        await hand.count(directory, {KEY_B: UP}, MissedChange(b"x", B, OLD))
        await hand.top.rmdir(Call(), at(ROOT_GFID, b"d"))
        assert await hand.record(directory) == [MissedChange(b"x", B, OLD)]
    async with disk.brick() as hand:
        assert await hand.record(directory) == [MissedChange(b"x", B, OLD)]
        await hand.forget(directory)
        assert await hand.record(directory) == []


async def test_what_a_file_held_is_known_as_long_as_it_has_a_name(disk: Disk) -> None:
    async with disk.brick() as hand:
        files = [await hand.file(name) for name in (b"unlinked", b"replaced", b"open", b"stays")]
        for file in files:
            await hand.count(file, {KEY_B: UP}, MissedChange(b"", B, OLD))
        await hand.top.link(Call(), Loc(files[0]), at(ROOT_GFID, b"second"))
        await hand.top.unlink(Call(), at(ROOT_GFID, b"unlinked"))
        assert await hand.record(files[0]) == [MissedChange(b"", B, OLD)]

        await hand.top.unlink(Call(), at(ROOT_GFID, b"second"))
        await hand.file(b"new")
        await hand.top.rename(Call(), at(ROOT_GFID, b"new"), at(ROOT_GFID, b"replaced"))
        fd = Fd(files[2], os.O_RDWR)
        await hand.top.open(Call(), Loc(files[2]), os.O_RDWR, fd)
        await hand.top.unlink(Call(), at(ROOT_GFID, b"open"))
        call = Call(xdata={MISSED_KEY: pack([MissedChange(b"", C, OLD)])})
        await hand.top.fxattrop(call, fd, XattropKind.ADD_ARRAY, {KEY_C: UP})
        hand.top.release(fd)
        assert [await hand.record(file) for file in files] == [[], [], [], [MissedChange(b"", B, OLD)]]
    async with disk.brick() as hand:
        assert [await hand.record(file) for file in files] == [[], [], [], [MissedChange(b"", B, OLD)]]


async def test_an_open_file_is_counted_with_what_it_held(disk: Disk) -> None:
    async with disk.brick() as hand:
        fd = await hand.created(b"f")
        call = Call(xdata={MISSED_KEY: pack([MissedChange(b"", B, OLD)])})
        await hand.top.fxattrop(call, fd, XattropKind.ADD_ARRAY, {KEY_B: UP})
        assert await hand.record(fd.gfid) == [MissedChange(b"", B, OLD)]
        hand.close(fd)


async def test_any_name_can_be_missed_and_what_is_none_is_passed_over(disk: Disk) -> None:
    names = sorted([b"\n", b"n" * 255, b"\xff\xfe", b"a,b:c", b" "])
    sound = [MissedChange(name, B, OLD) for name in names]
    other = [MissedChange(name, B, OLD) for name in (b"..", b".", b"../x", b"a/b", b"\0", b"n" * 256)]
    other += [MissedChange(b"x", copy, OLD) for copy in ("", "../../../x", "a,b:c", B + "0", B.upper() + "\u0666")]
    async with disk.brick() as hand:
        await hand.count(ROOT_GFID, {KEY_B: UP}, *other, *sound)
        assert await hand.record(ROOT_GFID) == sound
        await hand.top.xattrop(Call(xdata={MISSED_KEY: 7}), ROOT_LOC, XattropKind.ADD_ARRAY, {KEY_B: UP})
    async with disk.brick() as hand:
        assert await hand.record(ROOT_GFID) == sound


async def test_a_page_read_after_a_change_has_the_change(disk: Disk) -> None:
    async with disk.brick() as hand:
        await hand.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"a", B, OLD))
        [first] = await hand.record(ROOT_GFID)
        await hand.top.getxattr(Call(xdata={MISSED_KEY: page_of(ROOT_GFID)}), ROOT_LOC, MISSED_KEY)
        await hand.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"b", B, OLD))
        call = Call(xdata={MISSED_KEY: page_of(ROOT_GFID, first)})
        page = (await hand.top.getxattr(call, ROOT_LOC, MISSED_KEY)).values[MISSED_KEY]
        assert list(unpack(page)) == [MissedChange(b"b", B, OLD)]


async def test_for_others_than_the_system_there_is_no_record(disk: Disk) -> None:
    async with disk.brick() as hand:
        await hand.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"x", B, OLD))
        await hand.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"y", B, OLD), uid=1000)
        assert await hand.record(ROOT_GFID) == [MissedChange(b"x", B, OLD)]

        asking = {MISSED_KEY: page_of(ROOT_GFID)}
        for call, loc in (
            (Call(uid=1000, xdata=asking), ROOT_LOC),
            (Call(), ROOT_LOC),
            (Call(xdata=asking), Loc(await hand.directory(b"d"))),
        ):
            with fails(errno.ENODATA):
                await hand.top.getxattr(call, loc, MISSED_KEY)
        with pytest.raises(OSError):
            await hand.top.removexattr(Call(uid=1000, xdata=asking), ROOT_LOC, MISSED_KEY)
        with fails(errno.EINVAL):
            await hand.top.getxattr(Call(xdata={MISSED_KEY: b"short"}), ROOT_LOC, MISSED_KEY)
        assert MISSED_KEY not in (await hand.top.getxattr(Call(), ROOT_LOC, None)).values
        assert await hand.record(ROOT_GFID) == [MissedChange(b"x", B, OLD)]


async def test_a_caller_that_removes_or_replaces_an_object_is_told_what_it_was(disk: Disk) -> None:
    asking = Call(xdata={PRE_IMAGE_KEY: 1})
    async with disk.brick() as hand:
        names = (b"unlinked", b"replaced", b"moved")
        for name in names:
            await hand.file(name, name)
        directories = [await hand.directory(name) for name in (b"removed", b"under", b"over")]
        attributes = [(await hand.top.lookup(Call(), at(ROOT_GFID, name))).iatt for name in names]
        unlinked, replaced, moved = (PreImage.from_text(PreImage.of(iatt).text) for iatt in attributes)
        await hand.count(unlinked.gfid, {KEY_B: UP}, MissedChange(b"", B, OLD))

        reply: Removed | Renamed = await hand.top.unlink(asking, at(ROOT_GFID, b"unlinked"))
        assert told(reply) == [MissedChange(b"", "", unlinked), MissedChange(b"", B, OLD)]
        reply = await hand.top.rename(asking, at(ROOT_GFID, b"moved"), at(ROOT_GFID, b"replaced"))
        assert told(reply) == [MissedChange(b"", "", replaced), MissedChange(MOVED, "", moved)]
        reply = await hand.top.rmdir(asking, at(ROOT_GFID, b"removed"))
        assert told(reply) == [MissedChange(b"", "", PreImage(directories[0]))]
        reply = await hand.top.rename(asking, at(ROOT_GFID, b"over"), at(ROOT_GFID, b"under"))
        assert told(reply) == [
            MissedChange(b"", "", PreImage(directories[1])),
            MissedChange(MOVED, "", PreImage(directories[2])),
        ]

        reply = await hand.top.rename(asking, at(ROOT_GFID, b"replaced"), at(ROOT_GFID, b"free"))
        assert told(reply) == [MissedChange(MOVED, "", moved)]
        reply = await hand.top.rename(asking, at(ROOT_GFID, b"free"), at(ROOT_GFID, b"free"))
        assert told(reply) == [
            MissedChange(b"", "", moved),
            MissedChange(MOVED, "", moved),
        ]  # silence would mean "anything"
        reply = await hand.top.unlink(Call(), at(ROOT_GFID, b"free"))
        assert not reply.xdata


def told(reply: Removed | Renamed) -> list[MissedChange]:
    assert reply.xdata is not None
    return list(unpack(reply.xdata[PRE_IMAGE_KEY]))

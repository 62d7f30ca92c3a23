"""The journal of changes that other replicas missed, on each kind of brick, behind a server and below unify."""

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


async def test_first_journal_entry_per_name_and_replica_wins(disk: Disk) -> None:
    async with disk.brick() as bench:
        await bench.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"x", B, OLD))
        await bench.count(ROOT_GFID, {KEY_B: UP, KEY_C: UP}, MissedChange(b"x", B, NEW), MissedChange(b"x", C, NEW))
        await bench.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"a", B, NOTHING))

        assert await bench.record(ROOT_GFID) == [
            MissedChange(b"a", B, NOTHING),
            MissedChange(b"x", B, OLD),
            MissedChange(b"x", C, NEW),
        ]


async def test_own_write_pre_image_replaces_content_entry_but_not_name_entry(disk: Disk) -> None:
    """That pre-image does not identify the name under which the replica has the file."""
    async with disk.brick() as bench:
        file = await bench.file(b"x")
        for gfid, name in ((file, b""), (ROOT_GFID, b"x")):
            await bench.count(gfid, {KEY_B: UP, KEY_C: UP}, MissedChange(name, B, OLD), MissedChange(name, C, OLD))
            await bench.count(gfid, {KEY_B: ZERO}, MissedChange(name, B, ours(NEW.gfid)), MissedChange(name, C, NEW))
            await bench.count(gfid, {KEY_B: UP}, MissedChange(name, B, NEW))

        assert await bench.record(file) == [MissedChange(b"", B, ours(NEW.gfid)), MissedChange(b"", C, OLD)]
        assert await bench.record(ROOT_GFID) == [MissedChange(b"x", B, OLD), MissedChange(b"x", C, OLD)]


async def test_removed_file_is_journaled_by_gfid_if_name_already_journaled(disk: Disk) -> None:
    """The replica missed an earlier change of the name, so the file's location there is unknown."""
    async with disk.brick() as bench:
        files = {name: await bench.file(name) for name in (b"x", b"y", b"stays")}
        last = {name: PreImage(gfid, 9, 9_000_000) for name, gfid in files.items()}
        await bench.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"x", B, NOTHING), MissedChange(b"stays", B, NOTHING))
        for name in (b"x", b"y"):
            await bench.top.unlink(Call(), at(ROOT_GFID, name))
        await bench.count(
            ROOT_GFID, {KEY_B: UP}, *(MissedChange(name, B, pre_image) for name, pre_image in last.items())
        )
    async with disk.brick() as bench:
        own = {name: await bench.record(gfid) for name, gfid in files.items()}
        assert own == {b"x": [MissedChange(b"", B, last[b"x"])], b"y": [], b"stays": []}

        for change in (DOWN, DOWN, UP):  # the replica is healed, and then misses another change
            await bench.count(ROOT_GFID, {KEY_B: change})
        assert await bench.record(files[b"x"]) == []


async def test_journal_entries_expire_when_replicas_blame_is_cleared(disk: Disk) -> None:
    async with disk.brick() as bench:
        await bench.count(ROOT_GFID, {KEY_B: UP, KEY_C: UP}, MissedChange(b"x", B, OLD), MissedChange(b"x", C, OLD))
        await bench.count(ROOT_GFID, {"trusted.afr.dirty": UP})
        assert len(await bench.record(ROOT_GFID)) == 2
        await bench.count(ROOT_GFID, {KEY_B: DOWN})
        assert await bench.record(ROOT_GFID) == [MissedChange(b"x", C, OLD)]

        await bench.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"x", B, NEW), MissedChange(b"y", B, NEW))
        assert await bench.record(ROOT_GFID) == [
            MissedChange(b"x", B, NEW),
            MissedChange(b"x", C, OLD),
            MissedChange(b"y", B, NEW),
        ]

        await bench.count(ROOT_GFID, {KEY_B: DOWN, KEY_C: DOWN})
        await bench.count(ROOT_GFID, {KEY_C: UP})
        assert await bench.record(ROOT_GFID) == []


async def test_failed_xattrop_leaves_journal_unchanged(disk: Disk) -> None:
    async with disk.brick() as bench:
        await bench.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"x", B, OLD))
        with fails(errno.EOVERFLOW):
            await bench.count(ROOT_GFID, {KEY_C: DOWN, KEY_B: DOWN}, MissedChange(b"y", C, NEW))
        assert await bench.record(ROOT_GFID) == [MissedChange(b"x", B, OLD)]


async def test_directory_journal_survives_rmdir(disk: Disk) -> None:
    async with disk.brick() as bench:
        directory = await bench.directory(b"d")
        await bench.count(directory, {KEY_B: UP}, MissedChange(b"x", B, OLD))
        await bench.top.rmdir(Call(), at(ROOT_GFID, b"d"))
        assert await bench.record(directory) == [MissedChange(b"x", B, OLD)]
    async with disk.brick() as bench:
        assert await bench.record(directory) == [MissedChange(b"x", B, OLD)]
        await bench.forget(directory)
        assert await bench.record(directory) == []


async def test_content_journal_entry_is_dropped_with_last_link(disk: Disk) -> None:
    async with disk.brick() as bench:
        files = [await bench.file(name) for name in (b"unlinked", b"replaced", b"open", b"stays")]
        for file in files:
            await bench.count(file, {KEY_B: UP}, MissedChange(b"", B, OLD))
        await bench.top.link(Call(), Loc(files[0]), at(ROOT_GFID, b"second"))
        await bench.top.unlink(Call(), at(ROOT_GFID, b"unlinked"))
        assert await bench.record(files[0]) == [MissedChange(b"", B, OLD)]

        await bench.top.unlink(Call(), at(ROOT_GFID, b"second"))
        await bench.file(b"new")
        await bench.top.rename(Call(), at(ROOT_GFID, b"new"), at(ROOT_GFID, b"replaced"))
        fd = Fd(files[2], os.O_RDWR)
        await bench.top.open(Call(), Loc(files[2]), os.O_RDWR, fd)
        await bench.top.unlink(Call(), at(ROOT_GFID, b"open"))
        call = Call(xdata={MISSED_KEY: pack([MissedChange(b"", C, OLD)])})
        await bench.top.fxattrop(call, fd, XattropKind.ADD_ARRAY, {KEY_C: UP})
        bench.top.release(fd)
        assert [await bench.record(file) for file in files] == [[], [], [], [MissedChange(b"", B, OLD)]]
    async with disk.brick() as bench:
        assert [await bench.record(file) for file in files] == [[], [], [], [MissedChange(b"", B, OLD)]]


async def test_fxattrop_journals_pre_image_of_open_file(disk: Disk) -> None:
    async with disk.brick() as bench:
        fd = await bench.created(b"f")
        call = Call(xdata={MISSED_KEY: pack([MissedChange(b"", B, OLD)])})
        await bench.top.fxattrop(call, fd, XattropKind.ADD_ARRAY, {KEY_B: UP})
        assert await bench.record(fd.gfid) == [MissedChange(b"", B, OLD)]
        bench.close(fd)


async def test_journal_accepts_unusual_names_and_skips_invalid_entries(disk: Disk) -> None:
    names = sorted([b"\n", b"n" * 255, b"\xff\xfe", b"a,b:c", b" "])
    valid = [MissedChange(name, B, OLD) for name in names]
    invalid = [MissedChange(name, B, OLD) for name in (b"..", b".", b"../x", b"a/b", b"\0", b"n" * 256)]
    invalid += [MissedChange(b"x", copy, OLD) for copy in ("", "../../../x", "a,b:c", B + "0", B.upper() + "\u0666")]
    async with disk.brick() as bench:
        await bench.count(ROOT_GFID, {KEY_B: UP}, *invalid, *valid)
        assert await bench.record(ROOT_GFID) == valid
        await bench.top.xattrop(Call(xdata={MISSED_KEY: 7}), ROOT_LOC, XattropKind.ADD_ARRAY, {KEY_B: UP})
    async with disk.brick() as bench:
        assert await bench.record(ROOT_GFID) == valid


async def test_next_journal_page_includes_entry_added_meanwhile(disk: Disk) -> None:
    async with disk.brick() as bench:
        await bench.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"a", B, OLD))
        [first] = await bench.record(ROOT_GFID)
        await bench.top.getxattr(Call(xdata={MISSED_KEY: page_of(ROOT_GFID)}), ROOT_LOC, MISSED_KEY)
        await bench.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"b", B, OLD))
        call = Call(xdata={MISSED_KEY: page_of(ROOT_GFID, first)})
        page = (await bench.top.getxattr(call, ROOT_LOC, MISSED_KEY)).values[MISSED_KEY]
        assert list(unpack(page)) == [MissedChange(b"b", B, OLD)]


async def test_unprivileged_callers_cannot_read_or_change_journal(disk: Disk) -> None:
    async with disk.brick() as bench:
        await bench.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"x", B, OLD))
        await bench.count(ROOT_GFID, {KEY_B: UP}, MissedChange(b"y", B, OLD), uid=1000)
        assert await bench.record(ROOT_GFID) == [MissedChange(b"x", B, OLD)]

        request = {MISSED_KEY: page_of(ROOT_GFID)}
        for call, loc in (
            (Call(uid=1000, xdata=request), ROOT_LOC),
            (Call(), ROOT_LOC),
            (Call(xdata=request), Loc(await bench.directory(b"d"))),
        ):
            with fails(errno.ENODATA):
                await bench.top.getxattr(call, loc, MISSED_KEY)
        with pytest.raises(OSError):
            await bench.top.removexattr(Call(uid=1000, xdata=request), ROOT_LOC, MISSED_KEY)
        with fails(errno.EINVAL):
            await bench.top.getxattr(Call(xdata={MISSED_KEY: b"short"}), ROOT_LOC, MISSED_KEY)
        assert MISSED_KEY not in (await bench.top.getxattr(Call(), ROOT_LOC, None)).values
        assert await bench.record(ROOT_GFID) == [MissedChange(b"x", B, OLD)]


async def test_unlink_rmdir_and_rename_return_pre_images_on_request(disk: Disk) -> None:
    request = Call(xdata={PRE_IMAGE_KEY: 1})
    async with disk.brick() as bench:
        names = (b"unlinked", b"replaced", b"moved")
        for name in names:
            await bench.file(name, name)
        directories = [await bench.directory(name) for name in (b"removed", b"under", b"over")]
        attributes = [(await bench.top.lookup(Call(), at(ROOT_GFID, name))).iatt for name in names]
        unlinked, replaced, moved = (PreImage.from_text(PreImage.of(iatt).text) for iatt in attributes)
        await bench.count(unlinked.gfid, {KEY_B: UP}, MissedChange(b"", B, OLD))

        reply: Removed | Renamed = await bench.top.unlink(request, at(ROOT_GFID, b"unlinked"))
        assert pre_images(reply) == [MissedChange(b"", "", unlinked), MissedChange(b"", B, OLD)]
        reply = await bench.top.rename(request, at(ROOT_GFID, b"moved"), at(ROOT_GFID, b"replaced"))
        assert pre_images(reply) == [MissedChange(b"", "", replaced), MissedChange(MOVED, "", moved)]
        reply = await bench.top.rmdir(request, at(ROOT_GFID, b"removed"))
        assert pre_images(reply) == [MissedChange(b"", "", PreImage(directories[0]))]
        reply = await bench.top.rename(request, at(ROOT_GFID, b"over"), at(ROOT_GFID, b"under"))
        assert pre_images(reply) == [
            MissedChange(b"", "", PreImage(directories[1])),
            MissedChange(MOVED, "", PreImage(directories[2])),
        ]

        reply = await bench.top.rename(request, at(ROOT_GFID, b"replaced"), at(ROOT_GFID, b"free"))
        assert pre_images(reply) == [MissedChange(MOVED, "", moved)]
        reply = await bench.top.rename(request, at(ROOT_GFID, b"free"), at(ROOT_GFID, b"free"))
        assert pre_images(reply) == [
            MissedChange(b"", "", moved),
            MissedChange(MOVED, "", moved),
        ]  # an empty reply would mean "unknown"
        reply = await bench.top.unlink(Call(), at(ROOT_GFID, b"free"))
        assert not reply.xdata


def pre_images(reply: Removed | Renamed) -> list[MissedChange]:
    assert reply.xdata is not None
    return list(unpack(reply.xdata[PRE_IMAGE_KEY]))

"""storage/posix: the fsyncs that a heal asks for at the same time are one sync of the disk."""

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from tests.support.storage.bricks import Hand, running
from tests.support.storage.crashes import Watched, seams_on
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Outcome, Translator, wind
from volgraph.graph.xdata import BATCH_FSYNC_KEY
from volgraph.translators.storage.posix.fops import file_ops

pytestmark = pytest.mark.anyio

GATHERED = Call(pid=-6, xdata={BATCH_FSYNC_KEY: 1}, attributes=False)


async def synced(hand: Hand, files: list[Gfid], call: Call = GATHERED) -> list[Outcome[Any]]:
    """Ask for the fsync of each file before any has answered."""
    answers = wind([], Translator.fsync, call, Fd(), 0)
    for gfid in files:
        answers.wind([hand.brick], Translator.fsync, call, Fd(gfid, os.O_RDWR), 0)
    return list(await answers.all())


async def some_files(hand: Hand) -> list[Gfid]:
    return [await hand.file(b"f%d" % number, b"x") for number in range(5)]


async def test_many_files_are_one_sync(tmp_path: Path) -> None:
    disk = Watched()
    async with running(tmp_path, "xattr", seams_on(disk)) as hand:
        files = await some_files(hand)
        disk.calls.clear()

        assert all(outcome.ok for outcome in await synced(hand, files))
        assert disk.calls == ["syncfs"]


async def test_a_caller_that_wants_attributes_gets_them(tmp_path: Path) -> None:
    disk = Watched()
    async with running(tmp_path, "xattr", seams_on(disk)) as hand:
        files = await some_files(hand)
        disk.calls.clear()
        replies = [outcome.reply for outcome in await synced(hand, files, Call(xdata=GATHERED.xdata))]

        assert [(reply.pre.gfid, reply.post.size) for reply in replies] == [(gfid, 1) for gfid in files]
        assert disk.calls == ["syncfs"]


async def test_a_directory_is_synced_with_the_handles_of_all_that_is_in_it(tmp_path: Path) -> None:
    disk = Watched()
    async with running(tmp_path, "xattr", seams_on(disk)) as hand:
        await some_files(hand)
        disk.calls.clear()
        await hand.brick.fsyncdir(GATHERED, Fd(ROOT_GFID, is_dir=True))
        assert disk.calls == ["syncfs"]
        await hand.brick.fsyncdir(Call(), Fd(ROOT_GFID, is_dir=True))

        assert disk.calls == ["syncfs", "fsync"]  # no handle is left to be synced


async def test_an_error_is_told_to_all_and_once_more_to_the_next(tmp_path: Path) -> None:
    """The kernel tells it once, and a file of the next sync may have been written already."""
    disk = Watched()
    async with running(tmp_path, "xattr", seams_on(disk)) as hand:
        files = await some_files(hand)
        disk.refused = "syncfs"
        assert {outcome.errno for outcome in await synced(hand, files)} == {errno.EIO}
        disk.refused = ""
        assert {outcome.errno for outcome in await synced(hand, files)} == {errno.EIO}

        assert {outcome.errno for outcome in await synced(hand, files)} == {0}


@pytest.mark.parametrize("why", ["not asked for", "an old kernel"])
async def test_otherwise_each_file_is_synced_by_itself(
    tmp_path: Path, why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if why == "an old kernel":
        monkeypatch.setattr(file_ops, "SYNCFS_ERRORS_SINCE", (99, 0))
    disk = Watched()
    xdata = None if why == "not asked for" else GATHERED.xdata
    async with running(tmp_path, "xattr", seams_on(disk)) as hand:
        files = await some_files(hand)
        disk.calls.clear()
        await synced(hand, files, Call(xdata=xdata))

        assert disk.calls == ["fsync"] * len(files)


async def test_a_brick_on_its_own_thread_syncs_each_file(tmp_path: Path) -> None:
    disk = Watched()
    async with running(tmp_path, "xattr", seams_on(disk), io_mode="worker") as hand:
        files = await some_files(hand)
        disk.calls.clear()
        await synced(hand, files)

        assert disk.calls == ["fsync"] * len(files)


async def test_a_brick_that_is_down_refuses(tmp_path: Path) -> None:
    async with running(tmp_path, "xattr") as hand:
        files = await some_files(hand)
        hand.brick.go_down("the test")

        assert {outcome.errno for outcome in await synced(hand, files)} == {errno.ENOTCONN}

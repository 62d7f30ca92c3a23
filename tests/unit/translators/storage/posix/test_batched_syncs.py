"""storage/posix: a heal's concurrent fsyncs are batched into one syncfs."""

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from tests.support.storage.bricks import PosixBench, in_both_modes, running
from tests.support.storage.crashes import RecordingDisk, seams_on
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Outcome, Translator, wind
from volgraph.graph.xdata import BATCH_FSYNC_KEY
from volgraph.translators.storage.posix.fops import file_ops

pytestmark = [pytest.mark.anyio, in_both_modes]

BATCHED = Call(pid=-6, xdata={BATCH_FSYNC_KEY: 1}, attributes=False)
METADATA_SYNCS = {"xattr": [], "sidecar": ["fsync"]}  # each sync also covers the sidecar's write-ahead log


async def fsync_all(bench: PosixBench, files: list[Gfid], call: Call = BATCHED) -> list[Outcome[Any]]:
    """Send an fsync for every file before awaiting any reply."""
    pending = wind([], Translator.fsync, call, Fd(), 0)
    for gfid in files:
        pending.wind([bench.brick], Translator.fsync, call, Fd(gfid, os.O_RDWR), 0)
    return list(await pending.all())


async def some_files(bench: PosixBench) -> list[Gfid]:
    return [await bench.file(b"f%d" % number, b"x") for number in range(5)]


async def test_concurrent_batched_fsyncs_cost_one_syncfs(tmp_path: Path, mode: str) -> None:
    disk = RecordingDisk()
    async with running(tmp_path, mode, seams_on(disk)) as bench:
        files = await some_files(bench)
        disk.calls.clear()

        assert all(outcome.ok for outcome in await fsync_all(bench, files))
        assert disk.calls == ["syncfs", *METADATA_SYNCS[mode]]


async def test_batched_fsync_returns_attributes_on_request(tmp_path: Path, mode: str) -> None:
    disk = RecordingDisk()
    async with running(tmp_path, mode, seams_on(disk)) as bench:
        files = await some_files(bench)
        disk.calls.clear()
        replies = [outcome.reply for outcome in await fsync_all(bench, files, Call(xdata=BATCHED.xdata))]

        assert [(reply.pre.gfid, reply.post.size) for reply in replies] == [(gfid, 1) for gfid in files]
        assert disk.calls == ["syncfs", *METADATA_SYNCS[mode]]


async def test_batched_fsyncdir_also_syncs_handles_of_entries(tmp_path: Path, mode: str) -> None:
    disk = RecordingDisk()
    async with running(tmp_path, mode, seams_on(disk)) as bench:
        await some_files(bench)
        disk.calls.clear()
        await bench.brick.fsyncdir(BATCHED, Fd(ROOT_GFID, is_dir=True))
        assert disk.calls == ["syncfs", *METADATA_SYNCS[mode]]
        disk.calls.clear()
        await bench.brick.fsyncdir(Call(), Fd(ROOT_GFID, is_dir=True))

        assert disk.calls == ["fsync", *METADATA_SYNCS[mode]]  # no handle is left to be synced


async def test_syncfs_error_fails_current_and_next_batch(tmp_path: Path, mode: str) -> None:
    """The kernel reports the error once, and it may concern a file of the next batch."""
    disk = RecordingDisk()
    async with running(tmp_path, mode, seams_on(disk)) as bench:
        files = await some_files(bench)
        disk.refused = "syncfs"
        assert {outcome.errno for outcome in await fsync_all(bench, files)} == {errno.EIO}
        disk.refused = ""
        assert {outcome.errno for outcome in await fsync_all(bench, files)} == {errno.EIO}

        assert {outcome.errno for outcome in await fsync_all(bench, files)} == {0}


@pytest.mark.parametrize("reason", ["not requested", "an old kernel"])
async def test_fsyncs_are_not_batched_unrequested_or_on_old_kernel(
    tmp_path: Path, mode: str, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if reason == "an old kernel":
        monkeypatch.setattr(file_ops, "SYNCFS_ERRORS_SINCE", (99, 0))
    disk = RecordingDisk()
    xdata = None if reason == "not requested" else BATCHED.xdata
    async with running(tmp_path, mode, seams_on(disk)) as bench:
        files = await some_files(bench)
        disk.calls.clear()
        await fsync_all(bench, files, Call(xdata=xdata))

        assert disk.calls == ["fsync", *METADATA_SYNCS[mode]] * len(files)


async def test_worker_mode_does_not_batch_fsyncs(tmp_path: Path, mode: str) -> None:
    disk = RecordingDisk()
    async with running(tmp_path, mode, seams_on(disk), io_mode="worker") as bench:
        files = await some_files(bench)
        disk.calls.clear()
        await fsync_all(bench, files)

        assert disk.calls == ["fsync", *METADATA_SYNCS[mode]] * len(files)


async def test_batched_fsync_on_offline_brick_fails_with_enotconn(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        files = await some_files(bench)
        bench.brick.go_down("the test")

        assert {outcome.errno for outcome in await fsync_all(bench, files)} == {errno.ENOTCONN}

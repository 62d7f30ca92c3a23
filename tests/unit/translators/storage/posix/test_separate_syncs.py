"""Without syncfs, a batch of syncs needs few file descriptors, however slow the disk is."""

import os
import threading

import anyio
import pytest

import volgraph
from volgraph.graph import Call, Fd
from volgraph.graph.xdata import BATCH_FSYNC_KEY
from volgraph.translators import Posix
from volgraph.translators.storage.posix.fops import file_ops


@pytest.mark.anyio
async def test_waiting_syncs_hold_no_file_descriptor(tmp_path, monkeypatch):
    disk_responds, synced = threading.Event(), []
    monkeypatch.setattr(file_ops, "SYNCFS_ERRORS_SINCE", (999, 0))
    async with volgraph.open(brick := Posix("brick", directory=tmp_path, io_mode="inline")) as volume:
        await volume.write_bytes("/f", b"data")
        (fd,) = [Fd(entry.iatt.gfid) async for entry in volume.scandir("/")]
        monkeypatch.setattr(file_ops, "_sync", lambda *args: synced.append(disk_responds.wait()))
        before = len(os.listdir("/dev/fd"))
        try:
            replies = [brick.fsync(Call(xdata={BATCH_FSYNC_KEY: 1}), fd) for _ in range(200)]
            await anyio.wait_all_tasks_blocked()
            assert len(os.listdir("/dev/fd")) - before < 2 * file_ops.SEPARATE_SYNCS_MAX
        finally:
            disk_responds.set()
        for reply in replies:
            await reply
    assert len(synced) == 200

"""A brick never takes a failed system call for the answer that something is absent."""

import errno
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.storage.bricks import fails, running
from tests.support.storage.disk_faults import SelectiveDisk, seams_with
from tests.support.storage.stamps import AFR_KEYS, GFID, MIRROR, drift, old_file
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Loc
from volgraph.graph.xdata import BYPASS_KEY, CHANGED
from volgraph.translators.common.mountpoints import missing_by_fstab
from volgraph.translators.storage.posix.fops.times import Stamp, TimestampStore

pytestmark = pytest.mark.anyio


@pytest.fixture
def disk() -> SelectiveDisk:
    return SelectiveDisk()


@pytest.fixture
async def bench(tmp_path: Path, disk: SelectiveDisk) -> AsyncIterator:
    async with running(tmp_path, seams=seams_with(disk), health_check_interval=0, io_mode="inline") as bench:
        await bench.brick.lookup(MIRROR.with_xdata(AFR_KEYS), ROOT_LOC)
        yield bench


async def test_file_with_unreadable_stamp_counts_as_edited(bench, disk):
    await old_file(bench.brick)
    brick = bench.brick.brick
    assert not brick.set_aside.is_edited(brick.find(GFID))

    with disk.failing("pread"):
        assert brick.set_aside.is_edited(brick.find(GFID))


async def test_unreadable_stamp_is_not_replaced_by_one_that_hides_an_edit(bench, disk, tmp_path):
    await old_file(bench.brick)
    (tmp_path / "f").write_bytes(b"edited")

    with disk.failing("pread"):
        bench.brick.brick.stamps.accept(MIRROR.with_xdata({BYPASS_KEY: 1}), GFID, os.stat(tmp_path / "f"))

    assert await drift(bench.brick) == CHANGED


async def test_set_aside_notice_survives_failed_listing(bench, disk, tmp_path):
    (tmp_path / ".glusterfs/volgraph.set-aside/2020-01-01-1").mkdir(parents=True)
    bench.brick.brick.set_aside.recount()

    with disk.failing("listdir"):
        assert "set-aside" in [problem.code for problem in bench.brick.diagnose()]


async def test_copied_directory_does_not_take_gfid_of_unreadable_original(bench, disk, tmp_path):
    original = Loc(parent=ROOT_GFID, name=b"original")
    gfid = (await bench.brick.mkdir(bench.call(), original, 0o755, 0)).iatt.gfid
    brick = bench.brick.brick
    if brick.metadata.apart:
        pytest.skip("a sidecar's gfids are not copied")
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    assert brick.directories.known(gfid) is None

    with disk.failing("open", path=b"original"), fails(errno.EUCLEAN):
        await bench.brick.lookup(bench.call(), Loc(parent=ROOT_GFID, name=b"copy"))

    assert brick.handles.place(gfid) == (ROOT_GFID, b"original")
    assert (await bench.brick.lookup(Call(), original)).iatt.gfid == gfid


async def test_failed_query_is_not_cached_as_absent_timestamps(bench, disk):
    await old_file(bench.brick)
    brick = bench.brick.brick
    TimestampStore(brick).stamp(GFID, Stamp.MTIME, 1234, begin=True)
    times, iatt = TimestampStore(brick), (await bench.brick.stat(Call(), Loc(GFID))).iatt

    with disk.failing("stat"):
        assert times.shown(iatt) is iatt

    assert times.shown(iatt).mtime_ns == 1234


def test_unreadable_fstab_does_not_pass_for_a_mounted_disk(disk, tmp_path):
    with disk.failing("open", path=b"fstab"), fails(errno.EIO):
        missing_by_fstab(disk, str(tmp_path))

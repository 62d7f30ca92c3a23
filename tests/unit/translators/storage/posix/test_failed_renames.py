"""The error of a rename on a posix brick shows whether the entry may have moved."""

import errno
from itertools import count

import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import FailingDisk
from tests.support.storage.disk_faults import seams_with
from volgraph.graph.errors import is_outcome_unknown
from volgraph.translators import Posix

pytestmark = pytest.mark.anyio


async def test_error_after_directory_has_moved_is_an_unknown_outcome(tmp_path):
    disk, late_errors = FailingDisk(), []
    brick = Posix("brick", directory=tmp_path, io_mode="inline", health_check_interval=0)
    async with volgraph.open(brick, seams=seams_with(disk)) as vol:
        for number in count():
            await vol.mkdir(f"/old{number}")
            disk.arm(number, errno.ENOSPC)
            try:
                await vol.rename(f"/old{number}", f"/new{number}")
            except OSError as error:
                if (tmp_path / f"new{number}").exists():
                    late_errors.append(error)
            disk.disarm()
            if not disk.failed:
                break
    assert late_errors
    assert all(map(is_outcome_unknown, late_errors))

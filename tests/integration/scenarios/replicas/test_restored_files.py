"""Single files or folders are restored on one disk, with their attributes. The backup was made while another disk was
away, so they blame that disk, which has long been healed."""

import errno
import os
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.cases import soak
from tests.support.scenarios.histories import away, conflicts, files, healed, open_disk_mirror

YESTERDAY = time.time() - 86400
LONGER, SAME_SIZE = b"of today", b"today!"  # compared with the backup


def backup_while_away(first: Path, *others: Path) -> Path:
    with open_disk_mirror(first, *others) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/d/x", b"first")
    with away(others[-1]), open_disk_mirror(first, *others) as vol:
        vol.write_bytes("/d/x", b"backup")
        vol.write_bytes("/d/y", b"made meanwhile")
        vol.utime("/d/x", (YESTERDAY, YESTERDAY))
    subprocess.run(["cp", "-a", first / "d", first.with_suffix(".backup")], check=True)
    healed(first, *others)
    return first.with_suffix(".backup")


def anew(backup: Path, disk: Path) -> None:
    shutil.rmtree(disk / "d")
    subprocess.run(["cp", "-a", backup, disk / "d"], check=True)


def over_the_old_ones(backup: Path, disk: Path) -> None:
    subprocess.run(["cp", "-a", f"{backup}/.", disk / "d"], check=True)


def require_marks_on(path: Path) -> None:
    if not any(key.startswith("trusted.afr.") for key in os.listxattr(path)):
        pytest.skip("the marks are in a sidecar, and so not in the backup of a file")


@pytest.mark.parametrize("restore", [anew, over_the_old_ones])
@pytest.mark.parametrize(("today", "copies"), [soak(LONGER, 2), (SAME_SIZE, 2), (LONGER, 3), soak(SAME_SIZE, 3)])
@pytest.mark.parametrize("reads_first", [False, True])
def test_the_work_of_today_is_not_overwritten(a, b, c, restore, today, copies, reads_first) -> None:
    disks = (a, b, c)[:copies]
    backup = backup_while_away(*disks)
    require_marks_on(backup / "x")
    with open_disk_mirror(*disks) as vol:
        vol.write_bytes("/d/x", today)
        vol.write_bytes("/d/new", b"new")
    restore(backup, a)
    with open_disk_mirror(*disks) as vol:
        if reads_first:
            with pytest.raises(OSError) as refusal:
                vol.read_bytes("/d/x")
            assert refusal.value.errno == errno.EIO
        assert conflicts(vol.heal(full=True)) == ["/d/x"]
    assert [files(disk)["d/x"] for disk in disks] == [b"backup", *[today] * (copies - 1)]
    rest = {"d/y": b"made meanwhile", "d/new": b"new"}
    assert healed(*disks, resolve="source=b") == {"d/x": today, "d/x.conflict-a": b"backup", **rest}


def test_a_file_with_the_same_bytes_is_no_conflict(a: Path, b: Path) -> None:
    backup = backup_while_away(a, b)
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/d/x", b"backup")
    anew(backup, a)
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/d/x") == b"backup"
    assert healed(a, b, full=True) == {"d/x": b"backup", "d/y": b"made meanwhile"}


def test_a_true_mark_counts_although_the_time_was_set_back(a: Path, b: Path) -> None:
    """As `cp -p` of an old file does."""
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"first")
    with away(b), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"an old photo")
        vol.utime("/x", (YESTERDAY, YESTERDAY))
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"an old photo"
    assert healed(a, b) == {"x": b"an old photo"}

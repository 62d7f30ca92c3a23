"""Single files or directories are restored on one brick, with their xattrs.

The backup was made during an outage, so their changelog blames a replica that has long been healed.
"""

import errno
import os
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.cases import soak
from tests.support.scenarios.disk_mirrors import conflicts, files, healed_files, open_disk_mirror, unmounted
from volgraph.testing.in_place import write_in_place

YESTERDAY = time.time() - 86400
LONGER, SAME_SIZE = b"of today", b"today!"  # compared with the backup


def backup_during_outage(first: Path, *others: Path) -> Path:
    with open_disk_mirror(first, *others) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/d/x", b"first")
    with unmounted(others[-1]), open_disk_mirror(first, *others) as vol:
        write_in_place(vol, "/d/x", b"backup")
        vol.write_bytes("/d/y", b"made meanwhile")
        vol.utime("/d/x", (YESTERDAY, YESTERDAY))
    subprocess.run(["cp", "-a", first / "d", first.with_suffix(".backup")], check=True)
    healed_files(first, *others)
    return first.with_suffix(".backup")


def restore_as_new_files(backup: Path, disk: Path) -> None:
    shutil.rmtree(disk / "d")
    subprocess.run(["cp", "-a", backup, disk / "d"], check=True)


def restore_in_place(backup: Path, disk: Path) -> None:
    subprocess.run(["cp", "-a", f"{backup}/.", disk / "d"], check=True)


def require_changelog_xattrs(path: Path) -> None:
    if not any(key.startswith("trusted.afr.") for key in os.listxattr(path)):
        pytest.skip("the changelog is in a sidecar, and so not in the backup of a file")


@pytest.mark.parametrize("restore", [restore_as_new_files, restore_in_place])
@pytest.mark.parametrize(("today", "copies"), [soak(LONGER, 2), (SAME_SIZE, 2), (LONGER, 3), soak(SAME_SIZE, 3)])
@pytest.mark.parametrize("reads_first", [False, True])
def test_restored_changelog_does_not_overwrite_newer_data(a, b, c, restore, today, copies, reads_first) -> None:
    disks = (a, b, c)[:copies]
    backup = backup_during_outage(*disks)
    require_changelog_xattrs(backup / "x")
    with open_disk_mirror(*disks) as vol:
        write_in_place(vol, "/d/x", today)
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
    assert healed_files(*disks, resolve="source=b") == {"d/x": today, "d/x.conflict-a": b"backup", **rest}


def test_restored_file_with_identical_data_is_no_conflict(a: Path, b: Path) -> None:
    backup = backup_during_outage(a, b)
    with open_disk_mirror(a, b) as vol:
        write_in_place(vol, "/d/x", b"backup")
    restore_as_new_files(backup, a)
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/d/x") == b"backup"
    assert healed_files(a, b, full=True) == {"d/x": b"backup", "d/y": b"made meanwhile"}


def test_genuine_blame_wins_despite_older_mtime(a: Path, b: Path) -> None:
    """`cp -p` of an old file sets such an mtime."""
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"first")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        write_in_place(vol, "/x", b"an old photo")
        vol.utime("/x", (YESTERDAY, YESTERDAY))
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"an old photo"
    assert healed_files(a, b) == {"x": b"an old photo"}


def restore_by_rename(backup: Path, disk: Path) -> None:
    (backup / "x").rename(disk / "d/x")


@pytest.mark.parametrize("restore", [restore_as_new_files, restore_in_place, restore_by_rename])
@pytest.mark.parametrize(("copies", "stats_first"), [(2, False), (2, True), (3, False)])
def test_restored_changelog_keeps_current_file_with_earlier_mtime(a, b, c, restore, copies, stats_first) -> None:
    disks = (a, b, c)[:copies]
    backup = backup_during_outage(*disks)
    require_changelog_xattrs(backup / "x")
    with open_disk_mirror(*disks) as vol:
        write_in_place(vol, "/d/x", b"an old photo")
        vol.utime("/d/x", (1e9, 1e9))
    restore(backup, a)
    with open_disk_mirror(*disks) as vol:
        if stats_first:
            vol.stat("/d/x")
            vol.heal()
        vol.heal(full=True)
    assert {b"backup", b"an old photo"} <= set(healed_files(*disks, resolve="source=b").values())

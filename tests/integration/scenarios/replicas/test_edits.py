"""Edits on a disk itself, after all copies were known to be equal: the other copies get them, unless they look like
anything but an edit."""

import os
import shutil
import sqlite3
import subprocess
import time
from contextlib import closing, suppress
from pathlib import Path

import attrs
import pytest

import volgraph
from tests.support.scenarios.file_clock import advance_file_clock
from tests.support.scenarios.histories import (
    SAVING,
    Save,
    as_a_new_file,
    away,
    common,
    conflicts,
    files,
    heal,
    healed,
    in_place,
    open_disk_mirror,
    synced,
)
from tests.support.scenarios.serving import Served, client
from volgraph import HealReport
from volgraph.admin import admin_of
from volgraph.graph import ROOT_GFID
from volgraph.graph.runtime.seams import Clock
from volgraph.translators import Afr, Posix
from volgraph.translators.cluster.afr.heal import compare
from volgraph.translators.cluster.afr.read import lookup
from volgraph.translators.cluster.afr.reconcile import inode
from volgraph.translators.common.baseline import Baseline, Look
from volgraph.translators.storage import changelog
from volgraph.translators.storage.posix.disk.records import FILE_NAME

QUIESCENT_NS = 300_000_000


@pytest.fixture(autouse=True)
def _files_rest_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """In place of two seconds after the last write."""
    for module in (inode, changelog):
        monkeypatch.setattr(module, "QUIESCENT_NS", QUIESCENT_NS)


def verified(*disks: Path, **contents: bytes) -> None:
    """Files made through the volume, and compared an hour ago."""
    synced(*disks, **contents)
    for name in contents:
        for disk in disks:
            os.utime(disk / name, (time.time() - 3600,) * 2)
    compared(*disks)


def compared(*disks: Path) -> HealReport:
    with open_disk_mirror(*disks) as vol:
        return heal(vol, full=True)


def reasons(report: HealReport) -> dict[str, str]:
    return {str(item.path): item.reason for item in report.healed}


def rested(*paths: Path) -> None:
    """The last write to them was a minute ago."""
    for path in paths:
        os.utime(path, (time.time() - 60,) * 2)


@pytest.mark.parametrize("save", SAVING)
def test_an_edit_on_one_copy_is_followed(a: Path, b: Path, save: Save) -> None:
    verified(a, b, x=b"old", y=b"other")
    save(b / "x", b"edited")
    rested(b / "x")
    assert reasons(compared(a, b))["/x"] == "edited on b"
    assert common(a, b) == {"x": b"edited", "y": b"other"}


@pytest.mark.parametrize("save", SAVING)
def test_the_next_edit_is_followed_too(a: Path, b: Path, save: Save) -> None:
    verified(a, b, x=b"old")
    for disk, data in ((b, b"first edit"), (a, b"second edit"), (a, b"third")):
        save(disk / "x", data)
        assert reasons(compared(a, b))["/x"] == f"edited on {disk.name}"
        assert common(a, b) == {"x": data}


@pytest.mark.parametrize("save", SAVING)
def test_a_client_that_opens_an_edited_file_reads_the_edit(a: Path, b: Path, save: Save) -> None:
    verified(a, b, x=b"old")
    save(b / "x", b"edited")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"edited"
        assert common(a, b) == {"x": b"edited"}
        assert vol.pending() == HealReport()
    save(a / "x", b"edited again")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"edited again"


@pytest.mark.parametrize("save", SAVING)
def test_a_write_goes_into_the_edited_file(a: Path, b: Path, save: Save) -> None:
    verified(a, b, x=b"old")
    save(b / "x", b"edited")
    with open_disk_mirror(a, b) as vol, vol.open("/x", "r+b") as file:
        file.pwrite(b"##", 0)
    assert common(a, b) == {"x": b"##ited"}


def test_an_edited_file_can_be_removed_and_replaced(a: Path, b: Path) -> None:
    verified(a, b, x=b"old", y=b"old", z=b"new")
    for name in "xy":
        in_place(b / name, b"edited")
    with open_disk_mirror(a, b) as vol:
        vol.unlink("/x")
        vol.rename("/z", "/y")
    assert common(a, b) == {"y": b"new"}


def test_a_file_that_was_shortened_stays_short(a: Path, b: Path) -> None:
    verified(a, b, x=b"a long text")
    os.truncate(b / "x", 6)
    assert reasons(compared(a, b)) == {"/x": "edited on b"}
    assert common(a, b) == {"x": b"a long"}


@pytest.mark.parametrize("size", [0, 4096])
def test_the_first_blocks_of_a_file_do_not_replace_all_of_it(a: Path, b: Path, size: int) -> None:
    """`cp -a` leaves them where it cannot read a dying disk to the end."""
    film = os.urandom(10_000)
    verified(a, b, x=film, y=film)
    os.truncate(b / "x", size)
    in_place(b / "y", bytes(4096))
    rested(b / "x", b / "y")
    assert conflicts(compared(a, b)) == ["/x"]
    assert files(a) == {"x": film, "y": bytes(4096)}


@pytest.mark.parametrize("damaged", [b"rotten bytes", b""])
@pytest.mark.parametrize("left_by", ["a backup", "being forgotten"])
def test_a_disk_that_is_accepted_keeps_the_last_good_bytes(a: Path, b: Path, damaged: bytes, left_by: str) -> None:
    verified(a, b, x=b"intact bytes")
    backup, before = b.with_suffix(".saved"), (a / "x").stat()
    subprocess.run(["cp", "-a", b, backup], check=True)
    if left_by == "a backup":
        synced(a, b, y=b"later")
    shutil.rmtree(b)
    if left_by == "being forgotten":
        with open_disk_mirror(a, b) as vol:
            vol._portal.call(admin_of(vol.graph).forget, "b")
    in_place(a / "x", damaged)
    os.utime(a / "x", ns=(before.st_atime_ns, before.st_mtime_ns))
    backup.rename(b)
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    assert common(a, b)["x.conflict-b"] == b"intact bytes"


@pytest.mark.parametrize("named", ["#{}", "{}"], ids=["e2fsck", "xfs_repair"])
@pytest.mark.parametrize("first", [True, False])
def test_a_directory_that_fsck_has_found_is_moved_back(a: Path, b: Path, named: str, first: bool) -> None:
    with open_disk_mirror(a, b) as vol:
        vol.makedirs("/d/e")
        vol.write_bytes("/d/e/f", b"text")
    disk = a if first else b
    (disk / "lost+found").mkdir()
    (disk / "d/e").rename(disk / "lost+found" / named.format((disk / "d/e").stat().st_ino))
    assert healed(a, b, full=True) == {"d/e/f": b"text", "lost+found/": b""}


def test_the_same_edit_on_two_of_three_copies(a: Path, b: Path, c: Path) -> None:
    verified(a, b, c, x=b"old")
    for disk in (b, c):
        in_place(disk / "x", b"edited")
    assert reasons(compared(a, b, c)) == {"/x": "edited on b, c"}
    assert common(a, b, c) == {"x": b"edited"}


def test_an_edit_on_a_disk_that_missed_a_rename(a: Path, b: Path) -> None:
    verified(a, b, x=b"old")
    with away(b), open_disk_mirror(a, b) as vol:
        vol.rename("/x", "/y")
    in_place(b / "x", b"edited")
    compared(a, b)
    assert common(a, b) == {"y": b"edited"}


def test_an_edit_through_one_of_two_hard_links(a: Path, b: Path) -> None:
    verified(a, b, x=b"old")
    with open_disk_mirror(a, b) as vol:
        vol.link("/x", "/y")
    compared(a, b)
    in_place(b / "x", b"edited")
    compared(a, b)
    assert common(a, b) == {"x": b"edited", "y": b"edited"}


def test_a_hard_link_that_an_editor_replaces_leaves_the_other_name_alone(a: Path, b: Path) -> None:
    verified(a, b, x=b"old")
    with open_disk_mirror(a, b) as vol:
        vol.link("/x", "/y")
    compared(a, b)
    as_a_new_file(b / "x", b"edited")
    compared(a, b)
    assert {disk["y"] for disk in (files(a), files(b))} == {b"old"}
    assert files(b)["x"] == b"edited"


def test_a_new_mode_on_one_copy_counts(a: Path, b: Path) -> None:
    verified(a, b, x=b"old")
    (b / "x").chmod(0o600)
    assert reasons(compared(a, b)) == {"/x": "mode or owner changed on b"}
    assert [(disk / "x").stat().st_mode & 0o777 for disk in (a, b)] == [0o600, 0o600]


def test_different_modes_on_both_copies_are_a_conflict(a: Path, b: Path) -> None:
    verified(a, b, x=b"old")
    (a / "x").chmod(0o640)
    (b / "x").chmod(0o600)
    assert conflicts(compared(a, b)) == ["/x"]


def test_an_edit_on_a_disk_with_a_thread_of_its_own(a: Path, b: Path) -> None:
    disks = [Posix(disk.name, directory=str(disk), io_mode="worker") for disk in (a, b)]
    with volgraph.open_sync(Afr("mirror", disks, self_heal_daemon=False)) as vol:
        vol.write_bytes("/x", b"old")
        assert heal(vol, full=True).clean
        in_place(b / "x", b"edited")
        assert reasons(heal(vol, full=True)) == {"/x": "edited on b"}
    assert common(a, b) == {"x": b"edited"}


# --- bytes that no program wrote --------------------------------------------------------------------------------------


def flip(path: Path, data: bytes) -> None:
    """As a bad disk does: nothing else of the file changes. The clock of the machine is no seam, so what the brick
    remembers is changed to fit the file."""
    old = path.stat()
    path.write_bytes(data)
    os.utime(path, ns=(old.st_atime_ns, old.st_mtime_ns))
    with closing(sqlite3.connect(path.parent / ".glusterfs" / FILE_NAME)) as database, database:
        for gfid, row in database.execute("SELECT gfid, row FROM files").fetchall():
            known = Baseline.unpack(row)
            if known.look == Look.of(old):
                fitting = attrs.evolve(known, look=Look.of(path.stat())).pack()
                database.execute("UPDATE files SET row = ? WHERE gfid = ?", (fitting, gfid))


def test_flipped_bytes_are_healed_from_the_copy_that_fits(a: Path, b: Path) -> None:
    verified(a, b, x=b"old")
    advance_file_clock(QUIESCENT_NS)
    compared(a, b)
    flip(b / "x", b"olt")
    assert reasons(compared(a, b)) == {"/x": "the data is corrupt on b; check that disk"}
    assert common(a, b) == {"x": b"old"}


def test_an_edit_that_puts_the_time_back_is_a_conflict(a: Path, b: Path) -> None:
    verified(a, b, x=b"old")
    advance_file_clock(QUIESCENT_NS)
    compared(a, b)
    old = (b / "x").stat()
    in_place(b / "x", b"new")
    os.utime(b / "x", ns=(old.st_atime_ns, old.st_mtime_ns))
    report = compared(a, b)
    assert conflicts(report) == ["/x"]
    assert "with the same mtime" in report.split_brain[0].reason
    assert (files(a), files(b)) == ({"x": b"old"}, {"x": b"new"})


# --- a copy on another machine ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("edited", ["a", "b"])
def test_an_edit_is_followed_to_and_from_a_served_copy(a: Path, b: Path, edited: str) -> None:
    with Served.brick(b) as server:
        top = Afr("mirror", [Posix("a", directory=str(a)), client("b", server)], self_heal_daemon=False)
        with volgraph.open_sync(top) as vol:
            vol.write_bytes("/x", b"old")
            assert heal(vol, full=True).clean
            in_place({"a": a, "b": b}[edited] / "x", b"edited")
            assert reasons(heal(vol, full=True)) == {"/x": f"edited on {edited}"}
    assert common(a, b) == {"x": b"edited"}


# --- what looks like an edit, and is none -----------------------------------------------------------------------------


def test_different_edits_on_both_copies_are_a_conflict(a: Path, b: Path) -> None:
    verified(a, b, x=b"old")
    in_place(a / "x", b"edited on a")
    in_place(b / "x", b"other edit on b")
    assert conflicts(compared(a, b)) == ["/x"]
    assert healed(a, b, resolve="source=a") == {"x": b"edited on a", "x.conflict-b": b"other edit on b"}


@pytest.mark.parametrize("longer", [False, True])
def test_a_file_restored_from_a_backup_is_a_conflict(a: Path, b: Path, longer: bool) -> None:
    """Also if it begins with what the other copy has: then it looks as if that one were still being copied."""
    verified(a, b, x=b"today")
    in_place(b / "x", b"today, and what was removed since" if longer else b"last week")
    os.utime(b / "x", (time.time() - 7 * 86400,) * 2)
    report = compared(a, b)
    assert conflicts(report) == ["/x"]
    assert "restored from a backup" in report.split_brain[0].reason
    assert files(a) == {"x": b"today"}


def test_an_edit_after_a_write_through_the_volume_is_a_conflict(a: Path, b: Path) -> None:
    verified(a, b, x=b"old")
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"written")
    in_place(b / "x", b"edited")
    assert conflicts(compared(a, b)) == ["/x"]
    assert files(a) == {"x": b"written"}


def test_a_file_that_is_being_written_is_not_followed_yet(a: Path, b: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    day, sleep = 86400, Clock.sleep

    async def write_while_the_heal_waits(clock: Clock, seconds: float) -> None:
        if seconds < day / 2:
            await sleep(clock, seconds)
            return
        with (b / "film").open("ab") as file:
            file.write(b", and more")

    verified(a, b, film=b"old")
    in_place(b / "film", b"old and new")
    with monkeypatch.context() as patch:
        patch.setattr(inode, "QUIESCENT_NS", day * 10**9)
        patch.setattr(Clock, "sleep", write_while_the_heal_waits)
        report = compared(a, b)
    assert "still being written on b" in report.split_brain[0].reason
    assert conflicts(report) == ["/film"]
    assert files(a) == {"film": b"old"}
    film = files(b)["film"]
    with open_disk_mirror(a, b) as vol:
        assert reasons(heal(vol)) == {"/film": "edited on b"}
    assert common(a, b) == {"film": film}


@pytest.fixture
def three_are_many(monkeypatch: pytest.MonkeyPatch) -> None:
    """In place of a hundred."""
    monkeypatch.setattr("volgraph.translators.cluster.afr.heal.run.MANY", 3)


@pytest.mark.usefixtures("three_are_many")
def test_very_many_edits_wait_for_one_command(a: Path, b: Path) -> None:
    names = ["f1", "f2", "f3", "f4"]
    verified(a, b, **dict.fromkeys(names, b"work"))
    for name in names:
        as_a_new_file(b / name, b"encrypted")
    with open_disk_mirror(a, b) as vol:
        for full in (True, False, True):
            assert len(conflicts(heal(vol, full=full))) == 4
        assert len(conflicts(vol.heal("/f1", full=True))) == 1
    assert set(files(a).values()) == {b"work"}
    left = healed(a, b, resolve="source=a")
    assert {left[name] for name in names} == {b"work"}


@pytest.mark.usefixtures("three_are_many")
def test_as_many_edits_among_ten_times_the_files_are_followed(a: Path, b: Path) -> None:
    names = [f"f{number}" for number in range(40)]
    verified(a, b, **dict.fromkeys(names, b"work"))
    for name in names[:4]:
        in_place(b / name, b"edited")
    assert compared(a, b).clean
    assert list(common(a, b).values()).count(b"edited") == 4


@pytest.mark.usefixtures("three_are_many")
def test_readers_follow_few_edits_a_day(a: Path, b: Path) -> None:
    names = ["f1", "f2", "f3", "f4", "f5"]
    verified(a, b, **dict.fromkeys(names, b"work"))
    for name in names:
        in_place(b / name, b"encrypted")
    read = list[bytes]()
    for some in (names[:2], names[2:]):
        with open_disk_mirror(a, b) as vol:
            for name in some:
                with suppress(OSError):
                    read.append(vol.read_bytes(f"/{name}"))
    assert read == [b"encrypted"] * 3
    assert list(files(a).values()).count(b"work") == 2


# --- the memory of a brick --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["lost", "damaged", "of an earlier time"])
def test_without_what_a_brick_remembers_an_edit_is_a_conflict(a: Path, b: Path, how: str) -> None:
    verified(a, b, x=b"oldest")
    database = a / ".glusterfs" / FILE_NAME
    earlier = database.read_bytes()
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"old")
    compared(a, b)
    if how == "lost":
        database.unlink()
    else:
        database.write_bytes(earlier if how == "of an earlier time" else b"\xff" * len(earlier))
    in_place(b / "x", b"edited")
    assert conflicts(compared(a, b)) == ["/x"]
    assert (files(a), files(b)) == ({"x": b"old"}, {"x": b"edited"})
    assert healed(a, b, resolve="source=b") == {"x": b"edited", "x.conflict-a": b"old"}
    compared(a, b)
    in_place(b / "x", b"edited again")
    assert reasons(compared(a, b)) == {"/x": "edited on b"}


def test_a_restored_disk_wins_nothing_by_what_it_remembers(a: Path, b: Path) -> None:
    verified(a, b, x=b"last week", y=b"last week")
    backup = b.with_suffix(".saved")
    subprocess.run(["cp", "-a", b, backup], check=True)
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"today")
    compared(a, b)
    shutil.rmtree(b)
    backup.rename(b)
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"today"
        assert vol.heal(accept="b").clean
    assert healed(a, b, full=True) == {"x": b"today", "y": b"last week"}


def test_no_edit_is_followed_while_a_copy_is_away(a: Path, b: Path, c: Path) -> None:
    verified(a, b, c, x=b"old")
    in_place(b / "x", b"edited")
    with away(c):
        assert conflicts(compared(a, b, c)) == ["/x"]
    assert healed(a, b, c) == {"x": b"old", "x.conflict-b": b"edited"}


@pytest.mark.parametrize("names", ["x", "xyz"], ids=["by itself", "many at once"])
def test_an_edit_is_followed_though_the_copy_has_missed_a_change_of_mode(a: Path, b: Path, names: str) -> None:
    verified(a, b, **dict.fromkeys(names, b"old"))
    in_place(b / "x", b"new")
    rested(b / "x")
    with away(b), open_disk_mirror(a, b) as vol:
        for name in names:
            vol.chmod(name, 0o600)
    assert healed(a, b) == {**dict.fromkeys(names, b"old"), "x": b"new"}
    assert {(disk / name).stat().st_mode & 0o777 for disk in (a, b) for name in names} == {0o600}


def test_a_time_that_the_volume_has_put_back_is_no_edit(a: Path, b: Path) -> None:
    synced(a, b, x=b"old")
    with away(b), open_disk_mirror(a, b) as vol:
        vol.utime("/x", (1000, 1000))
    assert healed(a, b) == {"x": b"old"}
    assert (b / "x").stat().st_mtime == 1000


@pytest.mark.parametrize("first", ["read", "write", "heal"])
@pytest.mark.parametrize("edited", "ab")
def test_an_edit_is_followed_though_the_editor_has_kept_the_old_file(a: Path, b: Path, edited: str, first: str) -> None:
    verified(a, b, x=b"old")
    disk = a if edited == "a" else b
    (disk / "x").rename(disk / "x~")
    in_place(disk / "x", b"edited")
    rested(disk / "x")
    with open_disk_mirror(a, b) as vol:
        if first == "read":
            assert vol.read_bytes("/x") == b"edited"
        if first == "write":
            vol.write_bytes("/x", b"written")
    assert healed(a, b, full=True) == {"x": b"written" if first == "write" else b"edited", "x~": b"old"}


def test_a_long_file_with_a_backup_is_not_read_until_a_heal(a: Path, b: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookup, "QUICK_BYTES_MAX", 1)
    verified(a, b, x=b"old")
    (a / "x").rename(a / "x~")
    in_place(a / "x", b"edited")
    rested(a / "x")
    with open_disk_mirror(a, b) as vol, pytest.raises(OSError, match="the copies differ"):
        vol.read_bytes("/x")
    assert healed(a, b, full=True) == {"x": b"edited", "x~": b"old"}


def test_a_file_that_is_saved_anew_is_read_though_the_copy_has_missed_other_names(a: Path, b: Path) -> None:
    verified(a, b, x=b"old")
    with away(b), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/other", b"other")
    as_a_new_file(b / "x", b"edited")
    rested(b / "x")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"edited"


def test_a_file_that_was_saved_anew_is_examined_while_its_comparison_waits(a: Path, b: Path) -> None:
    """The heal of its folder has given it the old gfid. It has the old size, so nothing else tells."""
    synced(a, b, x=b"old", other=b"other")
    as_a_new_file(b / "x", b"new")
    os.utime(b / "x", (time.time() + 60,) * 2)
    with open_disk_mirror(a, b) as vol:
        (afr,) = vol.graph.find(Afr)
        vol._portal.call(afr.repairs.settle, ROOT_GFID, b"")
        with pytest.raises(OSError, match="Input/output error"):
            vol.rename("/other", "/x")
    assert (files(a)["x"], files(b)["x"]) == (b"old", b"new")


def new_on_each(a: Path, b: Path, on_a: bytes, on_b: bytes, times_ns: tuple[int, int]) -> None:
    synced(a, b)
    for disk, data, ns in zip((a, b), (on_a, on_b), times_ns, strict=True):
        in_place(disk / "x", data)
        os.utime(disk / "x", ns=(1_600_000_000 * 10**9 + ns,) * 2)


@pytest.mark.parametrize(("at", "later_ns"), [(0, 0), (199_999, 0), (100_000, 4_000_000), (100_000, 1_500_000_000)])
def test_two_new_files_of_one_name_and_size_are_a_conflict(a: Path, b: Path, at: int, later_ns: int) -> None:
    one, other = bytes(200_000), (bytes(at) + b"!").ljust(200_000, b"\0")
    new_on_each(a, b, one, other, (123, 123 + later_ns))
    with open_disk_mirror(a, b) as vol:
        with pytest.raises(OSError, match="Input/output error"):
            vol.unlink("/x")
        assert conflicts(vol.heal()) == ["/x"]
    assert (files(a), files(b)) == ({"x": one}, {"x": other})


@pytest.mark.parametrize("copied_ns", [1_234_567_891, 1_230_000_000, 2_000_000_000], ids=["cp -a", "exFAT", "FAT"])
def test_a_caller_does_not_wait_until_all_of_a_copied_file_is_read(
    a: Path, b: Path, copied_ns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    new_on_each(a, b, bytes(200_000), bytes(200_000), (1_234_567_891, copied_ns))
    read, checksums = [], compare.range_checksums
    monkeypatch.setattr(compare, "range_checksums", lambda *args: read.append(args[-1]) or checksums(*args))
    with open_disk_mirror(a, b) as vol:
        vol.stat("/x")
        vol.stat("/x")
    assert read == [64 << 10] * 2

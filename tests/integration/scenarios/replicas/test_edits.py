"""Out-of-band edits after a scrub has recorded a baseline.

They are propagated to the other replicas, unless they could be something other than an edit.
"""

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
from tests.support.rules import blame_mirror
from tests.support.scenarios.disk_mirrors import (
    SAVE_METHODS,
    Save,
    by_rename,
    common_files,
    conflicts,
    files,
    heal,
    healed_files,
    in_place,
    open_disk_mirror,
    unmounted,
    write_replicated,
)
from tests.support.scenarios.file_clock import SHORT_QUIESCENT_NS, advance_file_clock
from tests.support.scenarios.serving import ServerProcess, client
from volgraph import HealReport
from volgraph.admin import admin_of
from volgraph.graph import ROOT_GFID
from volgraph.graph.runtime.seams import Clock
from volgraph.translators import Afr, Posix
from volgraph.translators.cluster.afr.blame.heal import compare
from volgraph.translators.cluster.afr.blame.heal import sources as inode
from volgraph.translators.cluster.afr.blame.read import lookup
from volgraph.translators.common.baseline import Baseline, Look
from volgraph.translators.storage.posix.disk.records import FILE_NAME

pytestmark = pytest.mark.usefixtures("short_quiescence")


def create_with_baseline(*disks: Path, **contents: bytes) -> None:
    """Create files through the volume, backdate them by an hour, and scrub to record their baseline."""
    write_replicated(*disks, **contents)
    for name in contents:
        for disk in disks:
            os.utime(disk / name, (time.time() - 3600,) * 2)
    scrub(*disks)


def scrub(*disks: Path) -> HealReport:
    with open_disk_mirror(*disks) as vol:
        return heal(vol, full=True)


def reasons(report: HealReport) -> dict[str, str]:
    return {str(item.path): item.reason for item in report.healed}


def backdate(*paths: Path) -> None:
    """Set the mtimes to a minute ago."""
    for path in paths:
        os.utime(path, (time.time() - 60,) * 2)


@pytest.mark.parametrize("save", SAVE_METHODS)
def test_scrub_propagates_edit_on_one_brick(a: Path, b: Path, save: Save) -> None:
    create_with_baseline(a, b, x=b"old", y=b"other")
    save(b / "x", b"edited")
    backdate(b / "x")
    assert reasons(scrub(a, b))["/x"] == "edited on b"
    assert common_files(a, b) == {"x": b"edited", "y": b"other"}


@pytest.mark.parametrize("save", SAVE_METHODS)
def test_scrub_propagates_successive_edits(a: Path, b: Path, save: Save) -> None:
    create_with_baseline(a, b, x=b"old")
    for disk, data in ((b, b"first edit"), (a, b"second edit"), (a, b"third")):
        save(disk / "x", data)
        assert reasons(scrub(a, b))["/x"] == f"edited on {disk.name}"
        assert common_files(a, b) == {"x": data}


@pytest.mark.parametrize("save", SAVE_METHODS)
def test_read_propagates_and_returns_out_of_band_edit(a: Path, b: Path, save: Save) -> None:
    create_with_baseline(a, b, x=b"old")
    save(b / "x", b"edited")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"edited"
        assert common_files(a, b) == {"x": b"edited"}
        assert vol.pending() == HealReport()
    save(a / "x", b"edited again")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"edited again"


@pytest.mark.parametrize("save", SAVE_METHODS)
def test_write_applies_on_top_of_out_of_band_edit(a: Path, b: Path, save: Save) -> None:
    create_with_baseline(a, b, x=b"old")
    save(b / "x", b"edited")
    with open_disk_mirror(a, b) as vol, vol.open("/x", "r+b") as file:
        file.pwrite(b"##", 0)
    assert common_files(a, b) == {"x": b"##ited"}


def test_edited_file_can_be_removed_and_replaced(a: Path, b: Path) -> None:
    create_with_baseline(a, b, x=b"old", y=b"old", z=b"new")
    for name in "xy":
        in_place(b / name, b"edited")
    with open_disk_mirror(a, b) as vol:
        vol.unlink("/x")
        vol.rename("/z", "/y")
    assert common_files(a, b) == {"y": b"new"}


def test_scrub_propagates_out_of_band_truncation(a: Path, b: Path) -> None:
    create_with_baseline(a, b, x=b"a long text")
    os.truncate(b / "x", 6)
    assert reasons(scrub(a, b)) == {"/x": "edited on b"}
    assert common_files(a, b) == {"x": b"a long"}


@pytest.mark.parametrize("size", [0, 4096])
def test_truncation_at_block_boundary_is_a_conflict(a: Path, b: Path, size: int) -> None:
    """`cp -a` leaves such a prefix when it cannot read a failing disk to the end."""
    film = os.urandom(10_000)
    create_with_baseline(a, b, x=film, y=film)
    os.truncate(b / "x", size)
    in_place(b / "y", bytes(4096))
    backdate(b / "x", b / "y")
    assert conflicts(scrub(a, b)) == ["/x"]
    assert files(a) == {"x": film, "y": bytes(4096)}


@pytest.mark.parametrize("damaged", [b"rotten bytes", b""])
@pytest.mark.parametrize("left_by", ["a backup", "being forgotten"])
def test_accept_saves_intact_version_of_corrupted_file(a: Path, b: Path, damaged: bytes, left_by: str) -> None:
    create_with_baseline(a, b, x=b"intact bytes")
    backup, before = b.with_suffix(".saved"), (a / "x").stat()
    subprocess.run(["cp", "-a", b, backup], check=True)
    if left_by == "a backup":
        write_replicated(a, b, y=b"later")
    shutil.rmtree(b)
    if left_by == "being forgotten":
        with open_disk_mirror(a, b) as vol:
            vol._portal.call(admin_of(vol.graph).forget, "b")
    in_place(a / "x", damaged)
    os.utime(a / "x", ns=(before.st_atime_ns, before.st_mtime_ns))
    backup.rename(b)
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    assert common_files(a, b)["x.conflict-b"] == b"intact bytes"


@pytest.mark.parametrize("named", ["#{}", "{}"], ids=["e2fsck", "xfs_repair"])
@pytest.mark.parametrize("first", [True, False])
def test_scrub_moves_directory_back_from_lost_and_found(a: Path, b: Path, named: str, first: bool) -> None:
    with open_disk_mirror(a, b) as vol:
        vol.makedirs("/d/e")
        vol.write_bytes("/d/e/f", b"text")
    disk = a if first else b
    (disk / "lost+found").mkdir()
    (disk / "d/e").rename(disk / "lost+found" / named.format((disk / "d/e").stat().st_ino))
    assert healed_files(a, b, full=True) == {"d/e/f": b"text", "lost+found/": b""}


def test_identical_edit_on_two_bricks_propagates_to_third(a: Path, b: Path, c: Path) -> None:
    create_with_baseline(a, b, c, x=b"old")
    for disk in (b, c):
        in_place(disk / "x", b"edited")
    assert reasons(scrub(a, b, c)) == {"/x": "edited on b, c"}
    assert common_files(a, b, c) == {"x": b"edited"}


def test_edit_propagates_from_brick_that_missed_a_rename(a: Path, b: Path) -> None:
    create_with_baseline(a, b, x=b"old")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.rename("/x", "/y")
    in_place(b / "x", b"edited")
    scrub(a, b)
    assert common_files(a, b) == {"y": b"edited"}


def test_edit_through_hard_link_propagates_to_both_names(a: Path, b: Path) -> None:
    create_with_baseline(a, b, x=b"old")
    with open_disk_mirror(a, b) as vol:
        vol.link("/x", "/y")
    scrub(a, b)
    in_place(b / "x", b"edited")
    scrub(a, b)
    assert common_files(a, b) == {"x": b"edited", "y": b"edited"}


def test_replacing_one_hard_link_leaves_the_other_unchanged(a: Path, b: Path) -> None:
    create_with_baseline(a, b, x=b"old")
    with open_disk_mirror(a, b) as vol:
        vol.link("/x", "/y")
    scrub(a, b)
    by_rename(b / "x", b"edited")
    scrub(a, b)
    assert {disk["y"] for disk in (files(a), files(b))} == {b"old"}
    assert files(b)["x"] == b"edited"


def test_scrub_propagates_chmod_on_one_brick(a: Path, b: Path) -> None:
    create_with_baseline(a, b, x=b"old")
    (b / "x").chmod(0o600)
    assert reasons(scrub(a, b)) == {"/x": "mode or owner changed on b"}
    assert [(disk / "x").stat().st_mode & 0o777 for disk in (a, b)] == [0o600, 0o600]


def test_different_chmods_on_both_bricks_conflict(a: Path, b: Path) -> None:
    create_with_baseline(a, b, x=b"old")
    (a / "x").chmod(0o640)
    (b / "x").chmod(0o600)
    assert conflicts(scrub(a, b)) == ["/x"]


def test_edit_propagates_in_worker_io_mode(a: Path, b: Path) -> None:
    disks = [Posix(disk.name, directory=str(disk), io_mode="worker") for disk in (a, b)]
    with volgraph.open_sync(blame_mirror("mirror", disks, self_heal_daemon=False)) as vol:
        vol.write_bytes("/x", b"old")
        assert heal(vol, full=True).clean
        in_place(b / "x", b"edited")
        assert reasons(heal(vol, full=True)) == {"/x": "edited on b"}
    assert common_files(a, b) == {"x": b"edited"}


# --- bit rot ----------------------------------------------------------------------------------------------------------


def corrupt(path: Path, data: bytes) -> None:
    """Simulate bit rot: change the data and nothing else.

    The ctime cannot be restored, so the brick's baseline is adjusted to match the file.
    """
    old = path.stat()
    path.write_bytes(data)
    os.utime(path, ns=(old.st_atime_ns, old.st_mtime_ns))
    with closing(sqlite3.connect(path.parent / ".glusterfs" / FILE_NAME)) as database, database:
        for gfid, row in database.execute("SELECT gfid, row FROM files").fetchall():
            known = Baseline.unpack(row)
            if known.look == Look.of(old):
                fitting = attrs.evolve(known, look=Look.of(path.stat())).pack()
                database.execute("UPDATE files SET row = ? WHERE gfid = ?", (fitting, gfid))


def test_bit_rot_is_healed_from_replica_matching_baseline(a: Path, b: Path) -> None:
    create_with_baseline(a, b, x=b"old")
    advance_file_clock(SHORT_QUIESCENT_NS)
    scrub(a, b)
    corrupt(b / "x", b"olt")
    assert reasons(scrub(a, b)) == {"/x": "the data is corrupt on b; check that disk"}
    assert common_files(a, b) == {"x": b"old"}


def test_edit_with_unchanged_mtime_is_a_conflict(a: Path, b: Path) -> None:
    create_with_baseline(a, b, x=b"old")
    advance_file_clock(SHORT_QUIESCENT_NS)
    scrub(a, b)
    old = (b / "x").stat()
    in_place(b / "x", b"new")
    os.utime(b / "x", ns=(old.st_atime_ns, old.st_mtime_ns))
    report = scrub(a, b)
    assert conflicts(report) == ["/x"]
    assert "with the same mtime" in report.split_brain[0].reason
    assert (files(a), files(b)) == ({"x": b"old"}, {"x": b"new"})


# --- remote replicas --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("edited", ["a", "b"])
def test_edit_propagates_to_and_from_remote_replica(a: Path, b: Path, edited: str) -> None:
    with ServerProcess.brick(b) as server:
        top = blame_mirror("mirror", [Posix("a", directory=str(a)), client("b", server)], self_heal_daemon=False)
        with volgraph.open_sync(top) as vol:
            vol.write_bytes("/x", b"old")
            assert heal(vol, full=True).clean
            in_place({"a": a, "b": b}[edited] / "x", b"edited")
            assert reasons(heal(vol, full=True)) == {"/x": f"edited on {edited}"}
    assert common_files(a, b) == {"x": b"edited"}


# --- changes that are not propagated ----------------------------------------------------------------------------------


def test_different_edits_on_both_bricks_conflict_despite_baseline(a: Path, b: Path) -> None:
    create_with_baseline(a, b, x=b"old")
    in_place(a / "x", b"edited on a")
    in_place(b / "x", b"other edit on b")
    assert conflicts(scrub(a, b)) == ["/x"]
    assert healed_files(a, b, resolve="source=a") == {"x": b"edited on a", "x.conflict-b": b"other edit on b"}


@pytest.mark.parametrize("longer", [False, True])
def test_file_restored_from_backup_is_conflict(a: Path, b: Path, longer: bool) -> None:
    """This holds even if the other version is a prefix of it, and so resembles an unfinished copy."""
    create_with_baseline(a, b, x=b"today")
    in_place(b / "x", b"today, and what was removed since" if longer else b"last week")
    os.utime(b / "x", (time.time() - 7 * 86400,) * 2)
    report = scrub(a, b)
    assert conflicts(report) == ["/x"]
    assert "restored from a backup" in report.split_brain[0].reason
    assert files(a) == {"x": b"today"}


def test_edit_after_volume_write_outdates_baseline_is_a_conflict(a: Path, b: Path) -> None:
    create_with_baseline(a, b, x=b"old")
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"written")
    in_place(b / "x", b"edited")
    assert conflicts(scrub(a, b)) == ["/x"]
    assert files(a) == {"x": b"written"}


def test_edit_propagates_only_once_file_is_quiescent(a: Path, b: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    day, sleep = 86400, Clock.sleep

    async def write_while_the_heal_waits(clock: Clock, seconds: float) -> None:
        if seconds < day / 2:
            await sleep(clock, seconds)
            return
        with (b / "film").open("ab") as file:
            file.write(b", and more")

    create_with_baseline(a, b, film=b"old")
    in_place(b / "film", b"old and new")
    with monkeypatch.context() as patch:
        patch.setattr(inode, "QUIESCENT_NS", day * 10**9)
        patch.setattr(Clock, "sleep", write_while_the_heal_waits)
        report = scrub(a, b)
    assert "still being written on b" in report.split_brain[0].reason
    assert conflicts(report) == ["/film"]
    assert files(a) == {"film": b"old"}
    film = files(b)["film"]
    with open_disk_mirror(a, b) as vol:
        assert reasons(heal(vol)) == {"/film": "edited on b"}
    assert common_files(a, b) == {"film": film}


@pytest.fixture
def low_mass_edit_threshold(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the mass-edit threshold from 100 to 3."""
    monkeypatch.setattr("volgraph.translators.cluster.afr.blame.heal.run.MANY", 3)


@pytest.mark.usefixtures("low_mass_edit_threshold")
def test_mass_edit_is_held_as_conflicts_until_resolved(a: Path, b: Path) -> None:
    names = ["f1", "f2", "f3", "f4"]
    create_with_baseline(a, b, **dict.fromkeys(names, b"work"))
    for name in names:
        by_rename(b / name, b"encrypted")
    with open_disk_mirror(a, b) as vol:
        for full in (True, False, True):
            assert len(conflicts(heal(vol, full=full))) == 4
        assert len(conflicts(vol.heal("/f1", full=True))) == 1
    assert set(files(a).values()) == {b"work"}
    left = healed_files(a, b, resolve="source=a")
    assert {left[name] for name in names} == {b"work"}


@pytest.mark.usefixtures("low_mass_edit_threshold")
def test_edits_to_a_tenth_of_all_files_are_propagated(a: Path, b: Path) -> None:
    names = [f"f{number}" for number in range(40)]
    create_with_baseline(a, b, **dict.fromkeys(names, b"work"))
    for name in names[:4]:
        in_place(b / name, b"edited")
    assert scrub(a, b).clean
    assert list(common_files(a, b).values()).count(b"edited") == 4


@pytest.mark.usefixtures("low_mass_edit_threshold")
def test_reads_propagate_a_limited_number_of_edits(a: Path, b: Path) -> None:
    names = ["f1", "f2", "f3", "f4", "f5"]
    create_with_baseline(a, b, **dict.fromkeys(names, b"work"))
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


# --- baselines --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["lost", "damaged", "outdated"])
def test_edit_without_valid_baseline_is_a_conflict(a: Path, b: Path, how: str) -> None:
    create_with_baseline(a, b, x=b"oldest")
    database = a / ".glusterfs" / FILE_NAME
    earlier = database.read_bytes()
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"old")
    scrub(a, b)
    if how == "lost":
        database.unlink()
    else:
        database.write_bytes(earlier if how == "outdated" else b"\xff" * len(earlier))
    in_place(b / "x", b"edited")
    assert conflicts(scrub(a, b)) == ["/x"]
    assert (files(a), files(b)) == ({"x": b"old"}, {"x": b"edited"})
    assert healed_files(a, b, resolve="source=b") == {"x": b"edited", "x.conflict-a": b"old"}
    scrub(a, b)
    in_place(b / "x", b"edited again")
    assert reasons(scrub(a, b)) == {"/x": "edited on b"}


def test_baseline_of_restored_disk_does_not_override_newer_data(a: Path, b: Path) -> None:
    create_with_baseline(a, b, x=b"last week", y=b"last week")
    backup = b.with_suffix(".saved")
    subprocess.run(["cp", "-a", b, backup], check=True)
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"today")
    scrub(a, b)
    shutil.rmtree(b)
    backup.rename(b)
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"today"
        assert vol.heal(accept="b").clean
    assert healed_files(a, b, full=True) == {"x": b"today", "y": b"last week"}


def test_edit_is_not_propagated_while_a_replica_is_offline(a: Path, b: Path, c: Path) -> None:
    create_with_baseline(a, b, c, x=b"old")
    in_place(b / "x", b"edited")
    with unmounted(c):
        assert conflicts(scrub(a, b, c)) == ["/x"]
    assert healed_files(a, b, c) == {"x": b"old", "x.conflict-b": b"edited"}


@pytest.mark.parametrize("names", ["x", "xyz"], ids=["single", "batched"])
def test_edit_propagates_from_brick_that_missed_a_chmod(a: Path, b: Path, names: str) -> None:
    create_with_baseline(a, b, **dict.fromkeys(names, b"old"))
    in_place(b / "x", b"new")
    backdate(b / "x")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        for name in names:
            vol.chmod(name, 0o600)
    assert healed_files(a, b) == {**dict.fromkeys(names, b"old"), "x": b"new"}
    assert {(disk / name).stat().st_mode & 0o777 for disk in (a, b) for name in names} == {0o600}


def test_missed_utime_is_not_mistaken_for_an_edit(a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.utime("/x", (1000, 1000))
    assert healed_files(a, b) == {"x": b"old"}
    assert (b / "x").stat().st_mtime == 1000


@pytest.mark.parametrize("first", ["read", "write", "heal"])
@pytest.mark.parametrize("edited", "ab")
def test_edit_propagates_when_editor_keeps_backup_file(a: Path, b: Path, edited: str, first: str) -> None:
    create_with_baseline(a, b, x=b"old")
    disk = a if edited == "a" else b
    (disk / "x").rename(disk / "x~")
    in_place(disk / "x", b"edited")
    backdate(disk / "x")
    with open_disk_mirror(a, b) as vol:
        if first == "read":
            assert vol.read_bytes("/x") == b"edited"
        if first == "write":
            vol.write_bytes("/x", b"written")
    assert healed_files(a, b, full=True) == {"x": b"written" if first == "write" else b"edited", "x~": b"old"}


def test_large_edited_file_with_backup_is_unreadable_until_healed(
    a: Path, b: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lookup, "QUICK_BYTES_MAX", 1)
    create_with_baseline(a, b, x=b"old")
    (a / "x").rename(a / "x~")
    in_place(a / "x", b"edited")
    backdate(a / "x")
    with open_disk_mirror(a, b) as vol, pytest.raises(OSError, match="the copies differ"):
        vol.read_bytes("/x")
    assert healed_files(a, b, full=True) == {"x": b"edited", "x~": b"old"}


def test_replaced_file_is_read_from_brick_with_stale_entries(a: Path, b: Path) -> None:
    create_with_baseline(a, b, x=b"old")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/other", b"other")
    by_rename(b / "x", b"edited")
    backdate(b / "x")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"edited"


def test_rename_over_replaced_file_fails_while_comparison_is_pending(a: Path, b: Path) -> None:
    """The directory heal gave it the old gfid, and it has the old size, so nothing else reveals the edit."""
    write_replicated(a, b, x=b"old", other=b"other")
    by_rename(b / "x", b"new")
    os.utime(b / "x", (time.time() + 60,) * 2)
    with open_disk_mirror(a, b) as vol:
        (afr,) = vol.graph.find(Afr)
        vol._portal.call(afr.protocol.repairs.settle, ROOT_GFID, b"")
        with pytest.raises(OSError, match="Input/output error"):
            vol.rename("/other", "/x")
    assert (files(a)["x"], files(b)["x"]) == (b"old", b"new")


def create_on_both(a: Path, b: Path, on_a: bytes, on_b: bytes, times_ns: tuple[int, int]) -> None:
    write_replicated(a, b)
    for disk, data, ns in zip((a, b), (on_a, on_b), times_ns, strict=True):
        in_place(disk / "x", data)
        os.utime(disk / "x", ns=(1_600_000_000 * 10**9 + ns,) * 2)


@pytest.mark.parametrize(("at", "later_ns"), [(0, 0), (199_999, 0), (100_000, 4_000_000), (100_000, 1_500_000_000)])
def test_new_files_of_equal_size_but_different_data_conflict(a: Path, b: Path, at: int, later_ns: int) -> None:
    one, other = bytes(200_000), (bytes(at) + b"!").ljust(200_000, b"\0")
    create_on_both(a, b, one, other, (123, 123 + later_ns))
    with open_disk_mirror(a, b) as vol:
        with pytest.raises(OSError, match="Input/output error"):
            vol.unlink("/x")
        assert conflicts(vol.heal()) == ["/x"]
    assert (files(a), files(b)) == ({"x": one}, {"x": other})


@pytest.mark.parametrize("copied_ns", [1_234_567_891, 1_230_000_000, 2_000_000_000], ids=["cp -a", "exFAT", "FAT"])
def test_lookup_checksums_only_both_ends_of_copied_file(
    a: Path, b: Path, copied_ns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_on_both(a, b, bytes(200_000), bytes(200_000), (1_234_567_891, copied_ns))
    read, checksums = [], compare.range_checksums
    monkeypatch.setattr(compare, "range_checksums", lambda *args: read.append(args[-1]) or checksums(*args))
    with open_disk_mirror(a, b) as vol:
        vol.stat("/x")
        vol.stat("/x")
    assert read == [64 << 10] * 2

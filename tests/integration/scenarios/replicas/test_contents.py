"""Files whose replicas have different contents."""

import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.scenarios.disk_mirrors import (
    SAVE_METHODS,
    Save,
    assert_conflict_refused,
    by_rename,
    conflicts,
    files,
    heal,
    healed_files,
    in_place,
    open_disk_mirror,
    unmounted,
    write_replicated,
)
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr


@pytest.mark.parametrize("save", SAVE_METHODS)
def test_edit_on_one_brick_is_a_conflict_until_resolved(a: Path, b: Path, save: Save) -> None:
    write_replicated(a, b, x=b"old")
    save(b / "x", b"edited")
    with open_disk_mirror(a, b) as vol:
        assert conflicts(heal(vol, full=True)) == ["/x"]
        assert_conflict_refused(vol, "/x")
    assert healed_files(a, b, resolve="source=b") == {"x": b"edited", "x.conflict-a": b"old"}


def test_conflict_copy_keeps_the_file_extension(a: Path, b: Path) -> None:
    """Photo viewers rely on the extension."""
    names = ("IMG.1.jpg", ".profile", "2025.12")
    write_replicated(a, b, **dict.fromkeys(names, b"old"))
    for name in names:
        for disk in (a, b):
            (disk / name).write_bytes(disk.name.encode())
    with open_disk_mirror(a, b) as vol:
        assert len(conflicts(heal(vol, full=True))) == len(names)
    assert healed_files(a, b, resolve="source=a") == {
        "IMG.1.jpg": b"a",
        "IMG.1.jpg.conflict-b": b"b",
        ".profile": b"a",
        ".profile.conflict-b": b"b",
        "2025.12": b"a",
        "2025.12.conflict-b": b"b",
    }


@pytest.mark.parametrize("winner", "ab")
def test_different_edits_on_both_bricks_conflict(a: Path, b: Path, winner: str) -> None:
    write_replicated(a, b, x=b"old")
    (a / "x").write_bytes(b"edited on a")
    (b / "x").write_bytes(b"other edit on b")
    with open_disk_mirror(a, b) as vol:
        assert conflicts(heal(vol, full=True)) == ["/x"]
        assert_conflict_refused(vol, "/x")
    versions = {"a": b"edited on a", "b": b"other edit on b"}
    assert healed_files(a, b, resolve=f"source={winner}") == {
        "x": versions.pop(winner),
        **{f"x.conflict-{loser}": data for loser, data in versions.items()},
    }


@pytest.mark.parametrize("save", SAVE_METHODS)
def test_identical_edits_merge_with_the_older_mtime(a: Path, b: Path, save: Save) -> None:
    write_replicated(a, b, x=b"old")
    for disk, time in ((a, 2_000), (b, 1_000)):
        save(disk / "x", b"edited")
        os.utime(disk / "x", (time, time))
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"edited"
    assert healed_files(a, b, full=True) == {"x": b"edited"}
    assert (a / "x").stat().st_mtime == (b / "x").stat().st_mtime == 1_000


@pytest.mark.parametrize("save", SAVE_METHODS)
def test_write_leaves_undetected_divergent_versions_unchanged(a: Path, b: Path, save: Save) -> None:
    write_replicated(a, b, x=b"old")
    save(b / "x", b"edited")
    with open_disk_mirror(a, b) as vol, suppress(OSError), vol.open("/x", "r+b") as file:
        file.pwrite(b"##", 0)
    assert (files(a), files(b)) == ({"x": b"old"}, {"x": b"edited"})


@pytest.mark.parametrize("save", SAVE_METHODS)
def test_unlink_keeps_undetected_divergent_versions(a: Path, b: Path, save: Save) -> None:
    write_replicated(a, b, x=b"old")
    save(b / "x", b"edited")
    with open_disk_mirror(a, b) as vol, suppress(OSError):
        vol.unlink("/x")
    assert (files(a), files(b)) == ({"x": b"old"}, {"x": b"edited"})


@pytest.mark.parametrize("save", SAVE_METHODS)
def test_rename_over_file_keeps_undetected_divergent_versions(a: Path, b: Path, save: Save) -> None:
    write_replicated(a, b, x=b"old", y=b"new")
    save(b / "x", b"edited")
    with open_disk_mirror(a, b) as vol, suppress(OSError):
        vol.rename("/y", "/x")
    assert (files(a), files(b)) == ({"x": b"old", "y": b"new"}, {"x": b"edited", "y": b"new"})


def test_heal_replicates_write_missed_during_outage(a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"new")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"new"
    assert healed_files(a, b) == {"x": b"new"}


@pytest.mark.parametrize("save", SAVE_METHODS)
def test_edit_on_stale_brick_becomes_conflict_copy(a: Path, b: Path, save: Save) -> None:
    write_replicated(a, b, x=b"old")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"new")
    save(b / "x", b"edited")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"new"
    assert healed_files(a, b) == {"x": b"new", "x.conflict-b": b"edited"}


@pytest.mark.parametrize("edited", [False, True])
def test_write_before_heal_skips_stale_replica_only_if_edited(a: Path, b: Path, edited: bool) -> None:
    write_replicated(a, b, x=b"old")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        write_in_place(vol, "/x", b"new")
    if edited:
        (b / "x").write_bytes(b"edited")
    with open_disk_mirror(a, b) as vol, vol.open("/x", "r+b") as file:
        file.pwrite(b"#", 0)
    assert files(b) == {"x": b"edited" if edited else b"#ld"}
    assert healed_files(a, b) == {"x": b"#ew"} | ({"x.conflict-b": b"edited"} if edited else {})


def test_utime_on_stale_replica_causes_no_conflict(a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"new")
    with open_disk_mirror(a, b) as vol:
        vol.utime("/x", (1_000, 1_000))
    assert healed_files(a, b) == {"x": b"new"}


@pytest.mark.parametrize("change", ["removed", "replaced"])
def test_edit_on_stale_brick_survives_unlink_or_replace(a: Path, b: Path, change: str) -> None:
    write_replicated(a, b, x=b"old", y=b"another")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        write_in_place(vol, "/x", b"new")
    (b / "x").write_bytes(b"edited")
    with open_disk_mirror(a, b) as vol:
        vol.unlink("/x") if change == "removed" else vol.rename("/y", "/x")
    left = {"y": b"another"} if change == "removed" else {"x": b"another"}
    assert healed_files(a, b) == {"x.conflict-b": b"edited", **left}


def test_replacement_of_conflicted_version_becomes_conflict_copy(a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old")
    in_place(a / "x", b"edited")
    with open_disk_mirror(a, b) as vol:
        assert conflicts(heal(vol, full=True)) == ["/x"]
    by_rename(a / "x", b"edited once more")
    assert healed_files(a, b, full=True) == {"x": b"old", "x.conflict-a": b"edited once more"}


def test_conflict_resolution_reaches_replica_that_was_offline(a: Path, b: Path, c: Path) -> None:
    write_replicated(a, b, c, x=b"old")
    in_place(b / "x", b"new")
    with unmounted(c), open_disk_mirror(a, b, c) as vol:
        assert conflicts(heal(vol, full=True)) == ["/x"]
        heal(vol, resolve="source=b")
    with open_disk_mirror(a, b, c) as vol:
        assert vol.read_bytes("/x") == b"new"
    assert healed_files(a, b, c) == {"x": b"new", "x.conflict-a": b"old"}


def test_newest_rule_resolves_split_brain_in_one_heal(a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old")
    for disk, data, time in ((b, b"older", 1_000), (a, b"newer", 2_000)):
        with unmounted(disk), open_disk_mirror(a, b) as vol:
            write_in_place(vol, "/x", data)
            vol.utime("/x", (time, time))
    assert healed_files(a, b, resolve="newest") == {"x": b"newer", "x.conflict-a": b"older"}


def test_edit_on_restored_disk_becomes_conflict_copy(a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old", y=b"old")
    backup = b.with_suffix(".saved")
    subprocess.run(["cp", "-a", b, backup], check=True)
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/y", b"new")
    shutil.rmtree(b)
    backup.rename(b)
    in_place(b / "x", b"edited")
    os.utime(b / "x", (2**31, 2**31))
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    assert healed_files(a, b) == {"x": b"old", "x.conflict-b": b"edited", "y": b"new"}


def test_returning_forgotten_replica_is_the_heal_sink(a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old")
    with unmounted(b):
        with open_disk_mirror(a, b) as vol:
            vol.write_bytes("/x", b"new")
        with open_disk_mirror(a, b) as vol:
            (afr,) = vol.graph.find(Afr)
            vol._portal.call(afr.take_out, "b")
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
        assert vol.read_bytes("/x") == b"new"
    assert healed_files(a, b)["x"] == b"new"


def test_returning_third_replica_settles_conflict_and_edit_is_saved(a: Path, b: Path, c: Path) -> None:
    write_replicated(a, b, c, x=b"old")
    in_place(a / "x", b"edited")
    with unmounted(c), open_disk_mirror(a, b) as vol:
        assert conflicts(heal(vol, full=True)) == ["/x"]
    assert healed_files(a, b, c, full=True) == {"x": b"old", "x.conflict-a": b"edited"}

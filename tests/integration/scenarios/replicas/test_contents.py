"""Files whose copies hold different bytes."""

import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.scenarios.histories import (
    SAVING,
    Save,
    as_a_new_file,
    away,
    conflicts,
    files,
    heal,
    healed,
    in_place,
    open_disk_mirror,
    refused,
    synced,
)
from volgraph.translators import Afr


@pytest.mark.parametrize("save", SAVING)
def test_an_edit_on_one_copy_is_a_conflict_that_a_person_decides(a: Path, b: Path, save: Save) -> None:
    synced(a, b, x=b"old")
    save(b / "x", b"edited")
    with open_disk_mirror(a, b) as vol:
        assert conflicts(heal(vol, full=True)) == ["/x"]
        refused(vol, "/x")
    assert healed(a, b, resolve="source=b") == {"x": b"edited", "x.conflict-a": b"old"}


def test_the_version_beside_ends_as_the_file_does(a: Path, b: Path) -> None:
    """Programs that show photos go by that."""
    names = ("IMG.1.jpg", ".profile", "2025.12")
    synced(a, b, **dict.fromkeys(names, b"old"))
    for name in names:
        for disk in (a, b):
            (disk / name).write_bytes(disk.name.encode())
    with open_disk_mirror(a, b) as vol:
        assert len(conflicts(heal(vol, full=True))) == len(names)
    assert healed(a, b, resolve="source=a") == {
        "IMG.1.jpg": b"a",
        "IMG.1.conflict-b.jpg": b"b",
        ".profile": b"a",
        ".profile.conflict-b": b"b",
        "2025.12": b"a",
        "2025.12.conflict-b": b"b",
    }


@pytest.mark.parametrize("right", "ab")
def test_different_edits_on_both_copies_are_a_conflict(a: Path, b: Path, right: str) -> None:
    synced(a, b, x=b"old")
    (a / "x").write_bytes(b"edited on a")
    (b / "x").write_bytes(b"other edit on b")
    with open_disk_mirror(a, b) as vol:
        assert conflicts(heal(vol, full=True)) == ["/x"]
        refused(vol, "/x")
    versions = {"a": b"edited on a", "b": b"other edit on b"}
    assert healed(a, b, resolve=f"source={right}") == {
        "x": versions.pop(right),
        **{f"x.conflict-{loser}": data for loser, data in versions.items()},
    }


@pytest.mark.parametrize("save", SAVING)
def test_the_same_edit_on_both_copies_is_one_version_with_the_older_time(a: Path, b: Path, save: Save) -> None:
    synced(a, b, x=b"old")
    for disk, time in ((a, 2_000), (b, 1_000)):
        save(disk / "x", b"edited")
        os.utime(disk / "x", (time, time))
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"edited"
    assert healed(a, b, full=True) == {"x": b"edited"}
    assert (a / "x").stat().st_mtime == (b / "x").stat().st_mtime == 1_000


@pytest.mark.parametrize("save", SAVING)
def test_a_write_does_not_mix_two_versions_that_nobody_has_noticed(a: Path, b: Path, save: Save) -> None:
    synced(a, b, x=b"old")
    save(b / "x", b"edited")
    with open_disk_mirror(a, b) as vol, suppress(OSError), vol.open("/x", "r+b") as file:
        file.pwrite(b"##", 0)
    assert (files(a), files(b)) == ({"x": b"old"}, {"x": b"edited"})


@pytest.mark.parametrize("save", SAVING)
def test_removing_one_version_does_not_remove_another_that_nobody_has_noticed(a: Path, b: Path, save: Save) -> None:
    synced(a, b, x=b"old")
    save(b / "x", b"edited")
    with open_disk_mirror(a, b) as vol, suppress(OSError):
        vol.unlink("/x")
    assert (files(a), files(b)) == ({"x": b"old"}, {"x": b"edited"})


@pytest.mark.parametrize("save", SAVING)
def test_replacing_one_version_does_not_remove_another_that_nobody_has_noticed(a: Path, b: Path, save: Save) -> None:
    synced(a, b, x=b"old", y=b"new")
    save(b / "x", b"edited")
    with open_disk_mirror(a, b) as vol, suppress(OSError):
        vol.rename("/y", "/x")
    assert (files(a), files(b)) == ({"x": b"old", "y": b"new"}, {"x": b"edited", "y": b"new"})


def test_what_was_written_while_a_copy_was_away_goes_there_too(a: Path, b: Path) -> None:
    synced(a, b, x=b"old")
    with away(b), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"new")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"new"
    assert healed(a, b) == {"x": b"new"}


@pytest.mark.parametrize("save", SAVING)
def test_an_edit_of_a_file_that_was_written_while_its_copy_was_away_is_kept_beside(
    a: Path, b: Path, save: Save
) -> None:
    synced(a, b, x=b"old")
    with away(b), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"new")
    save(b / "x", b"edited")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"new"
    assert healed(a, b) == {"x": b"new", "x.conflict-b": b"edited"}


@pytest.mark.parametrize("edited", [False, True])
def test_a_copy_that_was_away_and_is_written_again_before_a_heal(a: Path, b: Path, edited: bool) -> None:
    synced(a, b, x=b"old")
    with away(b), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"new")
    if edited:
        (b / "x").write_bytes(b"edited")
    with open_disk_mirror(a, b) as vol, vol.open("/x", "r+b") as file:
        file.pwrite(b"#", 0)
    assert files(b) == {"x": b"edited" if edited else b"#ld"}
    assert healed(a, b) == {"x": b"#ew"} | ({"x.conflict-b": b"edited"} if edited else {})


def test_new_times_of_a_copy_that_was_away_are_no_edit(a: Path, b: Path) -> None:
    synced(a, b, x=b"old")
    with away(b), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"new")
    with open_disk_mirror(a, b) as vol:
        vol.utime("/x", (1_000, 1_000))
    assert healed(a, b) == {"x": b"new"}


@pytest.mark.parametrize("goes", ["removed", "replaced"])
def test_what_somebody_edited_on_a_copy_that_was_away_outlives_the_file(a: Path, b: Path, goes: str) -> None:
    synced(a, b, x=b"old", y=b"another")
    with away(b), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"new")
    (b / "x").write_bytes(b"edited")
    with open_disk_mirror(a, b) as vol:
        vol.unlink("/x") if goes == "removed" else vol.rename("/y", "/x")
    left = {"y": b"another"} if goes == "removed" else {"x": b"another"}
    assert healed(a, b) == {"x.conflict-b": b"edited", **left}


def test_a_new_file_in_the_place_of_a_version_in_conflict_is_kept_too(a: Path, b: Path) -> None:
    synced(a, b, x=b"old")
    in_place(a / "x", b"edited")
    with open_disk_mirror(a, b) as vol:
        assert conflicts(heal(vol, full=True)) == ["/x"]
    as_a_new_file(a / "x", b"edited once more")
    assert healed(a, b, full=True) == {"x": b"old", "x.conflict-a": b"edited once more"}


def test_what_was_decided_is_owed_to_a_copy_that_was_away(a: Path, b: Path, c: Path) -> None:
    synced(a, b, c, x=b"old")
    in_place(b / "x", b"new")
    with away(c), open_disk_mirror(a, b, c) as vol:
        assert conflicts(heal(vol, full=True)) == ["/x"]
        heal(vol, resolve="source=b")
    with open_disk_mirror(a, b, c) as vol:
        assert vol.read_bytes("/x") == b"new"
    assert healed(a, b, c) == {"x": b"new", "x.conflict-a": b"old"}


def test_who_was_away_once_and_is_newer_is_decided_in_one_go(a: Path, b: Path) -> None:
    synced(a, b, x=b"old")
    for disk, data, time in ((b, b"older", 1_000), (a, b"newer", 2_000)):
        with away(disk), open_disk_mirror(a, b) as vol:
            vol.write_bytes("/x", data)
            vol.utime("/x", (time, time))
    assert healed(a, b, resolve="newest") == {"x": b"newer", "x.conflict-a": b"older"}


def test_a_file_is_edited_on_a_disk_after_it_was_restored(a: Path, b: Path) -> None:
    synced(a, b, x=b"old", y=b"old")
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
    assert healed(a, b) == {"x": b"old", "x.conflict-b": b"edited", "y": b"new"}


def test_a_copy_that_was_forgotten_and_is_back_is_the_one_to_be_filled(a: Path, b: Path) -> None:
    synced(a, b, x=b"old")
    with away(b):
        with open_disk_mirror(a, b) as vol:
            vol.write_bytes("/x", b"new")
        with open_disk_mirror(a, b) as vol:
            (afr,) = vol.graph.find(Afr)
            vol._portal.call(afr.take_out, "b")
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
        assert vol.read_bytes("/x") == b"new"
    assert healed(a, b)["x"] == b"new"


def test_a_copy_that_knows_better_decides_a_conflict_and_the_edit_is_kept(a: Path, b: Path, c: Path) -> None:
    synced(a, b, c, x=b"old")
    in_place(a / "x", b"edited")
    with away(c), open_disk_mirror(a, b) as vol:
        assert conflicts(heal(vol, full=True)) == ["/x"]
    assert healed(a, b, c, full=True) == {"x": b"old", "x.conflict-a": b"edited"}

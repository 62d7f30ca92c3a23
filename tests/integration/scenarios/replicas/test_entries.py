"""Directory entries that differ between replicas."""

import os
import re
import shutil
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.cases import nightly_except
from tests.support.scenarios.disk_mirrors import (
    SAVE_METHODS,
    Save,
    assert_conflict_refused,
    by_rename,
    common_files,
    conflicts,
    files,
    heal,
    healed_files,
    open_disk_mirror,
    unmounted,
    write_replicated,
)
from tests.support.scenarios.file_clock import advance_file_clock
from tests.support.waiting import wait_until
from volgraph.graph import ROOT_GFID, Call, Loc
from volgraph.graph.helpers import entries_of
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr
from volgraph.translators.cluster.afr.blame.heal import entry as nameless
from volgraph.translators.cluster.afr.blame.heal import repairs
from volgraph.translators.cluster.afr.blame.heal.renames import ancestors_on
from volgraph.translators.storage.posix.disk.brick import Brick
from volgraph.translators.storage.posix.disk.records import DiskChangeJournal


@pytest.mark.parametrize("full", [False, True], ids=["after it was seen", "by a full heal"])
def test_prepopulated_bricks_merge_their_files(a: Path, b: Path, full: bool) -> None:
    (b / "x").write_bytes(b"on b")
    (a / "y").write_bytes(b"on a")
    if not full:
        with open_disk_mirror(a, b) as vol:
            assert (vol.read_bytes("/x"), sorted(vol.listdir("/"))) == (b"on b", ["x", "y"])
    assert healed_files(a, b, full=full) == {"x": b"on b", "y": b"on a"}


@pytest.mark.parametrize("other", [b"on b", b"longer on b"])
def test_same_name_conflict_persists_when_third_replica_is_filled(a: Path, b: Path, c: Path, other: bytes) -> None:
    write_replicated(a, b, c)
    (a / "x").write_bytes(b"on a")
    (b / "x").write_bytes(other)
    with open_disk_mirror(a, b, c) as vol:
        assert conflicts(heal(vol, full=True)) == ["/x"]
    assert sorted(healed_files(a, b, c, resolve="source=a").values()) == sorted([b"on a", other])


def test_unlink_of_unreplicated_file_keeps_its_siblings(a: Path, b: Path) -> None:
    for name in "xyz":
        (b / name).write_bytes(b"on b")
    with open_disk_mirror(a, b) as vol:
        vol.unlink("/x")
        assert sorted(vol.listdir("/")) == ["y", "z"]
    assert healed_files(a, b) == {"y": b"on b", "z": b"on b"}


def test_file_deleted_on_one_brick_is_restored(a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old")
    (b / "x").unlink()
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"old"
        assert vol.listdir("/") == ["x"]
    assert healed_files(a, b, full=True) == {"x": b"old"}


def test_heal_replicates_unlink_missed_during_outage(a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old", y=b"old")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.unlink("/x")
    with open_disk_mirror(a, b) as vol:
        assert vol.listdir("/") == ["y"]
    assert healed_files(a, b) == {"y": b"old"}


@pytest.mark.parametrize("save", SAVE_METHODS)
def test_file_edited_on_offline_brick_survives_unlink(a: Path, b: Path, save: Save) -> None:
    write_replicated(a, b, x=b"old")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.unlink("/x")
    save(b / "x", b"edited")
    with open_disk_mirror(a, b) as vol:
        assert vol.listdir("/") == ["x"]
        assert vol.read_bytes("/x") == b"edited"
    assert healed_files(a, b) == {"x": b"edited"}


def test_file_added_on_brick_is_not_mistaken_for_deleted(a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old")
    (b / "photo").write_bytes(b"photo")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/photo") == b"photo"
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/y", b"new")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/photo") == b"photo"
    assert healed_files(a, b) == {"x": b"old", "y": b"new", "photo": b"photo"}


def test_removed_directory_keeps_only_file_added_on_offline_brick(a: Path, b: Path) -> None:
    with open_disk_mirror(a, b) as vol:
        vol.makedirs("/d/below")
        vol.write_bytes("/d/old", b"old")
        vol.write_bytes("/d/below/old", b"old")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.rmtree("/d")
    (b / "d" / "new").write_bytes(b"new")
    assert healed_files(a, b) == {"d/new": b"new"}


def test_renamed_directory_keeps_file_added_on_offline_brick(a: Path, b: Path) -> None:
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/d/old", b"old")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.rename("/d", "/e")
    (b / "d" / "new").write_bytes(b"new")
    with open_disk_mirror(a, b) as vol:
        assert vol.listdir("/") == ["e"]
        assert sorted(vol.listdir("/e")) == ["new", "old"]
    assert healed_files(a, b) == {"e/old": b"old", "e/new": b"new"}


def test_directory_deleted_on_one_brick_is_restored_with_edits(a: Path, b: Path) -> None:
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/d/x", b"old")
        vol.write_bytes("/d/y", b"old")
    for name in "xy":
        (b / "d" / name).unlink()
    (b / "d").rmdir()
    (a / "d" / "x").write_bytes(b"edited")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/d/x") == b"edited"
    assert healed_files(a, b, full=True) == {"d/x": b"edited", "d/y": b"old"}


def test_create_succeeds_in_directory_deleted_on_one_brick(a: Path, b: Path) -> None:
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/d/x", b"old")
    (b / "d" / "x").unlink()
    (b / "d").rmdir()
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/d/y", b"new")
        assert sorted(vol.listdir("/d")) == ["x", "y"]
    assert healed_files(a, b) == {"d/x": b"old", "d/y": b"new"}


@pytest.mark.parametrize("change", ["removed", "renamed"])
def test_heal_reports_directory_whose_entries_changed(change: str, a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.unlink("/x") if change == "removed" else vol.rename("/x", "/y")
    with open_disk_mirror(a, b) as vol:
        assert [(item.path, item.blamed) for item in vol.heal().healed] == [(b"/", ("b",))]
    assert common_files(a, b) == ({} if change == "removed" else {"y": b"old"})


def test_file_deleted_on_majority_of_bricks_is_restored(a: Path, b: Path, c: Path) -> None:
    write_replicated(a, b, c, x=b"old")
    (b / "x").unlink()
    (c / "x").unlink()
    with open_disk_mirror(a, b, c) as vol:
        assert vol.read_bytes("/x") == b"old"
    assert healed_files(a, b, c, full=True) == {"x": b"old"}


def test_blank_disk_is_quarantined_until_accepted(a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old")
    b.rename(b.with_suffix(".lost"))
    b.mkdir()
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"old"
        assert vol.status().children[1].kept_out
        assert files(b) == {}
        assert vol.heal(accept="b").clean
    assert common_files(a, b) == {"x": b"old"}


@pytest.mark.parametrize("left", ["", ".hidden"], ids=["nothing is left", "a hidden file is left"])
def test_brick_wiped_in_place_is_unusable_until_accepted(left: str, a: Path, b: Path) -> None:
    """Its root still has the ids of the mirror."""
    write_replicated(a, b, x=b"old", **{".hidden": b"old"})
    for each in [each for each in b.iterdir() if each.name != left]:
        shutil.rmtree(each) if each.is_dir() else each.unlink()
    with unmounted(a), pytest.raises(OSError, match="a new mirror needs all replicas"), open_disk_mirror(a, b) as vol:
        vol.listdir("/")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"old"
        assert re.search(r"volgraph accept \S+ b\b", vol.status().health[0])
        assert vol.heal(accept="b").clean
    assert common_files(a, b) == {"x": b"old", ".hidden": b"old"}


def test_brick_file_colliding_with_volume_file_becomes_conflict_copy(a: Path, b: Path) -> None:
    write_replicated(a, b)
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"volume")
    (b / "x").write_bytes(b"by hand")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"volume"
    assert healed_files(a, b) == {"x": b"volume", "x.conflict-b": b"by hand"}


def test_equal_files_added_to_both_bricks_merge(a: Path, b: Path) -> None:
    write_replicated(a, b)
    (a / "x").write_bytes(b"same")
    (b / "x").write_bytes(b"same")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"same"
        vol.write_bytes("/x", b"both")
    assert healed_files(a, b, full=True) == {"x": b"both"}


@pytest.mark.parametrize("winner", "ab")
def test_different_files_added_to_both_bricks_conflict(a: Path, b: Path, winner: str) -> None:
    write_replicated(a, b)
    (a / "x").write_bytes(b"on a")
    (b / "x").write_bytes(b"on b, longer")
    with open_disk_mirror(a, b) as vol:
        assert_conflict_refused(vol, "/x")
        assert conflicts(heal(vol, full=True)) == ["/x"]
        assert_conflict_refused(vol, "/x")
    versions = {"a": b"on a", "b": b"on b, longer"}
    assert healed_files(a, b, resolve=f"source={winner}") == {
        "x": versions.pop(winner),
        **{f"x.conflict-{loser}": data for loser, data in versions.items()},
    }


def test_directories_created_separately_on_each_replica_merge(a: Path, b: Path) -> None:
    write_replicated(a, b)
    for offline, name in ((b, "without b"), (a, "without a")):
        with unmounted(offline), open_disk_mirror(a, b) as vol:
            vol.mkdir("/album")
            vol.write_bytes(f"/album/{name}", b"photo")
    with open_disk_mirror(a, b) as vol:
        assert sorted(vol.listdir("/album")) == ["without a", "without b"]
    assert healed_files(a, b) == {"album/without a": b"photo", "album/without b": b"photo"}


@pytest.mark.parametrize("listed", [False, True])
def test_write_to_old_name_spares_file_renamed_on_brick(a: Path, b: Path, listed: bool) -> None:
    """An out-of-band rename may be a user's backup."""
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
        for name in ("/x", "/d/y"):
            write_in_place(vol, name, b"precious")
    (a / "x").rename(a / "x.old")
    (a / "d").rename(a / "d.old")
    with open_disk_mirror(a, b) as vol:
        if listed:
            vol.listdir("/")
        vol.write_bytes("/x", b"new")
        vol.makedirs("/d", exist_ok=True)
        vol.write_bytes("/d/y", b"new")
    assert healed_files(a, b) == {"x": b"new", "x.old": b"precious", "d/y": b"new", "d.old/y": b"precious"}


@pytest.mark.parametrize("listed", [False, True])
@pytest.mark.parametrize("new", ["d/new", "new"], ids=["same directory", "other directory"])
@pytest.mark.parametrize("moved", "ab")
def test_directory_move_on_brick_wins_over_later_chmod_elsewhere(
    moved: str, new: str, listed: bool, a: Path, b: Path
) -> None:
    with open_disk_mirror(a, b) as vol:
        vol.makedirs("/d/old")
        vol.write_bytes("/d/old/x", b"photo")
        vol.write_bytes("/d/y", b"photo")
    one, other = (a, b) if moved == "a" else (b, a)
    (one / "d" / "old").rename(one / new)
    if listed:
        with open_disk_mirror(a, b) as vol:
            vol.listdir("/")
    if (other / "d" / "old").exists():
        (other / "d" / "old").chmod(0o755)  # the latest change of all
    assert healed_files(a, b, full=True) == {f"{new}/x": b"photo", "d/y": b"photo"}


@pytest.mark.parametrize("by", ["name", "listing"])
@pytest.mark.parametrize("new", ["done/job", "done/made by hand/job"])
@pytest.mark.parametrize("moved", "ab")
def test_removing_old_parent_spares_directory_moved_on_brick(moved: str, new: str, by: str, a: Path, b: Path) -> None:
    with open_disk_mirror(a, b) as vol:
        vol.makedirs("/inbox/job")
        vol.mkdir("/done")
        vol.write_bytes("/inbox/job/x", b"photo")
    one = a if moved == "a" else b
    (one / new).parent.mkdir(exist_ok=True)
    (one / "inbox/job").rename(one / new)
    (one / new / "y").write_bytes(b"new")
    with open_disk_mirror(a, b) as vol:
        if by == "listing":
            vol.rmtree("/inbox")
        else:
            with pytest.raises(FileNotFoundError):
                write_in_place(vol, "/inbox/job/x", b"another one")
            vol.rmdir("/inbox")
    assert healed_files(a, b, full=True) == {f"{new}/x": b"photo", f"{new}/y": b"new"}


@pytest.mark.parametrize("moved", "ab")
def test_nested_directory_moves_on_brick_heal_without_duplicates(moved: str, a: Path, b: Path) -> None:
    with open_disk_mirror(a, b) as vol:
        for path in ("/one", "/two/three", "/four", "/removed/deep"):
            vol.makedirs(path)
            vol.write_bytes(f"{path}/x", b"photo")
    disk = a if moved == "a" else b
    os.renames(disk / "one", disk / "four/new/one")
    os.renames(disk / "two", disk / "four/other/two")
    (disk / "four/new").rename(disk / "four/other/two/three/new")
    shutil.rmtree(disk / "removed")
    with open_disk_mirror(a, b) as vol:
        assert [vol.exists(path) for path in ("/two/three", "/one", "/removed/deep/x")] == [False, False, True]
    paths = ("four/x", "four/other/two/three/x", "four/other/two/three/new/one/x", "removed/deep/x")
    assert healed_files(a, b, full=True) == dict.fromkeys(paths, b"photo")


def test_lookup_racing_with_healed_directory_move_gets_enoent(
    a: Path, b: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def after_a_heal(afr, *args):
        await afr.heal(full=True)
        return await ancestors_on(afr, *args)

    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/old")
    os.renames(a / "old", a / "made/old")
    monkeypatch.setattr(repairs, "ancestors_on", after_a_heal)
    with open_disk_mirror(a, b) as vol, pytest.raises(FileNotFoundError):
        vol.write_bytes("/old/y", b"")


@pytest.fixture
def populated(a: Path, b: Path) -> tuple[Path, Path]:
    with open_disk_mirror(a, b) as vol:
        for name in "dpq":
            vol.mkdir(f"/{name}")
            vol.write_bytes(f"/{name}/{name}", b"photo")
        vol.write_bytes("/old", b"old")
    return a, b


UNCHANGED = {"p/p": b"photo", "q/q": b"photo", "old": b"old"}


@pytest.mark.parametrize("also", ["removed", "made"])
@pytest.mark.parametrize("new", ["e", "p/d"])
def test_directory_move_propagates_from_brick_with_stale_entries(
    populated: tuple[Path, Path], new: str, also: str
) -> None:
    a, b = populated
    (a / "d").rename(a / new)
    with unmounted(a), open_disk_mirror(a, b) as vol:
        vol.unlink("/old") if also == "removed" else vol.write_bytes("/new", b"new")
    unchanged = UNCHANGED | {"new": b"new"} if also == "made" else {"p/p": b"photo", "q/q": b"photo"}
    assert healed_files(a, b, full=True) == {f"{new}/d": b"photo"} | unchanged


@pytest.mark.parametrize("on_brick", ["e", "p/d"])
@pytest.mark.parametrize("by_volume", ["f", "q/d"])
def test_volume_directory_rename_wins_over_rename_on_brick(
    populated: tuple[Path, Path], by_volume: str, on_brick: str
) -> None:
    a, b = populated
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.rename("/d", f"/{by_volume}")
    (b / "d").rename(b / on_brick)
    assert healed_files(a, b, full=True) == {f"{by_volume}/d": b"photo"} | UNCHANGED


@pytest.mark.parametrize("places", [("e", "f"), ("p/d", "q/d"), ("e", "q/d")])
def test_later_of_two_diverging_directory_renames_wins(populated: tuple[Path, Path], places: tuple[str, str]) -> None:
    a, b = populated
    for absent, place in zip((b, a), places, strict=True):
        with unmounted(absent), open_disk_mirror(a, b) as vol:
            vol.rename("/d", f"/{place}")
    assert healed_files(a, b) == {f"{places[1]}/d": b"photo"} | UNCHANGED


def test_conflict_is_detected_in_directory_with_stale_entries(a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old")
    by_rename(a / "x", b"edited")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/x") == b"edited"
    (b / "y").write_bytes(b"on b")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/y") == b"on b"
        assert conflicts(heal(vol)) == ["/x"]
        assert vol.listdir("/") == ["x", "y"]
        with pytest.raises(OSError, match="heal --info"):
            vol.read_bytes("/x")
    assert healed_files(a, b, resolve="source=a") == {"x": b"edited", "x.conflict-b": b"old", "y": b"on b"}


@pytest.mark.parametrize("winner", "ab")
def test_symlinks_with_different_targets_conflict(a: Path, b: Path, winner: str) -> None:
    for disk, target in ((a, "on a"), (b, "on b")):
        (disk / "x").symlink_to(target)
    with open_disk_mirror(a, b) as vol:
        assert conflicts(heal(vol, full=True)) == ["/x"]
        heal(vol, resolve=f"source={winner}")
        assert heal(vol, full=True).clean
    for disk in (a, b):
        assert (disk / "x").readlink() == Path(f"on {winner}")
        (conflict_copy,) = disk.glob("x.conflict-*")
        assert conflict_copy.readlink() != Path(f"on {winner}")


def test_rmtree_succeeds_while_replica_has_stale_entries(a: Path, b: Path) -> None:
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/d/x", b"old")
    with unmounted(a), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/d/y", b"new")
    with open_disk_mirror(a, b) as vol:
        vol.rmtree("/d")
    assert healed_files(a, b) == {}


@pytest.mark.parametrize("change", ["removed", "replaced", "renamed"])
def test_file_saved_on_brick_survives_racing_unlink_or_rename(a: Path, b: Path, change: str) -> None:
    """The replica missed another change in the directory, so the heal does not trust its entries.

    The file is saved between the lookup and the fop, as can happen below a mount.
    """
    write_replicated(a, b, x=b"old", y=b"old too")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/z", b"new")
    with open_disk_mirror(a, b) as vol:
        afr = vol.graph.top
        x, y = (vol._portal.call(vol._wrapped._paths.find, path).loc for path in ("/x", "/y"))
        by_rename(b / "x", b"by hand")
        if change == "removed":
            vol._portal.call(afr.unlink, Call(), x)
        elif change == "renamed":
            vol._portal.call(afr.rename, Call(), x, Loc(parent=ROOT_GFID, name=b"w"))
        else:
            with pytest.raises(OSError, match="are in conflict"):
                vol._portal.call(afr.rename, Call(), y, x)
    left = {
        "removed": {"x": b"by hand", "y": b"old too"},
        "replaced": {"x": b"old", "x.conflict-b": b"by hand", "y": b"old too"},
        "renamed": {"x": b"by hand", "w": b"old", "y": b"old too"},
    }
    assert healed_files(a, b, resolve="source=a" if change == "replaced" else "") == {"z": b"new"} | left[change]


def test_rename_and_create_of_same_name_conflict(a: Path, b: Path) -> None:
    write_replicated(a, b, f=b"old")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.rename("/f", "/g")
    with unmounted(a), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/g", b"new")
    with open_disk_mirror(a, b) as vol:
        assert conflicts(vol.heal()) == ["/g"]
    assert sorted(healed_files(a, b, resolve="source=a").values()) == [b"new", b"old"]


@pytest.mark.parametrize("then", ["removed", "written", "replaced"])
def test_missed_utime_before_other_change_causes_no_conflict(a: Path, b: Path, then: str) -> None:
    write_replicated(a, b, f=b"old")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.utime("/f", (1e9, 1e9))
        if then == "removed":
            vol.unlink("/f")
        elif then == "written":
            vol.write_bytes("/f", b"new")
        else:
            vol.write_bytes("/g", b"new")
            vol.replace("/g", "/f")
    assert healed_files(a, b) == ({} if then == "removed" else {"f": b"new"})


def test_brick_edit_survives_missed_utime_and_unlink(a: Path, b: Path) -> None:
    write_replicated(a, b, f=b"old")
    (b / "f").write_bytes(b"a person's work")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.utime("/f", (1e9, 1e9))
        vol.unlink("/f")
    assert healed_files(a, b) == {"f": b"a person's work"}


# --- renamed out of band, and changed through the volume --------------------------------------------------------------


@pytest.mark.parametrize("renamed_on", "ab")
@pytest.mark.parametrize("new", ["a-backup", "z-backup"])
def test_readdirp_omits_iatt_of_file_renamed_on_one_brick(a: Path, b: Path, renamed_on: str, new: str) -> None:
    """A mount would open it without a lookup, and write both files."""

    async def attributes(afr: Afr) -> dict[bytes, bool]:
        return {each.name: bool(each.iatt) for each in await entries_of(afr, Call(), ROOT_GFID, attributes=True)}

    with open_disk_mirror(a, b) as vol:
        for name in ("/m", "/other"):
            write_in_place(vol, name, b"precious")
        disk = a if renamed_on == "a" else b
        (disk / "m").rename(disk / new)
        assert vol._portal.call(attributes, vol.graph.top) == {b"m": False, new.encode(): False, b"other": True}


@pytest.mark.parametrize("new", ["a-backup", "z-backup"])
def test_open_file_keeps_its_name_after_rename_on_brick(a: Path, b: Path, new: str) -> None:
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/m", b"precious")
        with vol.open("/m", "r+b") as file:
            advance_file_clock()
            (b / "m").rename(b / new)
            assert vol.heal(full=True).clean
            file.write(b"new data")
    assert healed_files(a, b) == {"m": b"new data", new: b"precious"}


def test_lookup_sees_concurrent_heal_split_a_renamed_file(a: Path, b: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settle = repairs.CallerRepairs.settle

    async def after_another_heal(self, *args, **kwargs) -> bool:
        await settle(self, *args, **kwargs)
        return await settle(self, *args, **kwargs)

    write_replicated(a, b, x=b"precious")
    (b / "x").rename(b / "x.old")
    monkeypatch.setattr(repairs.CallerRepairs, "settle", after_another_heal)
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"new")
    assert healed_files(a, b, full=True) == {"x": b"new", "x.old": b"precious"}


@pytest.mark.parametrize("size", [8, 100_000], ids=["batched", "single"])
@pytest.mark.parametrize("new", ["d/0.old", "backup"], ids=["same directory", "other directory"])
def test_heal_does_not_overwrite_file_renamed_on_offline_brick(a: Path, b: Path, new: str, size: int) -> None:
    old, names = b"o" * size, [f"d/{number}" for number in range(3)]
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
        for name in names:
            write_in_place(vol, name, old)
    (b / names[0]).rename(b / new)
    with unmounted(b), open_disk_mirror(a, b) as vol:
        for name in names:
            write_in_place(vol, name, b"new")
    with open_disk_mirror(a, b) as vol:
        assert vol.heal().clean
    assert files(b) == {**dict.fromkeys(names, b"new"), new: old}
    assert healed_files(a, b, full=True) == {**dict.fromkeys(names, b"new"), new: old}


@pytest.mark.parametrize("new", ["keep", "other/keep"], ids=["same directory", "other directory"])
def test_directory_renamed_on_offline_brick_survives_rmtree(a: Path, b: Path, new: str) -> None:
    with open_disk_mirror(a, b) as vol:
        vol.makedirs("/trip/day")
        vol.mkdir("/other")
        for name in ("/trip/1", "/trip/day/2", "/other/3"):
            write_in_place(vol, name, b"photo")
    (b / "trip").rename(b / new)
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.rmtree("/trip")
    assert healed_files(a, b, full=True) == dict.fromkeys((f"{new}/1", f"{new}/day/2", "other/3"), b"photo")


@pytest.mark.parametrize("listed", [False, True])
def test_directory_moved_out_of_brick_is_never_written(a: Path, b: Path, listed: bool) -> None:
    names = ("trip/1", "trip/2", "trip/day/3")
    with open_disk_mirror(a, b) as vol:
        vol.makedirs("/trip/day")
        for name in names:
            write_in_place(vol, name, b"photo")
    archive = b.with_name("archive")
    archive.mkdir()
    (b / "trip").rename(archive / "trip")
    if listed:
        with open_disk_mirror(a, b) as vol:
            vol.listdir("/trip")
    healed_files(a, b, full=True)
    with open_disk_mirror(a, b) as vol:
        for name in names:
            write_in_place(vol, name, b"new")
    assert files(archive) == dict.fromkeys(names, b"photo")
    assert healed_files(a, b) == dict.fromkeys(names, b"new")


@pytest.mark.parametrize("moved_on", "ab")
def test_files_moved_into_new_brick_directory_become_independent(a: Path, b: Path, moved_on: str) -> None:
    write_replicated(a, b, x=b"precious", y=b"precious")
    disk = a if moved_on == "a" else b
    (disk / "best").mkdir()
    for name in "xy":
        (disk / name).rename(disk / "best" / name)
    healed_files(a, b, full=True)
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"new")
    assert healed_files(a, b) == {"x": b"new", **dict.fromkeys(("y", "best/x", "best/y"), b"precious")}


@pytest.mark.parametrize(
    "missed", nightly_except(["made", "renamed", "moved here", "replaced", "removed"], ci=["replaced"])
)
def test_cost_per_missed_entry_is_independent_of_their_number(
    a: Path, b: Path, missed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cost is the number of journal records read plus the number of objects that the bricks examine."""
    steps = Counter[str]()
    for kind, method in ((DiskChangeJournal, "_parts"), (Brick, "find_and_repair")):
        monkeypatch.setattr(kind, method, counting(steps, getattr(kind, method)))
    cost = []
    for count in (10, 40):
        here, there, names = f"/here-{count}", f"/there-{count}", [str(number) for number in range(count)]
        with open_disk_mirror(a, b) as vol:
            for directory in (here, there):
                vol.mkdir(directory)
                for name in names:
                    vol.write_bytes(f"{directory}/{name}", b"old")
        with unmounted(b), open_disk_mirror(a, b) as vol:
            for name in names:
                if missed == "made":
                    vol.write_bytes(f"{here}/{name}-new", b"new")
                elif missed == "removed":
                    vol.unlink(f"{here}/{name}")
                else:
                    new = name if missed == "replaced" else f"{name}-new"
                    vol.rename(f"{here if missed == 'renamed' else there}/{name}", f"{here}/{new}")
        with open_disk_mirror(a, b) as vol:
            wait_until(lambda: all(write.settled for write in vol.graph.top.resync_markers.writes))
            steps.clear()
            for entry in vol.scandir(here):
                vol.read_bytes(entry.path)
            cost.append(steps.total() / count)
        healed_files(a, b)
    assert cost[1] <= cost[0] * 1.1


def counting(steps: Counter[str], method):
    def counted(*args):
        steps[method.__name__] += 1
        return method(*args)

    return counted


@pytest.mark.parametrize("first", ["write", "heal"])
@pytest.mark.parametrize("kept", ["e/keep", "e/zzz"])
def test_file_renamed_on_brick_and_in_volume_becomes_two(a: Path, b: Path, kept: str, first: str) -> None:
    write_replicated(a, b, draft=b"precious")
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/e")
    (b / "draft").rename(b / kept)
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.rename("/draft", "/e/final")
    if first == "heal":
        healed_files(a, b)
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/e/final", b"new")
    assert healed_files(a, b, full=True) == {"e/final": b"new", kept: b"precious"}


def test_file_moved_into_clean_brick_directory_becomes_independent(a: Path, b: Path) -> None:
    write_replicated(a, b, draft=b"precious")
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/e")
    (b / "draft").rename(b / "e/keep")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        vol.rename("/draft", "/final")
    with open_disk_mirror(a, b) as vol:
        vol.heal()
        vol.write_bytes("/final", b"new")
    assert healed_files(a, b, full=True) == {"final": b"new", "e/keep": b"precious"}


def test_rename_and_delete_on_different_bricks_keep_both_names(a: Path, b: Path, c: Path) -> None:
    write_replicated(a, b, c, x=b"precious")
    (a / "x").unlink()
    (c / "x").rename(c / "moved")
    assert healed_files(a, b, c, full=True) == {"x": b"precious", "moved": b"precious"}


@pytest.mark.parametrize("first", [True, False])
def test_write_and_rename_on_different_replicas_merge(a: Path, b: Path, first: bool) -> None:
    write_replicated(a, b, x=b"old")
    writer, renamer = (a, b) if first else (b, a)
    with unmounted(renamer), open_disk_mirror(a, b) as vol:
        write_in_place(vol, "/x", b"new and longer")
    with unmounted(writer), open_disk_mirror(a, b) as vol:
        vol.rename("/x", "/y")
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/y") == b"new and longer"
    with open_disk_mirror(a, b) as vol:
        assert [entry.stat().st_size for entry in vol.scandir("/")] == [14]
        with vol.open("/y", "ab") as file:
            file.write(b"!")
    assert healed_files(a, b) == {"y": b"new and longer!"}


@pytest.mark.parametrize("after", ["the walk has listed it", "the heal has listed it", "the heal has looked at it"])
def test_heal_tolerates_concurrent_rename_of_new_brick_file(
    a: Path, b: Path, after: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A download is renamed like this when it completes."""
    write_replicated(a, b, old=b"old")
    (a / "x.part").write_bytes(b"x")
    (a / "y").write_bytes(b"y")
    step = "attributes_of" if "looked" in after else "entries_of"
    real = getattr(nameless, step)

    async def then_renamed(child, call, where, *args, **how):
        found = await real(child, call, where, *args, **how)
        if step == "entries_of" or where.name == b"x.part":
            with suppress(FileNotFoundError):
                (a / "x.part").rename(a / "x")
        return found

    with open_disk_mirror(a, b) as vol:
        monkeypatch.setattr(nameless, step, then_renamed)
        if "walk" in after:
            (afr,) = vol.graph.find(Afr)
            assert len(vol._portal.call(nameless.inside, afr.children[0], Call(), ROOT_GFID)) == 1
        assert heal(vol, full=True).clean
        assert (b / "y").read_bytes() == b"y"
    assert healed_files(a, b, full=True) == {"old": b"old", "x": b"x", "y": b"y"}

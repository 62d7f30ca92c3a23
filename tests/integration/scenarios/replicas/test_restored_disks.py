"""A disk is restored from a backup, perhaps more than once, or an old one is put back. What a person has edited there
since is kept, and what merely is an older state is not."""

import os
import random
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.scenarios.file_clock import advance_file_clock
from tests.support.scenarios.histories import SAVING, Save, away, common, files, open_disk_mirror, synced
from tests.support.status import findings
from volgraph.admin import admin_of
from volgraph.translators.cluster.afr.membership import outdated
from volgraph.translators.common.baseline import QUIESCENT_NS
from volgraph.translators.common.missed_changes import ALIKE_NS, CLOCKS_DIFFER_NS

CLEARLY_LATER_NS = CLOCKS_DIFFER_NS + ALIKE_NS


def saved(disk: Path) -> Path:
    """A backup of a disk."""
    backup = disk.with_suffix(".backup")
    subprocess.run(["cp", "-a", disk, backup], check=True)
    return backup


def restored(backup: Path, disk: Path) -> None:
    shutil.rmtree(disk)
    subprocess.run(["cp", "-a", backup, disk], check=True)


def test_a_file_that_was_moved_before_and_after_the_restore_has_one_place(a: Path, b: Path) -> None:
    """The record says of the disk only what it missed since it was put in."""
    synced(a, b, x=b"old")
    backup = saved(b)
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
        vol.rename("/x", "/d/x")
        vol.write_bytes("/x", b"another")
    restored(backup, b)
    with open_disk_mirror(a, b) as vol:
        vol.rename("/d/x", "/y")
    restored(backup, b)
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    assert common(a, b) == {"d/": b"", "x": b"another", "y": b"old"}


def test_a_file_that_was_written_before_and_after_the_restore_has_one_version(a: Path, b: Path) -> None:
    synced(a, b, x=b"old")
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
    backup = saved(b)
    synced(a, b, x=b"longer than before")
    restored(backup, b)
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"new")
    with open_disk_mirror(a, b) as vol:
        vol.rename("/x", "/d/x")
        assert vol.heal(accept="b").clean
    assert common(a, b) == {"d/x": b"new"}


def test_one_backup_can_be_restored_again_and_again(a: Path, b: Path) -> None:
    """Its old versions are no edits of a person, the second time either."""
    synced(a, b, x=b"old")
    backup = saved(b)
    for data in (b"new", b"newer", b"newest"):
        with open_disk_mirror(a, b) as vol:
            vol.write_bytes("/x", data)
        restored(backup, b)
        with open_disk_mirror(a, b) as vol:
            assert ("rolled-back", "b") in findings(vol.health())
            assert vol.heal(accept="b").clean
        assert common(a, b) == {"x": data}


@pytest.mark.parametrize("returns", ["as a backup", "after its successor"])
def test_an_old_disk_leaves_nothing_beside_files_that_were_saved_anew_since(a: Path, b: Path, returns: str) -> None:
    def save(text: bytes) -> None:
        """As most programs do."""
        with open_disk_mirror(a, b) as vol:
            vol.write_bytes("/d/saving", text)
            vol.rename("/d/saving", "/d/x")

    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/d/edited", b"old")
    save(b"first")
    backup = saved(b)
    save(b"second")
    if returns == "after its successor":
        shutil.rmtree(b)
        b.mkdir()
        with open_disk_mirror(a, b) as vol:
            assert vol.heal(accept="b").clean
        save(b"third")
    restored(backup, b)
    edited = b / "d/edited"
    edited.write_bytes(b"by a person")
    os.utime(edited, (time.time() + 60, time.time() + 60))
    with open_disk_mirror(a, b) as vol:
        assert findings(vol.health()) == [("rolled-back" if returns == "as a backup" else "superseded", "b")]
        assert vol.heal(accept="b").clean
    found = common(a, b)
    assert found.pop("d/x") == (b"second" if returns == "as a backup" else b"third")
    assert sorted(found.values()) == [b"by a person", b"old"]


@pytest.mark.parametrize("seed", range(6))
def test_moves_and_restores_in_any_order_make_no_conflict(a: Path, b: Path, seed: int) -> None:
    rng = random.Random(seed)
    synced(a, b, x=b"old")
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
    backup = saved(b)
    for number in range(12):
        with open_disk_mirror(a, b) as vol:
            there = sorted(name for name in files(a) if not name.endswith("/"))
            old, new = rng.choice(there), rng.choice(["x", "y", "d/x", "d/y"])
            if new in there:
                vol.write_bytes(f"/{new}", b"%d" % number)
            else:
                vol.rename(f"/{old}", f"/{new}")
                vol.write_bytes(f"/{old}", b"%d" % number)
        if rng.random() < 0.5:
            restored(backup, b)
        if rng.random() < 0.4:
            with open_disk_mirror(a, b) as vol:
                before = files(a)
                out = vol.status().children[1].kept_out
                assert vol.heal(accept="b" if out else None, verify=True).clean
            assert common(a, b) == before


def test_a_disk_that_was_forgotten_leaves_only_edits_beside(a: Path, b: Path) -> None:
    synced(a, b, edited=b"old", changed=b"old", saved=b"old", same=b"same")
    with away(b):
        with open_disk_mirror(a, b) as vol:
            vol._portal.call(admin_of(vol.graph).forget, "b")
        with open_disk_mirror(a) as vol:
            vol.write_bytes("/changed", b"new")
            vol.write_bytes("/saving", b"new")
            vol.rename("/saving", "/saved")
    (b / "edited").write_bytes(b"by a person")
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/edited", b"new")
        assert vol.heal(accept="b").clean
    now = {"edited": b"new", "changed": b"new", "saved": b"new", "same": b"same"}
    assert common(a, b) == {**now, "edited.conflict-b": b"by a person"}


def put_back(old: Path, disk: Path) -> None:
    """The old disk itself: the kernel's times on it are those of its own days."""
    shutil.rmtree(disk)
    old.rename(disk)


USED = "trusted.afr.mirror.used.volgraph-id"


@pytest.mark.parametrize("save", SAVING)
@pytest.mark.parametrize("returns", ["as a backup", "as a backup of an older version", "itself"])
def test_an_edit_on_an_old_disk_is_kept_though_the_volume_has_changed_the_file_later(
    a: Path, b: Path, returns: str, save: Save
) -> None:
    old = {"edited": b"old", "changed": b"old, too", "saved": b"the same"}
    synced(a, b, **old)
    if returns == "itself":
        b.rename(backup := b.with_suffix(".backup"))
        subprocess.run(["cp", "-a", backup, b], check=True)
    else:
        backup = saved(b)
        advance_file_clock(CLEARLY_LATER_NS)  # a backup is older than the disk on which it is restored
    synced(a, b, another=b"makes the backup an old one")
    if returns == "as a backup of an older version":
        os.removexattr(backup, USED)
    (put_back if returns == "itself" else restored)(backup, b)
    save(b / "edited", b"by a person")
    with open_disk_mirror(a, b) as vol:
        for name in ("edited", "changed"):
            vol.write_bytes(f"/{name}", b"today's")
        vol.write_bytes("/saving", b"anew")
        vol.rename("/saving", "/saved")
        assert vol.heal(accept="b").clean
    assert common(a, b) == {
        "another": b"makes the backup an old one",
        "changed": b"today's",
        "edited": b"today's",
        "edited.conflict-b": b"by a person",
        "saved": b"anew",
    }


def test_a_file_that_is_restored_after_its_handle_is_not_an_edit(a: Path, b: Path) -> None:
    synced(a, b, changed=b"old")
    backup = saved(b)
    advance_file_clock(CLEARLY_LATER_NS)
    synced(a, b, changed=b"today's")
    restored(backup, b)
    advance_file_clock()
    (b / "changed").chmod((b / "changed").stat().st_mode)  # as if cp had linked it last
    (b / "added").write_bytes(b"modifies the directory")
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    assert common(a, b) == {"added": b"modifies the directory", "changed": b"today's"}


def test_an_edit_with_an_old_time_is_kept_from_a_disk_that_was_not_copied(a: Path, b: Path) -> None:
    """`cp -p` writes into the file, and gives it the time of the other one."""
    synced(a, b, x=b"old", y=b"old")
    b.rename(old := b.with_suffix(".old"))
    subprocess.run(["cp", "-a", old, b], check=True)
    synced(a, b, y=b"new")
    advance_file_clock(CLEARLY_LATER_NS)
    put_back(old, b)
    before = (b / "x").stat().st_mtime_ns
    (b / "x").write_bytes(b"by a person")
    os.utime(b / "x", ns=(before, before))
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"new")
        assert vol.heal(accept="b").clean
    assert common(a, b) == {"x": b"new", "x.conflict-b": b"by a person", "y": b"new"}


COPYING = {
    "cp": ["cp", "-a", "{old}", "{new}"],
    "tar": [
        "sh",
        "-c",
        "mkdir {new}; tar -C {old} --xattrs -cf - . | tar -C {new} --xattrs --xattrs-include='*' -xpf -",
    ],
    "rsync": ["rsync", "-aHAX", "{old}/", "{new}"],
}


@pytest.mark.parametrize("tool", COPYING)
def test_an_edit_with_an_old_time_is_kept_from_a_disk_that_was_restored_by_copying(a: Path, b: Path, tool: str) -> None:
    if shutil.which(tool) is None:
        pytest.skip(f"there is no {tool} here")
    with open_disk_mirror(a, b) as vol:
        for folder in ("/d", "/e"):
            vol.mkdir(folder)
            for name in "xyz":
                vol.write_bytes(f"{folder}/{name}", b"old")
    backup = saved(b)
    synced(a, b, another=b"makes the backup an old one")
    shutil.rmtree(b)
    subprocess.run([word.format(old=backup, new=b) for word in COPYING[tool]], check=True)
    advance_file_clock()
    (b / "d/x").write_bytes(b"by a person")
    os.utime(b / "d/x", (1e9, 1e9))
    with open_disk_mirror(a, b) as vol:
        for name in ("d/x", "d/y", "e/x"):
            vol.write_bytes(f"/{name}", b"new")
        assert vol.heal(accept="b").clean
    found = common(a, b)
    assert found.pop("d/x.conflict-b") == b"by a person"
    assert found == {
        "another": b"makes the backup an old one",
        "d/x": b"new",
        "d/y": b"new",
        "d/z": b"old",
        "e/x": b"new",
        "e/y": b"old",
        "e/z": b"old",
    }


@pytest.mark.parametrize("touched", [5, 10])
def test_a_disk_of_which_most_files_were_touched_after_it_was_restored_leaves_nothing_beside(
    a: Path, b: Path, touched: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such as by `chmod -R`."""
    monkeypatch.setattr(outdated, "MANY", 4)
    names = [f"f{number}" for number in range(10)]
    synced(a, b, **dict.fromkeys(names, b"old"))
    backup = saved(b)
    synced(a, b, **dict.fromkeys(names, b"new"))
    restored(backup, b)
    advance_file_clock()
    for name in names[:touched]:
        (b / name).chmod(0o600)
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    beside = names[:touched] if touched == 5 else []
    assert common(a, b) == dict.fromkeys(names, b"new") | {f"{name}.conflict-b": b"old" for name in beside}


@pytest.mark.parametrize("anew", [False, True])
def test_what_the_volume_wrote_on_a_restored_disk_alone_is_kept(a: Path, b: Path, anew: bool) -> None:
    """The other copy was away, so nobody could tell that this one was old."""
    synced(a, b, x=b"old", y=b"old")
    backup = saved(b)
    for number in range(5):
        synced(a, b, y=b"%d" % number)
    restored(backup, b)
    with away(a), open_disk_mirror(a, b) as vol:
        vol.write_bytes("/saving" if anew else "/x", b"a day's work")
        if anew:
            vol.rename("/saving", "/x")
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"today's")
        assert vol.heal(accept="b").clean
    assert common(a, b) == {"x": b"today's", "x.conflict-b": b"a day's work", "y": b"4"}


@pytest.mark.parametrize("knows", ["the times", "the last comparison", "nothing"])
def test_a_backup_without_xattrs_leaves_little_beside(a: Path, b: Path, knows: str) -> None:
    """Nothing tells which disk it is. But the other one has on record what it missed, and the copies may remember how
    they were when a heal last compared them."""
    synced(a, b, changed=b"old", saved=b"old, too", same=b"same", edited=b"old")
    if knows == "the last comparison":
        advance_file_clock(QUIESCENT_NS)  # of a file that has just been written nothing is remembered
        with open_disk_mirror(a, b) as vol:
            assert vol.heal(verify=True).clean
    backup = saved(b)
    shutil.rmtree(b)
    advance_file_clock(CLEARLY_LATER_NS)
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/changed", b"new")
        vol.write_bytes("/edited", b"new")
        vol.write_bytes("/saving", b"new, too")
        vol.rename("/saving", "/saved")
    times = ["--preserve=timestamps"] if knows == "the times" else []
    subprocess.run(["cp", "-r", "--no-preserve=xattr", *times, backup, b], check=True)
    (b / "edited").write_bytes(b"by a person")
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    found = common(a, b)
    now = {"changed": b"new", "saved": b"new, too", "same": b"same", "edited": b"new"}
    assert found.items() >= {**now, "edited.conflict-b": b"by a person"}.items()
    beside = {"the times": 0, "the last comparison": 1, "nothing": 2}
    assert len(found) == 5 + beside[knows]


@pytest.mark.parametrize("looked_up", [False, True])
def test_a_backup_without_xattrs_and_times_never_hides_what_the_volume_has(a: Path, b: Path, looked_up: bool) -> None:
    """The mirror went on meanwhile, so nothing is on record that the disk has missed. `looked_up`: a program reads the
    files before the heal comes to them."""
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
        vol.symlink("same", "/d/link")
    old = {"d/f": b"old", "d/longer": b"longer than now", "d/kind": b"a file", "d/same": b"same"}
    synced(a, b, **old)
    backup = saved(b)
    now = {"d/f": b"now", "d/longer": b"longer", "d/same": b"same"}
    with open_disk_mirror(a, b) as vol:
        for name, data in now.items():
            vol.write_bytes(f"/{name}", data)
        vol.chmod("/d/same", 0o640)
        vol.unlink("/d/kind")
        vol.mkdir("/d/kind")
        vol.unlink("/d/link")
        vol.symlink("f", "/d/link")
    shutil.rmtree(b)
    subprocess.run(["cp", "-r", "--no-preserve=all", backup, b], check=True)
    with open_disk_mirror(a, b) as vol:
        if looked_up:
            vol._portal.call(admin_of(vol.graph).accept, "b")
            assert {name: vol.read_bytes(f"/{name}") for name in now} == now
        report = vol.heal(verify=True) if looked_up else vol.heal(accept="b")
        assert report.clean, report
        assert {name: vol.read_bytes(f"/{name}") for name in now} == now
        assert vol.stat("/d/same").st_mode & 0o777 == 0o640
        assert vol.readlink("/d/link") == "f"
    found = common(a, b)
    beside = {f"{name}.conflict-b": old[name] for name in ("d/f", "d/longer", "d/kind")}
    links = {"d/link": now["d/f"], "d/link.conflict-b": now["d/same"]}
    assert found == {**links, "d/kind/": b"", **now, **beside}


def test_an_edit_with_an_old_time_is_kept_though_a_folder_was_renamed_on_the_restored_disk(a: Path, b: Path) -> None:
    """The repair of the folder's handle changes the time by which the edit is told."""
    with open_disk_mirror(a, b) as vol:
        vol.makedirs("/x/album")
        vol.mkdir("/docs")
        vol.write_bytes("/docs/f", b"old")
    backup = saved(b)
    synced(a, b, other=b"new")
    restored(backup, b)
    advance_file_clock()
    (b / "docs/f").write_bytes(b"my edit")
    os.utime(b / "docs/f", (10**9, 10**9))
    advance_file_clock()
    (b / "x/album").rename(b / "x/renamed")
    with open_disk_mirror(a, b) as vol:
        vol.heal(accept="b")
    assert b"my edit" in common(a, b).values()


def test_a_rename_that_an_accept_undoes_is_told(a: Path, b: Path) -> None:
    synced(a, b, x=b"old")
    backup = saved(b)
    with open_disk_mirror(a, b) as vol:
        vol.rename("/x", "/y")
    restored(backup, b)
    with open_disk_mirror(a, b) as vol:
        assert "y: its name on b was x" in [item.reason for item in vol.heal(accept="b").healed]

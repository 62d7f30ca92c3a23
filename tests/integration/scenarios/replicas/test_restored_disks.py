"""A disk is restored from a backup, perhaps repeatedly, or an old disk is put back.

Out-of-band edits made on it since then are kept. Merely outdated versions are not.
"""

import os
import random
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.cases import nightly_except
from tests.support.scenarios.disk_mirrors import (
    SAVE_METHODS,
    Save,
    common_files,
    files,
    open_disk_mirror,
    unmounted,
    write_replicated,
)
from tests.support.scenarios.file_clock import SHORT_QUIESCENT_NS, advance_file_clock
from tests.support.status import findings
from volgraph.admin import admin_of
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.mirror.membership import last_use
from volgraph.translators.common.missed_changes import ALIKE_NS, CLOCKS_DIFFER_NS

CLEARLY_LATER_NS = CLOCKS_DIFFER_NS + ALIKE_NS


def back_up(disk: Path) -> Path:
    """Back up a disk, and return the backup's path."""
    backup = disk.with_suffix(".backup")
    subprocess.run(["cp", "-a", disk, backup], check=True)
    return backup


def restore(backup: Path, disk: Path) -> None:
    shutil.rmtree(disk)
    subprocess.run(["cp", "-a", backup, disk], check=True)


def test_file_renamed_before_and_after_restore_is_not_duplicated(a: Path, b: Path) -> None:
    """The journal holds only what the disk has missed since the restore."""
    write_replicated(a, b, x=b"old")
    backup = back_up(b)
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
        vol.rename("/x", "/d/x")
        vol.write_bytes("/x", b"another")
    restore(backup, b)
    with open_disk_mirror(a, b) as vol:
        vol.rename("/d/x", "/y")
    restore(backup, b)
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    assert common_files(a, b) == {"d/": b"", "x": b"another", "y": b"old"}


def test_file_written_before_and_after_restore_has_no_conflict(a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old")
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
    backup = back_up(b)
    write_replicated(a, b, x=b"longer than before")
    restore(backup, b)
    with open_disk_mirror(a, b) as vol:
        write_in_place(vol, "/x", b"new")
    with open_disk_mirror(a, b) as vol:
        vol.rename("/x", "/d/x")
        assert vol.heal(accept="b").clean
    assert common_files(a, b) == {"d/x": b"new"}


def test_same_backup_can_be_restored_repeatedly(a: Path, b: Path) -> None:
    """Its outdated versions never count as out-of-band edits."""
    write_replicated(a, b, x=b"old")
    backup = back_up(b)
    for data in (b"new", b"newer", b"newest"):
        with open_disk_mirror(a, b) as vol:
            write_in_place(vol, "/x", data)
        restore(backup, b)
        with open_disk_mirror(a, b) as vol:
            assert ("rolled-back", "b") in findings(vol.health())
            assert vol.heal(accept="b").clean
        assert common_files(a, b) == {"x": data}


@pytest.mark.parametrize("returns", ["as a backup", "after its successor"])
def test_files_replaced_since_backup_get_no_conflict_copy(a: Path, b: Path, returns: str) -> None:
    def save(text: bytes) -> None:
        """Save by rename, as most applications do."""
        with open_disk_mirror(a, b) as vol:
            vol.write_bytes("/d/saving", text)
            vol.rename("/d/saving", "/d/x")

    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/d/edited", b"old")
    save(b"first")
    backup = back_up(b)
    save(b"second")
    if returns == "after its successor":
        shutil.rmtree(b)
        b.mkdir()
        with open_disk_mirror(a, b) as vol:
            assert vol.heal(accept="b").clean
        save(b"third")
    restore(backup, b)
    edited = b / "d/edited"
    edited.write_bytes(b"by a person")
    os.utime(edited, (time.time() + 60, time.time() + 60))
    with open_disk_mirror(a, b) as vol:
        assert findings(vol.health()) == [("rolled-back" if returns == "as a backup" else "superseded", "b")]
        assert vol.heal(accept="b").clean
    found = common_files(a, b)
    assert found.pop("d/x") == (b"second" if returns == "as a backup" else b"third")
    assert sorted(found.values()) == [b"by a person", b"old"]


@pytest.mark.parametrize("seed", nightly_except(range(6), ci=[0, 1]))
def test_random_renames_and_restores_cause_no_conflict(a: Path, b: Path, seed: int) -> None:
    rng = random.Random(seed)
    write_replicated(a, b, x=b"old")
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
    backup = back_up(b)
    for number in range(12):
        with open_disk_mirror(a, b) as vol:
            there = sorted(name for name in files(a) if not name.endswith("/"))
            old, new = rng.choice(there), rng.choice(["x", "y", "d/x", "d/y"])
            if new in there:
                write_in_place(vol, f"/{new}", b"%d" % number)
            else:
                vol.rename(f"/{old}", f"/{new}")
                vol.write_bytes(f"/{old}", b"%d" % number)
        if rng.random() < 0.5:
            restore(backup, b)
        if rng.random() < 0.4:
            with open_disk_mirror(a, b) as vol:
                before = files(a)
                out = vol.status().children[1].kept_out
                assert vol.heal(accept="b" if out else None, verify=True).clean
            assert common_files(a, b) == before


def test_forgotten_disk_leaves_conflict_copies_only_for_edits(a: Path, b: Path) -> None:
    write_replicated(a, b, edited=b"old", changed=b"old", saved=b"old", same=b"same")
    with unmounted(b):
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
    assert common_files(a, b) == {**now, "edited.conflict-b": b"by a person"}


def put_back(old: Path, disk: Path) -> None:
    """Put back the old disk itself, which keeps its original ctimes."""
    shutil.rmtree(disk)
    old.rename(disk)


USED = "trusted.afr.mirror.used.volgraph-id"


@pytest.mark.parametrize("save", SAVE_METHODS)
@pytest.mark.parametrize("returns", ["as a backup", "as a backup of an older version", "itself"])
def test_edit_on_old_disk_survives_later_volume_write(a: Path, b: Path, returns: str, save: Save) -> None:
    old = {"edited": b"old", "changed": b"old, too", "saved": b"the same"}
    write_replicated(a, b, **old)
    if returns == "itself":
        b.rename(backup := b.with_suffix(".backup"))
        subprocess.run(["cp", "-a", backup, b], check=True)
    else:
        backup = back_up(b)
        advance_file_clock(CLEARLY_LATER_NS)  # a backup is older than the disk on which it is restored
    write_replicated(a, b, another=b"makes the backup an old one")
    if returns == "as a backup of an older version":
        os.removexattr(backup, USED)
    (put_back if returns == "itself" else restore)(backup, b)
    save(b / "edited", b"by a person")
    with open_disk_mirror(a, b) as vol:
        for name in ("edited", "changed"):
            vol.write_bytes(f"/{name}", b"today's")
        vol.write_bytes("/saving", b"anew")
        vol.rename("/saving", "/saved")
        assert vol.heal(accept="b").clean
    assert common_files(a, b) == {
        "another": b"makes the backup an old one",
        "changed": b"today's",
        "edited": b"today's",
        "edited.conflict-b": b"by a person",
        "saved": b"anew",
    }


def test_file_restored_after_its_handle_is_not_an_edit(a: Path, b: Path) -> None:
    write_replicated(a, b, changed=b"old")
    backup = back_up(b)
    advance_file_clock(CLEARLY_LATER_NS)
    write_replicated(a, b, changed=b"today's")
    restore(backup, b)
    advance_file_clock()
    (b / "changed").chmod((b / "changed").stat().st_mode)  # as if cp had linked it last
    (b / "added").write_bytes(b"modifies the directory")
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    assert common_files(a, b) == {"added": b"modifies the directory", "changed": b"today's"}


def test_backdated_edit_on_original_old_disk_is_saved(a: Path, b: Path) -> None:
    """`cp -p` overwrites the file and gives it the mtime of the source."""
    write_replicated(a, b, x=b"old", y=b"old")
    b.rename(old := b.with_suffix(".old"))
    subprocess.run(["cp", "-a", old, b], check=True)
    write_replicated(a, b, y=b"new")
    advance_file_clock(CLEARLY_LATER_NS)
    put_back(old, b)
    before = (b / "x").stat().st_mtime_ns
    (b / "x").write_bytes(b"by a person")
    os.utime(b / "x", ns=(before, before))
    with open_disk_mirror(a, b) as vol:
        vol.write_bytes("/x", b"new")
        assert vol.heal(accept="b").clean
    assert common_files(a, b) == {"x": b"new", "x.conflict-b": b"by a person", "y": b"new"}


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
def test_backdated_edit_on_disk_restored_by_copying_is_saved(a: Path, b: Path, tool: str) -> None:
    if shutil.which(tool) is None:
        pytest.skip(f"there is no {tool} here")
    with open_disk_mirror(a, b) as vol:
        for directory in ("/d", "/e"):
            vol.mkdir(directory)
            for name in "xyz":
                vol.write_bytes(f"{directory}/{name}", b"old")
    backup = back_up(b)
    write_replicated(a, b, another=b"makes the backup an old one")
    shutil.rmtree(b)
    subprocess.run([word.format(old=backup, new=b) for word in COPYING[tool]], check=True)
    advance_file_clock()
    (b / "d/x").write_bytes(b"by a person")
    os.utime(b / "d/x", (1e9, 1e9))
    with open_disk_mirror(a, b) as vol:
        for name in ("d/x", "d/y", "e/x"):
            vol.write_bytes(f"/{name}", b"new")
        assert vol.heal(accept="b").clean
    found = common_files(a, b)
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
def test_ctime_change_on_most_restored_files_creates_no_conflict_copies(
    a: Path, b: Path, touched: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`chmod -R` has this effect."""
    monkeypatch.setattr(last_use, "TOUCHED_MANY", 4)
    names = [f"f{number}" for number in range(10)]
    write_replicated(a, b, **dict.fromkeys(names, b"old"))
    backup = back_up(b)
    write_replicated(a, b, **dict.fromkeys(names, b"new"))
    restore(backup, b)
    advance_file_clock()
    for name in names[:touched]:
        (b / name).chmod(0o600)
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    conflict_copies = names[:touched] if touched == 5 else []
    assert common_files(a, b) == dict.fromkeys(names, b"new") | {
        f"{name}.conflict-b": b"old" for name in conflict_copies
    }


@pytest.mark.parametrize("by_rename", [False, True])
def test_volume_write_to_restored_disk_alone_is_saved(a: Path, b: Path, by_rename: bool) -> None:
    """The other replica was offline, so the rollback could not be detected."""
    write_replicated(a, b, x=b"old", y=b"old")
    backup = back_up(b)
    for number in range(5):
        write_replicated(a, b, y=b"%d" % number)
    restore(backup, b)
    with unmounted(a), open_disk_mirror(a, b) as vol:
        write_in_place(vol, "/saving" if by_rename else "/x", b"a day's work")
        if by_rename:
            vol.rename("/saving", "/x")
    with open_disk_mirror(a, b) as vol:
        write_in_place(vol, "/x", b"today's")
        assert vol.heal(accept="b").clean
    assert common_files(a, b) == {"x": b"today's", "x.conflict-b": b"a day's work", "y": b"4"}


@pytest.mark.usefixtures("short_quiescence")
@pytest.mark.parametrize("evidence", ["mtimes", "baselines", "nothing"])
def test_mtimes_or_baselines_reduce_conflicts_for_backup_without_xattrs(a: Path, b: Path, evidence: str) -> None:
    """The disk has no identity, but the other replica has journaled what it missed, and baselines may exist."""
    write_replicated(a, b, changed=b"old", saved=b"old, too", same=b"same", edited=b"old")
    if evidence == "baselines":
        advance_file_clock(SHORT_QUIESCENT_NS)  # a freshly written file gets no baseline
        with open_disk_mirror(a, b) as vol:
            assert vol.heal(verify=True).clean
    backup = back_up(b)
    shutil.rmtree(b)
    advance_file_clock(CLEARLY_LATER_NS)
    with open_disk_mirror(a, b) as vol:
        write_in_place(vol, "/changed", b"new")
        write_in_place(vol, "/edited", b"new")
        vol.write_bytes("/saving", b"new, too")
        vol.rename("/saving", "/saved")
    times = ["--preserve=timestamps"] if evidence == "mtimes" else []
    subprocess.run(["cp", "-r", "--no-preserve=xattr", *times, backup, b], check=True)
    (b / "edited").write_bytes(b"by a person")
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    found = common_files(a, b)
    now = {"changed": b"new", "saved": b"new, too", "same": b"same", "edited": b"new"}
    assert found.items() >= {**now, "edited.conflict-b": b"by a person"}.items()
    conflict_copies = {"mtimes": 0, "baselines": 1, "nothing": 2}
    assert len(found) == 5 + conflict_copies[evidence]


@pytest.mark.parametrize("looked_up", [False, True])
def test_backup_without_xattrs_or_mtimes_never_shadows_current_files(a: Path, b: Path, looked_up: bool) -> None:
    """Both replicas were online for the changes, so the journal has nothing for this disk.

    With `looked_up`, a client reads the files before the heal reaches them.
    """
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
        vol.symlink("same", "/d/link")
    old = {"d/f": b"old", "d/longer": b"longer than now", "d/kind": b"a file", "d/same": b"same"}
    write_replicated(a, b, **old)
    backup = back_up(b)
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
    found = common_files(a, b)
    conflict_copies = {f"{name}.conflict-b": old[name] for name in ("d/f", "d/longer", "d/kind")}
    links = {"d/link": now["d/f"], "d/link.conflict-b": now["d/same"]}
    assert found == {**links, "d/kind/": b"", **now, **conflict_copies}


def test_backdated_edit_survives_directory_rename_on_restored_disk(a: Path, b: Path) -> None:
    """Repairing the directory's handle changes the time that is used to detect the edit."""
    with open_disk_mirror(a, b) as vol:
        vol.makedirs("/x/album")
        vol.mkdir("/docs")
        vol.write_bytes("/docs/f", b"old")
    backup = back_up(b)
    write_replicated(a, b, other=b"new")
    restore(backup, b)
    advance_file_clock()
    (b / "docs/f").write_bytes(b"my edit")
    os.utime(b / "docs/f", (10**9, 10**9))
    advance_file_clock()
    (b / "x/album").rename(b / "x/renamed")
    with open_disk_mirror(a, b) as vol:
        vol.heal(accept="b")
    assert b"my edit" in common_files(a, b).values()


def test_accept_reports_old_name_of_renamed_file(a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old")
    backup = back_up(b)
    with open_disk_mirror(a, b) as vol:
        vol.rename("/x", "/y")
    restore(backup, b)
    with open_disk_mirror(a, b) as vol:
        assert "y: its name on b was x" in [item.reason for item in vol.heal(accept="b").healed]

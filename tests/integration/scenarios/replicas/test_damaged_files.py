"""A file or directory that one brick's file system reports as corrupt, and that only fsck can repair."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.mirrors import disk_mirror
from tests.support.scenarios.damaged_disk import DamagedDisk
from tests.support.scenarios.disk_mirrors import unmounted
from tests.support.storage.disk_faults import seams_with
from volgraph.cli.heal_output import obstacles
from volgraph.sync.volume import VolumeSync
from volgraph.testing.in_place import write_in_place


@pytest.fixture(params=[errno.EBADMSG, errno.EUCLEAN, errno.EIO], ids=errno.errorcode.get)
def disk(request: pytest.FixtureRequest) -> DamagedDisk:
    return DamagedDisk(request.param)


@contextmanager
def opened(disk: DamagedDisk, *bricks: Path) -> Iterator[VolumeSync]:
    with volgraph.open_sync(disk_mirror(*bricks, self_heal_daemon=False), seams=seams_with(disk)) as volume:
        yield volume


@pytest.fixture
def damaged(disk: DamagedDisk, a: Path, b: Path) -> DamagedDisk:
    """Two replicas with three files, one of which is damaged on b."""
    with opened(disk, a, b) as vol:
        vol.mkdir("/d")
        for name in ("bad", "x", "y"):
            vol.write_bytes(f"/d/{name}", b"old")
        assert vol.heal(verify=True).clean
    disk.damage(b / "d" / "bad")
    return disk


def heal_failures(vol: VolumeSync) -> dict[str, str]:
    report = vol.heal()
    assert not report.pending
    return {str(item.path): item.reason for item in report.failed}


def test_damaged_replica_alone_still_lists_all_entries(damaged: DamagedDisk, a: Path, b: Path) -> None:
    a.rename(a.with_name("lost"))
    with opened(damaged, a, b) as vol:
        assert sorted(vol.listdir("/d")) == ["bad", "x", "y"]
        assert vol.read_bytes("/d/x") == b"old"
        with pytest.raises(OSError) as refusal:
            vol.read_bytes("/d/bad")
        assert refusal.value.errno in (errno.EBADMSG, errno.EUCLEAN)


@pytest.mark.usefixtures("short_quiescence")
def test_heal_reports_damaged_file_and_repairs_the_rest(damaged: DamagedDisk, a: Path, b: Path) -> None:
    (a / "d" / "x").write_bytes(b"edited on a")
    (a / "d" / "new").write_bytes(b"new on a")
    os.utime(a / "d" / "x", (2e9, 2e9))
    with opened(damaged, a, b) as vol:
        report = vol.heal(verify=True)
        assert [(str(item.path), item.blamed) for item in report.failed] == [("/d/bad", ("b",))]
        assert not report.pending
        assert (b / "d" / "x").read_bytes() == b"edited on a"
        assert (b / "d" / "new").read_bytes() == b"new on a"
        health = vol.health()
        assert health.sentence == "degraded: replica b cannot read /d/bad: its file system is damaged"
        assert [each.line.split()[0] for each in health.commands] == ["fsck", "volgraph"]
        assert heal_failures(vol) == {
            "/d/bad": "damaged on the disk of b"
        }  # it fails, instead of staying pending forever
    damaged.fsck()
    with opened(damaged, a, b) as vol:
        assert vol.heal().clean
        assert vol.health().verdict == "healthy"


@pytest.mark.parametrize("disk", [errno.EBADMSG], ids=errno.errorcode.get, indirect=True)
@pytest.mark.parametrize("change", ["overwrite", "replace", "remove", "move"])
@pytest.mark.parametrize(
    ("heals", "left"),
    [(True, "the old file"), (False, "nothing"), nightly(False, "the old file"), nightly(True, "nothing")],
)
def test_change_to_damaged_file_is_healed_after_fsck(
    damaged: DamagedDisk, a: Path, b: Path, change: str, heals: bool, left: str
) -> None:
    """The rest of the damaged disk can serve alone. After the repair it gets the change, whatever fsck left."""
    with opened(damaged, a, b) as vol:
        if change == "overwrite":
            vol.write_bytes("/d/bad", b"newer")
        elif change == "replace":
            vol.write_bytes("/d/tmp", b"newer")
            vol.replace("/d/tmp", "/d/bad")
        elif change == "remove":
            vol.unlink("/d/bad")
        else:
            vol.rename("/d/bad", "/d/moved")
        if heals:
            assert heal_failures(vol)
    with opened(damaged, a, b) as vol:
        wanted = {name: vol.read_bytes(f"/d/{name}") for name in vol.listdir("/d")}
    a.rename(a.with_name("away"))
    with opened(damaged, a, b) as vol:
        assert not [child for child in vol.status().children if child.kept_out]
        assert vol.read_bytes("/d/x") == b"old"
    a.with_name("away").rename(a)
    damaged.fsck()
    if left == "nothing":
        inode = (b / "d" / "bad").stat().st_ino
        for path in [path for path in b.rglob("*") if path.lstat().st_ino == inode]:
            path.unlink()
    with opened(damaged, a, b) as vol:
        vol.heal()
        assert vol.heal(verify=True).clean
        assert {name: vol.read_bytes(f"/d/{name}") for name in vol.listdir("/d")} == wanted
    for brick in (a, b):
        assert {path.name: path.read_bytes() for path in (brick / "d").iterdir()} == wanted


def test_damaged_directory_does_not_block_other_heals(disk: DamagedDisk, a: Path, b: Path) -> None:
    with opened(disk, a, b) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/x", b"old")
    disk.damage(b / "d")
    with opened(disk, a, b) as vol:
        vol.write_bytes("/d/inside", b"new")
        vol.mkdir("/d/sub")
        write_in_place(vol, "/x", b"new")
        assert heal_failures(vol).keys() >= {"/d"}
    a.rename(a.with_name("away"))
    with opened(disk, a, b) as vol:
        assert vol.read_bytes("/x") == b"new"
    a.with_name("away").rename(a)
    disk.fsck()
    with opened(disk, a, b) as vol:
        vol.heal()
        assert vol.heal(verify=True).clean
    assert (b / "d" / "inside").read_bytes() == b"new"


def test_third_replica_is_healed_despite_damage_on_second(disk: DamagedDisk, a: Path, b: Path, tmp_path: Path) -> None:
    c = tmp_path / "c"
    c.mkdir()
    with opened(disk, a, b, c) as vol:
        vol.write_bytes("/bad", b"old")
    c.rename(tmp_path / "away")
    with opened(disk, a, b, c) as vol:
        write_in_place(vol, "/bad", b"new")
        vol.write_bytes("/other", b"new")
    (tmp_path / "away").rename(c)
    disk.damage(b / "bad")
    with opened(disk, a, b, c) as vol:
        assert heal_failures(vol) == {"/bad": "damaged on the disk of b"}
    assert [(c / name).read_bytes() for name in ("bad", "other")] == [b"new", b"new"]
    disk.fsck()
    with opened(disk, a, b, c) as vol:
        assert vol.heal().clean
    assert (b / "bad").read_bytes() == b"new"


@pytest.mark.parametrize("disk", [errno.EIO], ids=errno.errorcode.get, indirect=True)
def test_scrub_rewrites_file_with_unreadable_data(disk: DamagedDisk, a: Path, b: Path) -> None:
    with opened(disk, a, b) as vol:
        vol.write_bytes("/f", b"data")
    disk.add_bad_sector(b / "f")
    with opened(disk, a, b) as vol:
        report = vol.heal(verify=True)
        assert [(str(item.path), item.reason) for item in report.healed] == [("/f", "unreadable on b; check that disk")]
        assert report.clean
    assert (b / "f").read_bytes() == b"data"


@pytest.mark.parametrize("disk", [errno.EIO], ids=errno.errorcode.get, indirect=True)
def test_scrub_does_not_overwrite_unreadable_possibly_newer_file(disk: DamagedDisk, a: Path, b: Path) -> None:
    with opened(disk, a, b) as vol:
        vol.write_bytes("/f", b"data")
    (b / "f").write_bytes(b"newer data")
    disk.add_bad_sector(b / "f")
    with opened(disk, a, b) as vol:
        [item] = vol.heal(verify=True).failed
        assert "cannot read the file on b" in item.reason
    assert [(brick / "f").read_bytes() for brick in (a, b)] == [b"data", b"newer data"]


@pytest.mark.parametrize("disk", [errno.EUCLEAN], ids=errno.errorcode.get, indirect=True)
@pytest.mark.parametrize("heals", [False, True], ids=["no heal", "a heal meanwhile"])
def test_stale_replica_is_not_read_when_newest_is_damaged(disk: DamagedDisk, a: Path, b: Path, heals: bool) -> None:
    with opened(disk, a, b) as vol:
        vol.write_bytes("/f", b"old")
    offline = a.rename(a.with_name("away"))
    with opened(disk, a, b) as vol:
        write_in_place(vol, "/f", b"newest")
    offline.rename(a)
    disk.damage(b / "f")
    with opened(disk, a, b) as vol:
        if heals:
            vol.heal()
        with pytest.raises(OSError, match="its newest version is damaged on b") as refusal:
            vol.read_bytes("/f")
        assert refusal.value.errno == errno.EUCLEAN
    disk.fsck()
    with opened(disk, a, b) as vol:
        assert vol.heal().clean
        assert vol.listdir("/") == ["f"]
    assert [(brick / "f").read_bytes() for brick in (a, b)] == [b"newest"] * 2


@pytest.mark.parametrize("disk", [errno.EUCLEAN], ids=errno.errorcode.get, indirect=True)
def test_out_of_band_edit_survives_damage_and_fsck(disk: DamagedDisk, a: Path, b: Path) -> None:
    with opened(disk, a, b) as vol:
        vol.write_bytes("/f", b"old")
    (b / "f").write_bytes(b"a person's work")
    os.utime(b / "f", (2e9, 2e9))
    disk.damage(b / "f")
    with opened(disk, a, b) as vol:
        vol.heal(verify=True)
    disk.fsck()
    with opened(disk, a, b) as vol:
        vol.heal(verify=True)
        assert {vol.read_bytes(f"/{name}") for name in vol.listdir("/")} == {b"old", b"a person's work"}


class BadSector(DamagedDisk):
    """As on Linux, a read that reaches the bad sector is short, and only the next read fails."""

    def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
        if name == "pread" and os.fstat(args[0]).st_ino == self._with_bad_sector and not args[2]:
            return call(args[0], 2, 0)
        return super().intercept(name, call, args, kwargs)


def test_short_read_at_bad_sector_is_not_a_conflict(a: Path, b: Path) -> None:
    with opened(disk := BadSector(), a, b) as vol:
        vol.write_bytes("/f", b"data")
    disk.add_bad_sector(b / "f")
    with opened(disk, a, b) as vol:
        assert [item.reason for item in vol.heal(verify=True).healed] == ["unreadable on b; check that disk"]


def test_unreadable_heal_source_is_reported_as_failing(a: Path, b: Path) -> None:
    with opened(disk := DamagedDisk(), a, b) as vol:
        vol.write_bytes("/f", b"old")
    with unmounted(b), opened(disk, a, b) as vol:
        write_in_place(vol, "/f", bytes(range(256)) * 1000)
    disk.add_bad_sector(a / "f")
    with opened(disk, a, b) as vol:
        (problem,) = obstacles(vol.heal(), [])
    assert (problem.code, problem.node) == ("failing", "a")

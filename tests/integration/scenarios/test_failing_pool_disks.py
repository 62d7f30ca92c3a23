"""Pool disks that have a `lost+found`, were repaired by fsck, are full or out of inodes, or were swapped."""

import errno
import os
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import HangingDisk, InterceptingDisk
from tests.support.scenarios.damaged_disk import DamagedDisk
from tests.support.storage.disk_faults import seams_with
from volgraph.admin import admin_of
from volgraph.cli.main import main
from volgraph.graph import Space

NAMES = [f"/d/e/f{number}" for number in range(4)]
POOL = """volume pool
  type cluster/unify
  option namespace n
  option scheduler rr
  subvolumes a b
end-volume
"""


def bricks(*names: str) -> str:
    return "".join(f"volume {name}\n  type storage/posix\n  option directory {name}\nend-volume\n" for name in names)


@pytest.fixture(autouse=True)
def pool(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in "abn":
        os.makedirs(f"{name}/lost+found")
    Path("p.vol").write_text(bricks(*"abn") + POOL)
    with volgraph.open_sync("p.vol") as vol:
        vol.makedirs("/d/e")
        for name in NAMES:
            vol.write_bytes(name, name.encode())


def assert_intact(**how: Any) -> None:
    with volgraph.open_sync("p.vol", **how) as vol:
        assert [vol.read_bytes(name).decode() for name in NAMES] == NAMES


def first_file_on(disk: str) -> Path:
    return min(Path(disk, "d/e").iterdir())


def test_lost_and_found_of_namespace_is_not_listed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["ls", "p.vol:/"]) == 0
    assert capsys.readouterr().out.split() == ["d"]
    with volgraph.open_sync("p.vol") as vol:
        assert vol.listdir("/") == ["d"]


@pytest.mark.parametrize("found", ["directory", "file"])
@pytest.mark.parametrize("command", [["heal", "p.vol"], ["drain", "p.vol", "a"]], ids=["heal", "drain"])
def test_entry_in_lost_and_found_is_moved_back(found: str, command: list[str]) -> None:
    (Path("a/d/e") if found == "directory" else first_file_on("a")).rename("a/lost+found/#12")
    Path("a/lost+found/#13").write_text("not of the volume")
    assert main(command) == 0
    assert os.listdir("a/lost+found") == ["#13"]
    assert len(os.listdir("b/d/e")) == (4 if "drain" in command else 2)
    assert_intact()


def test_adopt_restores_file_unlinked_on_its_disk(capsys: pytest.CaptureFixture[str]) -> None:
    first_file_on("a").unlink()
    assert main(["heal", "p.vol"]) == 1
    assert "run: volgraph adopt p.vol" in capsys.readouterr().out
    assert main(["adopt", "p.vol"]) == 0
    assert_intact()


def test_damaged_file_is_reported_as_failed_not_stray() -> None:
    (disk := DamagedDisk()).damage(first_file_on("a"))
    with volgraph.open_sync("p.vol", seams=seams_with(disk)) as vol:
        (found,) = vol._portal.call(admin_of(vol.graph).check)
        with pytest.raises(OSError, match="run fsck"):
            vol.read_bytes(found.path)
    assert (found.kind, found.children) == ("failed", ("a",))
    assert "fsck" in found.note
    assert main(["status", "--check", "p.vol"]) != 0
    assert main(["heal", "p.vol"]) == 0  # the disk is repaired
    assert main(["status", "--check", "p.vol"]) == 0


def test_accept_refuses_disks_swapped_between_mirrored_pools(capsys: pytest.CaptureFixture[str]) -> None:
    def swap() -> None:
        for old, new in (("a", "aside"), ("c", "a"), ("aside", "c")):
            os.rename(old, new)

    for name in "cdm":
        os.mkdir(name)
    other = POOL.replace("volume pool", "volume other").replace("namespace n", "namespace m").replace("a b", "c d")
    mirror = "volume both\n  type cluster/afr\n  subvolumes pool other\nend-volume\n"
    Path("p.vol").write_text(bricks(*"abncdm") + POOL + other + mirror)
    assert main(["accept", "p.vol", "other"]) == 0
    swap()
    capsys.readouterr()
    assert main(["accept", "p.vol", "a"]) == 1
    assert "a: its disk belongs to other" in capsys.readouterr().err
    main(["status", "p.vol"])
    assert "volgraph accept" not in capsys.readouterr().out
    swap()
    assert main(["status", "--check", "p.vol"]) == 0
    assert_intact()


def test_adopt_refuses_namespace_disk_in_data_slot(capsys: pytest.CaptureFixture[str]) -> None:
    os.rename("a", "aside")
    os.rename("n", "a")
    os.mkdir("n")
    assert main(["adopt", "p.vol"]) == 1
    assert "the namespace of pool is on a" in capsys.readouterr().err
    os.rename("n", "empty")
    os.rename("a", "n")
    os.rename("aside", "a")
    assert_intact()


def test_hint_of_file_command_names_spec(capsys: pytest.CaptureFixture[str]) -> None:
    os.rename("n", "aside")
    os.mkdir("n")
    assert main(["ls", "p.vol"]) == 1
    assert "volgraph adopt p.vol" in capsys.readouterr().err


class OutOfInodesDisk(InterceptingDisk):
    """Fails to create files. With one inode left, tmpfs creates a file but no link."""

    has_one_inode = False

    def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
        if name == "link" or (name == "open" and args[1] & os.O_EXCL and not self.has_one_inode):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return call(*args, **kwargs)


def test_disk_without_inodes_is_readable_and_counts_as_full() -> None:
    assert_intact(seams=seams_with(disk := OutOfInodesDisk()))
    disk.has_one_inode = True
    assert_intact(seams=seams_with(disk))
    assert Space(bavail=2, files=9, ffree=0).room == 0
    assert Space(bavail=2, files=9, ffree=9).room == 8192
    assert Space(bavail=2, files=0, ffree=0).room == 8192, "btrfs counts no inodes"


class FullDisk(HangingDisk):
    """Fails mkdir with ENOSPC, and reports no free space."""

    def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
        if name == "mkdir" and len(args[0]) > 24 and self._is_below(args, kwargs):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        found = call(*args, **kwargs)
        if name == "fstatvfs" and self._is_below(args, kwargs):
            return os.statvfs_result((*found[:3], 0, 0, *found[5:]))
        return found


def test_rename_succeeds_when_full_disk_lacks_target_directory() -> None:
    source = first_file_on("a").name
    with volgraph.open_sync("p.vol", seams=seams_with(FullDisk("a"))) as vol:
        vol.mkdir("/out")
        vol.write_bytes("/out/t", b"old")
        vol.rename(f"/d/e/{source}", "/out/t")
        assert vol.read_bytes("/out/t") == f"/d/e/{source}".encode()
        assert [entry.stat(follow_symlinks=False).st_size for entry in vol.scandir("/out")] == [7]
        found = vol._portal.call(partial(admin_of(vol.graph).check, adopt=True))
        assert ("failed", b"/out/t") in [(each.kind, each.path) for each in found]
        assert not vol.exists(f"/d/e/{source}")
    assert main(["heal", "p.vol"]) == 0
    assert (os.listdir("a/out"), os.listdir("b/out")) == (["t"], [])


def test_overwrite_that_cannot_fit_leaves_old_file_unchanged() -> None:
    Path("large").write_bytes(bytes([1]) * 100_000)
    on_a, on_b = (f"/d/e/{first_file_on(disk).name}" for disk in "ab")
    with volgraph.open_sync("p.vol", seams=seams_with(FullDisk("a"))) as vol:
        vol.chmod(on_a, 0o1644)  # so that it is written in place
        with pytest.raises(OSError, match="the existing file is unchanged"):
            vol.copy_in("large", on_a)
        vol.copy_in("large", on_b)
        assert (vol.read_bytes(on_a), vol.stat(on_b).st_size) == (on_a.encode(), 100_000)

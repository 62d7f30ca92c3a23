"""A pool after a deduplicator has replaced equal files on one of its disks with hard links."""

import errno
import os
from functools import partial
from pathlib import Path

import pytest

import volgraph
from tests.support.storage.unprivileged import run_unprivileged, user_directory
from volgraph.translators import Posix, Unify
from volgraph.translators.storage.posix.disk.recovery import sweep

DATA = b"equal"
PATHS = ("x", "d/y", "d/z")
with_and_without_handles = pytest.mark.parametrize("handles", [False, True], ids=["names", "names and handles"])


def open_pool(root: Path, metadata: str = "auto") -> volgraph.VolumeSync:
    """Open a pool that stores all files on `a`."""
    for name in "abn":
        (root / name).mkdir(exist_ok=True)
    a, b, names = (Posix(name, directory=str(root / name), metadata=metadata) for name in "abn")
    return volgraph.open_sync(Unify("pool", [a, b], namespace=names, scheduler="switch", cases="*:a"))


def fill(vol: volgraph.VolumeSync) -> None:
    vol.mkdir("d")
    for path in PATHS:
        vol.write_bytes(path, DATA)


def copies(disk: Path) -> list[Path]:
    """Return the names and handles that lead to `DATA`."""
    paths = [*(disk / path for path in PATHS), *disk.glob(".glusterfs/??/??/*")]
    return [path for path in paths if path.is_file() and path.read_bytes() == DATA]


def deduplicate(disk: Path, handles: bool) -> None:
    """Link the copies to the oldest. `hardlink DISK` also replaces the handles, and `hardlink DISK/*` does not."""
    for path in copies(disk):
        if not path.samefile(disk / "x") and (handles or ".glusterfs" not in path.parts):
            os.link(disk / "x", disk / "temporary")
            os.rename(disk / "temporary", path)


def check(vol: volgraph.VolumeSync, **how: bool) -> list[str]:
    return sorted(each.kind for each in vol._portal.call(partial(vol._wrapped.admin.check, **how)))


@with_and_without_handles
@pytest.mark.parametrize("is_open", [False, True], ids=["closed", "open"])
@pytest.mark.parametrize("run", [lambda work: work(), run_unprivileged], ids=["this user", "ordinary user"])
def test_lookup_adopts_deduplicated_names(run, is_open: bool, handles: bool) -> None:
    def read(vol: volgraph.VolumeSync) -> None:
        assert [vol.read_bytes(path) for path in PATHS] == [DATA] * 3
        assert len({vol.stat(path).st_ino for path in PATHS}) == 1
        assert vol.health().verdict == "healthy"
        assert check(vol) == []
        assert vol.stat("x").st_nlink == 3

    def scenario() -> str:
        with open_pool(root) as vol:
            fill(vol)
            if is_open:
                deduplicate(root / "a", handles)
                read(vol)
        deduplicate(root / "a", handles)
        with open_pool(root) as vol:
            read(vol)
            vol.unlink("x")
            vol.rename("d/y", "x")
            vol.put("d/z", b"new")
            assert (vol.read_bytes("x"), vol.read_bytes("d/z"), check(vol)) == (DATA, b"new", [])
            vol.unlink("x")
        assert copies(root / "a") == []
        return ""

    with user_directory() as root:
        run(scenario)


@with_and_without_handles
def test_heal_adopts_deduplicated_names_and_frees_the_old_files(tmp_path: Path, handles: bool) -> None:
    with open_pool(tmp_path) as vol:
        fill(vol)
        deduplicate(tmp_path / "a", handles)
        assert check(vol, change=False) == ["stray"] * 2
        assert check(vol) == ["adopted"] * 2
        assert [vol.read_bytes(path) for path in PATHS] == [DATA] * 3
    assert len(copies(tmp_path / "a")) == len(PATHS) + 1


@pytest.mark.parametrize("metadata", ["xattr", "sidecar"])
def test_file_keeps_its_gfid_when_crash_recovery_meets_replaced_handles(tmp_path: Path, metadata: str) -> None:
    if metadata == "xattr" and os.geteuid() != 0:
        pytest.skip("needs root")
    with open_pool(tmp_path, metadata) as vol:
        fill(vol)
        inode = vol.stat("x").st_ino
    deduplicate(tmp_path / "a", handles=True)
    with open_pool(tmp_path, metadata) as vol:

        async def recover() -> None:
            list(sweep(vol.graph.top.children[0].brick))

        vol._portal.call(recover)
        assert [vol.stat(path).st_ino for path in PATHS] == [inode] * 3


def test_old_link_on_a_disk_that_lost_the_new_file_is_not_adopted(tmp_path: Path) -> None:
    disk = tmp_path / "a"
    with open_pool(tmp_path) as vol:
        vol.write_bytes("backup", b"old")
        vol.write_bytes("file", b"new")
    for path in [each for each in disk.glob(".glusterfs/??/??/*") if each.is_file() and each.samefile(disk / "file")]:
        path.unlink()
    (disk / "file").unlink()
    os.link(disk / "backup", disk / "file")  # as before `file` was removed and written again
    with open_pool(tmp_path) as vol, pytest.raises(OSError) as caught:
        vol.read_bytes("file")
    assert caught.value.errno == errno.EIO

"""File systems that lack what a brick needs, like those of most USB disks, or only pretend to have it."""

import errno
from pathlib import Path
from typing import Any

import pytest

from tests.support.storage.bricks import AS_ROOT, running
from tests.support.storage.sick import seams_with
from volgraph.graph import Loc, XattropKind, fail
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.status import remedies_of

pytestmark = pytest.mark.anyio

MARK = "trusted.afr.b"


class Fat(Disk):
    """A disk with neither hard links nor symlinks. Linux's own drivers say EPERM, those in FUSE ENOSYS."""

    def __init__(self, code: int, mount_point: Path) -> None:
        self._code, self._mount_point = code, mount_point
        self.__dict__.update(symlink=self._refuse, link=self._refuse)

    def _refuse(self, *args: Any, **more: Any) -> None:
        raise fail(self._code)

    def mounts(self) -> bytes:
        return f"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 8:2 / {self._mount_point} rw - exfat /dev/sdb1 rw\n".encode()


@pytest.mark.parametrize("code", [errno.EPERM, errno.ENOSYS, errno.EOPNOTSUPP])
async def test_a_disk_without_symlinks_is_refused_by_the_name_of_its_file_system(tmp_path: Path, code: int) -> None:
    with pytest.raises(OSError) as caught:
        async with running(tmp_path, seams=seams_with(Fat(code, tmp_path))):
            pass

    said = str(caught.value)
    assert caught.value.errno == errno.EINVAL
    assert all(each in said for each in (str(tmp_path), "(exfat)"))
    assert "ext4" in remedies_of(caught.value)[0].purpose
    assert "\n" not in said
    assert list(tmp_path.iterdir()) == []  # nothing was left on it


async def test_a_brick_that_was_begun_on_such_a_disk_is_refused_just_so(tmp_path: Path) -> None:
    (tmp_path / ".glusterfs/unlink").mkdir(parents=True)
    with pytest.raises(OSError, match="symbolic links"):
        async with running(tmp_path, seams=seams_with(Fat(errno.EPERM, tmp_path))):
            pass


class Secretive(Disk):
    """As NTFS-3G: attributes called `trusted.` are kept, and not listed."""

    def listxattr(self, at: Any, **more: Any) -> list[str]:  # type: ignore[override]
        return [name for name in Disk.listxattr(at, **more) if not name.startswith("trusted.")]


@pytest.mark.skipif(not AS_ROOT, reason="needs trusted.* attributes")
async def test_marks_are_not_kept_where_they_would_not_be_found_again(tmp_path: Path) -> None:
    async with running(tmp_path, seams=seams_with(Secretive())) as hand:
        loc = Loc(await hand.file(b"f"))
        await hand.brick.xattrop(hand.call(), loc, XattropKind.ADD_ARRAY, {MARK: bytes(11) + b"\1"})
        found = await hand.brick.xattrop(hand.call(), loc, XattropKind.ADD_ARRAY, {MARK: bytes(12)})

    assert found.values == {MARK: bytes(11) + b"\1"}
    assert (tmp_path / ".glusterfs/volgraph.metadata").read_text() == "sidecar\n"

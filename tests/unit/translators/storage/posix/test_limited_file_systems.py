"""File systems that lack what a brick needs, like those of most USB disks, or only pretend to have it."""

import errno
from pathlib import Path
from typing import Any

import pytest

from tests.support.storage.bricks import AS_ROOT, running
from tests.support.storage.disk_faults import seams_with
from volgraph.graph import Loc, XattropKind, fail
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.status import remedies_of

pytestmark = pytest.mark.anyio

PENDING_KEY = "trusted.afr.b"


class FatDisk(Disk):
    """A disk with neither hard links nor symlinks. Kernel drivers return EPERM, and FUSE drivers ENOSYS."""

    def __init__(self, code: int, mount_point: Path) -> None:
        self._code, self._mount_point = code, mount_point
        self.__dict__.update(symlink=self._refuse, link=self._refuse)

    def _refuse(self, *args: Any, **more: Any) -> None:
        raise fail(self._code)

    def mounts(self) -> bytes:
        return f"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 8:2 / {self._mount_point} rw - exfat /dev/sdb1 rw\n".encode()


@pytest.mark.parametrize("code", [errno.EPERM, errno.ENOSYS, errno.EOPNOTSUPP])
async def test_disk_without_symlinks_is_refused_naming_its_file_system(tmp_path: Path, code: int) -> None:
    with pytest.raises(OSError) as caught:
        async with running(tmp_path, seams=seams_with(FatDisk(code, tmp_path))):
            pass

    message = str(caught.value)
    assert caught.value.errno == errno.EINVAL
    assert all(each in message for each in (str(tmp_path), "(exfat)"))
    assert "ext4" in remedies_of(caught.value)[0].purpose
    assert "\n" not in message
    assert list(tmp_path.iterdir()) == []  # nothing was left on it


async def test_half_initialized_brick_without_symlink_support_is_refused(tmp_path: Path) -> None:
    (tmp_path / ".glusterfs/unlink").mkdir(parents=True)
    with pytest.raises(OSError, match="symbolic links"):
        async with running(tmp_path, seams=seams_with(FatDisk(errno.EPERM, tmp_path))):
            pass


class UnlistedXattrsDisk(Disk):
    """Like NTFS-3G: stores `trusted.` xattrs, but does not list them."""

    def listxattr(self, at: Any, **more: Any) -> list[str]:  # type: ignore[override]
        return [name for name in Disk.listxattr(at, **more) if not name.startswith("trusted.")]


@pytest.mark.skipif(not AS_ROOT, reason="needs trusted.* attributes")
async def test_sidecar_is_used_if_trusted_xattrs_are_not_listed(tmp_path: Path) -> None:
    async with running(tmp_path, seams=seams_with(UnlistedXattrsDisk())) as bench:
        loc = Loc(await bench.file(b"f"))
        await bench.brick.xattrop(bench.call(), loc, XattropKind.ADD_ARRAY, {PENDING_KEY: bytes(11) + b"\1"})
        found = await bench.brick.xattrop(bench.call(), loc, XattropKind.ADD_ARRAY, {PENDING_KEY: bytes(12)})

    assert found.values == {PENDING_KEY: bytes(11) + b"\1"}
    assert (tmp_path / ".glusterfs/volgraph.metadata").read_text() == "sidecar\n"

"""storage/posix on file systems that fold names: a new brick is refused, and a stored one keeps spellings apart."""

import errno
import os
import unicodedata

import pytest

import volgraph
from tests.support.storage.bricks import fails, in_both_modes
from volgraph.graph import Seams
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators import Posix
from volgraph.translators.storage.posix.disk.open import check_file_system

pytestmark = pytest.mark.anyio

COMPOSED, DECOMPOSED = (unicodedata.normalize(form, "café") for form in ("NFC", "NFD"))
FOLDS = {"case": str.lower, "Unicode": lambda name: unicodedata.normalize("NFD", name)}
SPELLINGS = {"case": ("Makefile", "makefile"), "Unicode": (COMPOSED, DECOMPOSED)}
NAME_ARGUMENTS = {
    **{call: {0: "dir_fd"} for call in ("stat", "open", "mkdir", "unlink", "rmdir")},
    **{call: {0: "src_dir_fd", 1: "dst_dir_fd"} for call in ("link", "rename")},
    "symlink": {1: "dir_fd"},
}


class FoldingDisk(Disk):
    """Takes the names with one `fold` for one entry. Unless it `preserves` them, it stores them folded."""

    def __init__(self, fold, preserves=True):
        self.fold, self.preserves, self.listings = fold, preserves, 0
        for call, positions in NAME_ARGUMENTS.items():
            self.__dict__[call] = self._folding(getattr(os, call), positions)

    def _folding(self, call, positions):
        def folded(*args, **more):
            args = [
                self._stored(arg, more.get(positions[at])) if at in positions else arg for at, arg in enumerate(args)
            ]
            return call(*args, **more)

        return folded

    def _stored(self, path, dir_fd):
        above, name = os.path.split(os.fsdecode(path))
        if dir_fd is None or name in ("", "."):
            return path
        names = os.listdir(os.path.join(f"/proc/self/fd/{dir_fd}", above))
        new = name if self.preserves else self.fold(name)
        return os.path.join(above, next((each for each in names if self.fold(each) == self.fold(name)), new))

    def listdir(self, fd):
        self.listings += 1
        return super().listdir(fd)

    def mounts(self):
        return b"1 0 8:1 / / rw - fuseblk /dev/sda1 rw\n"


def opened(directory, mode="auto", disk=None):
    seams = Seams()
    seams.blocking.disk = disk or Disk()
    return volgraph.open(Posix("brick", directory=str(directory), metadata=mode), seams=seams)


@pytest.mark.parametrize("ignored", FOLDS)
async def test_new_brick_is_refused_and_leaves_nothing(tmp_path, ignored):
    disk = FoldingDisk(FOLDS[ignored])
    with pytest.raises(OSError, match=f"ignores {ignored}"):
        check_file_system(disk, str(tmp_path / "missing"))
    with fails(errno.EINVAL):
        async with opened(tmp_path, disk=disk):
            pass
    assert os.listdir(tmp_path) == []


@in_both_modes
@pytest.mark.parametrize("ignored", FOLDS)
async def test_stored_brick_refuses_every_way_to_a_colliding_name(tmp_path, mode, ignored):
    name, alias = SPELLINGS[ignored]
    async with opened(tmp_path, mode) as vol:
        await vol.write_bytes(name, b"first")
        await vol.write_bytes("other", b"other")
    disk = FoldingDisk(FOLDS[ignored])
    check_file_system(disk, str(tmp_path))
    async with opened(tmp_path, mode, disk) as vol:
        assert await vol.read_bytes(name) == b"first"
        for call in (vol.read_bytes, vol.stat, vol.unlink):
            with fails(errno.ENOENT):
                await call(alias)
        for call, *args in (
            (vol.write_bytes, alias, b"second"),
            (vol.put, alias, b"second"),
            (vol.mkdir, alias),
            (vol.symlink, "other", alias),
            (vol.link, "other", alias),
            (vol.rename, "other", alias),
        ):
            with fails(errno.EINVAL):
                await call(*args)
        assert (sorted(await vol.listdir("/")), await vol.read_bytes(name)) == ([name, "other"], b"first")
        await vol.unlink(name)
        await vol.write_bytes(alias, b"second")
        assert (await vol.exists(name), await vol.read_bytes(alias)) == (False, b"second")


async def test_name_that_the_file_system_would_change_is_refused(tmp_path):
    async with opened(tmp_path):
        pass
    async with opened(tmp_path, disk=FoldingDisk(str.lower, preserves=False)) as vol:
        with fails(errno.EINVAL):
            await vol.write_bytes("Makefile", b"")
        await vol.write_bytes(COMPOSED, b"kept")
        assert await vol.listdir("/") == [COMPOSED]


async def test_directory_is_not_listed_again_for_each_new_name(tmp_path):
    async with opened(tmp_path):
        pass
    async with opened(tmp_path, disk=(disk := FoldingDisk(str.lower))) as vol:
        disk.listings = 0
        for number in range(50):
            await vol.write_bytes(f"File{number}", b"")
            await vol.stat(f"File{number}")
        assert disk.listings < 25

"""A plain path on local disks is resolved in one call, others by lookups. Both give the same results."""

import errno
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import volgraph
from volgraph.translators import Afr, Posix

pytestmark = pytest.mark.anyio


@pytest.fixture
async def vol(tmp_path: Path) -> AsyncIterator[volgraph.Volume]:
    for name in "ab":
        (tmp_path / name).mkdir()
    async with volgraph.open(Afr("mirror", [Posix(name, directory=str(tmp_path / name)) for name in "ab"])) as vol:
        await vol.mkdir("/d")
        await vol.write_bytes("/d/f", b"text")
        await vol.write_bytes("/d/.hidden \udcff", b"")
        await vol.symlink("f", "/d/link")
        yield vol


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/d/f", "d/f", Path("/d/f"), b"/d/f", "./d/f", "//d/f", "/d/../d/./f", "/d/link"])
async def test_equivalent_path_spellings_resolve_to_same_file(vol: volgraph.Volume, path: str) -> None:
    for _ in range(3):  # the first call fills the caches
        assert (await vol.stat(path)).st_size == 4
        assert await vol.read_bytes(path) == b"text"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "code"),
    [("", errno.ENOENT), ("/d/free", errno.ENOENT), ("/d/f/", errno.ENOTDIR), ("/d/f/.", errno.ENOTDIR)],
)
async def test_errors_name_the_path(vol: volgraph.Volume, path: str, code: int) -> None:
    for method in (vol.stat, vol.unlink, vol.read_bytes) * 2:
        with pytest.raises(OSError) as caught:
            await method(path)
        assert (caught.value.errno, caught.value.filename) == (code, path)


async def test_rename_of_missing_file_fails_without_effect(vol: volgraph.Volume) -> None:
    for new in ("/d/other", "/d/f") * 2:
        with pytest.raises(FileNotFoundError):
            await vol.rename("/d/free", new)
    assert sorted(await vol.listdir("/d")) == [".hidden \udcff", "f", "link"]

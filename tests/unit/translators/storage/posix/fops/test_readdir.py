"""storage/posix: listings."""

import errno
import os
from pathlib import Path

import pytest

from tests.support.storage.bricks import fails, in_both_modes, running
from volgraph.graph import Call, Fd, Loc

pytestmark = [pytest.mark.anyio, in_both_modes]


async def test_paged_readdir_lists_each_entry_once_despite_concurrent_changes(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        brick = bench.brick
        directory = await bench.dir(b"d")
        names = [b"%03d" % n for n in range(100)]
        for name in names:
            await bench.file(name, parent=directory)
        fd = Fd(directory, os.O_DIRECTORY)
        await brick.opendir(Call(), Loc(directory), fd)
        seen: list[bytes] = []
        offset, pages, end = 0, 0, False
        while not end:
            page = await brick.readdir(Call(), fd, 10 * 27, offset)
            seen += [entry.name for entry in page.entries]
            offset, end = (page.entries[-1].offset if page.entries else offset), page.end
            pages += 1
            if pages == 2:
                await brick.unlink(Call(), Loc(parent=directory, name=b"000"))
                await bench.file(b"new", parent=directory)
        assert seen == names
        assert pages >= 10
        again = await brick.readdir(Call(), fd, 1 << 20, 0)
        assert sorted(entry.name for entry in again.entries) == [*names[1:], b"new"]
        assert {entry.kind for entry in again.entries} == {8}
        assert all(0 < entry.offset < 1 << 32 for entry in again.entries)
        brick.release(fd)
        with fails(errno.ENOTDIR):
            brick.readdir(Call(), Fd(await bench.find(b"001", directory)), 100, 0)


async def test_readdirp_returns_attributes_and_entry_types(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        directory, file = await bench.dir(b"d"), await bench.file(b"f", b"123")
        await bench.symlink(b"l", b"f")
        entries = {entry.name: entry for entry in await bench.entries()}

        assert {name: entry.kind for name, entry in entries.items()} == {b"d": 4, b"f": 8, b"l": 10}
        assert (entries[b"d"].gfid, entries[b"f"].gfid) == (directory, file)
        iatt = entries[b"f"].iatt
        assert iatt is not None
        assert (iatt.gfid, iatt.size, iatt.nlink) == (file, 3, 1)

"""storage/posix: unlink, rmdir and rename, in both metadata modes."""

import errno
import os
from pathlib import Path

import pytest

from tests.support.storage.bricks import fails, in_both_modes, running
from volgraph.graph import ROOT_GFID, Call, Loc

pytestmark = [pytest.mark.anyio, in_both_modes]


async def test_unlink_and_rmdir_remove_entries_and_handles(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        file, directory = await bench.file(b"f"), await bench.dir(b"d")
        link = (await bench.symlink(b"l", b"f")).iatt.gfid
        inside = await bench.file(b"inside", parent=directory)
        with fails(errno.ENOTEMPTY):
            bench.brick.rmdir(Call(), Loc(parent=ROOT_GFID, name=b"d"))
        with fails(errno.EISDIR):
            bench.brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"d"))
        with fails(errno.ENOTDIR):
            bench.brick.rmdir(Call(), Loc(parent=ROOT_GFID, name=b"f"))
        assert await bench.find(b"inside", directory) == inside

        removed = await bench.brick.unlink(Call(), Loc(parent=directory, name=b"inside"))
        assert removed.preparent is not None
        assert removed.postparent is not None
        assert removed.postparent.gfid == directory
        await bench.brick.rmdir(Call(), Loc(parent=ROOT_GFID, name=b"d"))
        for name in (b"f", b"l"):
            await bench.brick.unlink(Call(), Loc(parent=ROOT_GFID, name=name))
        for gfid in (file, directory, link, inside):
            with fails(errno.ESTALE):
                bench.brick.stat(Call(), Loc(gfid))
            assert not os.path.lexists(bench.handle(gfid))
        with fails(errno.ENOENT):
            bench.brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"f"))
        with fails(errno.ENOENT):
            bench.brick.rmdir(Call(), Loc(parent=ROOT_GFID, name=b"d"))
        with fails(errno.ESTALE):
            bench.brick.mkdir(bench.call(), Loc(parent=directory, name=b"x"), 0o755, 0)
        assert await bench.names() == []


async def test_recursive_rmdir_removes_handles_of_whole_tree(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        top = await bench.dir(b"top")
        gone = [top]
        parent = top
        for depth in range(5):
            gone += [await bench.file(b"f%d" % n, b"x", parent=parent) for n in range(3)]
            parent = await bench.dir(b"d%d" % depth, parent=parent)
            gone.append(parent)
        kept = gone[1]
        await bench.brick.link(Call(), Loc(kept), Loc(parent=ROOT_GFID, name=b"kept"))
        await bench.brick.rmdir(Call(), Loc(parent=ROOT_GFID, name=b"top"), 1)

        assert await bench.names() == [b"kept"]
        assert await bench.read(kept) == b"x"
        for gfid in gone:
            assert os.path.lexists(bench.handle(gfid)) == (gfid == kept)
        assert os.listdir(tmp_path / ".glusterfs" / "landfill") == []


async def test_unlinked_file_stays_usable_until_last_release(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        brick = bench.brick
        gfid = await bench.file(b"f", b"alive")
        first, second = await bench.opened(gfid), await bench.opened(gfid)
        await brick.fsetxattr(Call(), first, {"trusted.mine": b"1"})
        await brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"f"))
        unlinked_handle = tmp_path / ".glusterfs" / "unlink" / gfid.text

        assert unlinked_handle.exists()
        assert not os.path.lexists(bench.handle(gfid))
        assert bytes((await brick.readv(Call(), first, 100, 0)).data) == b"alive"
        assert (await brick.fstat(Call(), first)).iatt.nlink == 0
        assert (await brick.writev(Call(), second, b"!", 5)).count == 1
        assert await bench.read(gfid) == b"alive!", "an anonymous fd reaches it as well"
        assert (await brick.fgetxattr(Call(), first, "trusted.mine")).values == {"trusted.mine": b"1"}
        with fails(errno.ESTALE):
            brick.stat(Call(), Loc(gfid))
        with fails(errno.ENOENT):
            brick.lookup(Call(), Loc(gfid))

        again = await bench.file(b"f", b"another")
        assert again != gfid
        brick.release(first)
        assert unlinked_handle.exists()
        brick.release(second)
        assert not unlinked_handle.exists()
        assert await bench.read(again) == b"another"


async def test_rename_moves_files_and_directories(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        brick = bench.brick
        one, two = await bench.dir(b"one"), await bench.dir(b"two")
        file, directory = await bench.file(b"f", b"x", parent=one), await bench.dir(b"d", parent=one)
        deep = await bench.file(b"deep", b"y", parent=directory)
        renamed = await brick.rename(Call(), Loc(parent=one, name=b"f"), Loc(parent=two, name=b"g"))
        await brick.rename(Call(), Loc(parent=one, name=b"d"), Loc(parent=two, name=b"e"))

        assert renamed.iatt.gfid == file
        assert renamed.pre_old_parent is not None
        assert renamed.post_new_parent is not None
        assert (renamed.pre_old_parent.gfid, renamed.post_new_parent.gfid) == (one, two)
        assert await bench.names(one) == []
        assert await bench.names(two) == [b"e", b"g"]
        assert os.readlink(bench.handle(directory)) == f"../../{two.text[:2]}/{two.text[2:4]}/{two.text}/e"
        assert await bench.find(b"deep", directory) == deep

    async with running(tmp_path, mode) as bench:
        assert await bench.find(b"e", two) == directory
        assert await bench.find(b"deep", directory) == deep
        assert await bench.find(b"g", two) == file


async def test_rename_replaces_target_and_removes_its_handle(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        brick = bench.brick
        new, old = await bench.file(b"new", b"new"), await bench.file(b"old", b"old")
        full, empty = await bench.dir(b"full"), await bench.dir(b"empty")
        await bench.file(b"x", parent=full)
        fd = await bench.opened(old)
        await brick.rename(Call(), Loc(parent=ROOT_GFID, name=b"new"), Loc(parent=ROOT_GFID, name=b"old"))
        await brick.rename(Call(), Loc(parent=ROOT_GFID, name=b"full"), Loc(parent=ROOT_GFID, name=b"empty"))

        assert await bench.names() == [b"empty", b"old"]
        assert await bench.find(b"old") == new
        assert await bench.find(b"empty") == full
        assert bytes((await brick.readv(Call(), fd, 10, 0)).data) == b"old"
        brick.release(fd)
        for gfid in (old, empty):
            assert not os.path.lexists(bench.handle(gfid))
            with fails(errno.ESTALE):
                brick.stat(Call(), Loc(gfid))


async def test_failed_rename_changes_nothing(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        brick = bench.brick
        full, other = await bench.dir(b"full"), await bench.dir(b"other")
        inside = await bench.file(b"x", parent=full)
        file = await bench.file(b"f")

        def move(source: Loc, target: Loc, code: int) -> None:
            with fails(code):
                brick.rename(Call(), source, target)

        root = ROOT_GFID
        move(Loc(parent=root, name=b"other"), Loc(parent=root, name=b"full"), errno.ENOTEMPTY)
        move(Loc(parent=root, name=b"f"), Loc(parent=root, name=b"full"), errno.EISDIR)
        move(Loc(parent=root, name=b"full"), Loc(parent=root, name=b"f"), errno.ENOTDIR)
        move(Loc(parent=root, name=b"full"), Loc(parent=full, name=b"into-itself"), errno.EINVAL)
        move(Loc(parent=root, name=b"none"), Loc(parent=root, name=b"f"), errno.ENOENT)
        move(Loc(parent=bench.gfid(), name=b"f"), Loc(parent=root, name=b"f"), errno.ESTALE)
        assert await bench.names() == [b"f", b"full", b"other"]

    async with running(tmp_path, mode) as bench:
        for name, gfid in ((b"f", file), (b"full", full), (b"other", other)):
            assert await bench.find(name) == gfid
            assert (await bench.brick.stat(Call(), Loc(gfid))).iatt.gfid == gfid
        assert await bench.find(b"x", full) == inside


async def test_rename_onto_hard_link_of_same_file_changes_nothing(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid = await bench.file(b"a")
        await bench.brick.link(Call(), Loc(gfid), Loc(parent=ROOT_GFID, name=b"b"))
        await bench.brick.rename(Call(), Loc(parent=ROOT_GFID, name=b"a"), Loc(parent=ROOT_GFID, name=b"b"))

        assert await bench.names() == [b"a", b"b"]
        assert (await bench.brick.stat(Call(), Loc(gfid))).iatt.nlink == 2

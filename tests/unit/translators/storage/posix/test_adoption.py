"""storage/posix over pre-existing files, and files that other processes add and remove."""

import errno
import os
import shutil
from pathlib import Path

import pytest

from tests.support.storage.bricks import MODES, fails, in_both_modes, running
from volgraph.graph import ROOT_GFID, Call, Loc

pytestmark = pytest.mark.anyio

with_xattrs = pytest.mark.skipif("xattr" not in MODES, reason="needs root, for trusted.* attributes")


@in_both_modes
async def test_lookup_assigns_gfids_to_preexisting_files(tmp_path: Path, mode: str) -> None:
    (tmp_path / "d").mkdir()
    (tmp_path / "d" / "f").write_bytes(b"was here")
    (tmp_path / "f").write_bytes(b"too")
    os.link(tmp_path / "f", tmp_path / "hard")
    os.symlink("f", tmp_path / "l")
    async with running(tmp_path, mode) as bench:
        entries = await bench.entries()
        assert [entry.name for entry in entries] == [b"d", b"f", b"hard", b"l"]
        assert all(entry.iatt is None and entry.gfid is None for entry in entries)
        with fails(errno.ENODATA):
            bench.brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"d"))

        gfids = {}
        for name in (b"d", b"f", b"l"):
            call = bench.call()
            reply = await bench.brick.lookup(call, Loc(parent=ROOT_GFID, name=name))
            assert reply.iatt.gfid == call.asked("gfid-req")
            gfids[name] = reply.iatt.gfid
        again = await bench.brick.lookup(bench.call(), Loc(parent=ROOT_GFID, name=b"d"))
        assert again.iatt.gfid == gfids[b"d"], "an existing gfid must not change"
        assert await bench.find(b"hard") == gfids[b"f"]
        assert (await bench.brick.stat(Call(), Loc(gfids[b"f"]))).iatt.nlink == 2
        inner = (await bench.brick.lookup(bench.call(), Loc(parent=gfids[b"d"], name=b"f"))).iatt.gfid
        assert await bench.read(inner) == b"was here"
        taken = Call(xdata={"gfid-req": inner})
        (tmp_path / "late").write_bytes(b"")
        with fails(errno.ENODATA):
            bench.brick.lookup(taken, Loc(parent=ROOT_GFID, name=b"late"))
    async with running(tmp_path, mode) as bench:
        assert {name: await bench.find(name) for name in gfids} == gfids
        assert (tmp_path / "d" / "f").read_bytes() == b"was here"


@in_both_modes
async def test_entries_without_gfid_can_be_removed_and_renamed(tmp_path: Path, mode: str) -> None:
    for name in ("a", "b"):
        (tmp_path / name).write_bytes(b"")
    (tmp_path / "d").mkdir()
    async with running(tmp_path, mode) as bench:
        await bench.brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"a"))
        await bench.brick.rename(Call(), Loc(parent=ROOT_GFID, name=b"b"), Loc(parent=ROOT_GFID, name=b"c"))
        await bench.brick.rmdir(Call(), Loc(parent=ROOT_GFID, name=b"d"))
        assert await bench.names() == [b"c"]


@in_both_modes
async def test_out_of_band_edits_renames_and_removals_are_visible(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        file, directory = await bench.file(b"f", b"old"), await bench.dir(b"d")
        (tmp_path / "f").write_bytes(b"newer")
        assert await bench.read(file) == b"newer"
        os.rename(tmp_path / "f", tmp_path / "d" / "moved")
        assert await bench.find(b"moved", directory) == file
        shutil.rmtree(tmp_path / "d")
        with fails(errno.ESTALE):
            bench.brick.stat(Call(), Loc(directory))


@with_xattrs
async def test_copy_with_duplicated_gfid_xattr_gets_new_gfid(tmp_path: Path) -> None:
    async with running(tmp_path, "xattr") as bench:
        file, directory = await bench.file(b"f", b"x"), await bench.dir(b"d")
        (tmp_path / "copy").write_bytes(b"y")
        (tmp_path / "e").mkdir()
        os.setxattr(tmp_path / "copy", "trusted.gfid", file)
        os.setxattr(tmp_path / "e", "trusted.gfid", directory)
        for name in (b"copy", b"e"):
            with fails(errno.ENODATA):
                bench.brick.lookup(Call(), Loc(parent=ROOT_GFID, name=name))
            assert (await bench.brick.lookup(bench.call(), Loc(parent=ROOT_GFID, name=name))).iatt.gfid not in (
                file,
                directory,
            )
        assert await bench.find(b"f") == file
        assert await bench.find(b"d") == directory
        assert await bench.read(file) == b"x"


@with_xattrs
async def test_lookup_repairs_missing_or_stale_handle(tmp_path: Path) -> None:
    async with running(tmp_path, "xattr") as bench:
        file, directory = await bench.file(b"f", b"x"), await bench.dir(b"d")
        os.unlink(bench.handle(file))
        os.unlink(bench.handle(directory))
    async with running(tmp_path, "xattr") as bench:
        with fails(errno.ESTALE):
            bench.brick.stat(Call(), Loc(file))
        found = await bench.brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"f"))
        assert (found.iatt.gfid, found.iatt.nlink) == (file, 1)
        assert await bench.find(b"d") == directory
        assert await bench.read(file) == b"x"
    os.rename(tmp_path / "d", tmp_path / "moved")
    async with running(tmp_path, "xattr") as bench:
        assert await bench.find(b"moved") == directory
        assert await bench.names(directory) == []


async def test_reused_inode_does_not_inherit_gfid_from_sidecar(tmp_path: Path) -> None:
    async with running(tmp_path, "sidecar") as bench:
        directory = await bench.dir(b"d")
        await bench.brick.setxattr(Call(), Loc(directory), {"trusted.mine": b"1"})
    os.rename(tmp_path / "d", tmp_path / "other")  # the same inode and type, under another name
    async with running(tmp_path, "sidecar") as bench:
        with fails(errno.ENODATA):
            bench.brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"other"))
        call = bench.call()
        found = await bench.brick.lookup(call, Loc(parent=ROOT_GFID, name=b"other"))
        assert found.iatt.gfid == call.asked("gfid-req") != directory
        assert (await bench.brick.getxattr(Call(), Loc(found.iatt.gfid), None)).values == {}

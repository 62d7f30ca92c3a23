"""A brick whose folder was copied, for instance to a larger disk, is the same brick there: each file keeps its
identity."""

import os
import shutil
import stat
import subprocess
from pathlib import Path

import pytest

from tests.support.storage.bricks import MODES, Hand, running
from tests.support.waiting import until
from volgraph.graph import Gfid, Loc, XattropKind

pytestmark = pytest.mark.anyio

MARK = "trusted.afr.b"
ONE = bytes(11) + b"\1"


def with_cp(old: Path, new: Path) -> None:
    subprocess.run(["cp", "-a", old, new], check=True)


def without_links(old: Path, new: Path) -> None:
    """Copies as `rsync -a` does: every name becomes a file of its own, without extended attributes."""
    new.mkdir()
    for above, below, files in os.walk(old):
        there = new / os.path.relpath(above, old)
        for name in below + files:
            path = os.path.join(above, name)
            if os.path.islink(path):
                os.symlink(os.readlink(path), there / name)
            elif os.path.isdir(path):
                (there / name).mkdir(stat.S_IMODE(os.stat(path).st_mode))
            else:
                shutil.copyfile(path, there / name)


async def marked(hand: Hand, gfid: Gfid) -> Gfid:
    await hand.brick.xattrop(hand.call(), Loc(gfid), XattropKind.ADD_ARRAY, {MARK: ONE})
    return gfid


async def mark_of(hand: Hand, gfid: Gfid) -> bytes:
    return (await hand.brick.xattrop(hand.call(), Loc(gfid), XattropKind.ADD_ARRAY, {MARK: bytes(12)})).values[MARK]


@pytest.mark.parametrize(
    ("mode", "copy"),
    [*((mode, with_cp) for mode in MODES), ("sidecar", without_links)],
    ids=lambda each: str(each)[:22],
)
async def test_gfids_and_marks_come_along(tmp_path: Path, mode: str, copy: object) -> None:
    assert callable(copy)
    old, new = tmp_path / "old", tmp_path / "new"
    old.mkdir()
    async with running(old, mode) as hand:
        folder = await marked(hand, await hand.dir(b"d"))
        deep = await marked(hand, await hand.dir(b"deep", folder))
        file = await marked(hand, await hand.file(b"f", b"text", deep))
        await hand.brick.link(hand.call(), Loc(file), Loc(parent=folder, name=b"again"))
    copy(old, new)
    shutil.rmtree(old)
    async with running(new, mode) as hand:
        assert await hand.find(b"f", deep) == file
        assert [await mark_of(hand, gfid) for gfid in (folder, deep, file)] == [ONE] * 3
        assert await hand.read(file) == b"text"

    assert hand.handle(file).stat().st_ino == (new / "d/deep/f").stat().st_ino


async def test_a_file_replaced_beside_the_brick_makes_no_copy_of_it(tmp_path: Path) -> None:
    async with running(tmp_path, "sidecar") as hand:
        gfid = await hand.file(b"f", b"old")
    (tmp_path / "other").write_bytes(b"new")
    (tmp_path / "other").rename(tmp_path / "f")
    async with running(tmp_path, "sidecar") as hand:
        found = await hand.entries()

    assert [entry.name for entry in found] == [b"f"]
    assert found[0].iatt is None or found[0].iatt.gfid != gfid


@pytest.mark.skipif("xattr" not in MODES, reason="needs trusted.* attributes")
async def test_a_brick_that_has_lost_its_attributes_says_so_and_goes_on(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    old.mkdir()
    async with running(old, "xattr") as hand:
        gfid = await hand.file(b"f", b"text")
    assert not caplog.records
    without_links(old, new)
    async with running(new) as hand:
        await until(lambda: not hand.handle(gfid).exists())  # it takes as much room as the file
        names = await hand.names()

    assert names == [b"f"]
    assert [f"brick {new}" in record.getMessage() for record in caplog.records] == [True]
    assert "copy it again with cp -a" in caplog.text


@pytest.mark.skipif("xattr" not in MODES, reason="needs trusted.* attributes")
async def test_hard_links_without_attributes_give_no_file_its_old_gfid(tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    old.mkdir()
    async with running(old, "xattr") as hand:
        gfid = await hand.file(b"f", b"text")
    subprocess.run(["cp", "-R", "--preserve=links", old, new], check=True)  # as `tar` copies
    assert (new / "f").stat().st_nlink == 2
    async with running(new) as hand:
        with pytest.raises(FileNotFoundError):
            await hand.brick.lookup(hand.call(), Loc(gfid))

    assert ((new / "f").read_bytes(), (new / "f").stat().st_nlink) == (b"text", 1)

"""A brick whose directory was copied, for example to a larger disk, keeps the identity of each file."""

import os
import re
import shutil
import stat
import subprocess
from pathlib import Path

import pytest

from tests.support.storage.bricks import MODES, PosixBench, running
from tests.support.storage.crashes import mark_unclean
from tests.support.waiting import until
from volgraph.graph import Gfid, Loc, XattropKind
from volgraph.graph.runtime import local_files

pytestmark = pytest.mark.anyio

PENDING_KEY = "trusted.afr.b"
ONE = bytes(11) + b"\1"


def with_cp(old: Path, new: Path) -> None:
    subprocess.run(["cp", "-a", old, new], check=True)


def without_links(old: Path, new: Path) -> None:
    """Copies as `rsync -a` does: every name becomes a file of its own, without extended attributes."""
    new.mkdir()
    for above, below, files in os.walk(old):
        target = new / os.path.relpath(above, old)
        for name in below + files:
            path = os.path.join(above, name)
            if os.path.islink(path):
                os.symlink(os.readlink(path), target / name)
            elif os.path.isdir(path):
                (target / name).mkdir(stat.S_IMODE(os.stat(path).st_mode))
            else:
                shutil.copyfile(path, target / name)
                os.utime(target / name, ns=(0, os.stat(path).st_mtime_ns))


async def add_blame(bench: PosixBench, gfid: Gfid) -> Gfid:
    await bench.brick.xattrop(bench.call(), Loc(gfid), XattropKind.ADD_ARRAY, {PENDING_KEY: ONE})
    return gfid


async def blame_of(bench: PosixBench, gfid: Gfid) -> bytes:
    return (await bench.brick.xattrop(bench.call(), Loc(gfid), XattropKind.ADD_ARRAY, {PENDING_KEY: bytes(12)})).values[
        PENDING_KEY
    ]


@pytest.mark.parametrize(
    ("mode", "copy"),
    [*((mode, with_cp) for mode in MODES), ("sidecar", without_links)],
    ids=lambda each: str(each)[:22],
)
async def test_copied_brick_keeps_gfids_and_pending_counters(tmp_path: Path, mode: str, copy: object) -> None:
    assert callable(copy)
    old, new = tmp_path / "old", tmp_path / "new"
    old.mkdir()
    async with running(old, mode) as bench:
        directory = await add_blame(bench, await bench.dir(b"d"))
        deep = await add_blame(bench, await bench.dir(b"deep", directory))
        file = await add_blame(bench, await bench.file(b"f", b"text", deep))
        await bench.brick.link(bench.call(), Loc(file), Loc(parent=directory, name=b"again"))
    copy(old, new)
    shutil.rmtree(old)
    async with running(new, mode) as bench:
        assert await bench.find(b"f", deep) == file
        assert [await blame_of(bench, gfid) for gfid in (directory, deep, file)] == [ONE] * 3
        assert await bench.read(file) == b"text"

    assert bench.handle(file).stat().st_ino == (new / "d/deep/f").stat().st_ino


@pytest.mark.parametrize(
    ("move", "is_clean", "is_suspect"), [(with_cp, False, True), (with_cp, True, False), (os.rename, False, False)]
)
async def test_only_copy_of_unclean_brick_is_suspect(tmp_path: Path, move, is_clean, is_suspect) -> None:
    brick, aside = tmp_path / "brick", tmp_path / "aside"
    brick.mkdir()
    async with running(brick) as bench:
        await bench.file(b"f")
    if not is_clean:
        mark_unclean(brick)
    move(brick, aside)
    shutil.rmtree(brick, ignore_errors=True)
    move(aside, brick)  # a copy may get the same inode numbers again
    for _ in range(2):
        async with running(brick) as bench:
            assert bench.brick.suspect == is_suspect


async def test_killed_owner_of_release_without_file_id_is_not_suspect(tmp_path: Path) -> None:
    record = tmp_path / ".glusterfs/volgraph.owner"
    async with running(tmp_path):
        text, count = re.subn(r"(?m)^(file|run)-1 .*\n", "", record.read_text())
    record.write_text(text)
    async with running(tmp_path) as bench:
        assert (count, bench.brick.suspect) == (2, False)


@pytest.mark.parametrize("end", ["stop", "kill", "kill twice"])
@pytest.mark.parametrize("is_rolled_back", [True, False])
async def test_rollback_that_keeps_the_inodes_makes_brick_suspect(tmp_path: Path, end, is_rolled_back) -> None:
    files = [tmp_path / ".glusterfs" / name for name in ("volgraph.owner", "health_check")]
    async with running(tmp_path) as bench:
        await bench.brick.check_health()
        snapshot = {file: file.read_bytes() for file in files}
        if end == "kill":
            await bench.brick.check_health()
        if end != "stop":
            bench.brick.brick.owner.abandon()
    if end == "kill twice":
        async with running(tmp_path) as bench:
            bench.brick.brick.owner.abandon()
    for file in files if is_rolled_back else ():
        file.write_bytes(snapshot[file])
    async with running(tmp_path) as bench:
        assert bench.brick.suspect == is_rolled_back


async def test_rollback_just_before_a_clean_stop_makes_brick_suspect(tmp_path: Path) -> None:
    file = tmp_path / ".glusterfs/health_check"
    async with running(tmp_path) as bench:
        await bench.brick.check_health()
        snapshot = file.read_bytes()
        await bench.brick.check_health()
        file.write_bytes(snapshot)
    async with running(tmp_path) as bench:
        assert bench.brick.suspect


@pytest.mark.parametrize("runtime", ["new", "unusable"])
async def test_killed_brick_is_not_suspect_in_another_container(tmp_path: Path, monkeypatch, runtime) -> None:
    for name in ("brick", "new"):
        (tmp_path / name).mkdir()
    async with running(tmp_path / "brick") as bench:
        bench.brick.brick.owner.abandon()
        bench.brick.brick.owner.marker.remove()
    monkeypatch.setattr(local_files, "runtime_path", lambda: str(tmp_path / runtime / "user"))
    async with running(tmp_path / "brick") as bench:
        assert not bench.brick.suspect
    assert not list(tmp_path.glob("new/user/runs/*"))


async def test_file_replaced_out_of_band_does_not_inherit_gfid(tmp_path: Path) -> None:
    async with running(tmp_path, "sidecar") as bench:
        gfid = await bench.file(b"f", b"old")
    (tmp_path / "other").write_bytes(b"new")
    (tmp_path / "other").rename(tmp_path / "f")
    async with running(tmp_path, "sidecar") as bench:
        found = await bench.entries()

    assert [entry.name for entry in found] == [b"f"]
    assert found[0].iatt is None or found[0].iatt.gfid != gfid


@pytest.mark.skipif("xattr" not in MODES, reason="needs trusted.* attributes")
async def test_brick_copied_without_xattrs_warns_and_starts(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    old.mkdir()
    async with running(old, "xattr") as bench:
        gfid = await bench.file(b"f", b"text")
    assert not caplog.records
    without_links(old, new)
    async with running(new) as bench:
        await until(lambda: not bench.handle(gfid).exists())  # the copied handle uses as much space as the file
        names = await bench.names()

    assert names == [b"f"]
    assert [f"brick {new}" in record.getMessage() for record in caplog.records] == [True]
    assert "copy it again with cp -a" in caplog.text


@pytest.mark.skipif("xattr" not in MODES, reason="needs trusted.* attributes")
async def test_copy_with_hard_links_but_no_xattrs_drops_old_gfids(tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    old.mkdir()
    async with running(old, "xattr") as bench:
        gfid = await bench.file(b"f", b"text")
    subprocess.run(["cp", "-R", "--preserve=links", old, new], check=True)  # as `tar` copies
    assert (new / "f").stat().st_nlink == 2
    async with running(new) as bench:
        with pytest.raises(FileNotFoundError):
            await bench.brick.lookup(bench.call(), Loc(gfid))

    assert ((new / "f").read_bytes(), (new / "f").stat().st_nlink) == (b"text", 1)

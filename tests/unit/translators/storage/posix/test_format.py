"""storage/posix: the on-disk format, and recovery at startup."""

import errno
import os
import stat
from pathlib import Path

import pytest

from tests.support.storage.bricks import MODES, PosixBench, fails, in_both_modes, running
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Loc, Seams
from volgraph.graph.runtime.seams import Pool
from volgraph.graph.runtime.syscalls import Disk

pytestmark = pytest.mark.anyio

with_xattrs = pytest.mark.skipif("xattr" not in MODES, reason="needs root, for trusted.* attributes")


def xattrs(path: Path) -> dict[str, bytes]:
    return {key: os.getxattr(path, key, follow_symlinks=False) for key in os.listxattr(path, follow_symlinks=False)}


# --- the format of GlusterFS ------------------------------------------------------------------------------------------


@with_xattrs
async def test_new_brick_has_glusterfs_layout(tmp_path: Path) -> None:
    async with running(tmp_path, "xattr"):
        pass
    own = tmp_path / ".glusterfs"

    assert xattrs(tmp_path) == {"trusted.gfid": ROOT_GFID}
    assert stat.S_IMODE(own.stat().st_mode) == 0o700
    assert os.readlink(own / "00/00/00000000-0000-0000-0000-000000000001") == "../../.."
    for directory in ("unlink", "landfill", "indices/xattrop", "indices/dirty", "00/00"):
        assert stat.S_IMODE((own / directory).stat().st_mode) == 0o700


@with_xattrs
async def test_handles_are_symlinks_for_directories_and_hard_links_otherwise(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "xattr") as bench:
        directory = await bench.dir(b"d")
        inner = await bench.dir(b"inner", parent=directory)
        file = await bench.file(b"f", b"x", parent=directory)
        link = (await bench.symlink(b"l", b"f", parent=directory)).iatt.gfid
        fifo = (
            await bench.brick.mknod(bench.call(), Loc(parent=directory, name=b"p"), stat.S_IFIFO | 0o600, 0, 0)
        ).iatt
        handles = {name: bench.handle(gfid) for name, gfid in (("f", file), ("l", link), ("p", fifo.gfid))}

        for name, handle in handles.items():
            st = (tmp_path / "d" / name).lstat()
            assert handle.lstat().st_ino == st.st_ino
            assert st.st_nlink == 2
        assert os.readlink(bench.handle(directory)) == "../../00/00/00000000-0000-0000-0000-000000000001/d"
        assert (
            os.readlink(bench.handle(inner))
            == f"../../{directory.text[:2]}/{directory.text[2:4]}/{directory.text}/inner"
        )
        assert bench.handle(inner).resolve() == tmp_path / "d" / "inner"
        for path, gfid in ((tmp_path / "d", directory), (tmp_path / "d/f", file), (tmp_path / "d/l", link)):
            assert xattrs(path) == {"trusted.gfid": gfid}


@with_xattrs
async def test_index_entries_are_hard_links_to_base_file(tmp_path: Path) -> None:
    async with running(tmp_path, "xattr") as bench:
        gfid = await bench.file(b"f")
        await bench.brick.setxattr(Call(), Loc(gfid), {"trusted.afr.x": b"\0\0\0\1" * 3})
        index = tmp_path / ".glusterfs/indices/xattrop"
        (other,) = (name for name in os.listdir(index) if name != gfid.text)

        assert other.startswith("xattrop-")
        assert (index / other).stat().st_ino == (index / gfid.text).stat().st_ino


@with_xattrs
async def test_existing_gfid2path_xattrs_follow_link_rename_and_unlink(tmp_path: Path) -> None:
    xxhash = pytest.importorskip("xxhash")

    def gfid2path(gfid: Gfid, name: bytes) -> tuple[str, bytes]:
        value = gfid.text.encode() + b"/" + name
        return "trusted.gfid2path." + xxhash.xxh64_hexdigest(value, seed=0), value

    async with running(tmp_path, "xattr") as bench:
        directory = await bench.dir(b"d")
        gfid = await bench.file(b"f")
    os.setxattr(tmp_path / "f", *gfid2path(ROOT_GFID, b"f"))
    async with running(tmp_path, "xattr") as bench:
        await bench.brick.link(Call(), Loc(gfid), Loc(parent=directory, name=b"g"))
        both = dict((gfid2path(ROOT_GFID, b"f"), gfid2path(directory, b"g")))
        assert xattrs(tmp_path / "f") == {"trusted.gfid": gfid, **both}

        await bench.brick.rename(Call(), Loc(parent=ROOT_GFID, name=b"f"), Loc(parent=directory, name=b"h"))
        both = dict((gfid2path(directory, b"g"), gfid2path(directory, b"h")))
        assert xattrs(tmp_path / "d/h") == {"trusted.gfid": gfid, **both}
        assert (await bench.brick.getxattr(Call(), Loc(gfid), None)).values == {}

        await bench.brick.unlink(Call(), Loc(parent=directory, name=b"g"))
        assert xattrs(tmp_path / "d/h") == {"trusted.gfid": gfid, **dict([gfid2path(directory, b"h")])}


# --- a restart --------------------------------------------------------------------------------------------------------


async def tree(bench: PosixBench) -> dict[bytes, Gfid]:
    """Create one object of each kind, and two entries in a directory."""
    directory = await bench.dir(b"d")
    fifo = await bench.brick.mknod(bench.call(), Loc(parent=ROOT_GFID, name=b"p"), stat.S_IFIFO | 0o400, 0, 0)
    return {
        b"d": directory,
        b"d/f": await bench.file(b"f", b"contents", parent=directory, mode=0o444),
        b"d/e": await bench.dir(b"e", parent=directory, mode=0o555),
        b"l": (await bench.symlink(b"l", b"/nowhere")).iatt.gfid,
        b"p": fifo.iatt.gfid,
    }


async def found(bench: PosixBench, made: dict[bytes, Gfid]) -> dict[bytes, Gfid]:
    return {
        path: await bench.find(path.rpartition(b"/")[2], made[b"d"] if b"/" in path else ROOT_GFID) for path in made
    }


@in_both_modes
async def test_gfids_and_xattrs_survive_restart(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        made = await tree(bench)
        for gfid in made.values():
            await bench.brick.setxattr(Call(), Loc(gfid), {"trusted.mine": gfid})
    async with running(tmp_path) as bench:
        assert await found(bench, made) == made
        for gfid in made.values():
            assert (await bench.brick.stat(Call(), Loc(gfid))).iatt.gfid == gfid
            assert (await bench.brick.getxattr(Call(), Loc(gfid), "trusted.mine")).values == {"trusted.mine": gfid}
        assert await bench.read(made[b"d/f"]) == b"contents"


@in_both_modes
async def test_startup_removes_unlinked_and_half_created_objects(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gone, kept = await bench.file(b"gone", b"x"), await bench.file(b"kept", b"y")
        inside = await bench.file(b"inside", b"z", parent=await bench.dir(b"tree"))
    own = tmp_path / ".glusterfs"
    os.unlink(tmp_path / "gone")
    os.rename(own / gone.text[:2] / gone.text[2:4] / gone.text, own / "unlink" / gone.text)
    (own / "volgraph.new" / str(gone.text)).mkdir()
    os.symlink("x", own / "volgraph.new" / "y.handle")
    os.rename(tmp_path / "tree", own / "landfill" / "tree")
    async with running(tmp_path, mode) as bench:
        assert [os.listdir(own / directory) for directory in ("unlink", "volgraph.new", "landfill")] == [[], [], []]
        for gfid in (gone, inside):
            assert not os.path.lexists(bench.handle(gfid))
            with fails(errno.ESTALE):
                bench.brick.stat(Call(), Loc(gfid))
        assert await bench.names() == [b"kept"]
        assert await bench.read(kept) == b"y"


@in_both_modes
async def test_file_with_only_its_handle_left_does_not_exist(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid = await bench.file(b"f", b"x")
        os.unlink(tmp_path / "f")
        with fails(errno.ESTALE):
            bench.brick.stat(Call(), Loc(gfid))
        with fails(errno.ENOENT):
            bench.brick.lookup(Call(), Loc(gfid))
        made = await bench.brick.mknod(Call(xdata={"gfid-req": gfid}), Loc(parent=ROOT_GFID, name=b"f"), 0o644, 0, 0)
        assert (made.iatt.gfid, made.iatt.size, made.iatt.nlink) == (gfid, 0, 1)


@in_both_modes
@pytest.mark.parametrize("kind", ["file", "symlink", "directory"])
async def test_creation_failing_at_any_step_leaves_nothing_behind(tmp_path: Path, mode: str, kind: str) -> None:
    """Injects ENOSPC at each modifying system call in turn."""

    class FullDisk(Disk):
        left = 0

        def __getattribute__(self, name: str) -> object:
            if name in ("open", "mkdir", "symlink", "link", "rename", "chmod", "setxattr", "mknod") and self.left:
                self.left -= 1
                if not self.left:
                    raise OSError(errno.ENOSPC, "full")
            return object.__getattribute__(self, name)

    async def make(bench: PosixBench, gfid: Gfid) -> None:
        call, loc = Call(xdata={"gfid-req": gfid, "trusted.mine": b"1"}), Loc(parent=ROOT_GFID, name=b"new")
        if kind == "file":
            fd = Fd()
            await bench.brick.create(call, loc, os.O_RDWR, 0o666, 0, fd)
            bench.brick.release(fd)
        elif kind == "symlink":
            await bench.brick.symlink(call, b"target", loc, 0)
        else:
            await bench.brick.mkdir(call, loc, 0o777, 0)

    disk = FullDisk()
    seams = Seams()
    assert isinstance(seams.blocking, Pool)
    seams.blocking.disk = disk
    async with running(tmp_path, mode, seams) as bench:
        steps = 0
        while True:
            steps += 1
            gfid = bench.gfid()
            disk.left = steps
            try:
                await make(bench, gfid)
                break
            except OSError as error:
                failed = error.errno
            disk.left = 0
            assert failed == errno.ENOSPC
            assert await bench.names() == []
            assert not os.path.lexists(bench.handle(gfid))
            assert os.listdir(tmp_path / ".glusterfs/volgraph.new") == []
        disk.left = 0
        assert steps > 3
        assert await bench.find(b"new") == gfid
        await make_again(bench, gfid)


async def make_again(bench: PosixBench, gfid: Gfid) -> None:
    """A removed object leaves its name and its gfid free."""
    iatt = (await bench.brick.stat(Call(), Loc(gfid))).iatt
    remove = bench.brick.rmdir if iatt.is_dir else bench.brick.unlink
    await remove(Call(), Loc(parent=ROOT_GFID, name=b"new"))
    made = await bench.brick.mkdir(Call(xdata={"gfid-req": gfid}), Loc(parent=ROOT_GFID, name=b"new"), 0o755, 0)
    assert made.iatt.gfid == gfid


@in_both_modes
async def test_crash_during_directory_rename_loses_no_gfid(tmp_path: Path, mode: str) -> None:
    class Crash(Exception):
        pass

    class CrashAfterRenameDisk(Disk):
        armed = False

        def rename(self, source: bytes, target: bytes, **dirs: int) -> None:  # type: ignore[override]
            os.rename(source, target, **dirs)
            if self.armed:
                raise Crash

    disk = CrashAfterRenameDisk()
    seams = Seams()
    assert isinstance(seams.blocking, Pool)
    seams.blocking.disk = disk
    async with running(tmp_path, mode, seams) as bench:
        directory = await bench.dir(b"old")
        inside = await bench.file(b"f", b"x", parent=directory)
        disk.armed = True
        with pytest.raises(Crash):
            bench.brick.rename(Call(), Loc(parent=ROOT_GFID, name=b"old"), Loc(parent=ROOT_GFID, name=b"new"))
        disk.armed = False
    async with running(tmp_path, mode) as bench:
        assert await bench.names() == [b"new"]
        assert await bench.find(b"new") == directory
        assert await bench.find(b"f", directory) == inside
        assert (await bench.brick.stat(Call(), Loc(directory))).iatt.is_dir
    seams.blocking = Pool()
    seams.blocking.disk = disk
    async with running(tmp_path, mode, seams) as bench:
        assert await bench.find(b"new") == directory
        disk.armed = True
        with pytest.raises(Crash):
            bench.brick.rename(Call(), Loc(parent=ROOT_GFID, name=b"new"), Loc(parent=ROOT_GFID, name=b"newer"))
        disk.armed = False
    async with running(tmp_path, mode) as bench:
        assert await bench.find(b"newer") == directory


async def test_sidecar_mode_works_without_hard_links(tmp_path: Path) -> None:
    class NoHardLinksDisk(Disk):
        def link(self, *args: object, **dirs: object) -> None:
            raise PermissionError(errno.EPERM, "links are refused")

    def seams() -> Seams:
        made = Seams()
        assert isinstance(made.blocking, Pool)
        made.blocking.disk = NoHardLinksDisk()
        return made

    async with running(tmp_path, "sidecar", seams()) as bench:
        made = await tree(bench)
        one = Fd(made[b"d/f"])
        await bench.brick.setxattr(Call(), Loc(made[b"d/f"]), {"trusted.afr.x": b"\0\0\0\1" * 3})
        assert (await bench.brick.fstat(Call(), one)).iatt.nlink == 1
        await bench.brick.rename(Call(), Loc(parent=made[b"d"], name=b"f"), Loc(parent=ROOT_GFID, name=b"g"))
        assert await bench.read(made[b"d/f"]) == b"contents"
    async with running(tmp_path, "sidecar", seams()) as bench:
        file = made.pop(b"d/f")
        assert await found(bench, made) == made
        assert await bench.find(b"g") == file
        assert await bench.read(file) == b"contents"
        assert list(bench.brick.brick.index.listed["xattrop"]) == [file]
        fd = await bench.opened(file, os.O_RDONLY)
        await bench.brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"g"))
        with fails(errno.ESTALE):
            bench.brick.stat(Call(), Loc(file))
        assert bytes((await bench.brick.readv(Call(), fd, 100, 0)).data) == b"contents"
        bench.brick.release(fd)

"""storage/posix: looking up and creating directory entries, in both metadata modes."""

import errno
import os
import stat
from pathlib import Path

import pytest

from tests.support.storage.bricks import AS_ROOT, fails, in_both_modes, running
from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Fd, Gfid, Loc, NewAttributes

pytestmark = [pytest.mark.anyio, in_both_modes]


UNUSUAL_NAMES = [
    b"n" * 255,
    b"new\nline",
    b"...",
    b"..x",
    b" ",
    b"\xff\xfe\x80",
    "umläut".encode(),
    b"-rf",
    b"%2f",
    b"\x01",
]


async def test_created_file_is_found_by_name_and_gfid(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid = await bench.file(b"f", b"hello")

        by_name = await bench.brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"f"))
        by_gfid = await bench.brick.lookup(Call(), Loc(gfid))

        assert by_name.iatt.gfid == by_gfid.iatt.gfid == gfid
        assert by_name.iatt.size == by_gfid.iatt.size == 5
        assert by_name.iatt.nlink == by_gfid.iatt.nlink == 1
        assert by_name.postparent is not None
        assert by_name.postparent.gfid == ROOT_GFID
        assert by_gfid.postparent is None


async def test_unusual_file_names_are_stored_verbatim(tmp_path: Path, mode: str) -> None:
    made: dict[bytes, tuple[Gfid, Gfid]] = {}
    async with running(tmp_path, mode) as bench:
        for name in UNUSUAL_NAMES:
            directory = await bench.dir(name)
            made[name] = directory, await bench.file(name, b"x", parent=directory)
            await bench.brick.rename(Call(), Loc(parent=directory, name=name), Loc(parent=directory, name=b"other"))
            await bench.brick.rename(Call(), Loc(parent=directory, name=b"other"), Loc(parent=directory, name=name))
            assert os.listdir(os.fsencode(tmp_path / os.fsdecode(name))) == [name]
        assert await bench.names() == sorted(UNUSUAL_NAMES)

    async with running(tmp_path, mode) as bench:
        for name, (directory, file) in made.items():
            assert await bench.find(name) == directory
            assert await bench.find(name, directory) == file


INVALID_NAMES = {
    b"": errno.EINVAL,
    b".": errno.EINVAL,
    b"..": errno.EINVAL,
    b"a\0b": errno.EINVAL,
    b"a/b": errno.EPERM,
    b"/": errno.EPERM,
    b"../x": errno.EPERM,
    b"n" * 256: errno.ENAMETOOLONG,
    b".glusterfs": errno.EPERM,
}


async def test_invalid_name_is_refused_by_every_entry_fop(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        brick = bench.brick
        good = Loc(parent=ROOT_GFID, name=b"f")
        gfid = await bench.file(b"f")
        for name, code in INVALID_NAMES.items():
            bad = Loc(parent=ROOT_GFID, name=name)
            if name:  # without one, a lookup is by gfid
                with fails(code):
                    brick.lookup(Call(), bad)
            with fails(code):
                brick.mkdir(bench.call(), bad, 0o755, 0)
            with fails(code):
                brick.mknod(bench.call(), bad, 0o644, 0, 0)
            with fails(code):
                brick.symlink(bench.call(), b"t", bad, 0)
            with fails(code):
                brick.create(bench.call(), bad, os.O_RDWR, 0o644, 0, Fd())
            with fails(code):
                brick.link(Call(), Loc(gfid), bad)
            with fails(code):
                brick.unlink(Call(), bad)
            with fails(code):
                brick.rmdir(Call(), bad)
            with fails(code):
                brick.rename(Call(), bad, good)
            with fails(code):
                brick.rename(Call(), good, bad)
        assert await bench.names() == [b"f"]


async def test_glusterfs_directory_is_hidden_only_in_root(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        directory = await bench.dir(b"d")
        await bench.dir(b".glusterfs", parent=directory)

        assert await bench.names() == [b"d"]
        assert await bench.names(directory) == [b".glusterfs"]


async def test_lookup_errno_distinguishes_missing_entry_from_unknown_parent(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        unknown = bench.gfid()
        file = await bench.file(b"f")
        with fails(errno.ENOENT):
            bench.brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"none"))
        with fails(errno.ESTALE):
            bench.brick.lookup(Call(), Loc(parent=unknown, name=b"f"))
        with fails(errno.ENOTDIR):
            bench.brick.lookup(Call(), Loc(parent=file, name=b"f"))
        with fails(errno.ENOENT):
            bench.brick.lookup(Call(), Loc(unknown))
        with fails(errno.EINVAL):
            bench.brick.lookup(Call(), Loc(NULL_GFID))
        with fails(errno.ESTALE):
            bench.brick.stat(Call(), Loc(unknown))
        with fails(errno.EINVAL):
            bench.brick.stat(Call(), Loc(NULL_GFID))


async def test_creation_requires_valid_unused_gfid(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        used = await bench.file(b"f")
        directory = await bench.dir(b"d")
        loc = Loc(parent=ROOT_GFID, name=b"new")
        for xdata in (None, {}, {"gfid-req": NULL_GFID}, {"gfid-req": ROOT_GFID}, {"gfid-req": b"short"}):
            with fails(errno.EINVAL):
                bench.brick.mkdir(Call(xdata=xdata), loc, 0o755, 0)
            with fails(errno.EINVAL):
                bench.brick.create(Call(xdata=xdata), loc, os.O_RDWR, 0o644, 0, Fd())
        for gfid in (used, directory):
            with fails(errno.EEXIST):
                bench.brick.mkdir(Call(xdata={"gfid-req": gfid}), loc, 0o755, 0)
            with fails(errno.EEXIST):
                bench.brick.mknod(Call(xdata={"gfid-req": gfid}), loc, 0o644, 0, 0)
        assert await bench.names() == [b"d", b"f"]
        assert await bench.find(b"f") == used


async def test_creating_existing_name_fails_with_eexist_and_changes_nothing(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid = await bench.file(b"f", b"kept")
        directory = await bench.dir(b"d")
        for name in (b"f", b"d"):
            loc = Loc(parent=ROOT_GFID, name=name)
            with fails(errno.EEXIST):
                bench.brick.mkdir(bench.call(), loc, 0o755, 0)
            with fails(errno.EEXIST):
                bench.brick.mknod(bench.call(), loc, 0o644, 0, 0)
            with fails(errno.EEXIST):
                bench.brick.symlink(bench.call(), b"t", loc, 0)
            with fails(errno.EEXIST):
                bench.brick.create(bench.call(), loc, os.O_RDWR | os.O_EXCL, 0o644, 0, Fd())
            with fails(errno.EEXIST):
                bench.brick.link(Call(), Loc(gfid), loc)
        with fails(errno.EISDIR):
            bench.brick.create(bench.call(), Loc(parent=ROOT_GFID, name=b"d"), os.O_RDWR, 0o644, 0, Fd())
        assert await bench.read(gfid) == b"kept"
        assert await bench.find(b"d") == directory


async def test_create_without_o_excl_opens_existing_file(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid = await bench.file(b"f", b"old contents")
        fd = Fd()
        flags = os.O_RDWR | os.O_TRUNC
        made = await bench.brick.create(bench.call(), Loc(parent=ROOT_GFID, name=b"f"), flags, 0o600, 0, fd)

        assert made.iatt.gfid == gfid
        assert made.iatt.size == 0
        assert stat.S_IMODE(made.iatt.mode) == 0o644
        assert (await bench.brick.writev(Call(), fd, b"new", 0)).count == 3
        assert await bench.read(gfid) == b"new"
        bench.brick.release(fd)


@pytest.mark.parametrize(("wanted", "umask"), [(0o666, 0o022), (0o777, 0), (0o4755, 0), (0o444, 0), (0, 0)])
async def test_new_object_gets_requested_mode_minus_callers_umask(
    tmp_path: Path, mode: str, wanted: int, umask: int
) -> None:
    async with running(tmp_path, mode) as bench:
        brick = bench.brick
        fd = Fd()
        made = await brick.create(bench.call(), Loc(parent=ROOT_GFID, name=b"f"), os.O_RDWR, wanted, umask, fd)
        directory = await brick.mkdir(bench.call(), Loc(parent=ROOT_GFID, name=b"d"), wanted, umask)
        fifo = await brick.mknod(bench.call(), Loc(parent=ROOT_GFID, name=b"p"), stat.S_IFIFO | wanted, 0, umask)

        for iatt in (made.iatt, directory.iatt, fifo.iatt):
            assert stat.S_IMODE(iatt.mode) == wanted & ~umask
        assert stat.S_ISFIFO(fifo.iatt.mode)
        assert (await brick.writev(Call(), fd, b"x", 0)).count == 1
        brick.release(fd)
        await brick.rmdir(Call(), Loc(parent=ROOT_GFID, name=b"d"))


@pytest.mark.skipif(not AS_ROOT, reason="needs root, to chown files")
async def test_new_objects_belong_to_the_caller(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        await bench.brick.setattr(Call(), Loc(ROOT_GFID), NewAttributes(mode=0o777))
        call = bench.call()
        call.uid, call.gid = 1234, 2345
        made = await bench.brick.mkdir(call, Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)
        assert (made.iatt.uid, made.iatt.gid) == (1234, 2345)

        await bench.brick.setattr(Call(), Loc(made.iatt.gfid), NewAttributes(mode=0o2777))
        for kind in (stat.S_IFREG, stat.S_IFIFO):
            inside = bench.call()
            inside.uid, inside.gid = 1, 2
            loc = Loc(parent=made.iatt.gfid, name=b"%d" % kind)
            child = (await bench.brick.mknod(inside, loc, kind | 0o644, 0, 0)).iatt
            assert (child.uid, child.gid) == (1, 2345), "the group of a set-group-id directory is inherited"


async def test_xattrs_in_mkdir_xdata_are_set_on_new_directory(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        call = bench.call(**{"trusted.afr.x": b"\0\0\0\1" * 3, "trusted.other": b"1"})
        made = await bench.brick.mkdir(call, Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)
        values = (await bench.brick.getxattr(Call(), Loc(made.iatt.gfid), None)).values

        assert values == {"trusted.afr.x": b"\0\0\0\1" * 3, "trusted.other": b"1"}
        assert list(bench.brick.brick.index.listed["xattrop"]) == [made.iatt.gfid]


async def test_symlinks_are_kept_verbatim_and_never_followed(tmp_path: Path, mode: str) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "canary").write_bytes(b"alive")
    (tmp_path / "brick").mkdir()
    async with running(tmp_path / "brick", mode) as bench:
        brick = bench.brick
        made = await bench.symlink(b"out", os.fsencode(outside))
        dangling = await bench.symlink(b"dangling", b"../../ab/cd/abcdabcd-0000-0000-0000-000000000000/x")
        link = made.iatt.gfid

        assert made.iatt.is_symlink
        assert (await brick.readlink(Call(), Loc(link), 4096)).target == os.fsencode(outside)
        assert (await brick.readlink(Call(), Loc(link), 3)).target == os.fsencode(outside)[:3]
        assert (await brick.stat(Call(), Loc(dangling.iatt.gfid))).iatt.is_symlink
        with fails(errno.ENOTDIR):
            brick.lookup(Call(), Loc(parent=link, name=b"canary"))
        with fails(errno.ENOTDIR):
            brick.unlink(Call(), Loc(parent=link, name=b"canary"))
        with fails(errno.ENOTDIR):
            brick.opendir(Call(), Loc(link), Fd())
        with fails(errno.ELOOP):
            brick.open(Call(), Loc(link), os.O_RDONLY, Fd())
        file = await bench.file(b"file")
        with fails(errno.EINVAL):
            brick.readlink(Call(), Loc(file), 4096)
        await brick.setattr(Call(), Loc(link), NewAttributes(mtime_ns=5, mode=0o600))
    assert (outside / "canary").read_bytes() == b"alive"
    assert outside.stat().st_mtime_ns != 5


async def test_directory_replaced_by_symlink_out_of_band_is_not_followed(tmp_path: Path, mode: str) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "canary").write_bytes(b"alive")
    root = tmp_path / "brick"
    root.mkdir()
    async with running(root, mode) as bench:
        directory = await bench.dir(b"d")
        await bench.dir(b"inner", parent=directory)
    os.rename(root / "d", tmp_path / "moved")
    os.symlink(outside, root / "d")
    os.symlink(tmp_path, root / "above")
    async with running(root, mode) as bench:
        with fails(errno.ESTALE):
            bench.brick.lookup(Call(), Loc(parent=directory, name=b"canary"))
        with fails(errno.ESTALE):
            bench.brick.mkdir(bench.call(), Loc(parent=directory, name=b"new"), 0o755, 0)
    assert os.listdir(outside) == ["canary"]


async def test_hard_links_share_gfid_and_nlink_excludes_handle(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid = await bench.file(b"a", b"both")
        made = await bench.brick.link(Call(), Loc(gfid), Loc(parent=ROOT_GFID, name=b"b"))
        assert made.iatt.gfid == gfid
        assert made.iatt.nlink == 2

        removed = await bench.brick.unlink(Call(xdata={"get-link-count": 1}), Loc(parent=ROOT_GFID, name=b"a"))
        assert removed.xdata == {"get-link-count": 2}
        assert (await bench.brick.stat(Call(), Loc(gfid))).iatt.nlink == 1
        assert await bench.read(gfid) == b"both"
        assert await bench.find(b"b") == gfid
        directory = await bench.dir(b"d")
        with fails(errno.EPERM):
            bench.brick.link(Call(), Loc(directory), Loc(parent=ROOT_GFID, name=b"c"))


async def test_parent_attributes_are_omitted_unless_requested(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        call = bench.call()
        call.attributes = False
        made = await bench.brick.mkdir(call, Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)
        removed = await bench.brick.rmdir(Call(attributes=False), Loc(parent=ROOT_GFID, name=b"d"))

        assert made.iatt.is_dir
        assert made.preparent is None
        assert removed.preparent is None


async def test_directories_nested_deeper_than_symlink_limit_are_reachable(tmp_path: Path, mode: str) -> None:
    depth = 60
    async with running(tmp_path, mode) as bench:
        gfids: list[Gfid] = [ROOT_GFID]
        for _ in range(depth):
            gfids.append(await bench.dir(b"deeper", parent=gfids[-1]))
    async with running(tmp_path, mode) as bench:
        assert (await bench.brick.stat(Call(), Loc(gfids[-1]))).iatt.is_dir
        file = await bench.file(b"bottom", b"x", parent=gfids[-1])
        assert await bench.read(file) == b"x"


@pytest.mark.slow
async def test_directory_fd_cache_is_bounded(tmp_path: Path, mode: str) -> None:
    count = 300
    async with running(tmp_path, mode) as bench:
        before = len(os.listdir("/proc/self/fd"))
        directories = [await bench.dir(b"%d" % n) for n in range(count)]
        for directory in directories:
            await bench.file(b"f", parent=directory)

        assert len(os.listdir("/proc/self/fd")) - before <= 257
        assert [await bench.names(directory) for directory in directories] == [[b"f"]] * count

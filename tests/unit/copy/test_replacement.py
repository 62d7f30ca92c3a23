"""A copy over an existing file leaves the old version or the new, and changes only what `cp -a` changes."""

import errno
import os
import struct

import anyio
import pytest

import volgraph
from tests.support.listings import raw_listdir
from volgraph import Translator, fail, testing
from volgraph.copy import Copy, VolumeTree
from volgraph.fsspec.filesystem import file_system_over
from volgraph.graph.xattr_names import ACL_KEY
from volgraph.translators import Afr, Memory

pytestmark = [pytest.mark.anyio, pytest.mark.linux]

MEBI = 1 << 20
OLD, NEW = b"o" * MEBI, b"n" * 3 * MEBI
ANYONE = 0xFFFFFFFF
ACL = b"\2\0\0\0" + b"".join(
    struct.pack("<HHI", *entry)
    for entry in ((1, 6, ANYONE), (2, 4, 1234), (4, 4, ANYONE), (16, 4, ANYONE), (32, 0, ANYONE))
)


class Interrupts(Translator):
    """Calls `action` before each read or write past the first MiB."""

    def action(self):
        pass

    async def readv(self, call, fd, size, offset, flags=0):
        if offset >= MEBI:
            self.action()
        return await self.child.readv(call, fd, size, offset, flags)

    async def writev(self, call, fd, data, offset, flags=0):
        if offset >= MEBI:
            self.action()
        return await self.child.writev(call, fd, data, offset, flags)


def raiser(code):
    def action(*args):
        raise fail(code)

    return action


# --- into a volume ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("replicas", ["ab", "abc"])
def test_copy_in_keeps_old_version_through_outage(tmp_path, replicas):
    (tmp_path / "new").write_bytes(NEW)

    async def main():
        bricks = [Memory(name) for name in replicas]
        top = Interrupts("outage", [Afr("mirror", bricks)])
        async with volgraph.open(top, seams=testing.simulated(1)) as vol:
            await vol.put("/f", OLD)
            top.action = lambda: [brick.crash() for brick in bricks]
            with pytest.raises(OSError):
                await vol.copy_in(tmp_path / "new", "/f")
            del top.action
            for brick in bricks:
                brick.restart()
            await anyio.sleep(30)
            assert await vol.read_bytes("/f") == OLD

    testing.run(main, 1)


async def test_full_volume_keeps_old_version_and_can_be_freed(tmp_path):
    (tmp_path / "new").write_bytes(NEW)
    (tmp_path / "empty").touch()
    async with volgraph.open(Memory("m", size_limit=3 * MEBI)) as vol:
        await vol.write_bytes("/f", OLD)
        with pytest.raises(OSError, match="space for both versions") as caught:
            await vol.copy_in(tmp_path / "new", "/f")
        assert (caught.value.errno, caught.value.filename) == (errno.ENOSPC, "/f")
        assert (await vol.read_bytes("/f"), await raw_listdir(vol)) == (OLD, ["f"])

        await vol.write_bytes("/rest", bytes(2 * MEBI))
        await vol.copy_in(tmp_path / "empty", "/f")
        assert await vol.read_bytes("/f") == b""


async def test_repeated_copy_needs_no_space_and_updates_attributes(tmp_path):
    (tmp_path / "new").write_bytes(NEW)
    async with volgraph.open(Memory("m", size_limit=4 * MEBI)) as vol:
        await vol.copy_in(tmp_path / "new", "/f")
        (tmp_path / "new").chmod(0o640)
        await vol.copy_in(tmp_path / "new", "/f")

        assert (await vol.read_bytes("/f"), (await vol.stat("/f")).st_mode) == (NEW, 0o100640)


@pytest.mark.parametrize("direction", ["in", "out"])
async def test_file_that_vanishes_after_its_comparison_is_not_left_empty(scratch, tmp_path, monkeypatch, direction):
    (tmp_path / "f").write_bytes(b"data")
    await scratch.copy_in(tmp_path / "f", "/f")
    compare = Copy._may_keep_data

    async def compare_and_remove(copy, item, *args):
        is_same = await compare(copy, item, *args)
        await copy.target.unlink(item.there)
        return is_same

    monkeypatch.setattr(Copy, "_may_keep_data", compare_and_remove)
    with pytest.raises(FileNotFoundError):
        await (scratch.copy_in(tmp_path / "f", "/f") if direction == "in" else scratch.copy_out("/f", tmp_path / "f"))
    assert [await scratch.exists("/f"), (tmp_path / "f").exists()] == [direction == "out", direction == "in"]


async def test_equal_size_and_mtime_do_not_skip_other_data(scratch, tmp_path):
    for data in (b"one", b"two"):
        (tmp_path / "f").write_bytes(data)
        os.utime(tmp_path / "f", (1, 1))
        await scratch.copy_in(tmp_path / "f", "/f")

    assert await scratch.read_bytes("/f") == b"two"


async def test_replaced_file_has_source_attributes_and_holes_and_keeps_other_xattrs(scratch, tmp_path):
    with open(tmp_path / "new", "wb") as file:
        file.write(b"new")
        file.truncate(8 * MEBI)
    (tmp_path / "new").chmod(0o604)
    os.utime(tmp_path / "new", ns=(1, 2))
    await scratch.write_bytes("/f", OLD)
    await scratch.setxattr("/f", "user.tag", b"red")
    await scratch.symlink("f", "/link")
    old = await scratch.stat("/f")
    await scratch.copy_in(tmp_path / "new", "/link")
    new = await scratch.lstat("/f")

    assert (new.st_mode, new.st_mtime_ns, new.st_size) == (0o100604, 2, 8 * MEBI)
    assert new.st_ino != old.st_ino
    assert new.st_blocks * 512 < 2 * MEBI
    assert (await scratch.getxattr("/f", "user.tag"), await scratch.readlink("/link")) == (b"red", "f")


@pytest.mark.parametrize("kind", ["symlink", "link", "mknod"])
async def test_entry_that_cannot_be_renamed_leaves_old_file(tmp_path, kind):
    class CannotRename(Translator):
        rename = raiser(errno.EIO)

    (tmp_path / "a").write_bytes(b"new")
    make = {"symlink": os.symlink, "link": os.link, "mknod": lambda _, path: os.mkfifo(path)}[kind]
    make(tmp_path / "a", tmp_path / "f")
    async with volgraph.open(CannotRename("top", [Memory("m")])) as vol:
        await vol.write_bytes("/f", b"old")
        with pytest.raises(OSError) as caught:
            await vol.copy_in(tmp_path, "/")

        assert (caught.value.errno, caught.value.filename) == (errno.EIO, "/f")
        assert (await vol.read_bytes("/f"), await raw_listdir(vol)) == (b"old", ["a", "f"])


async def test_hard_links_in_destination_do_not_overwrite_each_other(scratch, tmp_path):
    for name, text in {"a": "one", "b": "two", "c": "one"}.items():
        (tmp_path / name).write_text(text)
    await scratch.write_bytes("/a", b"old")
    await scratch.link("/a", "/b")
    await scratch.link("/a", "/c")
    errors = []
    await scratch.copy_in(tmp_path, "/", on_error=errors.append)

    assert [(error.errno, error.filename2) for error in errors] == [(errno.EEXIST, "/b")]
    assert await scratch.read_bytes("/a") == b"one"


async def test_copy_to_parent_does_not_overwrite_its_source(scratch):
    await scratch.makedirs("/d/d")
    await scratch.write_bytes("/d/f", b"outer")
    await scratch.write_bytes("/d/d/f", b"inner")
    errors = []
    await Copy(VolumeTree(scratch), VolumeTree(scratch), on_error=errors.append).run("/d", "/")

    assert [(error.errno, error.filename) for error in errors] == [(errno.EINVAL, "/d/d")]
    assert await scratch.read_bytes("/f") == await scratch.read_bytes("/d/f") == b"outer"


async def test_symlink_in_tree_does_not_replace_file_that_it_points_to(scratch):
    await scratch.mkdir("/links")
    await scratch.write_bytes("/f", b"data")
    await scratch.symlink("../f", "/links/f")
    with pytest.raises(OSError) as caught:
        await Copy(VolumeTree(scratch), VolumeTree(scratch)).run("/links", "/")

    assert (caught.value.errno, await scratch.read_bytes("/f")) == (errno.EINVAL, b"data")


# --- out of a volume --------------------------------------------------------------------------------------------------


@pytest.fixture
def top():
    return Interrupts("top", [Memory("m")])


@pytest.fixture(params=["copy_out", "get"])
def download(request, top, tmp_path):
    """Return a function that copies `NEW` to a local path. `tmp_path/f` contains `OLD`."""
    (tmp_path / "f").write_bytes(OLD)
    with volgraph.open_sync(top) as vol:
        vol.write_bytes("/new", NEW)
        vol.chmod("/new", 0o640)
        with file_system_over(vol, "downloads") as fs:
            copy = vol.copy_out if request.param == "copy_out" else fs.get_file
            yield lambda path: copy("/new", str(path))


@pytest.mark.parametrize("failing", ["source", "fsync", "rename"])
def test_failed_download_keeps_old_version(download, top, tmp_path, monkeypatch, failing):
    monkeypatch.setattr(*((top, "action") if failing == "source" else (os, failing)), raiser(errno.EIO))
    with pytest.raises(OSError) as caught:
        download(tmp_path / "f")

    assert caught.value.errno == errno.EIO
    assert ((tmp_path / "f").read_bytes(), os.listdir(tmp_path)) == (OLD, ["f"])


def test_unfinished_download_has_no_name_that_a_kill_would_leave(download, top, tmp_path, monkeypatch):
    try:
        os.close(os.open(tmp_path, os.O_WRONLY | os.O_TMPFILE))
    except OSError as error:
        pytest.skip(f"the file system has no unnamed files: {error}")
    names = set()
    top.action = lambda *_: names.update(os.listdir(tmp_path))
    monkeypatch.setattr(os, "fsync", top.action)
    download(tmp_path / "f")

    assert (names, (tmp_path / "f").read_bytes()) == ({"f"}, NEW)


@pytest.mark.parametrize("missing", ["O_TMPFILE", "/proc"])
def test_download_is_atomic_without_unnamed_files(download, top, tmp_path, monkeypatch, missing):
    def open_named(path, flags, *args, real=os.open, **kwargs):
        if flags & os.O_TMPFILE == os.O_TMPFILE:
            raise fail(errno.EOPNOTSUPP)
        return real(path, flags, *args, **kwargs)

    if missing == "/proc":
        monkeypatch.setattr("volgraph.copy.replacement.DESCRIPTORS", str(tmp_path / "proc"))
    else:
        monkeypatch.setattr(os, "open", open_named)
    top.action = raiser(errno.EIO)
    with pytest.raises(OSError):
        download(tmp_path / "f")
    assert ((tmp_path / "f").read_bytes(), os.listdir(tmp_path)) == (OLD, ["f"])

    del top.action
    download(tmp_path / "f")
    assert ((tmp_path / "f").read_bytes(), os.listdir(tmp_path)) == (NEW, ["f"])


def test_download_is_synced_before_old_version_changes(download, tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.fstat(fd).st_size, (tmp_path / "f").read_bytes())))
    download(tmp_path / "f")

    assert synced == [(len(NEW), OLD)]
    assert (tmp_path / "f").read_bytes() == NEW


def test_download_replaces_symlink_target_and_keeps_its_xattrs(download, tmp_path):
    xattrs = {"user.tag": b"red", ACL_KEY: ACL}
    try:
        for name, value in xattrs.items():
            os.setxattr(tmp_path / "f", name, value)
    except OSError as error:
        pytest.skip(f"the file system has no xattrs or ACLs: {error}")
    (tmp_path / "link").symlink_to("f")
    old = os.stat(tmp_path / "f")
    download(tmp_path / "link")

    assert (os.readlink(tmp_path / "link"), (tmp_path / "f").read_bytes()) == ("f", NEW)
    assert os.stat(tmp_path / "f").st_ino != old.st_ino
    assert {name: os.getxattr(tmp_path / "f", name) for name in xattrs} == xattrs


@pytest.mark.parametrize("download", ["get"], indirect=True)
def test_get_keeps_owner_and_mode_and_inherits_no_acl(download, tmp_path):
    try:
        os.setxattr(tmp_path, "system.posix_acl_default", ACL)
    except OSError as error:
        pytest.skip(f"the file system has no ACLs: {error}")
    (tmp_path / "f").chmod(0o750)
    if os.geteuid() == 0:
        os.chown(tmp_path / "f", 1234, 5678)
    old = os.stat(tmp_path / "f")
    download(tmp_path / "f")
    new = os.stat(tmp_path / "f")

    assert (new.st_mode, new.st_uid, new.st_gid) == (old.st_mode, old.st_uid, old.st_gid)
    assert ACL_KEY not in os.listxattr(tmp_path / "f")


@pytest.mark.parametrize("case", ["hard link", "set-id", "descriptor", "mount point"])
def test_download_is_written_in_place_where_rename_would_differ(download, tmp_path, monkeypatch, case):
    path = tmp_path / "f"
    with open(path, "rb") as file:
        match case:
            case "hard link":
                os.link(path, tmp_path / "other")
            case "set-id":
                path.chmod(0o4755)
            case "descriptor":
                path = f"/dev/fd/{file.fileno()}"
            case "mount point":
                monkeypatch.setattr(os, "rename", raiser(errno.EBUSY))
        download(path)

        assert file.read() == NEW
    assert set(os.listdir(tmp_path)) <= {"f", "other"}

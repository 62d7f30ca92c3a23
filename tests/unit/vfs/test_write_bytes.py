"""`write_bytes` replaces an existing file, and changes nothing but its contents."""

import errno
import os

import anyio
import pytest

import volgraph
from tests.support.listings import raw_listdir
from tests.support.mirrors import recommended_memory_mirror
from tests.support.put_scenes import ACL
from volgraph.graph.features import INLINE_BYTES_MAX
from volgraph.graph.xattr_names import ACL_KEY
from volgraph.translators import Memory, Trash
from volgraph.vfs import dir_syncs
from volgraph.vfs.put import TRANSITIONS, State, Upload

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

LARGE = b"n" * (INLINE_BYTES_MAX + 1)
each_size = pytest.mark.parametrize("data", [b"", b"new", LARGE], ids=["empty", "small", "large"])


class CountsSyncs(volgraph.Translator):
    def setup_counts(self):
        self.syncs = []
        return self

    async def fsync(self, call, fd, datasync=0):
        self.syncs.append("fsync")
        return await self.child.fsync(call, fd, datasync)

    async def fsyncdir(self, call, fd, datasync=0):
        self.syncs.append("fsyncdir")
        return await self.child.fsyncdir(call, fd, datasync)


def lose_power(disk):
    disk.crash("synced")
    disk.restart()


@each_size
@pytest.mark.parametrize("xattrs", [{}, {"user.origin": b"camera"}, {ACL_KEY: ACL}], ids=["plain", "xattr", "acl"])
async def test_target_of_symlink_is_replaced_and_keeps_its_attributes(vol, data, xattrs):
    await vol.write_bytes("/f", b"old")
    await vol.symlink("f", "/link")
    await vol.chmod("/f", 0o640)
    for name, value in xattrs.items():
        await vol.setxattr("/f", name, value)
    before = await vol.stat("/f")
    assert await vol.write_bytes("/link", data) == len(data)
    after = await vol.lstat("/f")

    assert after.st_ino != before.st_ino
    assert (after.st_mode, after.st_uid, after.st_gid) == (before.st_mode, before.st_uid, before.st_gid)
    assert {name: await vol.getxattr("/f", name) for name in xattrs} == xattrs
    assert (await vol.read_bytes("/f"), await vol.readlink("/link")) == (data, "f")
    assert await raw_listdir(vol) == ["f", "link"]


@pytest.mark.parametrize("mode", ["rb", "r+b"])
async def test_file_that_this_volume_has_open_is_written_in_place(scratch, mode):
    await scratch.write_bytes("/f", b"old")
    async with scratch.open("/f", mode) as file:
        await scratch.write_bytes("/f", b"new")
        assert await file.read() == b"new"


async def test_lock_still_excludes_another_client_after_a_write(scratch):
    other = volgraph.Volume(scratch.graph)
    await scratch.write_bytes("/f", b"old")
    async with scratch.open("/f", "r+b") as file, file.lock():
        await scratch.write_bytes("/f", b"new")
        async with other.open("/f", "r+b") as rival:
            with pytest.raises(BlockingIOError):
                await rival.lock(wait=False).__aenter__()


async def test_open_file_of_another_client_keeps_the_old_version(scratch):
    await scratch.write_bytes("/f", b"old")
    async with volgraph.Volume(scratch.graph).open("/f") as file:
        await scratch.write_text("/f", "new")
        assert (await file.read(), await scratch.read_bytes("/f")) == (b"old", b"new")


async def test_plugin_that_refuses_an_open_still_protects_the_file():
    class WriteOnce(volgraph.Translator):
        async def open(self, call, loc, flags, fd):
            if flags & (os.O_WRONLY | os.O_RDWR):
                raise volgraph.fail(errno.EROFS)
            return await self.child.open(call, loc, flags, fd)

    async with volgraph.open(WriteOnce("once", [Memory("disk")])) as vol:
        await vol.write_bytes("/f", b"old")
        with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
            await vol.write_bytes("/f", b"new")
        assert await vol.read_bytes("/f") == b"old"


async def test_hard_links_see_the_new_contents(scratch):
    await scratch.write_bytes("/f", b"old")
    await scratch.link("/f", "/g")
    await scratch.write_bytes("/f", b"new")
    assert await scratch.read_bytes("/g") == b"new"


async def write_concurrently(volume, size):
    async def write(value):
        for _ in range(2):
            await volume.write_bytes("/f", value)
            assert await volume.read_bytes("/f") in values

    values = [bytes([number]) * (size + number) for number in range(4)]
    await volume.write_bytes("/f", values[0])
    async with anyio.create_task_group() as tasks:
        for value in values:
            tasks.start_soon(write, value)
    assert await raw_listdir(volume) == ["f"]


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, INLINE_BYTES_MAX + 1], ids=["small", "large"])
async def test_concurrent_writers_all_succeed_and_readers_see_whole_values(vol, size):
    await write_concurrently(vol, size)


async def test_concurrent_writers_succeed_below_a_trash():
    async with volgraph.open(Trash("trash", [recommended_memory_mirror()])) as volume:
        await write_concurrently(volume, 1)


async def test_full_volume_keeps_the_old_version_and_can_still_be_emptied():
    async with volgraph.open(Memory("m", size_limit=3 << 20)) as volume:
        await volume.write_bytes("/f", old := b"o" * (2 << 20))
        with pytest.raises(OSError) as caught:
            await volume.write_bytes("/f", bytes(2 << 20))
        assert (caught.value.errno, caught.value.filename) == (errno.ENOSPC, "/f")
        assert (await volume.read_bytes("/f"), await raw_listdir(volume)) == (old, ["f"])
        await volume.write_bytes("/f", b"")
        assert await volume.read_bytes("/f") == b""


async def test_directory_is_synced_only_by_the_first_fsync_of_the_file():
    async with volgraph.open(top := CountsSyncs("counts", [Memory("m")]).setup_counts()) as volume:
        await volume.write_bytes("/f", b"old")
        await volume.write_bytes("/f", b"new")
        assert top.syncs == ["fsync"]
        for _ in range(2):
            await volume.fsync("/f")
        assert top.syncs == ["fsync", "fsync", "fsyncdir", "fsync"]


@pytest.mark.parametrize("entries_max", [dir_syncs.ENTRIES_MAX, 0], ids=["tracked", "overflow"])
async def test_fsync_of_the_file_makes_its_replacement_durable(entries_max, monkeypatch):
    monkeypatch.setattr(dir_syncs, "ENTRIES_MAX", entries_max)
    async with volgraph.open(disk := Memory("m")) as volume:
        await volume.put("/f", b"old")
        await volume.write_bytes("/f", b"new")
        async with volume.open("/f") as file:
            await file.fsync()
        lose_power(disk)
        assert await volume.read_bytes("/f") == b"new"


async def test_fsync_reports_each_lost_replacement_once():
    async with volgraph.open(top := recommended_memory_mirror()) as volume:
        for write, data in ((volume.put, b"old"), (volume.write_bytes, b"new")):
            for path in ("/f", "/g"):
                await write(path, data)
        for disk in top.children:
            disk.crash("synced")
        for disk in top.children:
            disk.restart()
        await anyio.sleep(10)
        for path in ("/f", "/g"):
            assert await volume.read_bytes(path) == b"old"
            with pytest.raises(OSError) as caught:
                await volume.fsync(path)
            assert caught.value.errno == errno.EIO
            await volume.fsync(path)


def test_every_state_has_its_transitions():
    assert TRANSITIONS.keys() == set(State)


async def test_upload_cannot_begin_after_an_abort(scratch):
    upload = Upload(scratch, "/f")
    upload.abort()
    with pytest.raises(AssertionError):
        await upload.begin()
    assert await raw_listdir(scratch) == []


async def test_upload_cannot_rename_before_its_sync(scratch):
    upload = Upload(scratch, "/f")
    await upload.stage(b"new")
    with pytest.raises(AssertionError):
        await upload._send_rename()
    await upload.discard()
    assert await raw_listdir(scratch) == []


async def test_upload_cannot_commit_after_an_abort(scratch):
    upload = Upload(scratch, "/f")
    await upload.stage(b"new")
    await upload.discard()
    with pytest.raises(AssertionError):
        await upload.commit()
    assert await raw_listdir(scratch) == []

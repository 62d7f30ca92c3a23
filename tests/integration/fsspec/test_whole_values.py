"""`pipe`, `put` and `cp` replace a file atomically, or write in place where a replacement would change more."""

import errno
import os
import stat
import threading
from contextlib import ExitStack, closing
from random import Random

import attrs
import fsspec
import pytest

import volgraph
from tests.support.listings import raw_listdir_sync
from tests.support.mirrors import memory_mirror, recommended_memory_mirror
from tests.support.put_scenes import ACL
from volgraph.graph import Loc
from volgraph.graph.features import INLINE_BYTES_MAX
from volgraph.graph.staging import staged_name
from volgraph.graph.xattr_names import ACL_KEY
from volgraph.translators import Distribute, Memory, Shard, Trace, Trash, Unify
from volgraph.vfs.put import Upload

LARGE = b"n" * (INLINE_BYTES_MAX + 1)
STACKS = {
    "recommended": recommended_memory_mirror,
    "blame": memory_mirror,
    "pool": lambda: Unify("pool", [Memory("a"), Memory("b")], namespace=Memory("names")),
    "distribute": lambda: Distribute("spread", [Memory("a"), Memory("b")]),
    "shard": lambda: Shard("shard", [recommended_memory_mirror()]),
    "trash": lambda: Trash("trash", [memory_mirror()]),
}
each_stack = pytest.mark.parametrize("stack", STACKS.values(), ids=STACKS)


@pytest.fixture
def open_fs(tmp_path):
    """A function that returns the file system of a stack, which acts as root."""

    def opened(top):
        volgraph.to_spec(top).save(spec := tmp_path / f"{top.name}.vol")
        fs = stack.enter_context(closing(fsspec.filesystem("volgraph", spec=str(spec))))
        act_as(fs, 0)
        return fs

    with ExitStack() as stack:
        yield opened


@pytest.fixture
def fs(open_fs):
    return open_fs(recommended_memory_mirror())


@pytest.fixture(params=["pipe", "put", "cp", "write_text"])
def store(request, tmp_path):
    """Each call that has the whole contents."""

    def put(fs, path, data):
        (tmp_path / "source").write_bytes(data)
        fs.put(str(tmp_path / "source"), path)

    def cp(fs, path, data):
        fs.volume.write_bytes("/source", data)
        fs.cp("/source", path)

    return {
        "pipe": lambda fs, path, data: fs.pipe(path, data),
        "put": put,
        "cp": cp,
        "write_text": lambda fs, path, data: fs.write_text(path, data.decode()),
    }[request.param]


def act_as(fs, uid, groups=()):
    caller = fs.volume._wrapped._caller
    caller.call = attrs.evolve(caller.call, uid=uid, gid=uid, groups=groups)


def before_publishing(monkeypatch, action):
    """Await `action(volume)` once, when an upload has checked its target for the last time."""
    check, actions = Upload._check_target, [action]

    async def check_then_act(upload):
        await check(upload)
        while actions:
            await actions.pop()(upload._volume)

    monkeypatch.setattr(Upload, "_check_target", check_then_act)


def refuse(monkeypatch, cls, fop, code):
    async def refusing(*args):
        raise volgraph.fail(code)

    monkeypatch.setattr(cls, fop, refusing)


def leave_temporary_file(fs, directory, target=b"f"):
    fs.volume.makedirs(directory, exist_ok=True)
    fs.volume.write_bytes(path := f"{directory}/{staged_name(target, Random(0)).decode()}", b"half")
    return path


# --- replacing --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("old", [None, b"old"], ids=["new", "existing"])
def test_target_is_unchanged_until_the_value_is_complete(fs, store, old, monkeypatch):
    async def look(vol):
        seen.append(await vol.read_bytes("/d/f") if await vol.exists("/d/f") else None)

    seen = []
    if old:
        fs.pipe("/d/f", old)
    before_publishing(monkeypatch, look)
    store(fs, "/d/f", LARGE)
    assert (seen, fs.cat("/d/f"), raw_listdir_sync(fs.volume, "/d")) == ([old], LARGE, ["f"])


@pytest.mark.parametrize("data", [b"", b"small"])
def test_small_new_file_is_absent_until_it_is_synced_also_in_a_new_directory(fs, store, data, monkeypatch):
    async def look(vol):
        seen.append(await vol.exists("/d/e/f"))

    seen = []
    before_publishing(monkeypatch, look)
    store(fs, "/d/e/f", data)
    assert (seen, fs.cat("/d/e/f")) == ([False], data)


@each_stack
def test_replacement_keeps_owner_mode_acl_and_xattrs(open_fs, stack):
    fs = open_fs(stack())
    vol, xattrs = fs.volume, {"user.origin": b"camera", "trusted.note": b"", ACL_KEY: ACL}
    fs.pipe("/f", b"old")
    vol.chown("/f", 1000, 2000)
    for name, value in xattrs.items():
        vol.setxattr("/f", name, value)
    before = vol.stat("/f")
    fs.pipe("/f", b"new")
    after = vol.stat("/f")

    assert after.st_ino != before.st_ino
    assert (fs.cat("/f"), after.st_uid, after.st_gid, after.st_mode) == (b"new", 1000, 2000, before.st_mode)
    assert {name: vol.getxattr("/f", name) for name in xattrs} == xattrs


def test_symlink_is_followed_even_if_it_dangles(fs):
    fs.symlink("/f", "/link")
    for data in (b"first", b"second"):
        fs.pipe("/link", data)
        assert (fs.islink("/link"), fs.cat("/f")) == (True, data)


def test_full_volume_keeps_old_file_and_frees_the_space(open_fs):
    fs = open_fs(Memory("m", size_limit=3 << 20))
    fs.pipe("/f", old := b"o" * (2 << 20))
    with pytest.raises(OSError, match="No space") as caught:
        fs.pipe("/f", bytes(2 << 20))
    assert (caught.value.errno, raw_listdir_sync(fs.volume, "/"), fs.cat("/f")) == (errno.ENOSPC, ["f"], old)


def test_readers_see_whole_values_beside_two_writers_and_a_trash(open_fs):
    fs = open_fs(Trash("trash", [recommended_memory_mirror()]))
    values, seen = [b"a" * 5000, b"b" * 7000], set()
    fs.pipe("/f", values[0])
    writers = [threading.Thread(target=lambda v=value: [fs.pipe("/f", v) for _ in range(20)]) for value in values]
    for writer in writers:
        writer.start()
    while any(writer.is_alive() for writer in writers):
        seen.add(fs.cat_file("/f"))
    assert seen <= set(values)


def test_link_that_a_killed_writer_has_left_in_the_trash_does_not_force_a_write_in_place(open_fs, monkeypatch):
    async def rename(self, call, old, new):
        if outages:
            raise outages.pop()
        return await self.child.rename(call, old, new)

    outages = []
    monkeypatch.setattr(Trace, "rename", rename)
    fs = open_fs(Trash("trash", [Trace("below", [recommended_memory_mirror()])]))
    fs.pipe({"/d/f": b"old", "/d/g": b"old"})
    fs.link("/d/g", "/own-link")
    leave_temporary_file(fs, "/d", b"g")
    temporary = leave_temporary_file(fs, "/d", b"f")
    outages.append(volgraph.fail(errno.ENOTCONN))
    with pytest.raises(OSError, match="not connected"):
        fs.volume.rename(temporary, "/d/f")
    before = fs.info("/d/f")
    fs.pipe({"/d/f": b"new", "/d/g": b"new"})

    assert before["nlink"] == 2
    assert fs.info("/d/f")["ino"] != before["ino"]
    assert fs.cat("/own-link") == b"new"


def test_xattrs_are_kept_if_the_directory_is_renamed_during_the_upload(fs):
    async def fill(target):
        await fs._vol.rename("/d", "/e")
        await target.write(b"new")

    fs.pipe("/d/f", b"old")
    fs.volume.setxattr("/d/f", "user.origin", b"camera")
    fs.volume._wait(fs._store, "/d/f", 3, fill)
    assert (fs.cat("/e/f"), fs.volume.getxattr("/e/f", "user.origin")) == (b"new", b"camera")


def test_file_can_be_emptied_on_a_full_volume(open_fs, monkeypatch):
    fs = open_fs(Memory("m"))
    fs.pipe("/f", b"old")
    refuse(monkeypatch, Upload, "_begin", errno.ENOSPC)
    fs.pipe("/f", b"")
    assert fs.cat("/f") == b""


# --- writing in place -------------------------------------------------------------------------------------------------


def hard_link(fs):
    fs.link("/d/f", "/other")


def set_uid(fs):
    fs.chmod("/d/f", 0o4755)


def locked_directory(fs):
    fs.volume.chown("/d/f", 1000, 1000)
    fs.chmod("/d", 0o755)
    act_as(fs, 1000)


def other_owner(fs):
    act_as(fs, 1000)


def foreign_group(fs):
    fs.volume.chown("/d/f", 1000, 2000)
    act_as(fs, 1000)


def unreadable_xattr(fs):
    fs.volume.setxattr("/d/f", "user.origin", b"camera")
    fs.volume.chown("/d/f", 1000, 1000)
    fs.chmod("/d/f", 0o200)
    act_as(fs, 1000)


@pytest.mark.parametrize(
    "obstacle", [hard_link, set_uid, locked_directory, other_owner, foreign_group, unreadable_xattr]
)
def test_file_that_a_rename_would_change_is_written_in_place(fs, obstacle):
    def identity():
        found = fs.volume.stat("/d/f")
        return found.st_ino, found.st_uid, found.st_gid, found.st_mode

    fs.pipe("/d/f", b"older")
    fs.chmod("/d", 0o777)
    fs.chmod("/d/f", 0o666)
    obstacle(fs)
    before = identity()
    fs.pipe("/d/f", b"new")
    act_as(fs, 0)
    assert (identity(), fs.cat("/d/f"), raw_listdir_sync(fs.volume, "/d")) == (before, b"new", ["f"])


@pytest.mark.parametrize("fop", ["rename", "fsync", "fsetxattr", "fsetattr"])
def test_stack_that_lacks_a_step_of_the_replacement_is_written_in_place(open_fs, store, fop, monkeypatch):
    refuse(monkeypatch, Trace, fop, errno.EOPNOTSUPP)
    fs = open_fs(Trace("plugin", [Memory("m")]))
    fs.pipe("/d/f", b"old")
    fs.volume.setxattr("/d/f", "user.origin", b"camera")
    before = fs.info("/d/f")["mode"]
    store(fs, "/d/f", LARGE)
    assert fs.info("/d/f")["mode"] == before
    assert (fs.cat("/d/f"), fs.volume.listxattr("/d/f"), raw_listdir_sync(fs.volume, "/d")) == (
        LARGE,
        ["user.origin"],
        ["f"],
    )


@pytest.mark.parametrize("code", [errno.EPERM, errno.EXDEV, errno.EINVAL, errno.ENOSYS])
def test_refused_rename_falls_back_to_a_write_in_place(open_fs, code, monkeypatch):
    refuse(monkeypatch, Trace, "rename", code)
    fs = open_fs(Trace("plugin", [memory_mirror()]))
    for data in (b"old", b"new"):
        fs.pipe("/f", data)
    assert (fs.cat("/f"), raw_listdir_sync(fs.volume, "/")) == (b"new", ["f"])


def test_xattr_that_a_plugin_gives_each_new_file_is_never_copied_to_another(open_fs, monkeypatch):
    """It may be the key with which the file's data was encoded."""

    async def create(self, call, loc, flags, mode, umask, fd):
        made = await self.child.create(call, loc, flags, mode, umask, fd)
        await self.child.setxattr(call, Loc(made.iatt.gfid), {"user.key": b"%d" % made.iatt.gfid.ino}, 0)
        return made

    monkeypatch.setattr(Trace, "create", create)
    fs = open_fs(Trace("plugin", [Memory("m")]))
    for data in (LARGE, b"new"):
        fs.pipe("/f", data)
        assert (fs.cat("/f"), int(fs.volume.getxattr("/f", "user.key"))) == (data, fs.info("/f")["ino"])


def test_progress_counts_each_byte_once_if_the_value_is_written_again(open_fs, tmp_path, monkeypatch):
    refuse(monkeypatch, Trace, "rename", errno.EPERM)
    (tmp_path / "source").write_bytes(LARGE)
    open_fs(Trace("plugin", [Memory("m")])).put_file(
        str(tmp_path / "source"), "/f", callback=(seen := fsspec.Callback())
    )
    assert seen.value == seen.size == len(LARGE)


def test_refused_write_keeps_the_old_file(open_fs, monkeypatch):
    refuse(monkeypatch, Trace, "writev", errno.EPERM)
    fs = open_fs(Trace("plugin", [Memory("m")]))
    fs.volume.mknod("/f")
    fs.volume.truncate("/f", 3)
    with pytest.raises(PermissionError):
        fs.pipe("/f", b"new")
    assert (fs.cat("/f"), raw_listdir_sync(fs.volume, "/")) == (bytes(3), ["f"])


@each_stack
def test_read_only_file_in_own_directory_gives_eacces(open_fs, stack):
    fs = open_fs(stack())
    fs.mkdir("/d")
    fs.chmod("/d", 0o777)
    act_as(fs, 1000)
    fs.pipe("/d/f", b"old")
    fs.chmod("/d/f", 0o444)
    with pytest.raises(PermissionError) as caught:
        fs.pipe("/d/f", b"new")
    assert (caught.value.errno, fs.cat("/d/f")) == (errno.EACCES, b"old")


def test_directory_and_fifo_are_never_replaced(fs):
    fs.mkdir("/d")
    fs.volume.mknod("/fifo", stat.S_IFIFO | 0o666)
    with pytest.raises(IsADirectoryError):
        fs.pipe_file("/d", b"data")
    with pytest.raises(OSError, match="fifo"):
        fs.pipe_file("/fifo", b"data")
    assert {each["name"]: each["type"] for each in fs.ls("/")} == {"/d": "directory", "/fifo": "other"}


def test_only_a_file_that_the_volume_itself_has_open_is_written_in_place(fs):
    fs.pipe("/f", b"old")
    with fs.open("/f") as reader:
        fs.pipe("/f", b"new")
        with fs.volume.open("/f") as file:
            fs.pipe("/f", b"newer")
            assert (reader.read(), file.read()) == (b"old", b"newer")


# --- mode "create" ----------------------------------------------------------------------------------------------------


@each_stack
def test_create_loses_to_a_file_that_appears_after_the_last_check(open_fs, stack, monkeypatch):
    fs = open_fs(stack())
    before_publishing(monkeypatch, lambda vol: vol.write_bytes("/d/f", b"rival"))
    with pytest.raises(FileExistsError):
        fs.pipe_file("/d/f", LARGE, mode="create")
    fs.pipe_file("/d/g", LARGE, mode="create")

    assert (fs.cat("/d/f"), fs.cat("/d/g"), fs.info("/d/g")["nlink"]) == (b"rival", LARGE, 1)
    assert sorted(raw_listdir_sync(fs.volume, "/d")) == ["f", "g"]


@pytest.mark.parametrize("data", [b"small", LARGE], ids=["small", "large"])
def test_create_refuses_any_existing_entry(fs, data):
    fs.pipe("/file", b"old")
    fs.mkdir("/directory")
    fs.symlink("/none", "/dangling")
    for path in ("/file", "/directory", "/dangling", "/"):
        with pytest.raises(FileExistsError):
            fs.pipe_file(path, data, mode="create")
    assert sorted(raw_listdir_sync(fs.volume, "/")) == ["dangling", "directory", "file"]


def test_create_is_exclusive_without_hard_links(open_fs, monkeypatch):
    refuse(monkeypatch, Trace, "link", errno.EPERM)
    fs = open_fs(Trace("plugin", [memory_mirror()]))
    fs.pipe_file("/f", LARGE, mode="create")
    before_publishing(monkeypatch, lambda vol: vol.write_bytes("/g", b"rival"))
    with pytest.raises(FileExistsError):
        fs.pipe_file("/g", LARGE, mode="create")
    assert fs.cat("/*") == {"/f": LARGE, "/g": b"rival"}


# --- temporary files --------------------------------------------------------------------------------------------------


def test_listings_and_copies_omit_temporary_files(fs, tmp_path):
    fs.pipe("/d/day.csv", b"1\n")
    leave_temporary_file(fs, "/d", b"day.csv")
    fs.get("/d/", str(tmp_path / "copy"), recursive=True)

    assert fs.ls("/d", detail=False) == fs.find("/d") == fs.glob("/d/*") == ["/d/day.csv"]
    assert list(fs.walk("/d")) == [("/d", [], ["day.csv"])]
    assert (fs.du("/d"), list(fs.get_mapper("/d")), os.listdir(tmp_path / "copy")) == (2, ["day.csv"], ["day.csv"])


@pytest.mark.parametrize("in_transaction", [False, True], ids=["plain", "transaction"])
@pytest.mark.parametrize("path", ["/d", "/*"])
def test_recursive_removal_removes_temporary_files(fs, path, in_transaction):
    for directory in ("/d", "/d/e"):
        leave_temporary_file(fs, directory)
    with ExitStack() as stack:
        if in_transaction:
            stack.enter_context(fs.transaction)
        fs.rm(path, recursive=True)
    assert raw_listdir_sync(fs.volume, "/") == []


def test_other_removals_leave_a_running_put_alone(fs):
    fs.pipe("/d/old.tmp", b"")
    leave_temporary_file(fs, "/d")
    fs.rm("/d/*.tmp")
    with pytest.raises(OSError, match="unfinished writes") as caught, fs.transaction:
        fs.rmdir("/d")
    assert (caught.value.errno, len(raw_listdir_sync(fs.volume, "/d"))) == (errno.ENOTEMPTY, 1)

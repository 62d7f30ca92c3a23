"""storage/posix: caches save system calls, but never override what is on the disk."""

import errno
import os
from collections import Counter
from pathlib import Path
from stat import S_IFIFO, S_IFREG

import pytest

from tests.support.storage.bricks import fails, in_both_modes, running
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Loc, Seams, XattropKind
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.storage.changelog import XATTROP_INDEX_GFID
from volgraph.translators.storage.posix.disk import brick as brick_module

pytestmark = [pytest.mark.anyio, in_both_modes]

ONE, MINUS = b"\0\0\0\1" * 3, b"\xff\xff\xff\xff" * 3
ADD = XattropKind.ADD_ARRAY


class CountingDisk(Disk):
    """Counts the calls by name, and keeps their order."""

    def __init__(self) -> None:
        self.calls: Counter[str] = Counter()
        self.order: list[str] = []

    def __getattribute__(self, name: str) -> object:
        if not name.startswith("_") and name not in ("calls", "order"):
            self.calls[name] += 1
            self.order.append(name)
        return object.__getattribute__(self, name)


def counting() -> tuple[Seams, Counter[str]]:
    seams, disk = Seams(), CountingDisk()
    seams.blocking.disk = disk
    return seams, disk.calls


async def test_cached_file_lookup_stats_only_entry_and_parent(tmp_path: Path, mode: str) -> None:
    seams, calls = counting()
    async with running(tmp_path, mode, seams) as bench:
        gfid = await bench.file(b"f")
        assert await bench.find(b"f") == gfid
        calls.clear()
        assert await bench.find(b"f") == gfid
        assert dict(calls) == {"stat": 1, "fstat": 1}  # the name, the parent


async def test_cached_directory_lookup_stats_once_and_reads_only_existing_counters(tmp_path: Path, mode: str) -> None:
    seams, calls = counting()
    request = Call(attributes=False, xdata={f"trusted.afr.{name}": 12 for name in ("dirty", "a", "b")})
    at_name = Loc(parent=ROOT_GFID, name=b"d")
    async with running(tmp_path, mode, seams) as bench:
        gfid = await bench.dir(b"d")
        await bench.file(b"f", parent=gfid)
        await bench.brick.xattrop(Call(), Loc(gfid), ADD, {"trusted.afr.a": ONE})
        await bench.find(b"d")
        calls.clear()
        found = await bench.brick.lookup(request, at_name)
        assert (found.iatt.gfid, found.xdata) == (gfid, {"trusted.afr.a": ONE})
        assert dict(calls) == {"stat": 1, **({"listxattr": 1, "getxattr": 1} if mode == "xattr" else {})}


async def test_readdirp_makes_no_getxattr_call_for_absent_xattrs(tmp_path: Path, mode: str) -> None:
    seams, calls = counting()
    request = Call(xdata={"trusted.afr.dirty": 12, "system.posix_acl_access": 0, "user.note": 0})
    async with running(tmp_path, mode, seams) as bench:
        await bench.file(b"f")
        await bench.brick.setxattr(Call(), Loc(await bench.file(b"g")), {"user.note": b"x"})
        calls.clear()
        assert {each.name: each.xdata for each in await bench.entries(call=request)} == {
            b"f": None,
            b"g": {"user.note": b"x"},
        }
        if mode == "xattr":
            assert (calls["listxattr"], calls["getxattr"]) == (2, 1)


async def test_cached_directory_handle_follows_renames(tmp_path: Path, mode: str) -> None:
    """The handle follows renames through the brick and out of band.

    A sidecar stores two locations per directory, so it loses track after a second out-of-band rename.
    """
    async with running(tmp_path, mode) as bench:
        gfid, other = await bench.dir(b"d"), await bench.dir(b"other")
        await bench.file(b"f", b"data", parent=gfid)
        for old, new in ((b"d", b"e"), (b"e", b"d")):
            assert await bench.find(old) == gfid
            await bench.brick.rename(Call(), Loc(parent=ROOT_GFID, name=old), Loc(parent=ROOT_GFID, name=new))
            assert await bench.find(new) == gfid
            assert os.readlink(bench.handle(gfid)).endswith(new.decode())
            os.rename(tmp_path / new.decode(), tmp_path / old.decode())
            assert await bench.find(old) == gfid
            assert os.readlink(bench.handle(gfid)).endswith(old.decode())
            if mode == "sidecar":
                return
            os.rename(tmp_path / old.decode(), tmp_path / new.decode())
            assert await bench.find(new) == gfid
            assert os.readlink(bench.handle(gfid)).endswith(new.decode())
        os.rename(tmp_path / "d", tmp_path / "gone")
        os.rename(tmp_path / "other", tmp_path / "d")
        assert await bench.find(b"d") == other
        assert await bench.find(b"gone") == gfid
        assert await bench.find(b"f", gfid) == await bench.find(b"f", await bench.find(b"gone"))


async def test_cached_gfid_is_not_trusted_without_its_handle(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid, other = await bench.file(b"f", b"f"), await bench.file(b"g", b"g")
        assert [await bench.find(b"f"), await bench.find(b"g")] == [gfid, other]
        os.unlink(bench.handle(gfid))
        assert await bench.find(b"f") == gfid  # the handle is recreated from the xattr or the sidecar
        assert os.path.samefile(bench.handle(gfid), tmp_path / "f")

        os.unlink(bench.handle(gfid))
        os.unlink(tmp_path / "f")
        for name, cached in (("new", gfid), ("newer", other)):
            create_with_cached_inode(bench.brick.brick, tmp_path / name, cached)
            with fails(errno.ENODATA):  # the inode number is cached, but this is another file
                bench.brick.lookup(Call(), Loc(parent=ROOT_GFID, name=name.encode()))
        assert await bench.find(b"g") == other


def create_with_cached_inode(brick: brick_module.Brick, path: Path, cached: Gfid) -> None:
    """Create a file out of band, and make its inode number map to a cached gfid."""
    path.write_bytes(b"from outside")
    brick._gfids[path.stat().st_ino] = cached


async def test_deleted_handle_of_hard_linked_file_is_recreated(tmp_path: Path, mode: str) -> None:
    """With a second name, the link count does not reveal that the handle is missing."""
    async with running(tmp_path, mode) as bench:
        gfid = await bench.file(b"f", b"data")
        await bench.brick.link(Call(), Loc(gfid), Loc(parent=ROOT_GFID, name=b"g"))
        os.unlink(bench.handle(gfid))
        if mode == "xattr":
            with fails(errno.ESTALE):
                bench.brick.stat(Call(), Loc(gfid))
        assert await bench.find(b"f") == gfid
        assert await bench.read(gfid) == b"data"
        assert os.path.samefile(bench.handle(gfid), tmp_path / "f")


async def test_removed_file_is_evicted_from_inode_cache(tmp_path: Path, mode: str) -> None:
    """Another process may create a file that reuses the inode number and has two names."""
    name = Loc(parent=ROOT_GFID, name=b"f")

    async def unlink() -> None:
        await bench.brick.unlink(Call(), name)

    async def unlink_open() -> None:
        await bench.opened(gfid)
        await bench.brick.unlink(Call(), name)

    async def replace() -> None:
        other = await bench.file(b"g")
        await bench.brick.rename(Call(), Loc(parent=ROOT_GFID, name=b"g"), name)
        assert other in bench.brick.brick._gfids.values()

    async def remove_out_of_band() -> None:
        os.unlink(tmp_path / "f")
        assert bench.brick.brick.gfid_is_free(gfid)

    async with running(tmp_path, mode) as bench:
        for remove in (unlink, unlink_open, replace, remove_out_of_band):
            gfid = await bench.file(b"f")
            assert await bench.find(b"f") == gfid
            assert gfid in bench.brick.brick._gfids.values()
            await remove()
            assert gfid not in bench.brick.brick._gfids.values(), remove
            if remove is replace:
                await unlink()


async def test_inode_cache_is_bounded(tmp_path: Path, mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(brick_module, "INODES_MAX", 10)
    async with running(tmp_path, mode) as bench:
        gfids = {b"%d" % number: await bench.file(b"%d" % number) for number in range(25)}
        for name, gfid in gfids.items():
            assert await bench.find(name) == gfid
            assert len(bench.brick.brick._gfids) <= 10


async def test_create_rename_and_unlink_use_minimal_system_calls(tmp_path: Path, mode: str) -> None:
    """The caller requests no attributes. Linking the handle also detects a gfid that is already in use."""
    seams, calls = counting()
    named, moved = Loc(parent=ROOT_GFID, name=b"f"), Loc(parent=ROOT_GFID, name=b"g")
    async with running(tmp_path, mode, seams) as bench:
        await bench.file(b"first")  # creates the handle directory
        call, fd = bench.call(), Fd(flags=os.O_RDWR)
        call.attributes = False
        calls.clear()
        await bench.brick.create(call, named, os.O_RDWR | os.O_EXCL, 0o644, 0, fd)
        made = {"fstat": 2, "getxattr": 1, "open": 1, "link": 1}  # fstat: the parent, the file
        assert dict(calls) == {**made, **({"setxattr": 1} if mode == "xattr" else {})}
        bench.brick.release(fd)
        calls.clear()
        await bench.brick.rename(call, named, moved)
        # The old name, the new name and, because that is missing, a check that the brick still exists.
        assert dict(calls) == {"stat": 2, "fstat": 1, "rename": 1}
        calls.clear()
        await bench.brick.unlink(call, moved)
        assert dict(calls) == {"stat": 1, "unlink": 2}  # the name, the handle


async def test_only_first_rename_checks_for_gfid2path_xattrs(tmp_path: Path, mode: str) -> None:
    names = [Loc(parent=ROOT_GFID, name=name) for name in (b"f", b"g", b"h")]
    async with running(tmp_path, mode) as bench:
        await bench.file(b"f")
    seams, calls = counting()
    async with running(tmp_path, mode, seams) as bench:
        calls.clear()
        await bench.brick.rename(Call(), names[0], names[1])
        assert calls["listxattr"] == (1 if mode == "xattr" else 0)
        await bench.brick.rename(Call(), names[1], names[2])
        assert calls["listxattr"] == (1 if mode == "xattr" else 0)


async def test_deleted_handle_directory_is_recreated(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gone = await bench.file(b"f")
        await bench.brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"f"))
        bench.handle(gone).parent.rmdir()
        gfid = await bench.file(b"f")
        assert bench.handle(gfid).exists()
        assert bench.handle(gfid).parent == bench.handle(gone).parent


async def test_orphaned_handle_does_not_block_gfid_reuse(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        await bench.file(b"first")
        gfid, loc = bench.gfid(), Loc(parent=ROOT_GFID, name=b"f")
        call = Call(xdata={"gfid-req": gfid})
        bench.handle(gfid).write_bytes(b"left by a crash")
        made = await bench.brick.mknod(call, loc, S_IFREG | 0o644, 0, 0)
        assert (made.iatt.gfid, await bench.read(gfid)) == (gfid, b"")
        with fails(errno.EEXIST):  # a handle whose file has a name does block it
            bench.brick.mknod(call, Loc(parent=ROOT_GFID, name=b"g"), S_IFREG, 0, 0)


async def test_xattrop_reads_once_and_updates_index_only_on_transitions(tmp_path: Path, mode: str) -> None:
    seams, calls = counting()
    terse, target = Call(attributes=False), Loc(ROOT_GFID)
    pre_op = {"trusted.afr.dirty": ONE, "trusted.afr.a": bytes(12), "trusted.afr.b": bytes(12)}
    post_op = {"trusted.afr.dirty": MINUS}
    changes = {"listxattr": 1, "getxattr": 1, "setxattr": 1} if mode == "xattr" else {}
    async with running(tmp_path, mode, seams) as bench:
        brick = bench.brick
        await brick.xattrop(terse, target, ADD, pre_op)
        await brick.xattrop(terse, target, ADD, post_op)
        for values, listing in ((pre_op, {"link": 1}), (pre_op, {}), (post_op, {}), (post_op, {"unlink": 1})):
            calls.clear()
            await brick.xattrop(terse, target, ADD, values)
            assert dict(calls) == {"fstat": 1, **changes, **listing}


async def test_xattrop_by_gfid_opens_regular_files_but_not_fifos(tmp_path: Path, mode: str) -> None:
    seams, calls = counting()
    async with running(tmp_path, mode, seams) as bench:
        gfid, fifo = await bench.file(b"f"), bench.gfid()
        await bench.brick.mknod(Call(xdata={"gfid-req": fifo}), Loc(parent=ROOT_GFID, name=b"p"), S_IFIFO, 0, 0)
        for target, opened in ((gfid, int(mode == "xattr")), (fifo, 0)):
            await bench.brick.xattrop(Call(), Loc(target), ADD, {"trusted.afr.dirty": ONE})
            calls.clear()
            await bench.brick.xattrop(Call(), Loc(target), ADD, {"trusted.afr.dirty": ONE})
            assert (calls["open"], calls["close"]) == (opened, opened)


async def test_index_entry_is_added_before_counter_and_removed_after(tmp_path: Path, mode: str) -> None:
    seams, disk = Seams(), CountingDisk()
    seams.blocking.disk = disk
    async with running(tmp_path, mode, seams) as bench:
        brick, target = bench.brick, Loc(await bench.dir(b"d"))
        for index in ("dirty", "a"):  # creates the base files to which index entries link
            await brick.xattrop(Call(), target, ADD, {f"trusted.afr.{index}": ONE})
            await brick.xattrop(Call(), target, ADD, {f"trusted.afr.{index}": MINUS})
        set_one = ["setxattr"] if mode == "xattr" else []
        for values, order in (
            ({"trusted.afr.dirty": ONE}, ["link", *set_one]),
            ({"trusted.afr.dirty": MINUS, "trusted.afr.a": ONE}, ["link", *set_one, *set_one, "unlink"]),
            ({"trusted.afr.a": MINUS}, [*set_one, "unlink"]),
        ):
            disk.order.clear()
            await brick.xattrop(Call(), target, ADD, values)
            assert [name for name in disk.order if name in ("link", "setxattr", "unlink")] == order


async def test_object_stays_indexed_until_all_counters_are_zero(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        brick, target = bench.brick, Loc(await bench.file(b"f"))
        await brick.xattrop(Call(), target, ADD, {"trusted.afr.a": ONE, "trusted.afr.b": ONE})
        await brick.xattrop(Call(), target, ADD, {"trusted.afr.a": MINUS, "trusted.afr.b": ONE})
        await brick.xattrop(Call(), target, ADD, {"trusted.afr.b": MINUS})
        assert len(await bench.entries(XATTROP_INDEX_GFID)) == 1
        await brick.xattrop(Call(), target, ADD, {"trusted.afr.b": MINUS})
        assert await bench.entries(XATTROP_INDEX_GFID) == []


async def test_next_xattrop_restores_dropped_index_entry(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid = await bench.file(b"f")
        name = gfid.text.encode()
        await bench.brick.xattrop(Call(), Loc(gfid), ADD, {"trusted.afr.a": ONE})
        await bench.brick.unlink(Call(), Loc(parent=XATTROP_INDEX_GFID, name=name))
        assert await bench.names(XATTROP_INDEX_GFID) == []
        await bench.brick.xattrop(Call(), Loc(gfid), ADD, {"trusted.afr.dirty": ONE})
        assert await bench.names(XATTROP_INDEX_GFID) == [name]


async def test_failed_counter_write_adds_no_index_entry(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid = await bench.file(b"f")
        await bench.brick.setxattr(Call(), Loc(gfid), {"trusted.afr.a": bytes(12)})
        with fails(errno.EEXIST):
            bench.brick.setxattr(Call(), Loc(gfid), {"trusted.afr.a": ONE}, os.XATTR_CREATE)
        assert await bench.entries(XATTROP_INDEX_GFID) == []

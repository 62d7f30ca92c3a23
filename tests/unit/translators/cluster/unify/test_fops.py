"""Every fop through a unify of memory bricks."""

import errno
import os
import stat
from typing import Any

import pytest

from tests.support.cluster.unify_bench import FaultPlan, FaultyBrick, placement_violations, unified
from volgraph.graph import FOPS, ROOT_GFID, ROOT_LOC, SEEK_HOLE, Fd, Loc, NewAttributes, Translator, XattropKind, Xdata
from volgraph.translators.cluster.unify import Unify

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def test_files_are_placed_round_robin_and_directories_everywhere() -> None:
    async with unified(3) as bench:
        await bench.mkdir("d")
        for number in range(6):
            await bench.write(f"d/f{number}", b"%d" % number)

        assert [bench.holders(f"d/f{number}") for number in range(6)] == [[0], [1], [2], [0], [1], [2]]
        assert bench.holders("d") == [0, 1, 2]
        assert [await bench.read(f"d/f{number}") for number in range(6)] == [b"0", b"1", b"2", b"3", b"4", b"5"]
        assert placement_violations(bench.disks) == []


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("children", [2, 32])
async def test_create_and_negative_lookup_cost_is_independent_of_child_count(children: int, shared: bool) -> None:
    """The create benchmark counts the same fops. Shared disks also need locks, and an intent on the object."""
    async with unified(children, plan=FaultPlan(shared=shared)) as bench:
        await bench.write("first", b"")  # the free space is known from here on
        bench.plan.seen.clear()
        with pytest.raises(FileNotFoundError):
            await bench.find("free")
        assert bench.plan.seen == [("names", "lookup")]

        bench.plan.seen.clear()
        gfid = bench.graph.seams.new_gfid()
        call = bench.call.with_xdata({"gfid-req": gfid})
        await bench.top.create(call, Loc(parent=ROOT_GFID, name=b"new"), os.O_RDWR | os.O_EXCL, 0o644, 0, Fd())
        before, after = (["entrylk"], ["removexattr", "entrylk"]) if shared else (["writev"], ["writev"])
        assert bench.plan.seen == [
            *(("names", fop) for fop in (*before, "mknod")),
            ("c1", "create"),
            *(("names", fop) for fop in after),
        ]


async def test_symlinks_and_fifos_are_stored_on_one_child() -> None:
    async with unified() as bench:
        await bench.symlink("some/where", "s")
        await bench.mkfifo("p")

        assert await bench.readlink("s") == "some/where"
        assert stat.S_ISFIFO((await bench.find("p")).mode)
        assert (bench.holders("s"), bench.holders("p")) == ([0], [1])
        assert placement_violations(bench.disks) == []


async def test_stat_combines_namespace_mode_with_data_child_size() -> None:
    async with unified() as bench:
        await bench.write("f", b"12345")
        for store in (*bench.disks.children, bench.disks.namespace):
            for path, inode in store.walk():
                if path == "/f":
                    inode.restat(st_mode=stat.S_IFREG | (0o600 if store is bench.disks.namespace else 0o644))

        shown = [
            await bench.find("f"),
            (await bench.top.stat(bench.call, Loc((await bench.find("f")).gfid))).iatt,
            (await bench.top.fstat(bench.call, await bench.open("f"))).iatt,
            (await bench.entries())["f"],
        ]
        assert [(each.size, stat.S_IMODE(each.mode)) for each in shown if each is not None] == [(5, 0o600)] * 4


async def test_readdirp_returns_sizes_from_data_children() -> None:
    async with unified(3) as bench:
        for number in range(200):
            await bench.write(f"f{number:03}", b"x" * number)
        await bench.mkdir("d")

        entries = await bench.entries()
        assert sorted(entries) == ["d", *(f"f{number:03}" for number in range(200))]
        assert all(iatt is not None for iatt in entries.values())
        assert [iatt.size for name, iatt in sorted(entries.items()) if iatt and iatt.is_file] == list(range(200))


async def test_plain_readdir_lists_entries_and_releases_fd() -> None:
    async with unified() as bench:
        await bench.write("a", b"")
        fd = Fd(ROOT_GFID, is_dir=True)
        await bench.top.opendir(bench.call, ROOT_LOC, fd)
        reply = await bench.top.readdir(bench.call, fd, 4096, 0)
        bench.top.release(fd)
        assert [entry.name for entry in reply.entries] == [b"a"]
        assert fd.slots == {}


async def test_create_without_o_excl_opens_existing_file() -> None:
    async with unified() as bench:
        await bench.write("f", b"kept")
        fd = await bench.create("f", os.O_RDWR)
        assert bytes((await bench.top.readv(bench.call, fd, 100, 0)).data) == b"kept"
        assert bench.holders("f") == [0]

        with pytest.raises(FileExistsError):
            await bench.create("f")
        await bench.mkdir("d")
        with pytest.raises(IsADirectoryError):
            await bench.create("d", os.O_RDWR)
        assert placement_violations(bench.disks) == []


async def test_create_with_o_trunc_truncates_existing_file() -> None:
    async with unified() as bench:
        await bench.write("f", b"a long text")
        await bench.write("f", b"short")
        assert await bench.read("f") == b"short"


async def test_creation_without_requested_gfid_fails_with_einval() -> None:
    async with unified() as bench:
        for make in (
            bench.top.mkdir(bench.call, Loc(parent=ROOT_GFID, name=b"x"), 0o755, 0),
            bench.top.create(bench.call, Loc(parent=ROOT_GFID, name=b"x"), os.O_RDWR, 0o644, 0, Fd()),
            bench.top.symlink(bench.call, b"t", Loc(parent=ROOT_GFID, name=b"x"), 0),
        ):
            with pytest.raises(OSError) as caught:
                await make
            assert caught.value.errno == errno.EINVAL
        assert await bench.tree() == {}


async def test_initial_xattrs_go_to_data_child_or_namespace_by_type() -> None:
    async with unified() as bench:
        call = bench.call_with_gfid()
        marked = call.with_xdata({**(call.xdata or {}), "trusted.afr.x": bytes(11) + b"\1", "user.a": b"1"})
        await bench.top.mknod(marked, Loc(parent=ROOT_GFID, name=b"f"), 0o644, 0, 0)
        other = bench.call_with_gfid()
        await bench.top.mkdir(
            other.with_xdata({**(other.xdata or {}), "user.d": b"2"}), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0
        )

        assert bench.disks.children[0].image()["/f"].xattrs == {"user.a": b"1"}
        assert len(bench.disks.children[0].marks()) == 1
        assert list(bench.disks.namespace.image()["/f"].xattrs) == [bench.top.members.keys.location]
        assert bench.disks.namespace.image()["/d"].xattrs == {"user.d": b"2"}
        assert [store.image()["/d"].xattrs for store in bench.disks.children] == [{}, {}]


async def test_file_xattrs_use_data_child_and_directory_xattrs_use_namespace() -> None:
    async with unified() as bench:
        one = bytes(11) + b"\1"
        await bench.write("f", b"")
        await bench.mkdir("d")
        for path in ("f", "d"):
            loc = Loc((await bench.find(path)).gfid)
            await bench.top.setxattr(bench.call, loc, {"user.k": b"v"})
            await bench.top.xattrop(bench.call, loc, XattropKind.ADD_ARRAY, {"trusted.afr.x": one})
            assert (await bench.top.getxattr(bench.call, loc, "user.k")).values == {"user.k": b"v"}
            assert (await bench.top.getxattr(bench.call, loc, None)).values == {"user.k": b"v", "trusted.afr.x": one}

        names, holder = bench.disks.namespace.image(), bench.disks.children[0].image()
        assert (holder["/f"].xattrs, holder["/d"].xattrs) == ({"user.k": b"v"}, {})
        own = [bench.top.members.keys.location, bench.top.members.keys.blames + "trusted.afr.x"]
        assert (list(names["/f"].xattrs), names["/d"].xattrs) == (own, {"user.k": b"v"})
        assert [len(store.marks()) for store in (*bench.disks.children, bench.disks.namespace)] == [1, 0, 1]

        request = bench.call.with_xdata({"trusted.afr.x": 12})
        for path in ("f", "d"):
            assert (await bench.top.lookup(request, await bench.loc(path))).xdata == {"trusted.afr.x": one}
            loc = Loc((await bench.find(path)).gfid)
            await bench.top.removexattr(bench.call, loc, "user.k")
            with pytest.raises(OSError) as caught:
                await bench.top.getxattr(bench.call, loc, "user.k")
            assert caught.value.errno == errno.ENODATA


async def test_readdirp_returns_requested_xattrs_of_files_and_directories() -> None:
    async with unified() as bench:
        await bench.write("f", b"")
        await bench.mkdir("d")
        for path in ("f", "d"):
            await bench.top.setxattr(bench.call, Loc((await bench.find(path)).gfid), {"user.k": path.encode()})
        fd = Fd(ROOT_GFID, is_dir=True)
        reply = await bench.top.readdirp(bench.call.with_xdata({"user.k": 0}), fd, 4096, 0)
        assert {entry.name: entry.xdata for entry in reply.entries} == {
            b"f": {"user.k": b"f"},
            b"d": {"user.k": b"d"},
        }


async def test_fd_fops_work_on_open_and_anonymous_fds() -> None:
    async with unified() as bench:
        await bench.write("f", b"hello")
        gfid = (await bench.find("f")).gfid
        for fd in (await bench.open("f"), Fd(gfid, os.O_RDWR)):
            await bench.top.writev(bench.call, fd, b"J", 0)
            await bench.top.fsync(bench.call, fd)
            await bench.top.fsetxattr(bench.call, fd, {"user.k": b"v"})
            assert (await bench.top.fgetxattr(bench.call, fd, "user.k")).values == {"user.k": b"v"}
            await bench.top.fremovexattr(bench.call, fd, "user.k")
            await bench.top.fxattrop(bench.call, fd, XattropKind.ADD_ARRAY, {"trusted.afr.x": bytes(12)})
            await bench.top.ftruncate(bench.call, fd, 3)
            assert (await bench.top.fstat(bench.call, fd)).iatt.size == 3
            assert (await bench.top.seek(bench.call, fd, 0, SEEK_HOLE)).offset == 3
            assert len((await bench.top.rchecksum(bench.call, fd, 0, 3)).strong) == 16
            await bench.top.fsetattr(bench.call, fd, NewAttributes(mode=0o640))
            await bench.top.fallocate(bench.call, fd, 0, 0, 8)
            await bench.top.discard(bench.call, fd, 0, 1)
            await bench.top.zerofill(bench.call, fd, 0, 2)
            await bench.top.flush(bench.call, fd)
            assert bytes((await bench.top.readv(bench.call, fd, 100, 0)).data) == b"\0\0l" + bytes(5)
            await bench.top.truncate(bench.call, Loc(gfid), 0)
            await bench.top.writev(bench.call, fd, b"hello", 0)
            bench.top.release(fd)
            assert fd.slots == {}
        assert stat.S_IMODE((await bench.find("f")).mode) == 0o640
        assert placement_violations(bench.disks) == []


async def test_unlinked_open_file_supports_read_and_fstat() -> None:
    async with unified() as bench:
        await bench.write("f", b"still here")
        fd = await bench.open("f")
        await bench.unlink("f")

        assert bytes((await bench.top.readv(bench.call, fd, 100, 0)).data) == b"still here"
        assert (await bench.top.fstat(bench.call, fd)).iatt.size == 10
        with pytest.raises(FileNotFoundError):
            await bench.find("f")
        assert placement_violations(bench.disks) == []


async def test_copy_file_range_works_within_child_and_gives_exdev_across() -> None:
    async with unified() as bench:
        for name, data in (("a", b"from a"), ("b", b""), ("c", b"")):
            await bench.write(name, data)
        a, b, c = [await bench.open(name) for name in "abc"]
        assert (await bench.top.copy_file_range(bench.call, a, 0, c, 0, 6)).count == 6
        assert await bench.read("c") == b"from a"
        with pytest.raises(OSError) as caught:
            await bench.top.copy_file_range(bench.call, a, 0, b, 0, 6)
        assert caught.value.errno == errno.EXDEV


async def test_setattr_updates_namespace_and_all_children_holding_the_object() -> None:
    async with unified() as bench:
        await bench.write("f", b"x")
        await bench.mkdir("d")
        new = NewAttributes(mode=0o700, uid=7, gid=8, mtime_ns=5)
        for path in ("f", "d"):
            changed = await bench.top.setattr(bench.call, Loc((await bench.find(path)).gfid), new)
            assert changed.post is not None
            iatt = await bench.find(path)
            for shown in (changed.post, iatt):
                assert (stat.S_IMODE(shown.mode), shown.uid, shown.gid, shown.mtime_ns) == (0o700, 7, 8, 5)
        images = [store.image() for store in (*bench.disks.children, bench.disks.namespace)]
        assert {(image["/d"].mode, image["/d"].uid) for image in images} == {(0o700, 7)}
        assert placement_violations(bench.disks) == []


async def test_access_checks_current_file_mode() -> None:
    async with unified() as bench:
        await bench.write("f", b"")
        await bench.chmod("f", 0o600)
        loc = Loc((await bench.find("f")).gfid)
        await bench.top.access(bench.call, loc, 4)
        other_user = bench.call.with_xdata(None)
        other_user.uid = other_user.gid = 1000
        with pytest.raises(PermissionError):
            await bench.top.access(other_user, loc, 4)


async def test_statfs_sums_online_children() -> None:
    async with unified(3) as bench:
        alone = await bench.children[0].statfs(bench.call, ROOT_LOC)
        whole = await bench.top.statfs(bench.call, ROOT_LOC)
        assert (whole.blocks, whole.bfree) == (3 * alone.blocks, 3 * alone.bfree)
        bench.children[1].go_down()
        assert (await bench.top.statfs(bench.call, ROOT_LOC)).blocks == 2 * alone.blocks


# --- internal xattrs -------------------------------------------------------------------------------------------------


async def test_intent_xattr_is_hidden_and_protected() -> None:
    async with unified() as bench:
        key, root = bench.top.members.keys.intent, Loc(ROOT_GFID)
        for refused in (
            lambda: bench.top.setxattr(bench.call, root, {key: b"x"}),
            lambda: bench.top.removexattr(bench.call, root, key),
            lambda: bench.top.xattrop(bench.call, root, XattropKind.ADD_ARRAY, {key: bytes(4)}),
        ):
            with pytest.raises(PermissionError):
                await refused()
        with pytest.raises(OSError) as caught:
            await bench.top.getxattr(bench.call, root, key)
        assert caught.value.errno == errno.ENODATA


async def test_namespace_heal_index_is_not_exposed() -> None:
    async with unified() as bench:
        with pytest.raises(OSError) as caught:
            await bench.top.getxattr(bench.call, ROOT_LOC, "glusterfs.xattrop_index_gfid")
        assert caught.value.errno == errno.ENODATA
        request = bench.call.with_xdata({"link-count": "glusterfs.xattrop_index_count"})
        assert not (await bench.top.lookup(request, ROOT_LOC)).xdata


async def test_lookup_does_not_forward_gfid_req_to_bricks() -> None:
    async with unified() as bench:
        seen: list[Xdata] = []

        class LookupRecorder(FaultyBrick):
            def relay(self, fop: Any, *args: Any, **kwargs: Any) -> Any:
                if fop.__name__ == "lookup":
                    seen.append(args[0].xdata or {})
                return super().relay(fop, *args, **kwargs)

        for child in (bench.namespace, *bench.children):
            child.__class__ = LookupRecorder
        await bench.write("f", b"")
        await bench.top.lookup(bench.call_with_gfid(), await bench.loc("f"))
        assert seen
        assert all("gfid-req" not in xdata for xdata in seen)


def test_unify_implements_every_fop_except_ipc_and_getspec() -> None:
    inherited = {name for name in FOPS if getattr(Unify, name) is getattr(Translator, name)}
    assert inherited == {"ipc", "getspec"}

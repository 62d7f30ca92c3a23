"""Files are stored where GlusterFS clients expect them: on the hashed child, or behind a link file."""

import errno
import stat
from functools import partial
from random import Random

import anyio
import pytest

import volgraph
from tests.support.cluster.distribute_bench import Bench, distributed, placement_violations
from tests.support.cluster.unify_bench import FaultyBrick, error_of
from tests.support.exact_pages import ExactPages
from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Call,
    Entries,
    Entry,
    Fd,
    Gfid,
    Graph,
    Iatt,
    Loc,
    LookedUp,
    Stat,
    Translator,
)
from volgraph.graph.features import lookup_path
from volgraph.testing import OK, FaultInjector, failing
from volgraph.translators import Distribute, Memory
from volgraph.translators.cluster.distribute.layout import LAYOUT_KEY, LINKTO_KEY
from volgraph.translators.cluster.distribute.members import MDS_KEY
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def test_new_file_is_placed_on_hashed_child() -> None:
    async with distributed() as bench:
        for child in range(3):
            for name, _ in zip(await bench.names_for(child), range(5), strict=False):
                await bench.write(name, b"text")
                assert bench.types_at(name) == {child: "file"}
        assert not placement_violations(bench.disks)


async def test_rename_and_link_create_link_files_like_glusterfs() -> None:
    async with distributed() as bench:
        on0, on1, on2 = [await bench.names_for(child) for child in range(3)]
        r1, r4, r0 = next(on0), next(on1), next(on2)
        await bench.write(r1, b"text")

        await bench.rename(r1, r4)
        assert (bench.types_at(r1), bench.types_at(r4)) == ({}, {0: "file", 1: "link"})
        await bench.link(r4, r0)
        assert bench.types_at(r0) == {0: "file", 2: "link"}
        assert not placement_violations(bench.disks)
        await bench.unlink(r4)
        assert (bench.types_at(r4), bench.types_at(r0)) == ({}, {0: "file", 2: "link"})
        await bench.rename(r0, r1)
        assert (bench.types_at(r0), bench.types_at(r1)) == ({}, {0: "file"})
        await bench.write(r0, b"replaced")
        await bench.rename(r1, r0)
        assert (bench.types_at(r1), bench.types_at(r0)) == ({}, {0: "file", 2: "link"})
        assert await bench.tree() == {r0: b"text"}
        assert not placement_violations(bench.disks)


async def test_lookup_finds_file_and_recreates_missing_link_file() -> None:
    async with distributed() as bench:
        old, new = next(await bench.names_for(0)), next(await bench.names_for(1))
        await bench.write(old, b"text")
        await bench.rename(old, new)
        await bench.children[1].child.unlink(bench.call, Loc(parent=ROOT_GFID, name=new.encode()))
        assert bench.types_at(new) == {0: "file"}

        assert await bench.read(new) == b"text"
        assert bench.types_at(new) == {0: "file", 1: "link"}
        assert list(await bench.entries()) == [new]


async def test_stale_link_file_is_hidden_and_does_not_block_create() -> None:
    async with distributed() as bench:
        old, new = next(await bench.names_for(0)), next(await bench.names_for(1))
        await bench.mkdir("d")
        await bench.write(old, b"text")
        await bench.rename(old, new)
        await bench.children[0].child.unlink(bench.call, Loc(parent=ROOT_GFID, name=new.encode()))
        assert bench.types_at(new) == {1: "link"}

        assert await error_of(bench.find(new)) == errno.ENOENT
        assert list(await bench.entries()) == ["d"]
        await bench.write(new, b"new")
        assert bench.types_at(new) == {1: "file"}
        assert not placement_violations(bench.disks)


async def test_rmdir_removes_directory_holding_only_stale_link_files() -> None:
    async with distributed() as bench:
        directory = await bench.mkdir("d")
        old, new = next(await bench.names_for(0, "d")), next(await bench.names_for(1, "d"))
        await bench.write(f"d/{old}", b"text")
        await bench.rename(f"d/{old}", f"d/{new}")
        assert await error_of(bench.rmdir("d")) == errno.ENOTEMPTY
        assert not placement_violations(bench.disks)
        await bench.children[0].child.unlink(bench.call, Loc(parent=directory, name=new.encode()))

        await bench.rmdir("d")
        assert await bench.tree() == {}
        assert not placement_violations(bench.disks)


async def test_directory_changes_reach_all_children() -> None:
    async with distributed() as bench:
        await bench.mkdir("d")
        await bench.mkdir("d/e", 0o700)
        await bench.chmod("d", 0o750)
        await bench.top.setxattr(bench.call, Loc((await bench.find("d")).gfid), {"user.colour": b"red"})

        assert bench.types_at("d/e") == dict.fromkeys(range(3), "directory")
        assert [store.image()["/d"].xattrs["user.colour"] for store in bench.disks] == [b"red"] * 3
        assert not placement_violations(bench.disks)
        await bench.rename("d", "moved")
        assert bench.types_at("moved/e") == dict.fromkeys(range(3), "directory")
        assert not placement_violations(bench.disks)


async def test_exclusive_create_fails_with_eexist_despite_missing_link_file() -> None:
    async with distributed() as bench:
        old, new = next(await bench.names_for(0)), next(await bench.names_for(1))
        await bench.write(old, b"text")
        await bench.rename(old, new)
        await bench.children[1].child.unlink(bench.call, Loc(parent=ROOT_GFID, name=new.encode()))

        assert await error_of(bench.create(new)) == errno.EEXIST
        assert await error_of(bench.mkdir(new)) == errno.EEXIST
        await bench.write(new, b"overwritten")
        assert bench.types_at(new) == {0: "file", 1: "link"}


async def test_create_after_negative_lookup_contacts_only_hashed_child() -> None:
    async with distributed() as bench:
        one, two = next(await bench.names_for(0)), next(await bench.names_for(1))
        assert await error_of(bench.find(one)) == errno.ENOENT
        bench.plan.seen.clear()
        await bench.write(one, b"text")
        assert {child for child, _ in bench.plan.seen} == {"c0"}

        assert await error_of(bench.find(two)) == errno.ENOENT
        await bench.rename(one, two)  # takes the name, as another client might
        assert await error_of(bench.create(two)) == errno.EEXIST
        assert not placement_violations(bench.disks)


async def test_link_file_pointing_to_unknown_child_gives_eio() -> None:
    """Other clients may learn of a new child before this one does."""
    async with distributed() as bench:
        old, new = next(await bench.names_for(0)), next(await bench.names_for(1))
        await bench.write(old, b"text")
        await bench.rename(old, new)
        link = Loc((await bench.find(new)).gfid)
        await bench.children[0].child.unlink(bench.call, Loc(parent=ROOT_GFID, name=new.encode()))
        await bench.children[1].child.setxattr(bench.call, link, {LINKTO_KEY: b"c9\0"})

        for attempt in (bench.find(new), bench.create(new), bench.unlink(new), bench.mkdir(new)):
            assert await error_of(attempt) == errno.EIO
        assert list(await bench.entries()) == [new]
        assert bench.types_at(new) == {1: "link"}


async def test_layout_xattrs_are_hidden_and_protected() -> None:
    async with distributed() as bench:
        loc = Loc(await bench.mkdir("d"))
        for key in ("trusted.glusterfs.dht", "trusted.glusterfs.dht.mds"):
            assert await error_of(bench.top.getxattr(bench.call, loc, key)) == errno.ENODATA
            assert await error_of(bench.top.setxattr(bench.call, loc, {key: b"1"})) == errno.EPERM
        assert (await bench.top.getxattr(bench.call, loc, None)).values == {}


async def test_path_lookup_contacts_only_last_components_hashed_child() -> None:
    async with distributed() as bench:
        outer = await bench.mkdir("d")
        inner = await bench.mkdir("d/e")
        name = next(await bench.names_for(1, "d/e"))
        await bench.write(f"d/e/{name}", b"text")
        hint = [Loc(outer, ROOT_GFID, b"d"), Loc(inner, outer, b"e"), Loc(parent=inner, name=name.encode())]

        bench.plan.seen.clear()
        assert (await lookup_path(bench.top, bench.call, hint)).iatt.size == 4
        assert {child for child, _ in bench.plan.seen} == {"c1"}
        assert (await lookup_path(bench.top, bench.call, hint[:2])).iatt.gfid == inner
        assert await error_of(lookup_path(bench.top, bench.call, [*hint[:2], Loc(parent=inner, name=b"no")])) == (
            errno.ENOENT
        )
        await bench.rename("d/e", "moved")
        assert await error_of(lookup_path(bench.top, bench.call, hint)) == errno.ESTALE


async def test_unlink_behind_link_file_looks_up_each_child_once() -> None:
    async with distributed() as bench:
        old, new = next(await bench.names_for(0)), next(await bench.names_for(1))
        await bench.write(old, b"")
        await bench.rename(old, new)
        loc = Loc((await bench.find(new)).gfid, ROOT_GFID, new.encode())

        bench.plan.seen.clear()
        await bench.top.unlink(bench.call, loc)
        assert sorted(child for child, fop in bench.plan.seen if fop == "lookup") == ["c0", "c1", "c2"]
        assert bench.types_at(new) == {}


async def test_unlink_after_lookup_skips_lookup_on_data_child() -> None:
    async with distributed() as bench:
        name = next(await bench.names_for(1))
        await bench.write(name, b"")
        loc = Loc((await bench.find(name)).gfid, ROOT_GFID, name.encode())

        bench.plan.seen.clear()
        await bench.top.unlink(bench.call, loc)
        assert bench.plan.seen == [("c0", "lookup"), ("c2", "lookup"), ("c1", "unlink")]
        assert await error_of(bench.top.unlink(bench.call, loc)) == errno.ENOENT


@pytest.mark.parametrize("replacement", ["a file of another child", "a directory"])
async def test_unlink_acts_on_current_entry_not_cached_one(replacement: str) -> None:
    async with distributed() as bench, distributed(disks=bench.disks) as other:
        name, elsewhere = next(await bench.names_for(1)), next(await bench.names_for(0))
        await bench.write(name, b"seen")
        loc = Loc((await bench.find(name)).gfid, ROOT_GFID, name.encode())
        await other.rename(name, "moved")
        if replacement == "a directory":
            await other.mkdir(name)
        else:
            await other.write(elsewhere, b"")
            await other.rename(elsewhere, name)

        assert await error_of(bench.top.unlink(bench.call, loc)) == (
            errno.EISDIR if replacement == "a directory" else None
        )
        assert await other.tree() == {"moved": b"seen", **({name: None} if replacement == "a directory" else {})}
        assert not placement_violations(bench.disks)


class MalformedChild(Translator):
    """Lists one link file endlessly, and returns malformed layout and MDS xattrs."""

    async def readdirp(self, call: Call, fd: Fd, size: int, offset: int) -> Entries:
        iatt = Iatt(Gfid(b"g" * 16), Stat(st_mode=stat.S_IFREG | 0o1000))
        return Entries([Entry(b"f", 7, 8, iatt.gfid, iatt, {LINKTO_KEY: b"c0\0"})])

    async def lookup(self, call: Call, loc: Loc) -> LookedUp:
        reply = await self.child.lookup(call, loc)
        reply.xdata = {**(reply.xdata or {}), MDS_KEY: b"\xff" * 9, LAYOUT_KEY: b"\xff" * 16}
        return reply


async def test_malformed_child_replies_cause_no_crash_or_endless_listing() -> None:
    async with Graph(Distribute("dht", [Memory("c0"), MalformedChild("c1", [Memory("m")])])) as graph:
        call, fd = Call(), Fd(ROOT_GFID, is_dir=True)
        assert (await graph.top.lookup(call, ROOT_LOC)).iatt.is_dir
        await graph.top.opendir(call, ROOT_LOC, fd)
        assert await error_of(graph.top.readdir(call, fd, 4096, 0)) == errno.EIO


async def test_readdir_works_on_child_that_refuses_readdirp() -> None:
    """A GlusterFS brick refuses readdirp on its heal index directories."""
    memory = Memory("m")
    child = FaultInjector("c0", [memory])
    child.watch(lambda moment: failing(errno.EINVAL) if moment.fop == "readdirp" else OK)
    async with Graph(Distribute("dht", [child])) as graph:
        call, fd = Call(), Fd(ROOT_GFID, is_dir=True)
        await memory.mkdir(call.with_xdata({"gfid-req": b"d" * 16}), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)
        await graph.top.opendir(call, ROOT_LOC, fd)
        assert b"d" in {entry.name for entry in (await graph.top.readdir(call, fd, 4096, 0)).entries}


async def test_listing_is_complete_when_bricks_honor_page_size() -> None:
    bricks = [ExactPages(f"c{number}", [Memory(f"m{number}")]) for number in range(2)]
    async with Graph(Distribute("dht", bricks)) as graph:
        top, names, listed = graph.top, {b"n%d" % number for number in range(300)}, list[Entry]()
        for name in names:
            create_call = Call(xdata={"gfid-req": name.ljust(16, b".")})
            await top.mknod(create_call, Loc(parent=ROOT_GFID, name=name), stat.S_IFREG | 0o600, 0, 0)
        await top.opendir(Call(), ROOT_LOC, fd := Fd(ROOT_GFID, is_dir=True))
        while page := (await top.readdirp(Call(), fd, 4096, listed[-1].offset if listed else 0)).entries:
            listed += page
        assert sorted(entry.name for entry in listed) == sorted(names)


@pytest.mark.parametrize(("page_bytes", "expected"), [(4096, [3, 3, 3, 3]), (30, [3, 5, 5, 5])])
async def test_each_listing_page_returns_current_attributes(page_bytes: int, expected: list[int]) -> None:
    """This includes a file that is not on its hashed child, which is read early and returned last.

    Entries that fit into one page are returned together, from any number of children.
    """
    async with distributed() as bench:
        on0, on1, on2 = [await bench.names_for(child) for child in range(3)]
        names, old, moved = [next(on0), next(on1), next(on2)], next(on0), next(on1)
        for name in (*names, old):
            await bench.write(name, b"old")
        await bench.rename(old, moved)
        fd, sizes, offset = await bench.open_root(), list[int](), 0
        while page := (await bench.top.readdirp(bench.call, fd, page_bytes, offset)).entries:
            sizes += [entry.iatt.size for entry in page if entry.iatt is not None]
            offset = page[-1].offset
            for name in (*names, moved):
                await bench.write(name, b"newer")
        assert sizes == expected


async def test_child_lost_during_listing_gives_enotconn_after_other_entries() -> None:
    async with distributed() as bench:
        on0, on1 = [next(await bench.names_for(child)) for child in range(2)]
        for name in (on0, on1):
            await bench.write(name, b"")
        fd = await bench.open_root()
        bench.children[1].go_down()
        (first,) = (await bench.top.readdirp(bench.call, fd, 4096, 0)).entries
        assert first.name == on0.encode()
        assert await error_of(bench.top.readdirp(bench.call, fd, 4096, first.offset)) == errno.ENOTCONN


async def test_file_io_on_directory_fd_fails_with_eisdir() -> None:
    async with distributed() as bench:
        fd = await bench.open_root()
        assert await error_of(bench.top.ftruncate(bench.call, fd, 0)) == errno.EISDIR
        assert await error_of(bench.top.readv(bench.call, fd, 1, 0)) == errno.EISDIR


async def test_statfs_sums_blocks_of_all_children() -> None:
    async with distributed() as bench:
        spaces = [(await child.statfs(bench.call, ROOT_LOC)).blocks for child in bench.children]
        assert (await bench.top.statfs(bench.call, ROOT_LOC)).blocks == sum(spaces)


async def test_custom_temporary_name_patterns_control_hashing() -> None:
    async with distributed(rsync_names="none", extra_names=r"^(.+)~$") as bench:
        assert bench.top.dht.hash_of(b"a.txt~") == bench.top.dht.hash_of(b"a.txt")
        assert bench.top.dht.hash_of(b".a.txt.Xy12zz") != bench.top.dht.hash_of(b"a.txt")


async def test_decommissioned_child_gets_no_files_in_new_directories() -> None:
    async with distributed(leaving="c1") as bench:
        await bench.mkdir("d")
        for number in range(20):
            await bench.write(f"d/{number}", b"")
        assert {child for number in range(20) for child in bench.types_at(f"d/{number}")} == {0, 2}


async def test_single_child_is_passed_through_without_layout() -> None:
    async with distributed(1) as bench:
        assert bench.top.readv == bench.children[0].readv
        await bench.write("f", b"text")
        assert "trusted.glusterfs.dht" not in bench.disks[0].root.xattrs


async def test_unlinked_open_file_stays_readable_and_writable() -> None:
    async with distributed() as bench:
        fd = await bench.create("f")
        await bench.unlink("f")
        await bench.top.writev(bench.call, fd, b"text", 0)
        await bench.top.ftruncate(bench.call, fd, 2)
        await bench.top.fsetxattr(bench.call, fd, {"user.a": b"1"})
        assert bytes((await bench.top.readv(bench.call, fd, 9, 0)).data) == b"te"


async def test_new_files_avoid_nearly_full_child() -> None:
    disks = [MemoryStore(), MemoryStore(), MemoryStore()]
    children = [
        FaultyBrick(f"c{number}", (Memory(f"m{number}", store=store, size_limit=1 << 20),))
        for number, store in enumerate(disks)
    ]
    async with Graph(Distribute("dht", children)) as graph:
        bench = Bench(graph, graph.top, children, disks, children[0].plan)
        on1 = await bench.names_for(1)
        await bench.write(next(on1), bytes(1000 << 10))
        await bench.write(early := next(on1), b"text")
        assert bench.types_at(early) == {1: "file"}

        graph.top.dht.free_space._asked = float("-inf")
        await bench.write(late := next(on1), b"text")
        places = bench.types_at(late)
        assert places.pop(1) == "link"
        assert list(places.values()) == ["file"]
        assert await bench.read(late) == b"text"
        await bench.symlink("target", next(on1))
        await bench.mkdir("d")
        for number in range(20):
            await bench.write(f"d/{number}", b"")
            assert 1 not in bench.types_at(f"d/{number}")
        assert not placement_violations(disks)


@pytest.mark.both_loops
async def test_entry_operation_sends_all_unlocks_before_returning() -> None:
    """The caller may stop its event loop then, and wait for another client that needs the locks."""
    async with distributed() as bench:
        old, new = next(await bench.names_for(0)), next(await bench.names_for(1))
        await bench.write(old, b"x")
        for child in bench.children:
            child.jitter = Random(1)
        for change in (partial(bench.rename, old, new), partial(bench.unlink, new), partial(bench.mkdir, old)):
            await change()
            bench.plan.seen.clear()
            await anyio.wait_all_tasks_blocked()
            assert bench.plan.seen == []


async def test_failed_rename_over_directory_leaves_it_on_every_child():
    disks = [Memory("a"), Memory("b")]
    async with volgraph.open(Distribute("spread", disks)) as vol:
        await vol.makedirs("/d/inner")
        with pytest.raises(OSError, match="Invalid argument"):
            await vol.rename("/d", "/d/inner")

        assert all("/d/inner" in disk.store.image() for disk in disks)

"""Files are where GlusterFS's clients look for them: on the child that their name is hashed to, or behind a link
file."""

import errno
import stat
from functools import partial
from random import Random

import anyio
import pytest

import volgraph
from tests.support.cluster.distribute_bench import Bench, breaches, distributed
from tests.support.cluster.unify_bench import Gate, error_of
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
    fail,
)
from volgraph.graph.features import lookup_path
from volgraph.translators import Distribute, Memory
from volgraph.translators.cluster.distribute.layout import LAYOUT_KEY, LINKTO_KEY
from volgraph.translators.cluster.distribute.members import MDS_KEY
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def test_a_file_goes_where_its_name_is_hashed_to() -> None:
    async with distributed() as bench:
        for child in range(3):
            for name, _ in zip(await bench.names_for(child), range(5), strict=False):
                await bench.write(name, b"text")
                assert bench.on(name) == {child: "file"}
        assert not breaches(bench.disks)


async def test_renames_and_hard_links_leave_link_files_as_glusterfs_does() -> None:
    async with distributed() as bench:
        on0, on1, on2 = [await bench.names_for(child) for child in range(3)]
        r1, r4, r0 = next(on0), next(on1), next(on2)
        await bench.write(r1, b"text")

        await bench.rename(r1, r4)
        assert (bench.on(r1), bench.on(r4)) == ({}, {0: "file", 1: "link"})
        await bench.link(r4, r0)
        assert bench.on(r0) == {0: "file", 2: "link"}
        assert not breaches(bench.disks)
        await bench.unlink(r4)
        assert (bench.on(r4), bench.on(r0)) == ({}, {0: "file", 2: "link"})
        await bench.rename(r0, r1)
        assert (bench.on(r0), bench.on(r1)) == ({}, {0: "file"})
        await bench.write(r0, b"replaced")
        await bench.rename(r1, r0)
        assert (bench.on(r1), bench.on(r0)) == ({}, {0: "file", 2: "link"})
        assert await bench.tree() == {r0: b"text"}
        assert not breaches(bench.disks)


async def test_a_file_without_its_link_file_is_found_and_gets_a_new_one() -> None:
    async with distributed() as bench:
        old, new = next(await bench.names_for(0)), next(await bench.names_for(1))
        await bench.write(old, b"text")
        await bench.rename(old, new)
        await bench.gates[1].child.unlink(bench.call, Loc(parent=ROOT_GFID, name=new.encode()))
        assert bench.on(new) == {0: "file"}

        assert await bench.read(new) == b"text"
        assert bench.on(new) == {0: "file", 1: "link"}
        assert list(await bench.entries()) == [new]


async def test_a_link_file_that_leads_nowhere_is_in_nobodys_way() -> None:
    async with distributed() as bench:
        old, new = next(await bench.names_for(0)), next(await bench.names_for(1))
        await bench.mkdir("d")
        await bench.write(old, b"text")
        await bench.rename(old, new)
        await bench.gates[0].child.unlink(bench.call, Loc(parent=ROOT_GFID, name=new.encode()))
        assert bench.on(new) == {1: "link"}

        assert await error_of(bench.find(new)) == errno.ENOENT
        assert list(await bench.entries()) == ["d"]
        await bench.write(new, b"new")
        assert bench.on(new) == {1: "file"}
        assert not breaches(bench.disks)


async def test_a_directory_with_link_files_that_lead_nowhere_can_be_removed() -> None:
    async with distributed() as bench:
        directory = await bench.mkdir("d")
        old, new = next(await bench.names_for(0, "d")), next(await bench.names_for(1, "d"))
        await bench.write(f"d/{old}", b"text")
        await bench.rename(f"d/{old}", f"d/{new}")
        assert await error_of(bench.rmdir("d")) == errno.ENOTEMPTY
        assert not breaches(bench.disks)
        await bench.gates[0].child.unlink(bench.call, Loc(parent=directory, name=new.encode()))

        await bench.rmdir("d")
        assert await bench.tree() == {}
        assert not breaches(bench.disks)


async def test_a_directory_is_on_all_children_with_one_copy_that_counts() -> None:
    async with distributed() as bench:
        await bench.mkdir("d")
        await bench.mkdir("d/e", 0o700)
        await bench.chmod("d", 0o750)
        await bench.top.setxattr(bench.call, Loc((await bench.find("d")).gfid), {"user.colour": b"red"})

        assert bench.on("d/e") == dict.fromkeys(range(3), "directory")
        assert [store.image()["/d"].xattrs["user.colour"] for store in bench.disks] == [b"red"] * 3
        assert not breaches(bench.disks)
        await bench.rename("d", "moved")
        assert bench.on("moved/e") == dict.fromkeys(range(3), "directory")
        assert not breaches(bench.disks)


async def test_a_name_is_made_once_though_a_link_file_is_missing() -> None:
    async with distributed() as bench:
        old, new = next(await bench.names_for(0)), next(await bench.names_for(1))
        await bench.write(old, b"text")
        await bench.rename(old, new)
        await bench.gates[1].child.unlink(bench.call, Loc(parent=ROOT_GFID, name=new.encode()))

        assert await error_of(bench.create(new)) == errno.EEXIST
        assert await error_of(bench.mkdir(new)) == errno.EEXIST
        await bench.write(new, b"overwritten")
        assert bench.on(new) == {0: "file", 1: "link"}


async def test_a_name_that_was_just_found_free_is_made_without_asking_all_children_again() -> None:
    async with distributed() as bench:
        one, two = next(await bench.names_for(0)), next(await bench.names_for(1))
        assert await error_of(bench.find(one)) == errno.ENOENT
        bench.plan.seen.clear()
        await bench.write(one, b"text")
        assert {child for child, _ in bench.plan.seen} == {"c0"}

        assert await error_of(bench.find(two)) == errno.ENOENT
        await bench.rename(one, two)  # another client, as far as this name is concerned
        assert await error_of(bench.create(two)) == errno.EEXIST
        assert not breaches(bench.disks)


async def test_a_file_on_a_child_that_is_not_in_the_spec_is_no_free_name() -> None:
    """Other clients know a new child before this one."""
    async with distributed() as bench:
        old, new = next(await bench.names_for(0)), next(await bench.names_for(1))
        await bench.write(old, b"text")
        await bench.rename(old, new)
        link = Loc((await bench.find(new)).gfid)
        await bench.gates[0].child.unlink(bench.call, Loc(parent=ROOT_GFID, name=new.encode()))
        await bench.gates[1].child.setxattr(bench.call, link, {LINKTO_KEY: b"c9\0"})

        for attempt in (bench.find(new), bench.create(new), bench.unlink(new), bench.mkdir(new)):
            assert await error_of(attempt) == errno.EIO
        assert list(await bench.entries()) == [new]
        assert bench.on(new) == {1: "link"}


async def test_what_the_distribute_keeps_for_itself_is_hidden() -> None:
    async with distributed() as bench:
        loc = Loc(await bench.mkdir("d"))
        for key in ("trusted.glusterfs.dht", "trusted.glusterfs.dht.mds"):
            assert await error_of(bench.top.getxattr(bench.call, loc, key)) == errno.ENODATA
            assert await error_of(bench.top.setxattr(bench.call, loc, {key: b"1"})) == errno.EPERM
        assert (await bench.top.getxattr(bench.call, loc, None)).values == {}


async def test_a_path_is_looked_up_by_the_child_that_its_last_name_belongs_to() -> None:
    async with distributed() as bench:
        outer = await bench.mkdir("d")
        inner = await bench.mkdir("d/e")
        name = next(await bench.names_for(1, "d/e"))
        await bench.write(f"d/e/{name}", b"text")
        way = [Loc(outer, ROOT_GFID, b"d"), Loc(inner, outer, b"e"), Loc(parent=inner, name=name.encode())]

        bench.plan.seen.clear()
        assert (await lookup_path(bench.top, bench.call, way)).iatt.size == 4
        assert {child for child, _ in bench.plan.seen} == {"c1"}
        assert (await lookup_path(bench.top, bench.call, way[:2])).iatt.gfid == inner
        assert await error_of(lookup_path(bench.top, bench.call, [*way[:2], Loc(parent=inner, name=b"no")])) == (
            errno.ENOENT
        )
        await bench.rename("d/e", "moved")
        assert await error_of(lookup_path(bench.top, bench.call, way)) == errno.ESTALE


async def test_a_file_behind_a_link_file_is_looked_up_once_to_be_removed() -> None:
    async with distributed() as bench:
        old, new = next(await bench.names_for(0)), next(await bench.names_for(1))
        await bench.write(old, b"")
        await bench.rename(old, new)
        loc = Loc((await bench.find(new)).gfid, ROOT_GFID, new.encode())

        bench.plan.seen.clear()
        await bench.top.unlink(bench.call, loc)
        assert sorted(child for child, fop in bench.plan.seen if fop == "lookup") == ["c0", "c1", "c2"]
        assert bench.on(new) == {}


async def test_a_file_that_was_just_found_is_looked_for_only_on_the_other_children_to_be_removed() -> None:
    async with distributed() as bench:
        name = next(await bench.names_for(1))
        await bench.write(name, b"")
        loc = Loc((await bench.find(name)).gfid, ROOT_GFID, name.encode())

        bench.plan.seen.clear()
        await bench.top.unlink(bench.call, loc)
        assert bench.plan.seen == [("c0", "lookup"), ("c2", "lookup"), ("c1", "unlink")]
        assert await error_of(bench.top.unlink(bench.call, loc)) == errno.ENOENT


@pytest.mark.parametrize("since", ["a file of another child", "a directory"])
async def test_an_unlink_acts_on_what_has_the_name_now(since: str) -> None:
    async with distributed() as bench, distributed(disks=bench.disks) as other:
        name, elsewhere = next(await bench.names_for(1)), next(await bench.names_for(0))
        await bench.write(name, b"seen")
        loc = Loc((await bench.find(name)).gfid, ROOT_GFID, name.encode())
        await other.rename(name, "moved")
        if since == "a directory":
            await other.mkdir(name)
        else:
            await other.write(elsewhere, b"")
            await other.rename(elsewhere, name)

        assert await error_of(bench.top.unlink(bench.call, loc)) == (errno.EISDIR if since == "a directory" else None)
        assert await other.tree() == {"moved": b"seen", **({name: None} if since == "a directory" else {})}
        assert not breaches(bench.disks)


class Liar(Translator):
    """Lists one link file without end, and answers marks of an impossible length."""

    async def readdirp(self, call: Call, fd: Fd, size: int, offset: int) -> Entries:
        iatt = Iatt(Gfid(b"g" * 16), Stat(st_mode=stat.S_IFREG | 0o1000))
        return Entries([Entry(b"f", 7, 8, iatt.gfid, iatt, {LINKTO_KEY: b"c0\0"})])

    async def lookup(self, call: Call, loc: Loc) -> LookedUp:
        reply = await self.child.lookup(call, loc)
        reply.xdata = {**(reply.xdata or {}), MDS_KEY: b"\xff" * 9, LAYOUT_KEY: b"\xff" * 16}
        return reply


async def test_a_child_that_lies_does_no_harm() -> None:
    async with Graph(Distribute("dht", [Memory("c0"), Liar("c1", [Memory("m")])])) as graph:
        call, fd = Call(), Fd(ROOT_GFID, is_dir=True)
        assert (await graph.top.lookup(call, ROOT_LOC)).iatt.is_dir
        await graph.top.opendir(call, ROOT_LOC, fd)
        assert await error_of(graph.top.readdir(call, fd, 4096, 0)) == errno.EIO


class NamesAlone(Translator):
    """As a brick of GlusterFS lists the directories that tell what copies have missed."""

    async def readdirp(self, call: Call, fd: Fd, size: int, offset: int) -> Entries:
        raise fail(errno.EINVAL)


async def test_a_directory_that_has_names_alone_is_listed() -> None:
    memory = Memory("m")
    async with Graph(Distribute("dht", [NamesAlone("c0", [memory])])) as graph:
        call, fd = Call(), Fd(ROOT_GFID, is_dir=True)
        await memory.mkdir(call.with_xdata({"gfid-req": b"d" * 16}), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)
        await graph.top.opendir(call, ROOT_LOC, fd)
        assert b"d" in {entry.name for entry in (await graph.top.readdir(call, fd, 4096, 0)).entries}


async def test_a_listing_of_bricks_that_keep_to_its_size_has_all_names() -> None:
    bricks = [ExactPages(f"c{number}", [Memory(f"m{number}")]) for number in range(2)]
    async with Graph(Distribute("dht", bricks)) as graph:
        top, names, listed = graph.top, {b"n%d" % number for number in range(300)}, list[Entry]()
        for name in names:
            making = Call(xdata={"gfid-req": name.ljust(16, b".")})
            await top.mknod(making, Loc(parent=ROOT_GFID, name=name), stat.S_IFREG | 0o600, 0, 0)
        await top.opendir(Call(), ROOT_LOC, fd := Fd(ROOT_GFID, is_dir=True))
        while page := (await top.readdirp(Call(), fd, 4096, listed[-1].offset if listed else 0)).entries:
            listed += page
        assert sorted(entry.name for entry in listed) == sorted(names)


@pytest.mark.parametrize(("page_bytes", "as_told"), [(4096, [3, 3, 3, 3]), (30, [3, 5, 5, 5])])
async def test_each_part_of_a_listing_tells_the_attributes_of_now(page_bytes: int, as_told: list[int]) -> None:
    """Also of a file that is not where its name is hashed to: it is met early and told last. Names that have room in
    one page are told together, of however many children."""
    async with distributed() as bench:
        on0, on1, on2 = [await bench.names_for(child) for child in range(3)]
        names, old, moved = [next(on0), next(on1), next(on2)], next(on0), next(on1)
        for name in (*names, old):
            await bench.write(name, b"old")
        await bench.rename(old, moved)
        fd, sizes, offset = await bench.opened_directory(), list[int](), 0
        while page := (await bench.top.readdirp(bench.call, fd, page_bytes, offset)).entries:
            sizes += [entry.iatt.size for entry in page if entry.iatt is not None]
            offset = page[-1].offset
            for name in (*names, moved):
                await bench.write(name, b"newer")
        assert sizes == as_told


async def test_a_child_that_goes_during_a_listing_is_missed_after_the_names_of_the_others() -> None:
    async with distributed() as bench:
        on0, on1 = [next(await bench.names_for(child)) for child in range(2)]
        for name in (on0, on1):
            await bench.write(name, b"")
        fd = await bench.opened_directory()
        bench.gates[1].turn(False)
        (first,) = (await bench.top.readdirp(bench.call, fd, 4096, 0)).entries
        assert first.name == on0.encode()
        assert await error_of(bench.top.readdirp(bench.call, fd, 4096, first.offset)) == errno.ENOTCONN


async def test_an_open_directory_is_no_file() -> None:
    async with distributed() as bench:
        fd = await bench.opened_directory()
        assert await error_of(bench.top.ftruncate(bench.call, fd, 0)) == errno.EISDIR
        assert await error_of(bench.top.readv(bench.call, fd, 1, 0)) == errno.EISDIR


async def test_space_is_summed() -> None:
    async with distributed() as bench:
        spaces = [(await gate.statfs(bench.call, ROOT_LOC)).blocks for gate in bench.gates]
        assert (await bench.top.statfs(bench.call, ROOT_LOC)).blocks == sum(spaces)


async def test_other_patterns_of_temporary_names_are_hashed_as_told() -> None:
    async with distributed(rsync_names="none", extra_names=r"^(.+)~$") as bench:
        assert bench.top.dht.hash_of(b"a.txt~") == bench.top.dht.hash_of(b"a.txt")
        assert bench.top.dht.hash_of(b".a.txt.Xy12zz") != bench.top.dht.hash_of(b"a.txt")


async def test_a_child_that_is_to_leave_gets_no_files_in_new_directories() -> None:
    async with distributed(leaving="c1") as bench:
        await bench.mkdir("d")
        for number in range(20):
            await bench.write(f"d/{number}", b"")
        assert {child for number in range(20) for child in bench.on(f"d/{number}")} == {0, 2}


async def test_an_only_child_answers_itself() -> None:
    async with distributed(1) as bench:
        assert bench.top.readv == bench.gates[0].readv
        await bench.write("f", b"text")
        assert "trusted.glusterfs.dht" not in bench.disks[0].root.xattrs


async def test_an_open_file_outlives_its_name() -> None:
    async with distributed() as bench:
        fd = await bench.create("f")
        await bench.unlink("f")
        await bench.top.writev(bench.call, fd, b"text", 0)
        await bench.top.ftruncate(bench.call, fd, 2)
        await bench.top.fsetxattr(bench.call, fd, {"user.a": b"1"})
        assert bytes((await bench.top.readv(bench.call, fd, 9, 0)).data) == b"te"


async def test_new_files_keep_away_from_a_child_that_is_nearly_full() -> None:
    disks = [MemoryStore(), MemoryStore(), MemoryStore()]
    gates = [
        Gate(f"c{number}", (Memory(f"m{number}", store=store, size_limit=1 << 20),))
        for number, store in enumerate(disks)
    ]
    async with Graph(Distribute("dht", gates)) as graph:
        bench = Bench(graph, graph.top, gates, disks, gates[0].plan)
        on1 = await bench.names_for(1)
        await bench.write(next(on1), bytes(1000 << 10))
        await bench.write(early := next(on1), b"text")
        assert bench.on(early) == {1: "file"}

        graph.top.dht.free_space._asked = float("-inf")
        await bench.write(late := next(on1), b"text")
        places = bench.on(late)
        assert places.pop(1) == "link"
        assert list(places.values()) == ["file"]
        assert await bench.read(late) == b"text"
        await bench.symlink("target", next(on1))
        await bench.mkdir("d")
        for number in range(20):
            await bench.write(f"d/{number}", b"")
            assert 1 not in bench.on(f"d/{number}")
        assert not breaches(disks)


@pytest.mark.both_loops
async def test_no_unlock_is_left_to_send_when_a_change_is_answered() -> None:
    """The caller may stop its event loop then, and wait for another client that needs the locks."""
    async with distributed() as bench:
        old, new = next(await bench.names_for(0)), next(await bench.names_for(1))
        await bench.write(old, b"x")
        for gate in bench.gates:
            gate.dither = Random(1)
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

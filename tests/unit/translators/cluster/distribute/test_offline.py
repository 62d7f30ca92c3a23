"""The files of an offline child give errors, and never appear removed. Its directories are healed on return."""

import errno
from argparse import Namespace
from collections.abc import Awaitable, Callable
from contextlib import aclosing

import pytest

import volgraph
from tests.support.cluster.distribute_bench import Bench, distributed, placement_violations
from tests.support.cluster.unify_bench import FaultyBrick, error_of
from volgraph.cli.common import VolumePath
from volgraph.cli.files import ls
from volgraph.graph import ROOT_GFID, ROOT_LOC, ChildDown, ChildUp, Fd, Loc, NewAttributes, State, host
from volgraph.translators import Distribute, Memory
from volgraph.translators.storage.memory import MemoryStore

pytestmark = pytest.mark.anyio

type Names = dict[str, str]


async def populate(bench: Bench) -> Names:
    """Populate the volume, and return used and free names by role and hashed child. Child 2 will go offline."""
    found: Names = {}
    for child in range(3):
        names = await bench.names_for(child)
        found[f"on{child}"], found[f"new{child}"], found[f"moved{child}"] = (next(names) for _ in range(3))
    for number in range(3):
        await bench.write(found[f"on{number}"], b"text")
    await bench.mkdir("d")
    await bench.mkdir("empty")
    await bench.write("d/f", b"text")
    first_name = found["new0"]
    await bench.write(first_name, b"text")
    await bench.rename(first_name, found["moved2"])
    return found


FAILS: dict[str, Callable[[Bench, Names], Awaitable[object]]] = {
    "lookup of its file": lambda bench, names: bench.find(names["on2"]),
    "lookup of a free name hashed to it": lambda bench, names: bench.find(names["new2"]),
    "open": lambda bench, names: bench.open(names["on2"]),
    "create": lambda bench, names: bench.write(names["new2"], b"x"),
    "unlink": lambda bench, names: bench.unlink(names["on2"]),
    "rename": lambda bench, names: bench.rename(names["on0"], names["new2"]),
    "list": lambda bench, names: bench.entries(),
    "rmdir": lambda bench, names: bench.rmdir("empty"),
    "rename of a directory": lambda bench, names: bench.rename("d", "new"),
}
SUCCEEDS: dict[str, Callable[[Bench, Names], Awaitable[object]]] = {
    "read": lambda bench, names: bench.read(names["on0"]),
    "write": lambda bench, names: bench.write(names["on1"], b"x"),
    "create": lambda bench, names: bench.write(names["new1"], b"x"),
    "a file whose link file is offline": lambda bench, names: bench.read(names["moved2"]),
    "unlink": lambda bench, names: bench.unlink(names["on0"]),
    "rename": lambda bench, names: bench.rename(names["on0"], names["new1"]),
    "link": lambda bench, names: bench.link(names["on0"], names["new1"]),
    "statfs": lambda bench, names: bench.top.statfs(bench.call, ROOT_LOC),
}


@pytest.mark.parametrize("operation", FAILS)
async def test_fops_needing_offline_child_fail_cleanly_with_enotconn(operation: str) -> None:
    async with distributed() as bench:
        names = await populate(bench)
        tree = await bench.tree()
        bench.children[2].go_down()
        assert await error_of(FAILS[operation](bench, names)) == errno.ENOTCONN
        bench.children[2].come_up()
        assert await bench.tree() == tree
        assert not placement_violations(bench.disks)


@pytest.mark.parametrize("operation", SUCCEEDS)
async def test_fops_not_needing_offline_child_succeed(operation: str) -> None:
    async with distributed() as bench:
        names = await populate(bench)
        bench.children[2].go_down()
        await SUCCEEDS[operation](bench, names)
        bench.children[2].come_up()
        await bench.tree()
        assert not placement_violations(bench.disks)


async def test_readdir_returns_reachable_entries_before_enotconn() -> None:
    async with distributed() as bench:
        names = await populate(bench)
        bench.children[2].go_down()
        fd = await bench.open_root()
        listed, offset = set(), 0
        with pytest.raises(OSError, match="c2 is offline and may have more") as caught:
            while page := (await bench.top.readdir(bench.call, fd, 1 << 16, offset)).entries:
                listed |= {entry.name.decode() for entry in page}
                offset = page[-1].offset
        assert caught.value.errno == errno.ENOTCONN
        assert {names["on0"], names["on1"], names["moved2"], "d"} <= listed


async def test_lookup_creates_directories_that_child_missed() -> None:
    async with distributed() as bench:
        names = await populate(bench)
        bench.children[2].go_down()
        made = names["new0"]
        await bench.mkdir(made, 0o700)
        await bench.mkdir(f"{made}/below")
        await bench.write(f"{made}/f", b"text")
        await bench.chmod(made, 0o711)
        bench.children[2].come_up()

        await bench.tree()
        assert bench.types_at(f"{made}/below") == dict.fromkeys(range(3), "directory")
        assert not placement_violations(bench.disks)
        for number in range(20):
            await bench.write(f"{made}/{number}", b"")
        assert not placement_violations(bench.disks)


async def test_lookup_heals_directory_attributes_that_child_missed() -> None:
    """As in GlusterFS, the directory's MDS child must be online. Otherwise two changes could conflict."""
    async with distributed() as bench:
        await bench.mkdir("d")
        loc = Loc((await bench.find("d")).gfid)
        mds = bench.top.dht.known[loc.gfid].mds
        for child in bench.top.children:
            child.go_down()
            if child is mds:
                assert await error_of(bench.chmod("d", 0o700)) == errno.ENOTCONN
            else:
                await bench.top.setattr(bench.call, loc, NewAttributes(mode=0o711, mtime_ns=12345))
            child.come_up()
            await bench.find("d")
            assert not placement_violations(bench.disks)
        iatt = await bench.find("d")
        assert (iatt.mode & 0o7777, iatt.mtime_ns) == (0o711, 12345)


async def test_lookup_heals_directory_xattrs_that_child_missed() -> None:
    async with distributed() as bench:
        await bench.mkdir("d")
        loc = Loc((await bench.find("d")).gfid)
        mds = bench.top.dht.known[loc.gfid].mds
        other = next(child for child in bench.children if child is not mds)
        await bench.top.setxattr(bench.call, loc, {"user.old": b"1", "user.stays": b"1"})
        other.go_down()
        await bench.top.setxattr(bench.call, loc, {"user.new": b"2"})
        await bench.top.removexattr(bench.call, loc, "user.old")
        other.come_up()

        await bench.find("d")
        kept = [store.image()["/d"].xattrs for store in bench.disks]
        assert kept == [{"user.new": b"2", "user.stays": b"1"}] * 3
        assert not placement_violations(bench.disks)


async def test_distribute_is_up_while_any_child_is() -> None:
    async with distributed() as bench:
        events: list[str] = []
        bench.top.rise = lambda event, rise=bench.top.rise: (events.append(type(event).__name__), rise(event))[0]  # type: ignore[method-assign]
        for child in bench.children:
            child.go_down()
        assert (bench.top.state, bench.top.down_reason) == (State.DOWN, "c0, c1, c2 are offline")
        bench.children[1].come_up()
        assert bench.top.state is State.UP
        assert events == ["ChildChanged", "ChildChanged", ChildDown.__name__, ChildUp.__name__]


async def test_new_volume_needs_all_children_to_assign_layout() -> None:
    disks = [MemoryStore() for _ in range(3)]
    async with distributed(disks=disks, offline=[0]) as bench:
        assert await error_of(bench.write("f", b"")) == errno.ENOTCONN
        bench.children[0].come_up()
        await bench.write("f", b"")
        assert not placement_violations(disks)


async def test_scandir_yields_reachable_entries_then_raises_enotconn() -> None:
    children = [FaultyBrick(f"c{number}", (Memory(f"m{number}"),)) for number in range(3)]
    async with volgraph.open(Distribute("dht", children)) as vol:
        names = {f"{number}" for number in range(12)}
        for name in names:
            await vol.write_bytes(f"/{name}", b"")
        children[1].go_down()
        seen = set()
        with pytest.raises(OSError, match="c1 is offline") as caught:
            async for entry in vol.scandir("/"):
                seen.add(entry.name)
        assert (caught.value.errno, caught.value.filename) == (errno.ENOTCONN, "/")
        assert seen < names
        assert seen
        with pytest.raises(OSError, match="c1 is offline"):
            await vol.listdir("/")


async def test_duplicate_name_gives_enotconn_while_hashed_child_is_offline() -> None:
    """An interrupted rename left the replaced file on child 2. Only child 0 can show which file is current."""
    async with distributed() as bench:
        name, made = next(await bench.names_for(0)), next(await bench.names_for(1))
        await bench.write(made, b"new")
        await bench.rename(made, name)
        await bench.children[2].mknod(bench.call_with_gfid(), Loc(parent=ROOT_GFID, name=name.encode()), 0o100644, 0, 0)
        bench.children[0].go_down()
        for attempt in (bench.find(name), bench.unlink(name), bench.rename(name, made)):
            assert await error_of(attempt) == errno.ENOTCONN
        bench.children[0].come_up()
        assert await bench.read(name) == b"new"


async def test_listing_invents_no_attributes_for_file_on_offline_child(tmp_path, capsys) -> None:
    async with distributed() as bench:
        old, new = next(await bench.names_for(0)), next(await bench.names_for(1))
        vol = volgraph.Volume(bench.graph)
        await vol.write_bytes(f"/{old}", b"data")
        await vol.rename(f"/{old}", f"/{new}")
        st = await vol.stat(f"/{new}")
        bench.children[0].go_down()
        async with aclosing(vol.scandir("/")) as entries:
            entry = await anext(entries)
        assert (entry.name, entry.is_file(), entry.has_attributes) == (new, True, False)
        with pytest.raises(OSError, match="Its disk is offline"):
            entry.stat()
        with pytest.raises(OSError, match="may have more"):
            await ls(Namespace(places=[], l=True, N=False), vol, VolumePath("v.vol", "/"))
        assert capsys.readouterr().out.split() == ["-?????????", *"????", new]

        await vol.copy_out("/", tmp_path / "out", on_error=lambda _: bench.children[0].come_up())
        copied = (tmp_path / "out" / new).stat()
        assert (copied.st_size, copied.st_mtime_ns) == (4, st.st_mtime_ns)
        assert copied.st_mode == (0o100666 if host.IS_WINDOWS else st.st_mode)


ON_AN_OBJECT = [
    *[("lookup",), ("stat",), ("statfs",), ("access", 4), ("readlink", 100), ("setattr", NewAttributes(mode=0o700))],
    *[("getxattr", "user.a"), ("setxattr", {"user.a": b""}), ("removexattr", "user.a")],
]
ON_A_LISTING = [("fstat",), ("readdir", 4096, 0), ("readdirp", 4096, 0), ("fsyncdir",), ("fgetxattr", "user.a")]
ON_AN_OPEN_FILE = [("fstat",), ("readv", 1, 0), ("writev", b"x", 0), ("fsync",), ("flush",), ("seek", 0, 0)]


@pytest.mark.parametrize("is_known", [True, False])
async def test_every_fop_fails_with_enotconn_when_all_children_offline(is_known: bool) -> None:
    async with distributed() as bench:
        top, call = bench.top, bench.call
        directory = await bench.mkdir("d")
        file, listing = await bench.create("d/f"), await bench.open_root()
        if not is_known:
            for gfid in (ROOT_GFID, directory, file.gfid):
                top.dht.known.forget(gfid)
        for child in bench.children:
            child.go_down()
        old, new = Loc(parent=directory, name=b"f"), Loc(parent=directory, name=b"new")
        fops = [
            *[(fop, Loc(gfid), *more) for gfid in (directory, file.gfid) for fop, *more in ON_AN_OBJECT],
            *[(fop, fd, *more) for fd in (listing, Fd(directory, is_dir=True)) for fop, *more in ON_A_LISTING],
            *[(fop, file, *more) for fop, *more in ON_AN_OPEN_FILE],
            ("opendir", Loc(directory), Fd(directory, is_dir=True)),
            ("open", Loc(file.gfid), 0, Fd(file.gfid)),
            ("create", new, 0, 0o644, 0, Fd()),
            ("mkdir", new, 0o755, 0),
            ("link", Loc(file.gfid), new),
            ("rename", old, new),
            *[(fop, old) for fop in ("lookup", "unlink", "rmdir")],
        ]
        for fop, *arguments in fops:
            assert await error_of(getattr(top, fop)(call, *arguments)) == errno.ENOTCONN, fop


async def test_directory_stat_ignores_child_that_missed_chmod() -> None:
    async with distributed() as bench:
        name = next(await bench.names_for(1))
        gfid = await bench.mkdir(name, 0o755)
        bench.children[0].go_down()
        await bench.chmod(name, 0o700)
        bench.children[0].come_up()
        assert (await bench.top.stat(bench.call, Loc(gfid))).iatt.mode & 0o777 == 0o700

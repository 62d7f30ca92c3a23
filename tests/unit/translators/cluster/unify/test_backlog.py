"""While a child is offline, only I/O on its own files fails. Its backlog is replayed when it returns.

Files named `on0` are on the first child, and files named `on1` on the second.
"""

import errno
import os
from collections.abc import Awaitable, Callable
from random import Random

import pytest

import volgraph
from tests.support.cluster.unify_bench import (
    POPULATED_TREE,
    Bench,
    Disks,
    all_paths,
    error_of,
    placement_violations,
    populate_disks,
    tree_except,
    unified,
)
from volgraph.graph import ROOT_GFID, Fd, Gfid, Loc, NewAttributes
from volgraph.translators import Memory, Unify
from volgraph.translators.cluster.unify.backlog import BacklogEntry, LocationRecord

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def move_twice(bench: Bench) -> None:
    await bench.rename("on1", "g")
    await bench.rename("g", "empty/h")


async def remove_and_recreate(bench: Bench) -> None:
    await bench.unlink("on1")
    await bench.write("on1", b"new")


async def move_away_and_recreate(bench: Bench) -> None:
    await bench.rename("on1", "old")
    await bench.write("on1", b"new")


async def move_directory_and_recreate(bench: Bench) -> None:
    await bench.rename("d", "e")
    await bench.mkdir("d")
    await bench.write("d/on1", b"new")


async def move_into_a_new_directory(bench: Bench) -> None:
    await bench.mkdir("new")
    await bench.rename("on1", "new/on1")


async def swap(bench: Bench) -> None:
    await bench.rename("on1", "aside")
    await bench.rename("d/on1", "on1")
    await bench.rename("aside", "d/on1")


async def remove_all(bench: Bench) -> None:
    for path in ("d/on0", "d/on1"):
        await bench.unlink(path)
    await bench.rmdir("d")


async def move_then_remove(bench: Bench) -> None:
    await bench.rename("on1", "g")
    await bench.unlink("g")


type Step = Callable[[Bench], Awaitable[object]]
CHANGES: dict[str, tuple[Step, dict[str, object]]] = {
    "nothing": (all_paths, POPULATED_TREE),
    "rm": (lambda bench: bench.unlink("on1"), tree_except("on1")),
    "rm, and recreate": (remove_and_recreate, tree_except(on1=b"new")),
    "mv twice": (move_twice, tree_except("on1") | {"empty/h": b"on1"}),
    "mv, then rm": (move_then_remove, tree_except("on1")),
    "mv, and recreate": (move_away_and_recreate, tree_except(on1=b"new", old=b"on1")),
    "mv over it": (lambda bench: bench.rename("on0", "on1"), tree_except("on0", on1=b"on0")),
    "mv it over another": (lambda bench: bench.rename("on1", "on0"), tree_except("on1", on0=b"on1")),
    "mv it over another of its disk": (
        lambda bench: bench.rename("on1", "d/on1"),
        tree_except("on1") | {"d/on1": b"on1"},
    ),
    "swap two of its disk": (swap, tree_except(on1=b"d/on1") | {"d/on1": b"on1"}),
    "mv into a new directory": (move_into_a_new_directory, tree_except("on1") | {"new": None, "new/on1": b"on1"}),
    "mv a directory, and recreate": (
        move_directory_and_recreate,
        tree_except("d/on0") | {"d/on1": b"new", "e": None, "e/on0": b"d/on0", "e/on1": b"d/on1"},
    ),
    "mkdir": (lambda bench: bench.mkdir("new"), tree_except(new=None)),
    "rmdir": (lambda bench: bench.rmdir("empty"), tree_except("empty")),
    "rm -r": (remove_all, tree_except("d", "d/on0", "d/on1")),
}


@pytest.mark.parametrize("returns", ["back", "back for the next client"])
@pytest.mark.parametrize("operation", CHANGES)
async def test_entry_changes_during_outage_are_replayed_on_return(operation: str, returns: str) -> None:
    change, wanted = CHANGES[operation]
    disks = Disks.blank(2)
    await populate_disks(disks)
    async with unified(disks=disks, offline=[1]) as bench:
        await change(bench)
        assert await all_paths(bench) == sorted(wanted)
        if returns == "back":
            bench.children[1].come_up()
            await bench.refresh_members()
            assert await bench.tree() == wanted
    async with unified(disks=disks) as bench:
        await bench.refresh_members()
        assert await bench.tree() == wanted
        await bench.refresh_members()  # a file's move is replayed once a lookup has created its directory
        assert placement_violations(disks) == []


async def test_offline_file_reports_last_known_size_and_mtime() -> None:
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        for name in ("on0", "on1"):
            await bench.write(name, b"12345")
        before = await bench.find("on1")
    async with unified(disks=disks, offline=[1]) as bench:
        found = await bench.find("on1")
        assert (found.size, found.mtime_ns, found.mode) == (5, before.mtime_ns, before.mode)
        assert (await bench.top.stat(bench.call, Loc(found.gfid))).iatt.size == 5
        with pytest.raises(OSError, match="c1 is offline") as caught:
            await bench.read("on1")
        assert caught.value.errno == errno.ENOTCONN
        mirror_above = bench.call.with_xdata({"trusted.afr.dirty": 12})
        assert await error_of(bench.top.lookup(mirror_above, Loc(found.gfid))) == errno.ENOTCONN


async def test_offline_file_reports_size_from_last_fsync() -> None:
    """SQLite would not roll back from a journal that seems empty, and would expose half of a transaction."""
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        await bench.write("on0", b"")
        await bench.write("on1", b"")
        fd = Fd((await bench.find("on1")).gfid, os.O_RDWR)
        await bench.top.open(bench.call, Loc(fd.gfid), os.O_RDWR, fd)
        await bench.top.writev(bench.call, fd, b"12345", 0)
        await bench.top.fsync(bench.call, fd)
        bench.children[1].go_down()
        assert (await bench.find("on1")).size == 5
        bench.top.release(fd)


@pytest.mark.parametrize("name", [".volgraph-debts", ".volgraph-journal", ".volgraph-moving"])
async def test_reserved_names_are_refused_only_in_root(name: str) -> None:
    async with volgraph.open(Unify("pool", [Memory("a")], namespace=Memory("names"))) as vol:
        await vol.mkdir("d")
        await vol.write_bytes(f"d/{name}", b"elsewhere it is a name like any other")
        attempts = (vol.mkdir(name), vol.write_bytes(name, b""), vol.symlink("d", name), vol.mknod(name))
        for attempt in (*attempts, vol.link(f"d/{name}", name), vol.rename("d", name)):
            assert await error_of(attempt) == errno.EPERM
        assert await vol.listdir("/") == ["d"]


async def test_offline_file_without_location_record_is_listed_but_lookup_fails() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    for inode in disks.namespace.inodes.values():
        inode.xattrs.pop("trusted.volgraph.one.label", None)
    async with unified(disks=disks, offline=[1]) as bench:
        assert await all_paths(bench) == sorted(POPULATED_TREE)
        assert await error_of(bench.find("on1")) == errno.ENOTCONN
        await bench.unlink("on1")
        assert await all_paths(bench) == sorted(tree_except("on1"))
    async with unified(disks=disks) as bench:
        await bench.refresh_members()
        assert await bench.tree() == tree_except("on1")
        assert placement_violations(disks) == []


async def test_replayed_unlink_keeps_other_hard_link() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    async with unified(disks=disks) as bench:
        await bench.link("on1", "second")
    async with unified(disks=disks, offline=[1]) as bench:
        await bench.unlink("on1")
    async with unified(disks=disks) as bench:
        await bench.refresh_members()
        assert await bench.tree() == tree_except("on1", second=b"on1")
        assert placement_violations(disks) == []


async def test_chmod_during_outage_is_replayed() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    async with unified(disks=disks, offline=[1]) as bench:
        await bench.chmod("on1", 0o600)
        assert (await bench.find("on1")).mode & 0o777 == 0o600
    async with unified(disks=disks) as bench:
        await bench.refresh_members()
        assert disks.children[1].image()["/on1"].mode == 0o600
        assert placement_violations(disks) == []


async def test_replayed_rmdir_keeps_stray_file() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    async with unified(disks=disks) as bench:
        empty = (await bench.find("empty")).gfid
        await bench.children[1].mknod(bench.call_with_gfid(), Loc(parent=empty, name=b"stray"), 0o100644, 0, 0)
    async with unified(disks=disks, offline=[1]) as bench:
        await bench.rmdir("empty")
    async with unified(disks=disks) as bench:
        await bench.refresh_members()
        assert await bench.tree() == tree_except("empty")
        assert "/empty/stray" in disks.children[1].image()
        assert [text for text in placement_violations(disks) if "/empty" not in text] == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
async def test_namespace_matches_model_under_random_outages(seed: int) -> None:
    rng, disks = Random(seed), Disks.blank(3)
    wanted: dict[str, object] = {"d": None, "e": None}
    async with unified(disks=disks, scheduler="random") as bench:
        for path in wanted:
            await bench.mkdir(path)
        for number in range(60):
            if rng.random() < 0.2:
                child = rng.choice(bench.children)
                child.set_reachable(not child.reachable)
                if not any(each.reachable for each in bench.children):
                    child.come_up()
                await bench.refresh_members()
            await change_both(bench, wanted, rng, number)
            assert await all_paths(bench) == sorted(wanted)
        for child in bench.children:
            if not child.reachable:
                child.come_up()
        await bench.refresh_members()
        assert await bench.tree() == wanted
        await bench.refresh_members()
        assert placement_violations(disks) == []


async def change_both(bench: Bench, wanted: dict[str, object], rng: Random, number: int) -> None:
    """Create, rename or unlink a file, in the volume and in the model."""
    files = sorted(path for path, data in wanted.items() if data is not None)
    new = rng.choice(["", "d/", "e/"]) + f"f{rng.randrange(8)}"
    kind = rng.randrange(3) if files else 0
    if kind == 0 and new not in wanted:
        wanted[new] = str(number).encode()
        await bench.write(new, str(number).encode())
    elif kind == 1:
        old = rng.choice(files)
        wanted[new] = wanted.pop(old)
        await bench.rename(old, new)
    elif kind == 2:
        old = rng.choice(files)
        del wanted[old]
        await bench.unlink(old)


def test_backlog_entry_round_trips_and_location_record_encodes_disk() -> None:
    gfid, disk = Gfid(b"g" * 16), "0f" * 16
    at, to = Loc(parent=ROOT_GFID, name=b"a"), Loc(parent=gfid, name=b"b" * 255)
    for entry in (BacklogEntry(gfid, disk, at, to), BacklogEntry(gfid, "", at), BacklogEntry(gfid, disk)):
        assert BacklogEntry.decode(entry.encode()) == entry
    assert BacklogEntry.decode(b"") is None
    assert LocationRecord(disk, 5, -1).encode()[1:17] == bytes.fromhex(disk)


async def test_chmod_and_rename_of_offline_file_return_its_size() -> None:
    """A mount shows the returned attributes. With a size of 0, a backup would treat the file as empty."""
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        for name in ("on0", "on1"):
            await bench.write(name, b"12345")
    async with unified(disks=disks, offline=[1]) as bench:
        loc = await bench.loc("on1")
        changed = await bench.top.setattr(bench.call, loc, NewAttributes(mode=0o600))
        assert changed.post is not None
        assert (changed.post.size, changed.post.mode & 0o777) == (5, 0o600)
        assert (await bench.top.rename(bench.call, loc, Loc(parent=ROOT_GFID, name=b"new"))).iatt.size == 5


async def test_renamed_file_is_writable_before_backlog_is_replayed() -> None:
    """The child has just returned, and still has the file under its old name."""
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        await bench.write("old", b"old text")
        (holder,) = bench.holders("old")
        bench.children[holder].go_down()
        await bench.rename("old", "new")
        bench.children[holder].come_up()
        await bench.write("new", b"new")
        assert await bench.read("new") == b"new"
        await bench.refresh_members()
        assert await bench.tree() == {"new": b"new"}
    assert placement_violations(disks) == []


async def test_flush_of_any_fd_updates_recorded_size() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    async with unified(disks=disks) as bench:
        gfid = (await bench.find("on1")).gfid
        writer, other = Fd(gfid, os.O_RDWR), Fd(gfid, os.O_RDWR)
        for fd in (writer, other):
            await bench.top.open(bench.call, Loc(gfid), os.O_RDWR, fd)
        for offset in (10, 20):
            await bench.top.writev(bench.call, writer, b"x", offset)
            await bench.top.flush(bench.call, other)
        bench.children[1].go_down()
        assert (await bench.find("on1")).size == 21
        for fd in (writer, other):
            bench.top.release(fd)

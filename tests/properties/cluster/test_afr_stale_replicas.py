"""A stale replica receives changes, but its replies are not authoritative."""

import errno
import os
from collections.abc import Awaitable, Callable

import pytest

from tests.support.cases import nightly_except
from tests.support.cluster.bench import Bench, FaultyLink, heal_and_check, mirror
from volgraph.graph import ROOT_GFID, Fd, Loc, NewAttributes, fail

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def test_create_opens_existing_file_that_stale_replica_lacks() -> None:
    async with mirror() as bench:
        with bench.offline(0):
            await bench.write("f", b"precious")
        existing = (await bench.find("f")).gfid
        fd = Fd(existing, os.O_RDWR)
        made = await bench.top.create(
            bench.call_with_gfid(), await bench.loc("f"), os.O_RDWR | os.O_CREAT, 0o644, 0, fd
        )
        assert made.iatt.gfid == existing
        await heal_and_check(bench)
        await bench.top.writev(bench.call, fd, b"P", 0)

        assert bench.images_equal()
        assert await bench.read("f") == b"Precious"


async def test_stale_replica_renaming_wrong_object_is_blamed_in_destination() -> None:
    async with mirror(3) as bench:
        for path in ("s", "t"):
            await bench.mkdir(path)
        await bench.write("s/n", b"old")
        with bench.offline(2):
            await bench.unlink("s/n")
            await bench.write("s/n", b"new")
        await bench.rename("s/n", "t/n")
        target = (await bench.find("t")).gfid

        assert bench.bricks[0].marks()[target]["trusted.afr.b2"][2] > 0
        assert await bench.read("t/n") == b"new"
        await heal_and_check(bench)
        assert await bench.read("t/n") == b"new"


async def test_write_and_setattr_return_attributes_of_good_replica() -> None:
    async with mirror() as bench:
        await bench.write("f", b"x" * 10)
        with bench.offline(0):
            await bench.write("f", b"y" * 20)
        fd = await bench.open("f")
        written = await bench.top.writev(bench.call, fd, b"z", 0)
        changed = await bench.top.setattr(bench.call, Loc(fd.gfid), NewAttributes(mode=0o600))

        assert written.post is not None
        assert written.post.size == 20
        assert changed.post is not None
        assert changed.post.size == 20


@pytest.mark.parametrize("known", [True, False], ids=["copies known", "copies unknown"])
@pytest.mark.parametrize("size", [10, 20], ids=["same size", "other size"])
@pytest.mark.parametrize("change", ["link", "rename", "create", "empty"])
async def test_entry_change_returns_attributes_of_good_replica(change: str, size: int, known: bool) -> None:
    """Both copies of the directory are good, one of the file is not. git refuses a hard link whose size differs."""
    async with mirror() as bench:
        await bench.write("f", b"x" * 10)
        with bench.offline(0):
            await bench.write("f", b"y" * size)
        old, new = Loc((await bench.find("f")).gfid, ROOT_GFID, b"f"), Loc(parent=ROOT_GFID, name=b"g")
        expected = (await bench.top.stat(bench.call, old)).iatt
        if not known:
            bench.top.replicas.invalidate(old.gfid)
        if change == "link":
            returned = (await bench.top.link(bench.call, old, new)).iatt
        elif change == "rename":
            returned = (await bench.top.rename(bench.call, old, new)).iatt
        else:
            flags = os.O_RDWR | os.O_CREAT | (os.O_TRUNC if change == "empty" else 0)
            fd, place = Fd(old.gfid, os.O_RDWR), Loc(parent=ROOT_GFID, name=b"f")
            returned = (await bench.top.create(bench.call_with_gfid(), place, flags, 0o644, 0, fd)).iatt

        assert returned.size == (0 if change == "empty" else size)
        assert change == "empty" or returned.mtime_ns == expected.mtime_ns


async def test_missed_quorum_gives_enotconn_instead_of_stale_enoent() -> None:
    async with mirror(3) as bench:
        with bench.offline(2):
            await bench.write("f", b"x")
        bench.links[1].go_down()
        bench.links[2].refuse = lambda name, _: OSError(errno.ENOSPC, "full") if name == "mknod" else None
        with pytest.raises(OSError) as caught:
            await bench.unlink("f")

        assert caught.value.errno == errno.ENOTCONN


async def test_unlink_first_heals_stale_replica_needed_for_quorum() -> None:
    async with mirror(3) as bench:
        with bench.offline(2):
            await bench.write("f", b"x")
        bench.links[1].go_down()
        await bench.unlink("f")
        bench.links[1].come_up()

        assert (await bench.top.heal()).clean
        assert await bench.entries() == {}


async def test_size_change_by_setattr_is_healed() -> None:
    async with mirror() as bench:
        await bench.write("f", b"0123456789")
        gfid = (await bench.find("f")).gfid
        with bench.offline(1):
            changed = await bench.top.setattr(bench.call, Loc(gfid), NewAttributes(size=3, mode=0o600))
        await heal_and_check(bench)

        assert changed.post is not None
        assert (changed.post.size, changed.post.mode & 0o777) == (3, 0o600)
        assert await bench.read("f") == b"012"


async def test_loc_without_gfid_resolves_on_good_replicas() -> None:
    async with mirror() as bench:
        await bench.write("f", b"old")
        with bench.offline(0):
            await bench.unlink("f")
            await bench.write("f", b"newer")
        place = await bench.loc("f")
        found = await bench.top.stat(bench.call, place)
        await bench.top.truncate(bench.call, place, 1)

        assert found.iatt.size == 5
        assert await bench.read("f") == b"n"
        await heal_and_check(bench)


async def test_failed_open_leaks_no_fd_on_any_brick() -> None:
    async with mirror(quorum_type="fixed", quorum_count=2) as bench:
        await bench.write("f", b"x")
        gfid = (await bench.find("f")).gfid
        bench.links[1].refuse = lambda name, args: fail(errno.EACCES) if name in ("open", "create") else None
        with pytest.raises(PermissionError):
            await bench.open("f")
        with pytest.raises(PermissionError):
            await bench.create("g")

        assert [brick.store.inodes[gfid].open_fds for brick in bench.bricks] == [0, 0]
        assert all(inode.open_fds == 0 for inode in bench.bricks[0].store.inodes.values())


@pytest.mark.parametrize(("flags", "fop"), [(os.O_RDONLY, "writev"), (os.O_WRONLY, "readv")])
async def test_access_mode_is_enforced_on_replica_that_missed_open(flags: int, fop: str) -> None:
    async with mirror() as bench:
        await bench.write("f", b"x")
        with bench.offline(1):
            fd = await bench.open("f", flags)
        with pytest.raises(OSError) as caught:
            if fop == "writev":
                await bench.top.writev(bench.call, fd, b"y", 0)
            else:
                await bench.top.readv(bench.call, fd, 1, 0)

        assert caught.value.errno == errno.EBADF
        assert bench.pending_counters() == [{}, {}]


async def test_write_fails_if_only_stale_replica_passes_pre_op() -> None:
    """The first child alone is a quorum, but only the second child records that it is stale. A leftover dirty flag on
    the first makes the cached replica state look as if a change were in flight.
    """
    async with mirror(quorum_type="auto") as bench:
        await bench.write("f", b"old contents")
        fd = await bench.open("f")
        first, second = bench.links
        first.refuse = lambda name, args: fail(errno.EIO, "first") if name == "fsync" else None
        await bench.top.writev(bench.call, fd, b"new", 0)
        with pytest.raises(OSError):
            await bench.top.flush(bench.call, fd)
        first.refuse = lambda name, args: None
        second.refuse = lambda name, args: fail(errno.ENOTCONN, "second") if name == "fxattrop" else None
        with pytest.raises(OSError):
            await bench.top.writev(bench.call, fd, b"lost", 0)
        second.refuse = lambda name, args: None

        await heal_and_check(bench)
        assert await bench.read("f") in (b"new contents", b"lostcontents")


async def reads(bench: Bench) -> None:
    assert await bench.read("d/f") == b"newer"
    assert await bench.read("d/made") == b"made"


async def lists(bench: Bench) -> None:
    assert await bench.names("d") == ["f", "made", "other"]


async def recreates_removed_file(bench: Bench) -> None:
    bench.top.release(await bench.create("d/removed"))


async def removes_an_emptied_directory(bench: Bench) -> None:
    await bench.top.rmdir(bench.call, await bench.loc("emptied"))


ACTIONS: dict[str, Callable[[Bench], Awaitable[object]]] = {
    "read": reads,
    "list": lists,
    "write": lambda bench: bench.write("d/f", b"mine"),
    "write missed file": lambda bench: bench.write("d/made", b"mine"),
    "recreate removed file": recreates_removed_file,
    "unlink": lambda bench: bench.unlink("d/f"),
    "unlink missed file": lambda bench: bench.unlink("d/made"),
    "replace": lambda bench: bench.rename("d/other", "d/f"),
    "rename": lambda bench: bench.rename("d/f", "d/g"),
    "rename a directory": lambda bench: bench.rename("d", "e"),
    "rmdir": removes_an_emptied_directory,
}


@pytest.mark.parametrize("act", nightly_except(ACTIONS, ci=["read", "list", "write", "unlink"]))
async def test_call_succeeds_when_stale_replica_disconnects_at_any_fop(act: str) -> None:
    """The call succeeds if the replica is offline or online throughout, so it must not fail in between."""
    number = fop_count = 0
    while fop_count >= number:  # until the call finishes before the disconnect
        number, fop_count = number + 1, 0
        async with mirror() as bench:
            for path in ("d", "emptied"):
                await bench.mkdir(path)
            for path in ("d/f", "d/other", "d/removed", "emptied/f"):
                await bench.write(path, b"old")
            with bench.offline(1):
                await bench.write("d/f", b"newer")
                await bench.write("d/made", b"made")
                await bench.unlink("d/removed")
                await bench.unlink("emptied/f")
            stale = bench.links[1]

            def disconnect(fop: str, args: object, fail_at: int = number, stale: FaultyLink = stale) -> OSError | None:
                nonlocal fop_count
                fop_count += 1
                if fop_count == fail_at:
                    stale.go_down()
                return None if stale.reachable else fail(errno.ENOTCONN)

            stale.refuse = disconnect
            await ACTIONS[act](bench)
            stale.refuse = lambda fop, args: None
            bench.reconnect_all()
            await heal_and_check(bench)
    assert number > 4
